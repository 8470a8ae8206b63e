"""The commands that both clients share. They check arguments, build requests and decode results.

They await only a Router's operations and unary calls. The blocking client's versions of these never suspend,
so it runs the same coroutines without an event loop.

A command that uses the codec awaits only `_perform` or `_command`, so that the codec runs in its caller.
"""

import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial, reduce
from itertools import batched
from math import inf
from operator import ior
from typing import Any, Generic, Literal, Self, TypeVar, overload

from cacheservice.client.batching.abandoned import UnansweredWrite
from cacheservice.client.batching.batch import (
    Deadlines,
    LoaderReadBatch,
    LookupBatch,
    Operation,
    OperationBatch,
    UpkeepBatch,
    is_too_large,
)
from cacheservice.client.batching.operations import (
    MAX_ON_STREAM,
    Delete,
    DeleteIfVersion,
    Increment,
    RateLimit,
    RequestOperation,
    RpcOperation,
    SetRpc,
    Touch,
    UnaryOperation,
    set_operation,
)
from cacheservice.client.batching.router import Operations, Router
from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.cluster.deadlines import Metadata
from cacheservice.client.cluster.nodes import Nodes, is_inconclusive
from cacheservice.client.cluster.placement import Placement
from cacheservice.client.collections.pops import Pops
from cacheservice.client.collections.requests import name_of
from cacheservice.client.invalidations import CACHED_KEYS, FailedInvalidations, Invalidation
from cacheservice.client.loading.load import ENCLOSING, in_loader
from cacheservice.client.loading.repeats import Repeats
from cacheservice.client.loading.uncached import Count, count_oversized
from cacheservice.client.near_cache.copies import ABSENT
from cacheservice.client.near_cache.reads import NearReads
from cacheservice.client.telemetry import ClientTelemetry
from cacheservice.client.values.arguments import (
    Duration,
    check_mapping,
    checked_seconds,
    checked_text,
    checked_ttl,
    is_nearest,
)
from cacheservice.client.values.codecs import Value
from cacheservice.client.values.keys import checked_key, checked_keys, valid_keys
from cacheservice.client.values.results import Invalidated, Lookup, Outcome, RateLimitResult, SetResult
from cacheservice.client.values.values import Values
from cacheservice.driver.v1 import driver_pb2
from cacheservice.driver.v1.driver_pb2 import GetRequest
from cacheservice.errors import (
    CacheServiceError,
    DeadlineExceeded,
    InvalidArgument,
    Overloaded,
    ResourceExhausted,
    Unavailable,
)
from cacheservice.rpc.channel import CallFailed
from cacheservice.util.interruptions import raise_if_interrupted
from cacheservice.v1 import admin_pb2, cluster_pb2, topics_pb2
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.cache_pb2 import READ_PREFERENCE_NEAREST

Response = TypeVar("Response")
ReadPreference = Literal["owner", "nearest"]

_log = logging.getLogger(__name__)

OUTCOMES = {
    pb.GET_OUTCOME_HIT: Outcome.HIT,
    pb.GET_OUTCOME_MISS: Outcome.MISS,
    pb.GET_OUTCOME_STALE: Outcome.STALE,
    pb.GET_OUTCOME_ABSENT: Outcome.ABSENT,
}
_MISSING = object()
_NO_COPIES = nullcontext()
Chunk = tuple[list[str], Callable[[], Awaitable[dict[str, Any]]]]
"""Some keys of a call, and the work that returns their results."""
MAX_KEYS_IN_FLIGHT = 20_000
"""Maximum number of keys of one call that are in flight at a time."""
EXPORT_SECONDS = 10.0
"""Time in addition to the timeout for which a page of an export or scan waits for a failover or busy node."""

Item = TypeVar("Item")
ErrorsByKey = dict[str, CacheServiceError]


Default = TypeVar("Default")
T = TypeVar("T")


