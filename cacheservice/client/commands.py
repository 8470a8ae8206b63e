"""The commands that both clients share. They check arguments, build requests and decode results.

They await only a Router's operations and unary calls. The blocking client's versions of these never suspend,
so it runs the same coroutines without an event loop.
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from math import inf
from typing import Any, Generic, Literal, Self, TypeVar, overload

from cacheservice.client.batching.abandoned import UnansweredWrite
from cacheservice.client.batching.batch import (
    Deadlines,
    LookupBatch,
    NonIdempotentBatch,
    OperationBatch,
    UnaryOperation,
    UpkeepBatch,
)
from cacheservice.client.batching.router import Operations, Router
from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.cluster.deadlines import Metadata
from cacheservice.client.cluster.nodes import Nodes, is_inconclusive
from cacheservice.client.cluster.placement import Placement
from cacheservice.client.collections.collection import name_of, operation_of
from cacheservice.client.collections.list import Pops
from cacheservice.client.invalidations import FailedInvalidations, Invalidation
from cacheservice.client.near_cache.reads import NearReads, read_collection
from cacheservice.client.telemetry import ClientTelemetry
from cacheservice.client.values.arguments import (
    Duration,
    check_mapping,
    checked_int64,
    checked_milliseconds,
    checked_seconds,
    checked_text,
    checked_texts,
    checked_uint32,
    checked_uint64,
    is_nearest,
)
from cacheservice.client.values.codecs import Value
from cacheservice.client.values.keys import checked_key, checked_keys, valid_keys
from cacheservice.client.values.results import (
    Invalidated,
    Lookup,
    Outcome,
    RateLimitResult,
    SetResult,
)
from cacheservice.client.values.values import Values
from cacheservice.errors import CacheServiceError, DeadlineExceeded, InvalidArgument, Overloaded, Unavailable
from cacheservice.rpc.channel import CallFailed
from cacheservice.v1 import admin_pb2, cluster_pb2, topics_pb2
from cacheservice.v1 import cache_pb2 as pb

Response = TypeVar("Response")
ReadPreference = Literal["owner", "nearest"]

_log = logging.getLogger(__name__)

OUTCOMES = {
    pb.GET_OUTCOME_HIT: Outcome.HIT,
    pb.GET_OUTCOME_MISS: Outcome.MISS,
    pb.GET_OUTCOME_STALE: Outcome.STALE,
    pb.GET_OUTCOME_ABSENT: Outcome.ABSENT,
}
MAX_ON_STREAM = 1024 * 1024
"""Maximum size of a value that is sent on a shared stream, in bytes.