# ruff: disable[SLF001]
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
    """None until the option or a namespace asks for copies."""
    _pops: Pops
    _failed_invalidations: FailedInvalidations
    _repeats: Repeats
    _count_uncached: Count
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
        if ENCLOSING.get() and in_loader():
            return await self._get(key, default, read_preference)
        near = self._near
        if near is not None:
            cached_data: Any = near.copies.get(key)
            if cached_data is ABSENT:
                if self._telemetry.is_enabled:
                    self._telemetry.count(Outcome.MISS)
                return default
            if cached_data is not None:
                if self._telemetry.is_enabled:
                    self._telemetry.count(Outcome.HIT)  # No span: it would take longer than this read.
                return (
                    cached_data
                    if cached_data < self._values.plain_below
                    else self._values.read(key, cached_data, default)
                )
        router = self._opened
        if router is None or read_preference is not None or self._telemetry.is_enabled:
            return await self._get(key, default, read_preference)
        key = checked_key(key)
        value: Any  # Encoded bytes, which are the value itself without a codec.
        try:
            if near is not None and near.covers(key):
                value = await near.read(self._router(), key, self._nearest)
            else:
                value = await router.read(key)
        except RuntimeError:
            # Another event loop is the usual cause. `_router` checks it, but that would cost most reads 3 %.
            if not self._rebind():
                raise
            return await self._get(key, default, None)
        if value is None:
            return default
        return value if value < self._values.plain_below else self._values.read(key, value, default)

    async def _get(
        self, key: str, default: Default, read_preference: ReadPreference | None
    ) -> Value | Default:
        """The slow path of `get`: connects if necessary, applies `read_preference`, and records a span."""
        with self._telemetry.span("get") as span:
            key = checked_key(key)
            nearest = self._nearest if read_preference is None else is_nearest(read_preference)
            data = await self._command(lambda cache: cache._read(key, nearest))
            value: Any = _MISSING if data is None else self._values.read(key, data, _MISSING)
            span.set_outcome(Outcome.MISS if value is _MISSING else Outcome.HIT)
        return default if value is _MISSING else value

    async def lookup(self, key: str, *, read_preference: ReadPreference | None = None) -> Lookup[Value]:
        """Returns the value with its metadata, such as its version, age and remaining time to live."""
        with self._telemetry.span("lookup") as span:
            request = GetRequest(key=checked_key(key))
            nearest = self._nearest if read_preference is None else is_nearest(read_preference)
            if in_loader():
                request.in_loader, nearest = True, False
            elif nearest:
                request.read_preference = READ_PREFERENCE_NEAREST
            response = await self._command(lambda cache: cache._look_up(request, nearest))
            found = _lookup(key, response, self._values)
            span.set_outcome(found.outcome)
            return found

    async def set(
        self,
        key: str,
        value: Value,
        ttl: Duration = None,
        *,
        stale: Duration = 0,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: int | None = None,
        tags: Iterable[str] = (),
        min_replicas: int = 0,
    ) -> SetResult:
        """Writes the value. It expires after `ttl` seconds. With None, the namespace's default applies.

        For `stale` more seconds it is still served as stale. At most one of the conditions `if_absent`,
        `if_present` and `if_version` may be given; the result shows whether the value was stored.

        With `min_replicas`, raises Unavailable unless that many nodes, including the owner, hold the value in
        time. The value may still have been written to some nodes.
        """
        data = self._values.encode(checked_key(key), value)
        try:
            written: SetResult = await self._perform(
                set_operation(key, data, ttl, stale, if_absent, if_present, if_version, tags, min_replicas)
            )
        except CacheServiceError as error:
            if not (if_absent or if_present or if_version):
                count_oversized(self._count_uncached, {key: error})
            raise
        return written

    async def delete(self, key: str, *, if_version: int | None = None) -> bool:
        """Deletes the entry. Returns whether one was deleted.

        With `if_version` (from `set` or `lookup`, at least 1), an entry of another version stays.
        """
        operation = Delete(key) if if_version is None else DeleteIfVersion(key, if_version)
        if if_version is None:
            self._repeats.of_keys((key,))
        deleted: bool = await self._perform(operation)
        return deleted

    async def touch(self, key: str, ttl: Duration) -> bool:
        """Sets the entry to expire `ttl` seconds from now. Returns whether the entry exists.

        With None, the namespace's default applies; without one, the entry no longer expires. 0 raises
        InvalidArgument: use `delete` to end an entry now.
        """
        exists: bool = await self._perform(Touch(key, ttl))
        return exists

    @overload
    async def incr(self, key: str, delta: int = 1, *, initial: int = 0, ttl: Duration = None) -> int: ...

    @overload
    async def incr(self, key: str, delta: int = 1, *, if_present: bool) -> int | None: ...

    async def incr(
        self, key: str, delta: int = 1, *, initial: int = 0, ttl: Duration = None, if_present: bool = False
    ) -> int | None:
        """Adds `delta` to a counter and returns the result.

        A missing counter starts at `initial`; with `if_present` it is not created, and the result is None.
        `ttl` applies to a counter that has no time to live yet.
        """
        total: int | None = await self._perform(Increment(key, delta, initial, ttl, if_present))
        return total

    # Rate limits

    async def rate_limit(
        self, key: str, limit: int, period: Duration, *, burst: int | None = None, cost: int = 1
    ) -> RateLimitResult:
        """Allows `limit` requests per `period` seconds on average, and `burst` at once (by default `limit`).

            if not await cache.rate_limit("rate:ada", 100, 60): ...

        The key is a token bucket that refills evenly (GCRA). An allowed request takes `cost` tokens, from 0
        to `burst`; a denied one takes none. `limit` and `burst` are 1 to 2**32 - 1, and `period` is at least
        0.001. Raises WrongKind if the key holds anything else. See docs/guides/locks-and-rate-limits.md.
        """
        decision: RateLimitResult = await self._perform(RateLimit(key, limit, period, burst, cost))
        return decision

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
            failed = errors if return_errors else None
            if (copies := self._peek_all(wanted)) is not None:
                read = copies
            else:
                read = await self._command(lambda cache: cache._read_many(wanted, nearest, failed))
            found = self._values.read_many(read)
            span.set_hit_count(len(found))
            return found | errors if errors else found

    @overload
    async def set_many(
        self, values: Mapping[str, Value], ttl: Duration = None, *, return_errors: Literal[False] = False
    ) -> None: ...
    @overload
    async def set_many(
        self, values: Mapping[str, Value], ttl: Duration = None, *, return_errors: Literal[True]
    ) -> dict[str, SetResult | CacheServiceError]: ...
    async def set_many(
        self, values: Mapping[str, Value], ttl: Duration = None, *, return_errors: bool = False
    ) -> Any:
        """Writes the values. Tries all of them, while there is time, before it raises the first error.

        With `return_errors`, raises none and returns each key's SetResult or error. A value of a wrong type
        is then an InvalidArgument of its key.
        """
        with self._telemetry.span("set_many") as span:
            check_mapping("values", values, "keys to values")
            span.set_key_count(len(values))
            errors: ErrorsByKey = {}
            if return_errors:
                contents: dict[str, bytes] = {}
                for key in valid_keys(values, errors):
                    try:
                        contents[key] = self._values.encode(key, values[key])
                    except InvalidArgument as error:
                        errors[key] = error
                    except TypeError as error:
                        raise_if_interrupted(error)
                        errors[key] = InvalidArgument(str(error), field="value", bound="bytes")
                keys, data = list(contents), list(contents.values())
            else:
                keys = checked_keys(values)
                if len(keys) != len(values):  # As in a multidict. Keys would get the values of others.
                    raise InvalidArgument.of("values", "one value for each key", "a key with several")
                data = self._values.encode_all(keys, values.values())
            ttl_ms = checked_ttl("ttl", ttl)
            written = await self._command(
                lambda cache: cache._write_many(keys, data, ttl_ms, errors, with_results=return_errors)
            )
            count_oversized(self._count_uncached, errors)
            return _joined([*written, errors]) if return_errors else _raise_first(errors)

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
            self._repeats.of_keys(unique_keys)
            router = self._router()
            deadlines = router.deadlines()
            chunks: list[Chunk] = [
                (part, partial(router.remove_many, part, deadlines)) for part in parts(unique_keys)
            ]
            with self._writing(unique_keys):
                removed = await self._run_in_chunks(chunks, deadlines, errors)
            if return_errors:
                return _joined([*removed, errors])
            _raise_first(errors)
            return sum(sum(part.values()) for part in removed)

    async def _run_in_chunks(
        self, chunks: list[Chunk], deadlines: Deadlines, errors: ErrorsByKey
    ) -> list[dict[str, Any]]:
        """Does the work of each chunk until the deadline.

        Returns the results of each, and adds failures to `errors`.
        """
        results: list[dict[str, Any]] = []
        late: CacheServiceError | None = None
        for part, work in chunks:
            if self.nodes.time() >= deadlines[0]:
                late = late or DeadlineExceeded("the timeout passed before these keys were sent")
                errors |= dict.fromkeys(part, late)
                continue
            try:
                results.append(await work())
            except CacheServiceError as error:
                results.append(error.found)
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
            self._repeats.of_tags(tags, request.over_seconds)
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
            self._repeats.of_prefix(request.prefix, request.over_seconds)
            return await self._invalidate(
                lambda node, timeout, metadata: node.cache.InvalidatePrefix(
                    request, timeout=timeout, metadata=metadata
                ),
                request.over_seconds,
                request.prefix,
            )

    async def flush_all(self, *, over: Duration = None, all_namespaces: bool = False) -> Invalidated:
        """Empties the cache of all applications, like `cacheservice flush`, whose rights it needs.

        Journaled, strict and noeviction namespaces stay unless `all_namespaces` is true, as it should be in
        tests. Raises FailedPrecondition if there are no others. `invalidate_prefix` removes the keys of one
        application. For `over`, see `invalidate_tag`.
        """
        request = admin_pb2.FlushRequest(
            over_seconds=checked_seconds("over", over), all_namespaces=all_namespaces
        )

        async def flush(node: NodeStubs, timeout: float, metadata: Metadata) -> Any:
            deadline = self.nodes.time() + timeout
            if not request.cluster_id:
                described = await node.cluster.Describe(cluster_pb2.DescribeRequest(), timeout=timeout)
                request.cluster_id = described.topology.cluster_id
            return await node.admin.Flush(request, timeout=deadline - self.nodes.time(), metadata=metadata)

        with self._telemetry.span("flush_all"):
            return await self._invalidate(flush, request.over_seconds, "" if all_namespaces else CACHED_KEYS)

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
            response = await self._call_irrevocable(attempt, idempotent=True)
        except GeneratorExit:
            raise
        except BaseException:
            if invalidation.needs_repeat(self._known_topology()):
                self._failed_invalidations.add(invalidation)
                self._start_repeats()
            raise
        finally:
            self._invalidated()
        return Invalidated(response.removed, tuple(response.unreachable))

    async def scan_page(self, request: pb.ScanRequest) -> driver_pb2.ScanResponse:
        """Requests one page of a scan of the cluster's entries; `scan` calls this repeatedly."""
        with self._telemetry.span("scan"):
            return await self._page(lambda node, timeout: node.driver.Scan(request, timeout=timeout))

    async def export_page(
        self, request: driver_pb2.ExportRequest, node_id: str = ""
    ) -> driver_pb2.ExportResponse:
        """Requests one page of an export, preferably from that node; `export` calls this repeatedly."""
        with self._telemetry.span("export"):
            return await self._page(
                lambda node, timeout: node.driver.Export(request, timeout=timeout), node_id
            )

    async def _page(
        self, rpc: Callable[[NodeStubs, float], Awaitable[Response]], node_id: str = ""
    ) -> Response:
        def fetch(extra_seconds: float) -> Awaitable[Response]:
            first = self.placement.address_of(node_id) if self.placement else None
            return self._call(rpc, idempotent=True, first=first, extra_seconds=extra_seconds)

        return await outwait_overload(self.nodes, fetch)

    # Messages

    async def publish(self, topic: str, value: Value) -> int:
        """Sends a message to the topic's subscribers, and returns their number.

        Messages are not kept, and may be as large as values. Raises OutcomeUnknown if the message may or may
        not have been sent; it is never sent twice. A node has half of the timeout to respond.
        """
        with self._telemetry.span("publish"):
            topic = checked_text("topic", topic)
            request = topics_pb2.PublishRequest(topic=topic, value=self._values.encode(topic, value))
            return await self._command(lambda cache: cache._publish(request))

    # Sending

    def _command(self, work: Callable[[Self], Awaitable[T]]) -> Awaitable[T]:
        """Runs the part of a command that deals in bytes. A SyncClient may run it in another thread."""
        return work(self)

    def _peek_all(self, keys: list[str]) -> dict[str, bytes] | None:  # noqa: ARG002
        """Lets a SyncClient serve keys from its near cache, without `_command`. Here `_read_many` does it."""
        return None

    async def _read(self, key: str, nearest: bool) -> Any:
        """Returns the key's bytes, or None."""
        router = self._router()
        if in_loader():
            return (await router.read_many([key], router.deadlines(), kind=LoaderReadBatch)).get(key)
        if self._near is not None and self._near.covers(key):
            return await self._near.read(router, key, nearest)
        if nearest is not self._nearest:
            return (await router.read_many([key], router.deadlines(), nearest=nearest)).get(key)
        return await router.read(key)

    async def _look_up(self, request: GetRequest, nearest: bool) -> Any:
        return await self._execute(RpcOperation(request.key, request, nearest=nearest))

    async def _read_many(
        self, keys: list[str], nearest: bool, errors: ErrorsByKey | None
    ) -> dict[str, bytes]:
        """Adds failures to `errors`. Without it, they are logged or raised as `get_many` describes."""
        found: dict[str, bytes] = {}
        router = self._router()
        deadlines = router.deadlines()
        for part in parts(keys):
            try:
                if in_loader():
                    read = await router.read_many(part, deadlines, kind=LoaderReadBatch)
                elif self._near is not None and any(map(self._near.covers, part)):
                    read = await self._near.read_many(router, part, deadlines, nearest=nearest)
                elif len(keys) == 1 and nearest is self._nearest:
                    read = await _read_as_many(router, keys[0])
                else:
                    read = await router.read_many(part, deadlines, nearest=nearest)
            except CacheServiceError as error:
                read = error.found
                if errors is not None:
                    errors |= error.failed or dict.fromkeys(part, error)
                elif isinstance(error, Unavailable | DeadlineExceeded) and (read or found):
                    level = logging.DEBUG if self._was_partial else logging.WARNING
                    self._was_partial = True
                    _log.log(level, "%d of %d keys were read: %s", len(read), len(part), error)
                else:
                    raise
            else:
                self._was_partial = False
            found |= read
        return found

    async def _write_many(
        self, keys: list[str], data: list[bytes], ttl_ms: int, errors: ErrorsByKey, *, with_results: bool
    ) -> list[dict[str, SetResult]]:
        """Returns the results by chunk, which are complete only `with_results`. Adds failures to `errors`."""
        router = self._router()
        deadlines = router.deadlines()

        async def write(part: list[str], values: list[bytes]) -> dict[str, SetResult]:
            written = await router.write_many(part, values, ttl_ms, deadlines)
            return written if with_results else {}  # The garbage collector would visit each again and again.

        async def write_alone(key: str, value: bytes) -> dict[str, SetResult]:
            request = driver_pb2.SetRequest(key=key, value=value, ttl_seconds=ttl_ms / 1_000)
            extra_seconds = deadlines[0] - self.nodes.time() - self._timeout
            return {key: await self._execute(SetRpc(request, len(value)), extra_seconds)}

        small, oversized = keys, []
        if max(map(len, data), default=0) > MAX_ON_STREAM:
            rows = list(zip(keys, data, strict=True))
            oversized = [(key, value) for key, value in rows if len(value) > MAX_ON_STREAM]
            small = [key for key, value in rows if len(value) <= MAX_ON_STREAM]
            data = [value for value in data if len(value) <= MAX_ON_STREAM]
        batches = zip(parts(small), parts(data), strict=True)
        chunks: list[Chunk] = [(part, partial(write, part, values)) for part, values in batches]
        chunks += [([key], partial(write_alone, key, value)) for key, value in oversized]
        with self._writing(keys):
            return await self._run_in_chunks(chunks, deadlines, errors)

    async def _publish(self, request: topics_pb2.PublishRequest) -> int:
        def send(node: NodeStubs, timeout: float) -> Awaitable[topics_pb2.PublishResponse]:
            return node.topics.Publish(request, timeout=timeout)

        response = await self._call_irrevocable(
            partial(self._attempt, send), idempotent=False, first=self._primary(request.topic)
        )
        return int(response.subscribers)

    def _perform(self, operation: Operation) -> Awaitable[Any]:
        """Returns the result of an application's operation on a key, with its span and the near cache."""
        near = self._near
        if (
            (near is not None and near.covers(operation.key))
            or self._telemetry.is_enabled
            or self._pops.undoing
        ):
            return self._perform_observed(operation)
        if operation.size > MAX_ON_STREAM:
            return self._execute(operation)
        return self._router().execute(operation)

    async def _perform_observed(self, operation: Operation) -> Any:
        key = operation.key
        with self._telemetry.span(operation.name):
            if operation.is_write or not isinstance(operation, RequestOperation):
                return await self._change(operation)
            self._router()  # Binds the client to the running event loop, which has its own pops and copies.
            await self._pops.wait_for_returns(key, self._timeout)
            # Only reads on a stream get copies, and asking for one makes the request larger.
            if self._near is not None and self._near.covers(key) and operation.size < MAX_ON_STREAM // 2:
                response = await self._near.read_collection(key, operation.request, self._read_collection)
                return operation.result_of(response)
            return await self._execute(operation)

    async def _push_back(self, request: Any) -> Any:
        """Sends the push that undoes a pop."""
        with self._telemetry.span(name_of(request)):
            return await self._change(RpcOperation(request.key, request, upkeep=UpkeepBatch))

    async def _read_collection(self, key: str, request: Any) -> Any:
        return await self._execute(RpcOperation(key, request))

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

    def _execute(self, operation: Operation, extra_seconds: float = 0) -> Awaitable[Any]:
        """Sends an operation on the stream, unless it is too large or `extra_seconds` changes its timeout."""
        router = self._router()
        if operation.size <= MAX_ON_STREAM and not extra_seconds:
            return router.execute(operation)
        assert isinstance(operation, RequestOperation)
        return self._execute_unary(operation, extra_seconds)

    async def _change(self, operation: Operation, extra_seconds: float = 0) -> Any:
        """Like `_execute`, for an operation that outdates the near cache's copy of its key."""
        self._router()  # Binds the client to the running event loop, which has its own copies.
        if self._near is None:
            return await self._execute(operation, extra_seconds)
        with self._writing((operation.key,)):
            return await self._execute(operation, extra_seconds)

    async def _execute_many(self, operations: Sequence[Operation], extra_seconds: float = 0) -> list[Any]:
        """Executes operations of one batch type on distinct keys. Returns a result or an error for each."""
        if len(operations) == 1 and self._near is None:
            try:
                return [await self._execute(operations[0], extra_seconds)]
            except CacheServiceError as error:
                return [error]
        results: dict[str, Any] = {}
        batched = [each for each in operations if each.size <= MAX_ON_STREAM] if len(operations) > 1 else []
        with self._writing([each.key for each in operations if each.is_write] if self._near else ()):
            try:
                if batched:
                    router = self._router()
                    deadline, failover_at = router.deadlines()
                    deadlines = deadline + extra_seconds, failover_at + extra_seconds / 2
                    results = await router.execute_many(batched, deadlines)
            except CacheServiceError as error:
                results = {each.key: error for each in batched} | error.failed | error.found
            for each in operations:
                try:
                    if each.key not in results:
                        results[each.key] = await self._execute(each, extra_seconds)
                except CacheServiceError as error:
                    results[each.key] = error
        return [results[each.key] for each in operations]

    async def _call_primary(
        self, rpc: Callable[[NodeStubs, float], Awaitable[Any]], key: str, extra_seconds: float
    ) -> Any:
        return await self._call(rpc, idempotent=True, first=self._primary(key), extra_seconds=extra_seconds)

    async def _execute_unary(self, operation: RequestOperation, extra_seconds: float) -> Any:
        try:
            return await self._send_unary(operation, extra_seconds)
        except ResourceExhausted as error:
            # A node removes the old value itself, but not if the message is too large to be read.
            is_replacement = isinstance(operation, SetRpc) and operation.batch_type is OperationBatch
            if is_replacement and is_too_large(error):
                await delete_unstored(self, {operation.key: error})
            raise

    async def _send_unary(self, operation: RequestOperation, extra_seconds: float) -> Any:
        key, kind = operation.key, operation.batch_type
        first = self._inspect(lambda router: router.stream(key).address) or ""
        if kind not in (LookupBatch, UpkeepBatch):
            extra_seconds -= await self._await_abandoned(extra_seconds)
        call, timeout = UnaryOperation(operation), self._timeout + extra_seconds
        deadline = self.nodes.time() + timeout
        try:
            if kind is not LookupBatch:
                response = await self.nodes.write(call.send, timeout, first, idempotent=kind.idempotent)
            else:
                response = await self._call(
                    call.send, idempotent=True, first=first, extra_seconds=extra_seconds
                )
            return operation.result_of(response)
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

    def _writing(self, keys: Collection[str]) -> AbstractContextManager[None]:
        return _NO_COPIES if self._near is None else self._near.writing(keys)

    def _invalidated(self) -> None:
        if self._near is not None:
            self._near.invalidated()


async def outwait_overload(nodes: Nodes, step: Callable[[float], Awaitable[T]]) -> T:
    """Repeats a step of a long job while it is refused, for EXPORT_SECONDS. It gets the seconds left."""
    deadline = nodes.time() + EXPORT_SECONDS
    while True:
        try:
            return await step(max(0, deadline - nodes.time()))
        except Overloaded as error:
            pause = max(0.05, float(error.metadata.get("retry_after_ms", 0)) / 1_000)
            if nodes.time() + pause > deadline:
                raise
        await nodes.channel_type.sleep(pause)


async def set_loaded(cache: Commands[bytes], values: Mapping[str, bytes]) -> ErrorsByKey:
    """Writes values that were loaded without a lease, with their default time to live. Returns the errors."""
    errors: ErrorsByKey = {}
    for keys in parts(valid_keys(values, errors)):
        writes = []
        for key in keys:
            data = cache._values.encode(key, values[key])
            writes.append(
                SetRpc(driver_pb2.SetRequest(key=key, value=data, expires_by_default=True), len(data))
            )
        results = zip(keys, await cache._execute_many(writes), strict=True)
        errors |= {key: result for key, result in results if isinstance(result, CacheServiceError)}
    return errors


async def delete_unstored(
    cache: Commands[Any], failed: Mapping[str, CacheServiceError | None]
) -> ErrorsByKey:
    """Deletes the old values of writes that have failed with these errors. Returns the deletions' errors."""
    errors: ErrorsByKey = {}
    deletions = []
    for key in valid_keys(failed, errors):
        cause = (
            driver_pb2.DELETE_CAUSE_TOO_LARGE
            if is_too_large(failed[key])
            else driver_pb2.DELETE_CAUSE_UNSTORED_WRITE
        )
        deletions.append(RpcOperation(key, driver_pb2.DeleteRequest(key=key, cause=cause)))
    results = await cache._execute_many(deletions)
    for deletion, result in zip(deletions, results, strict=True):
        if isinstance(result, CacheServiceError):
            errors[deletion.key] = result
    return errors