A message that exceeds the node's limit ends the stream for all its callers, so larger values get a call of
their own.
"""

_MISSING = object()
_NO_COPIES = nullcontext()
MAX_KEYS_IN_FLIGHT = 20_000
"""Maximum number of keys of one call that are in flight at a time."""
EXPORT_SECONDS = 10.0
"""Time in addition to the timeout for which a page of an export or scan waits for a failover or busy node."""

Item = TypeVar("Item")
ErrorsByKey = dict[str, CacheServiceError]


Default = TypeVar("Default")
T = TypeVar("T")


class Commands(ABC, Generic[Value]):
    """The base class of Client and BlockingCommands, which set its attributes and connect it to a Router."""

    # A view has the same __dict__ as its client, and so the same connections. Only `_values` is its own.
    __slots__ = ("__dict__", "__weakref__", "_values")

    nodes: Nodes
    _values: Values[Value]
    _timeout: float
    _nearest: bool
    _telemetry: ClientTelemetry
    _near: NearReads | None
    _pops: Pops
    _failed_invalidations: FailedInvalidations
    _opened: Operations | None
    """The result of `_router`, for the most frequent commands; None if they have to call it."""
    _was_partial = False
    """Whether the last `get_many` returned a partial result. Only the first in a row logs a warning."""

    @property
    @abstractmethod
    def placement(self) -> Placement | None:
        """The ring and its members; None while they are unknown, and with proxy routing."""

    @abstractmethod
    def _router(self) -> Operations: ...

    @abstractmethod
    def _inspect(self, look: Callable[[Router], T]) -> T | None:
        """Calls `look` with exclusive access to the router. Returns None if there is no router."""

    @abstractmethod
    async def _pass_barrier(self, deadline: float) -> None:
        """Waits for `Router.barrier`."""

    @abstractmethod
    async def _attempt(
        self, rpc: Callable[[NodeStubs, float], Awaitable[Any]], node: NodeStubs, timeout: float
    ) -> Any:
        """Sends one attempt of an invalidation or a message; see `AbandonedCall`."""

    def _start_repeats(self) -> None:
        """Repeats the failed invalidations in the background. A SyncClient leaves that to its Client."""

    def _rebind(self) -> bool:
        """Moves the client to the running event loop. Returns whether it was in another one."""
        return False

    def _view(self, values: Values[Any]) -> Self:
        if values is self._values:
            return self
        view = object.__new__(type(self))
        view.__dict__, view._values = self.__dict__, values
        return view

    # Single keys

    @overload
    async def get(self, key: str, *, read_preference: ReadPreference | None = None) -> Value | None: ...
    @overload
    async def get(
        self, key: str, default: Default, *, read_preference: ReadPreference | None = None
    ) -> Value | Default: ...
    async def get(
        self, key: str, default: Default | None = None, *, read_preference: ReadPreference | None = None
    ) -> Value | Default | None:
        """Returns the value, fresh or stale, or `default` if there is none."""
        near = self._near
        if near is not None:
            cached_data: Any = near.copies.get(key)
            if cached_data is not None:
                if self._telemetry.is_enabled:
                    self._telemetry.count(Outcome.HIT)  # No span: it would take longer than this read.
                return cached_data if self._values.is_plain else self._values.read(key, cached_data, default)
        router = self._opened
        if router is None or read_preference is not None or self._telemetry.is_enabled:
            return await self._get(key, default, read_preference)
        key = checked_key(key)
        value: Any  # Encoded bytes, which are the value itself without a codec.
        try:
            if near is not None and near.covers(key):
                value = await near.read(self._router(), key)
            else:
                value = await router.read(key)
        except RuntimeError:
            # Another event loop is the usual cause. `_router` checks it, but that would cost most reads 3 %.
            if not self._rebind():
                raise
            return await self._get(key, default, None)
        if value is None:
            return default
        return value if self._values.is_plain else self._values.read(key, value, default)

    async def _get(
        self, key: str, default: Default, read_preference: ReadPreference | None
    ) -> Value | Default:
        """The slow path of `get`: connects if necessary, applies `read_preference`, and records a span."""
        with self._telemetry.span("get") as span:
            key = checked_key(key)
            nearest = self._nearest if read_preference is None else is_nearest(read_preference)
            router = self._router()
            if self._near is not None and self._near.covers(key):
                data = await self._near.read(router, key)
            elif nearest is not self._nearest:
                data = (await router.read_many([key], router.deadlines(), nearest=nearest)).get(key)
            else:
                data = await router.read(key)
            value: Any = _MISSING if data is None else self._values.read(key, data, _MISSING)
            span.set_outcome(Outcome.MISS if value is _MISSING else Outcome.HIT)
        return default if value is _MISSING else value

    async def lookup(self, key: str, *, read_preference: ReadPreference | None = None) -> Lookup[Value]:
        """Returns the value with its metadata, such as its version, age and remaining time to live."""
        with self._telemetry.span("lookup") as span:
            operation = pb.KeyOperation()
            operation.get.key = checked_key(key)
            nearest = self._nearest if read_preference is None else is_nearest(read_preference)
            if nearest:
                operation.get.read_preference = pb.READ_PREFERENCE_NEAREST
            response = await self._execute(LookupBatch, key, operation, nearest=nearest)
            found = _lookup(key, response, self._values)
            span.set_outcome(found.outcome)
            return found

    async def set(
        self,
        key: str,
        value: Value,
        ttl: Duration = 0,
        *,
        stale: Duration = 0,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: int | None = None,
        tags: Iterable[str] = (),
        min_replicas: int = 0,
    ) -> SetResult:
        """Writes the value. It expires after `ttl` seconds. With 0, the namespace's default applies.

        For `stale` more seconds it is still served as stale. At most one of the conditions `if_absent`,
        `if_present` and `if_version` may be given; the result shows whether the value was stored.

        With `min_replicas`, raises Unavailable unless that many nodes, including the owner, hold the value in
        time. The value may still have been written to some nodes.
        """
        # Not a `with` statement, which would slow down writes that record no telemetry.
        span = self._telemetry.span("set").start() if self._telemetry.is_enabled else None
        try:
            key = checked_key(key)
            data = self._values.encode(key, value)
            ttl_ms = checked_milliseconds("ttl", ttl)
            stale_ms = checked_milliseconds("stale", stale)
            is_plain = not (if_absent or if_present or if_version is not None or tags or min_replicas)
            if is_plain and len(data) <= MAX_ON_STREAM:
                written: SetResult
                router = self._opened or self._router()
                try:
                    if self._near is None:
                        written = await router.write(key, data, ttl_ms, stale_ms)
                    else:
                        with self._near.copies.writing((key,)):
                            written = await router.write(key, data, ttl_ms, stale_ms)
                except RuntimeError:
                    if not self._rebind():  # See `get`.
                        raise
                    with self._writing((key,)):
                        written = await self._router().write(key, data, ttl_ms, stale_ms)
                return written
            if [if_absent, if_present, if_version is not None].count(True) > 1:
                raise ValueError("only one of if_absent, if_present and if_version may be given")
            operation = pb.KeyOperation()
            request = operation.set  # Filled in place, because protobuf copies a message that is passed in.
            request.key, request.value = key, data
            request.ttl_seconds, request.stale_seconds = ttl_ms / 1_000, stale_ms / 1_000
            request.min_replicas = checked_uint32("min_replicas", min_replicas)
            if tags != ():
                request.tags.extend(checked_texts("tags", tags, "tag"))
            if if_absent:
                request.if_absent = True
            if if_present:
                request.if_present = True
            if if_version is not None:
                request.if_version = checked_uint64("if_version", if_version)
            return await self._set(operation, len(data))
        except BaseException as error:
            if span is not None:
                span.set_error(error)
            raise
        finally:
            if span is not None:
                span.end()

    async def delete(self, key: str, *, if_version: int | None = None) -> bool:
        """Deletes the entry. Returns whether one was deleted.

        With `if_version` (from `set` or `lookup`, at least 1), an entry of another version stays.
        """
        with self._telemetry.span("delete"):
            key = checked_key(key)
            with self._writing((key,)):
                if if_version is None:
                    return await self._router().remove(key)
                operation = pb.KeyOperation()
                request = operation.delete
                request.key, request.if_version = key, checked_uint64("if_version", if_version)
                response = await self._execute(NonIdempotentBatch, key, operation)
            return bool(response.outcome == pb.DELETE_OUTCOME_DELETED)

    async def touch(self, key: str, ttl: Duration) -> bool:
        """Sets the entry to expire `ttl` seconds from now. Returns whether the entry exists.

        With None, the namespace's default applies; without one, the entry no longer expires. 0 raises
        InvalidArgument: use `delete` to end an entry now.
        """
        with self._telemetry.span("touch"):
            ttl_ms = checked_milliseconds("ttl", ttl)
            if not ttl_ms and ttl is not None:
                bound = "above 0, or None for the namespace's default, which may be no expiry"
                raise InvalidArgument.of("ttl", bound, "0")
            operation = pb.KeyOperation()
            request = operation.touch
            request.key, request.ttl_seconds = checked_key(key), ttl_ms / 1_000
            with self._writing((key,)):
                response = await self._execute(OperationBatch, key, operation)
            return bool(response.outcome == pb.TOUCH_OUTCOME_TOUCHED)

    @overload
    async def incr(self, key: str, delta: int = 1, *, initial: int = 0, ttl: Duration = 0) -> int: ...

    @overload
    async def incr(self, key: str, delta: int = 1, *, if_present: bool) -> int | None: ...

    async def incr(
        self, key: str, delta: int = 1, *, initial: int = 0, ttl: Duration = 0, if_present: bool = False
    ) -> int | None:
        """Adds `delta` to a counter and returns the result.

        A missing counter starts at `initial`; with `if_present` it is not created, and the result is None.
        `ttl` applies to a counter that has no time to live yet.
        """
        with self._telemetry.span("incr"):
            operation = pb.KeyOperation()
            request = operation.increment
            request.key = checked_key(key)
            request.delta = checked_int64("delta", delta)
            request.initial = checked_int64("initial", initial)
            request.ttl_seconds = checked_milliseconds("ttl", ttl) / 1_000
            if if_present:
                if initial or request.ttl_seconds:
                    raise ValueError("if_present creates no counter, so it takes neither initial nor ttl")
                request.if_present = True
            with self._writing((key,)):
                response = await self._execute(NonIdempotentBatch, key, operation)
            return None if response.not_found else int(response.value)

    # Rate limits and the versions of locks

    async def rate_limit(
        self, key: str, limit: int, period: Duration, *, burst: int | None = None, cost: int = 1
    ) -> RateLimitResult:
        """Allows `limit` requests per `period` seconds on average, and `burst` at once (by default `limit`).

            if not await cache.rate_limit("rate:ada", 100, 60): ...

        The key is a token bucket that refills evenly (GCRA). An allowed request takes `cost` tokens, from 0
        to `burst`; a denied one takes none. `limit` and `burst` are 1 to 2**32 - 1, and `period` is at least
        0.001. Raises WrongKind if the key holds anything else. See docs/guides/locks-and-rate-limits.md.
        """
        with self._telemetry.span("rate_limit"):
            operation = pb.KeyOperation()
            request = operation.rate_limit
            request.key = checked_key(key)
            request.limit = checked_uint32("limit", limit)
            request.period_seconds = checked_seconds("period", period)
            if burst is not None:
                request.burst = checked_uint32("burst", burst)
            request.cost = checked_uint32("cost", cost)
            with self._writing((key,)):
                response = await self._execute(NonIdempotentBatch, key, operation)
            return RateLimitResult(
                response.allowed,
                response.remaining,
                response.retry_after_seconds,
                response.reset_after_seconds,
            )

    async def _version_with(self, key: str, value: bytes) -> int:
        """Returns the version of the key's entry if it has exactly these bytes, and otherwise 0."""
        found = await self._execute(LookupBatch, key, pb.KeyOperation(get=pb.GetRequest(key=key)))
        return int(found.version) if found.value == value else 0

    # Many keys

    @overload
    async def get_many(
        self,
        keys: Iterable[str],
        *,
        read_preference: ReadPreference | None = None,
        return_errors: Literal[False] = False,
    ) -> dict[str, Value]: ...
    @overload
    async def get_many(
        self,
        keys: Iterable[str],
        *,
        read_preference: ReadPreference | None = None,
        return_errors: Literal[True],
    ) -> dict[str, Value | CacheServiceError]: ...
    async def get_many(
        self,
        keys: Iterable[str],
        *,
        read_preference: ReadPreference | None = None,
        return_errors: bool = False,
    ) -> Any:
        """Returns the values of the keys that have one.

        If some nodes do not respond, their keys are missing from the result, and a warning is logged. Raises
        Unavailable or DeadlineExceeded only if no key has a value. With `return_errors`, each key that failed
        maps to its CacheServiceError instead, and only arguments of a wrong type raise.
        """
        with self._telemetry.span("get_many") as span:
            errors: ErrorsByKey = {}
            wanted = valid_keys(keys, errors) if return_errors else checked_keys(keys)
            nearest = self._nearest if read_preference is None else is_nearest(read_preference)
            span.set_key_count(len(wanted) + len(errors))
            found: dict[str, Value] = {}
            router = self._router()
            deadlines = router.deadlines()
            for part in parts(wanted, MAX_KEYS_IN_FLIGHT):
                try:
                    if self._near is None:
                        read = await router.read_many(part, deadlines, nearest=nearest)
                    else:
                        read = await self._near.read_many(router, part, deadlines, nearest=nearest)
                except CacheServiceError as error:
                    read = error.found
                    if return_errors:
                        errors |= error.failed or dict.fromkeys(part, error)
                    elif isinstance(error, Unavailable | DeadlineExceeded) and (read or found):
                        level = logging.DEBUG if self._was_partial else logging.WARNING
                        self._was_partial = True
                        _log.log(level, "%d of %d keys were read: %s", len(read), len(part), error)
                    else:
                        raise
                else:
                    self._was_partial = False
                found |= self._values.read_many(read)
            span.set_hit_count(len(found))
            return found | errors if errors else found

    @overload
    async def set_many(
        self, values: Mapping[str, Value], ttl: Duration = 0, *, return_errors: Literal[False] = False
    ) -> None: ...
    @overload
    async def set_many(
        self, values: Mapping[str, Value], ttl: Duration = 0, *, return_errors: Literal[True]
    ) -> dict[str, SetResult | CacheServiceError]: ...
    async def set_many(
        self, values: Mapping[str, Value], ttl: Duration = 0, *, return_errors: bool = False
    ) -> Any:
        """Writes the values. Tries all of them, while there is time, before it raises the first error.

        With `return_errors`, raises none and returns each key's SetResult or error. A value of a wrong type
        is then an InvalidArgument of its key.
        """
        with self._telemetry.span("set_many") as span:
            check_mapping("values", values, "keys to values")
            span.set_key_count(len(values))
            errors: ErrorsByKey = {}
            contents: dict[str, bytes] = {}
            if return_errors:
                for key in valid_keys(values, errors):
                    try:
                        contents[key] = self._values.encode(key, values[key])
                    except InvalidArgument as error:
                        errors[key] = error
                    except TypeError as error:
                        errors[key] = InvalidArgument(str(error), field="value", bound="bytes")
            else:
                keys = checked_keys(values)
                contents = dict(zip(keys, map(self._values.encode, keys, values.values()), strict=True))
            ttl_ms = checked_milliseconds("ttl", ttl)
            router = self._router()
            deadlines = router.deadlines()

            async def write(part: list[str]) -> dict[str, SetResult]:
                data = [contents[key] for key in part]
                if len(data[0]) <= MAX_ON_STREAM:
                    return await router.write_many(part, data, ttl_ms, deadlines)
                request = pb.SetRequest(key=part[0], value=data[0], ttl_seconds=ttl_ms / 1_000)
                extra_seconds = deadlines[0] - self.nodes.time() - self._timeout
                return {part[0]: await self._set(pb.KeyOperation(set=request), len(data[0]), extra_seconds)}

            oversized = [key for key, data in contents.items() if len(data) > MAX_ON_STREAM]
            batched = (
                [key for key in contents if len(contents[key]) <= MAX_ON_STREAM] if oversized else [*contents]
            )
            with self._writing(values):
                written = await self._run_in_chunks(
                    [*parts(batched, MAX_KEYS_IN_FLIGHT), *parts(oversized, 1)], write, deadlines, errors
                )
            return written | errors if return_errors else _raise_first(errors)

    @overload
    async def delete_many(self, keys: Iterable[str], *, return_errors: Literal[False] = False) -> int: ...
    @overload
    async def delete_many(
        self, keys: Iterable[str], *, return_errors: Literal[True]
    ) -> dict[str, bool | CacheServiceError]: ...
    async def delete_many(self, keys: Iterable[str], *, return_errors: bool = False) -> Any:
        """Deletes the entries and returns how many there were.

        If some fail, deletes the others while there is time, then raises the first error. With
        `return_errors`, raises none and returns for each key whether there was an entry, or its error.
        """
        with self._telemetry.span("delete_many") as span:
            errors: ErrorsByKey = {}
            unique_keys = valid_keys(keys, errors) if return_errors else checked_keys(keys)
            span.set_key_count(len(unique_keys) + len(errors))
            router = self._router()
            deadlines = router.deadlines()
            with self._writing(unique_keys):
                removed = await self._run_in_chunks(
                    parts(unique_keys, MAX_KEYS_IN_FLIGHT),
                    lambda part: router.remove_many(part, deadlines),
                    deadlines,
                    errors,
                )
            if return_errors:
                return removed | errors
            _raise_first(errors)
            return sum(removed.values())

    async def _run_in_chunks(
        self,
        chunks: list[list[str]],
        work: Callable[[list[str]], Awaitable[dict[str, Any]]],
        deadlines: Deadlines,
        errors: ErrorsByKey,
    ) -> dict[str, Any]:
        """Calls `work` for each chunk of keys until the deadline.

        Returns the results, and adds failures to `errors`.
        """
        results: dict[str, Any] = {}
        late: CacheServiceError = DeadlineExceeded("the timeout passed before these keys were sent")
        for part in chunks:
            if self.nodes.time() >= deadlines[0]:
                errors |= dict.fromkeys(part, late)
                continue
            try:
                results |= await work(part)
            except CacheServiceError as error:
                results |= error.found
                errors |= error.failed or dict.fromkeys(part, error)
                late = error if self.nodes.time() >= deadlines[0] else late
        return results

    # Invalidation and scans

    async def invalidate_tag(self, tag: str, *more: str, over: Duration = None) -> Invalidated:
        """Removes all entries with any of the tags that were written before this call, on all nodes.

        One call takes up to 1,000 tags, which share the round trips between the nodes. If an invalidation
        of strict or journaled keys ends with an unknown outcome, the client repeats it before later writes.

        `over` (1 second to 1 hour) spreads the misses over that time, to spare the database; see
        docs/operations/flush.md. The call does not wait for them, and counts only the strict and journaled
        entries, which go at once. Raises ResourceExhausted beyond 64 such tags and prefixes in the cluster.
        """
        with self._telemetry.span("invalidate_tag"):
            tags = [checked_text("tag", each) for each in (tag, *more)]
            request = pb.InvalidateTagRequest(tags=tags) if more else pb.InvalidateTagRequest(tag=tags[0])
            request.over_seconds = checked_seconds("over", over)
            return await self._invalidate(
                lambda node, timeout, metadata: node.cache.InvalidateTag(
                    request, timeout=timeout, metadata=metadata
                ),
                request.over_seconds,
                tags=tags,
            )

    async def invalidate_prefix(self, prefix: str, *, over: Duration = None) -> Invalidated:
        """Removes all entries whose key starts with `prefix` and that were written before, on all nodes.

        For `over`, see `invalidate_tag`.
        """
        with self._telemetry.span("invalidate_prefix"):
            request = pb.InvalidatePrefixRequest(prefix=checked_text("prefix", prefix))
            request.over_seconds = checked_seconds("over", over)
            return await self._invalidate(
                lambda node, timeout, metadata: node.cache.InvalidatePrefix(
                    request, timeout=timeout, metadata=metadata
                ),
                request.over_seconds,
                request.prefix,
            )

    async def flush_all(self, *, over: Duration = None) -> Invalidated:
        """Removes every entry of the cluster, including locks and the keys of other applications.

        This is meant for tests; `invalidate_prefix` removes the keys of one application. If the nodes have an
        access file, it needs the same rights as `cacheservice flush`. For `over`, see `invalidate_tag`.
        """
        seconds = checked_seconds("over", over)

        async def flush(node: NodeStubs, timeout: float, metadata: Metadata) -> admin_pb2.FlushResponse:
            now = self.nodes.time
            deadline = now() + timeout
            described = await node.cluster.Describe(cluster_pb2.DescribeRequest(), timeout=timeout)
            request = admin_pb2.FlushRequest(cluster_id=described.topology.cluster_id, over_seconds=seconds)
            return await node.admin.Flush(request, timeout=deadline - now(), metadata=metadata)

        with self._telemetry.span("flush_all"):
            return await self._invalidate(flush, seconds)

    async def _invalidate(
        self,
        rpc: Callable[[NodeStubs, float, Metadata], Awaitable[Any]],
        over: float,
        prefix: str = "",
        tags: Iterable[str] = (),
    ) -> Invalidated:
        invalidation = Invalidation(rpc, self.nodes.time, prefix, frozenset(tags), over)

        async def attempt(node: NodeStubs, timeout: float) -> Any:
            if invalidation.may_cover_protected(self._known_topology()):
                timeout = await invalidation.dry_run(node, timeout)
            try:
                return await self._attempt(invalidation.send, node, timeout)
            except CallFailed:
                await invalidation.before_retry(self.nodes, self._known_topology())
                raise

        try:
            with self._invalidating():
                response = await self._call_irrevocable(attempt, idempotent=True)
        except GeneratorExit:
            raise
        except BaseException:
            if invalidation.needs_repeat(self._known_topology()):
                self._failed_invalidations.add(invalidation)
                self._start_repeats()
            raise
        return Invalidated(response.removed, tuple(response.unreachable))

    async def scan_page(self, request: pb.ScanRequest) -> pb.ScanResponse:
        """Requests one page of a scan of the cluster's entries; `scan` calls this repeatedly."""
        with self._telemetry.span("scan"):
            return await self._page(lambda node, timeout: node.cache.Scan(request, timeout=timeout))

    async def export_page(self, request: pb.ExportRequest, node_id: str = "") -> pb.ExportResponse:
        """Requests one page of an export, preferably from that node; `export` calls this repeatedly."""
        with self._telemetry.span("export"):
            return await self._page(
                lambda node, timeout: node.cache.Export(request, timeout=timeout), node_id
            )

    async def _page(
        self, rpc: Callable[[NodeStubs, float], Awaitable[Response]], node_id: str = ""
    ) -> Response:
        deadline = self.nodes.time() + EXPORT_SECONDS
        while True:
            placement = self.placement
            try:
                return await self._call(
                    rpc,
                    idempotent=True,
                    first=placement.address_of(node_id) if placement else None,
                    extra_seconds=max(0, deadline - self.nodes.time()),
                )
            except Overloaded as error:
                pause = max(0.05, float(error.metadata.get("retry_after_ms", 0)) / 1_000)
                if self.nodes.time() + pause > deadline:
                    raise
            await self.nodes.channel_type.sleep(pause)

    # Messages

    async def publish(self, topic: str, value: Value) -> int:
        """Sends a message to the topic's subscribers, and returns their number.

        Messages are not kept, and have at most 1 MiB. Raises OutcomeUnknown if the message may or may not
        have been sent; it is never sent twice. A node has half of the timeout to respond.
        """
        with self._telemetry.span("publish"):
            topic = checked_text("topic", topic)
            request = topics_pb2.PublishRequest(topic=topic, value=self._values.encode(topic, value))

            def send(node: NodeStubs, timeout: float) -> Awaitable[topics_pb2.PublishResponse]:
                return node.topics.Publish(request, timeout=timeout)

            response = await self._call_irrevocable(
                partial(self._attempt, send), idempotent=False, first=self._primary(topic)
            )
            return int(response.subscribers)

    # Sending

    async def _operate(self, key: str, request: Any, *, is_write: bool) -> Any:
        """Sends a request of CollectionService in a batch with others. Returns the response."""
        with self._telemetry.span(name_of(request)):
            if not is_write and key in self._pops.undoing:
                self._router()  # Binds the client to the running event loop.
                await self._pops.wait_for_returns(key, self._timeout)
            if self._near is not None and not is_write and self._near.covers(key):
                self._router()  # Binds the client to the running event loop, which has its own copies.
                return await read_collection(self._near.copies, key, request, self._read_collection)
            operation = operation_of(request)
            if not is_write:
                return await self._execute(LookupBatch, key, operation, request.ByteSize())
            with self._writing((key,)):
                return await self._execute(NonIdempotentBatch, key, operation, request.ByteSize())

    async def _push_back(self, request: Any) -> Any:
        """Sends the push that undoes a pop."""
        with self._telemetry.span(name_of(request)), self._writing((request.key,)):
            return await self._execute(UpkeepBatch, request.key, operation_of(request), request.ByteSize())

    async def _read_collection(self, key: str, request: Any) -> Any:
        return await self._execute(LookupBatch, key, operation_of(request), request.ByteSize())

    async def _call(
        self,
        rpc: Callable[[NodeStubs, float], Awaitable[Response]],
        *,
        idempotent: bool,
        first: str | None = None,
        extra_seconds: float = 0,
        max_attempt: float = inf,
    ) -> Response:
        """Makes a unary call to any node, preferably the one at the address `first`.

        Its timeout is `extra_seconds` seconds more than the client's, or less if that is negative.
        """
        return await self.nodes.call(
            rpc,
            idempotent=idempotent,
            timeout=self._timeout + extra_seconds,
            first=first,
            max_attempt=max_attempt,
        )

    async def _call_irrevocable(
        self, rpc: Callable[[NodeStubs, float], Awaitable[Any]], *, idempotent: bool, first: str | None = None
    ) -> Any:
        """Sends an invalidation or a message. `rpc` must go through `_attempt`.

        Later writes must wait until a lost attempt has expired, so it leaves them half of the timeout.
        """
        waited = await self._await_abandoned()
        return await self._call(
            rpc,
            idempotent=idempotent,
            first=first,
            extra_seconds=-waited,
            max_attempt=self._timeout / 2,
        )

    def _execute(
        self,
        kind: type[OperationBatch],
        key: str,
        operation: pb.KeyOperation,
        size: int = 0,
        extra_seconds: float = 0,
        *,
        nearest: bool = False,
    ) -> Awaitable[Any]:
        """Executes an operation on the key, whose value has `size` bytes. Returns the response to it.

        It is batched, unless it is too large or `extra_seconds` changes its timeout: then it is a unary call.
        """
        router = self._router()
        if size <= MAX_ON_STREAM and not extra_seconds:
            return router.execute(kind, key, operation, size, nearest)
        return self._execute_unary(kind, key, operation, extra_seconds)

    async def _execute_unary(
        self, kind: type[OperationBatch], key: str, operation: pb.KeyOperation, extra_seconds: float
    ) -> Any:
        first = self._inspect(lambda router: router.stream(key).address) or ""
        if kind not in (LookupBatch, UpkeepBatch):
            extra_seconds -= await self._await_abandoned(extra_seconds)
        call, timeout = UnaryOperation(operation), self._timeout + extra_seconds
        deadline = self.nodes.time() + timeout
        try:
            if kind is not LookupBatch:
                return await self.nodes.write(call.send, timeout, first, idempotent=kind.idempotent)
            return await self._call(call.send, idempotent=True, first=first, extra_seconds=extra_seconds)
        except GeneratorExit:
            raise
        except BaseException as error:
            is_definite = isinstance(error, CacheServiceError) and not (
                call.is_retry or is_inconclusive(error)
            )
            if call.request_id and not is_definite:
                expires_at = min(deadline, self.nodes.time() + call.timeout)
                write = UnansweredWrite(key, call.request_id, call.node, expires_at)
                self._inspect(lambda router: router.abandon(write))
            raise

    async def _await_abandoned(self, extra_seconds: float = 0) -> float:
        """Returns the seconds waited. Raises DeadlineExceeded after the timeout plus `extra_seconds`."""
        began = self.nodes.time()
        await self._pass_barrier(began + self._timeout + extra_seconds)
        return self.nodes.time() - began

    def _known_topology(self) -> cluster_pb2.Topology | None:
        placement = self.placement
        return None if placement is None else placement.topology

    def _primary(self, key: str) -> str | None:
        """Returns the address of the key's primary, or None while the ring is unknown."""
        placement = self.placement
        return None if placement is None else placement.owners(key)[0]

    async def _set(
        self, operation: pb.KeyOperation, size: int, extra_seconds: float = 0, *, is_renewal: bool = False
    ) -> SetResult:
        """Sends a write whose value has `size` bytes. `extra_seconds` is added to the client's timeout."""
        request = operation.set
        key = request.key
        kind = OperationBatch if request.WhichOneof("condition") is None else NonIdempotentBatch
        with self._writing((key,)):
            response = await self._execute(
                UpkeepBatch if is_renewal else kind, key, operation, size, extra_seconds
            )
        return SetResult(response.outcome == pb.SET_OUTCOME_STORED, response.version, response.replicas)

    def _writing(self, keys: Collection[str]) -> AbstractContextManager[None]:
        return _NO_COPIES if self._near is None else self._near.copies.writing(keys)

    def _invalidating(self) -> AbstractContextManager[None]:
        return _NO_COPIES if self._near is None else self._near.copies.invalidating()


def parts(items: list[Item], size: int) -> list[list[Item]]:
    """Cuts the list into parts of at most `size` elements."""
    return [items[start : start + size] for start in range(0, len(items), size)]


def _raise_first(errors: ErrorsByKey) -> None:
    if errors:
        raise next(iter(errors.values()))


def _lookup(key: str, response: pb.GetResponse, values: Values[Value]) -> Lookup[Value]:
    outcome, data = OUTCOMES[response.outcome], response.value
    return Lookup(
        outcome,
        values.decode(key, data) if outcome.has_value else None,
        response.version,
        response.ttl_seconds,
        response.age_seconds,
        response.served_by,
        response.hops,
        response.from_replica,
        len(data),
        response.held_bytes or len(data),
    )