async def changed_since(cache: Commands[Any], versions: dict[str, int]) -> list[str]:
    """Returns the keys that have no fresh entry of the given version. Unchanged values are not sent."""
    changed = []
    for keys in parts(versions):
        reads = [RpcOperation(key, GetRequest(key=key, known_version=versions[key])) for key in keys]
        for key, found in zip(keys, await cache._execute_many(reads), strict=True):
            if isinstance(found, Unavailable | DeadlineExceeded):
                raise found
            # With another error, the key may hold a collection, or this caller may only write.
            is_hit = not isinstance(found, CacheServiceError) and found.outcome == pb.GET_OUTCOME_HIT
            if not (is_hit and found.version == versions[key]):
                changed.append(key)
    return changed


async def delete_outdated(cache: Commands[Any], keys: list[str]) -> None:
    """Deletes entries that differ from what write-behind saves. Raises the first error."""
    _raise_first(await delete_unstored(cache, dict.fromkeys(keys)))


# ruff: enable[SLF001]


def parts(items: Iterable[Item]) -> Iterator[list[Item]]:
    """Yields as many keys, or their values, as one call may have in flight."""
    return map(list, batched(items, MAX_KEYS_IN_FLIGHT, strict=False))


def _joined(results: list[dict[str, Any]]) -> dict[str, Any]:
    return reduce(ior, results, {})


def _raise_first(errors: ErrorsByKey) -> None:
    if errors:
        raise next(iter(errors.values()))


def _lookup(key: str, response: driver_pb2.GetResponse, values: Values[Value]) -> Lookup[Value]:
    outcome, data = OUTCOMES[response.outcome], response.value
    return Lookup(
        outcome,
        values.decode(key, data) if outcome.has_value else None,
        response.version,
        response.ttl_seconds or (0.0 if outcome is Outcome.STALE else None),
        response.age_seconds,
        response.served_by,
        response.hops,
        response.from_replica,
        len(data),
        response.held_bytes or len(data),
    )


async def _read_as_many(router: Operations, key: str) -> dict[str, bytes]:
    """Reads one key with the result and errors of `read_many`, at the cost of a `get`."""
    try:
        value = await router.read(key)
    except CacheServiceError as error:
        raise error.with_results({}, {key: error}) from None
    return {} if value is None else {key: value}
