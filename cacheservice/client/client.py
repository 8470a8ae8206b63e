"""The asyncio client of the cache cluster."""

from __future__ import annotations

import asyncio
import builtins
import logging
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from itertools import starmap
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, Literal, Self, TypeVar, overload

from cacheservice.address import split_list
from cacheservice.certificates import Certificates, Tls
from cacheservice.client.batching.abandoned import AbandonedCall
from cacheservice.client.batching.batch import (
    Deadlines,
    LeasedCopyBatch,
    LeasedRead,
    LeasedReadBatch,
    LookupBatch,
    NonIdempotentBatch,
    OperationBatch,
    UnaryOperation,
)
from cacheservice.client.batching.hedging import Hedging
from cacheservice.client.batching.hot_keys import KnownHotKeys
from cacheservice.client.batching.router import CHECK_SECONDS, Router
from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.cluster.nodes import Nodes, is_inconclusive
from cacheservice.client.cluster.placement import Placement
from cacheservice.client.cluster.topology import TopologyWatch
from cacheservice.client.collections.collection import Member, Pop, name_of, operation_of
from cacheservice.client.collections.hash import Hash
from cacheservice.client.collections.list import Pops, ValueList
from cacheservice.client.collections.loading import CollectionBackend
from cacheservice.client.collections.set import UnsortedSet
from cacheservice.client.collections.sorted_set import SortedSet
from cacheservice.client.loading.backend import ValueBackend
from cacheservice.client.loading.decorator import Arguments, Cached, cached, result_view
from cacheservice.client.loading.load import CachingOptions, consume_exception
from cacheservice.client.loading.read_through import ReadThrough, load_options
from cacheservice.client.loading.single_flight import SingleFlight
from cacheservice.client.loading.warming import Warming
from cacheservice.client.loading.write_behind import WAIT_SECONDS, CacheAccess, UnsavedValues, WriteBehind
from cacheservice.client.locks import DEFAULT_TTL_SECONDS, Lock
from cacheservice.client.near_cache.reads import NearReads, read_collection
from cacheservice.client.near_cache.store import NearCache, cached_prefixes
from cacheservice.client.scan import Scan
from cacheservice.client.telemetry import ClientTelemetry
from cacheservice.client.topics import Subscription, checked_timeout
from cacheservice.client.values.arguments import (
    Duration,
    call_async,
    check_mapping,
    check_option,
    checked_int64,
    checked_milliseconds,
    checked_seconds,
    checked_text,
    checked_texts,
    checked_uint32,
    checked_uint64,
    checked_wait,
    is_nearest,
)
from cacheservice.client.values.codecs import Codec, Value
from cacheservice.client.values.keys import checked_key, checked_keys, valid_keys
from cacheservice.client.values.results import (
    Invalidated,
    Lookup,
    Outcome,
    RateLimitResult,
    SetResult,
    Warmed,
)
from cacheservice.client.values.typed import codec_for_type
from cacheservice.client.values.values import Values
from cacheservice.errors import CacheServiceError, DeadlineExceeded, InvalidArgument, Unavailable
from cacheservice.otel import Telemetry, sdk, traceparent_of_call
from cacheservice.rpc.channel import CallFailed
from cacheservice.v1 import admin_pb2, cluster_pb2, topics_pb2
from cacheservice.v1 import cache_pb2 as pb

if TYPE_CHECKING:
    from typing_extensions import TypeForm

Response = TypeVar("Response")
Routing = Literal["direct", "proxy"]
ReadPreference = Literal["owner", "nearest"]

_log = logging.getLogger(__name__)

OUTCOMES = {
    pb.GET_OUTCOME_HIT: Outcome.HIT,
    pb.GET_OUTCOME_MISS: Outcome.MISS,
    pb.GET_OUTCOME_STALE: Outcome.STALE,
    pb.GET_OUTCOME_ABSENT: Outcome.ABSENT,
}
MAX_TIMEOUT_SECONDS = 3_600.0
MAX_ON_STREAM = 1024 * 1024
"""Maximum size of a value that is sent on a shared stream, in bytes.

A message that exceeds the node's limit ends the stream for all its callers, so larger values get a call of
their own.
"""

_MISSING = object()
_NO_COPIES = nullcontext()
_OPTIONS = (
    "_options",
    "_is_direct",
    "_timeout",
    "_nearest",
    "_hedges",
    "_values",
    "_has_telemetry",
)


MAX_KEYS_IN_FLIGHT = 20_000
"""Maximum number of keys of one call that are in flight at a time."""

Item = TypeVar("Item")
ErrorsByKey = dict[str, CacheServiceError]


Default = TypeVar("Default")
T = TypeVar("T")


class Client(Generic[Value]):
    """Asyncio client of a cache cluster. It reaches the whole cluster through any node.

        async with Client("localhost:7700") as cache:
            await cache.set("user:1", b"Ada", ttl=60)

    Create one client per process and share it among all tasks of an event loop: operations that are requested
    at about the same time are sent as one batch.

    Keys are str of 1 to 1,024 bytes in UTF-8. Values are bytes, or whatever `codec` encodes. All methods
    raise the errors of cacheservice.errors, and TypeError for arguments of a wrong type. If a node does not
    respond, operations on keys are retried on other nodes; increments, conditional writes and writes of
    collections take effect only once.

    - `targets`: HOST:PORT of one or several nodes, as a list or separated by commas. The client learns the
      others from them.
    - `routing`: "direct" sends each key to its owner, so all nodes must be reachable from here; "proxy" uses
      only `targets`, which forward.
    - `timeout`: limit for each call in seconds, including all retries.
    - `zone`, `read_preference`: with "nearest", an owner in the client's own `zone` serves reads instead of
      the key's primary. It may lack the most recent writes. If the zone has no owner, or that owner lacks the
      entry, the primary is asked.
    - `compress_above`: values whose encoded size in bytes exceeds this are compressed if that makes them
      smaller. Clients that read them need this option too, with any number.
    - `expand_values`: receives values compressed as the nodes store them, and decompresses them here, if
      zstandard is installed. With False, the nodes spend that time (see docs/operations/compression.md).
    - `near_cache`: caches the results of `get` and `get_many` in this process. `lookup` always asks a node.
    - `hedged_reads`: asks a second owner too if a read takes longer than 95 % of the fastest node's
      responses, and uses the first response. It may lack the last write if that owner was unreachable
      at the time.
    - `telemetry`: records OpenTelemetry spans and metrics if the application has set up an SDK (see
      docs/guides/client.md).
    - `tls`: encrypts all connections. Nodes must present a certificate signed by its CA.
    """

    # A view has the same __dict__ as its client, and so the same connections. Only `_values` is its own.
    __slots__ = ("__dict__", "__weakref__", "_values")

    def __init__(
        self,
        targets: str | Sequence[str],
        *,
        routing: Routing = "direct",
        timeout: Duration = 1.0,
        zone: str = "",
        read_preference: ReadPreference = "owner",
        codec: Codec[Value] | None = None,
        compress_above: int | None = None,
        expand_values: bool = True,
        near_cache: NearCache | None = None,
        hedged_reads: bool = False,
        telemetry: bool = True,
        tls: Tls | None = None,
    ) -> None:
        if routing not in ("direct", "proxy"):
            raise ValueError(f"routing must be 'direct' or 'proxy', not {routing!r}")
        timeout = checked_seconds("timeout", timeout)
        if not 0 < timeout <= MAX_TIMEOUT_SECONDS:
            raise ValueError(
                f"timeout must be above 0 and at most {MAX_TIMEOUT_SECONDS:.0f} s, not {timeout}"
            )
        check_option("near_cache", near_cache, NearCache)
        check_option("tls", tls, Tls)
        targets = split_list(targets) if isinstance(targets, str) else targets
        self._options = targets, zone, near_cache, tls, expand_values
        self._is_direct = routing == "direct"
        self._timeout = timeout
        self._nearest = is_nearest(read_preference)
        self._hedges = hedged_reads
        self._values = Values(codec, compress_above)
        self._has_telemetry = telemetry
        self._loop: asyncio.AbstractEventLoop | None = None
        self._unsaved: UnsavedValues[WriteBehind] = UnsavedValues()
        self._reset()

    def _reset(self) -> None:
        """Creates the state that is bound to one event loop: connections, the near cache and loads."""
        targets, zone, near_cache, tls, expand_values = self._options
        certificates = None if tls is None else Certificates(tls)
        traceparent = traceparent_of_call if self._has_telemetry else str
        self.nodes = Nodes(targets, self._timeout, certificates, traceparent, decompresses=expand_values)
        self.hot = KnownHotKeys()
        """Keys that nodes have recently reported as hot; see docs/operations/hot-keys.md."""
        nodes = self.nodes
        self._watch = TopologyWatch(nodes.targets, lambda: nodes.addresses, nodes.at, self._place, zone)
        self._near = NearReads(near_cache, nodes, self._watch.on_ring_mismatch) if near_cache else None
        self._cached_prefixes = cached_prefixes(near_cache)
        self._opened: Router | None = None
        self._is_closed = False
        self._was_partial = False
        """Whether the last `get_many` returned a partial result. Only the first in a row logs a warning."""
        self._telemetry = telemetry = ClientTelemetry(nodes.targets[0])
        values = ValueBackend(self._read_leased, self._read_many_leased, self._call_primary, self._execute)
        self.loads = SingleFlight(values, telemetry)
        self._read_through = ReadThrough(self.loads, self._values, self._remove_undecodable, self._unsaved)
        collections = CollectionBackend(
            lambda key: self._router().read_leased(key), self._call_primary, self._fill_collection
        )
        self.collection_loads = SingleFlight(collections, telemetry)
        self.collection_read_through = ReadThrough(
            self.collection_loads, Values(None, None), self._remove_undecodable
        )
        self._pops = Pops(lambda request: self._operate(request.key, request, is_write=True))
        self._tasks: set[asyncio.Task[None]] = set()
        if self._has_telemetry:
            sdk.observe(self, Client._start_telemetry)

    def _start_telemetry(self, instruments: Telemetry) -> None:
        """Starts recording spans and metrics. Called from any thread once an OpenTelemetry SDK is set up."""
        self._telemetry.enable(instruments)
        if self._near is not None:
            self._near.copies.on_hit = self._telemetry.count_near_hit
        if (router := self._opened) is not None:
            router.trace()

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        """Lets a copy, or a pickled client in another process, connect by itself with the same options."""
        return _copy, (type(self), {name: getattr(self, name) for name in _OPTIONS})

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the client's write-behind queues, then all its connections.

        Calls in flight fail, and so do later ones in this event loop.
        """
        if self._loop is not None and self._loop.is_closed():
            return  # The connections were closed with their loop.
        self._bind_loop(asyncio.get_running_loop())
        await self._pops.close()
        await self.collection_read_through.close()
        await self.read_through.close()
        if self._near is not None:
            await self._near.watch.close()
        if self._opened is not None:
            await self._opened.close()
        self._opened, self._is_closed = None, True
        await self._watch.close()
        await self.nodes.close()
        for task in self._tasks:
            task.cancel()

    @property
    def timeout(self) -> float:
        """Time that each call may take, in seconds."""
        return self._timeout

    @property
    def placement(self) -> Placement | None:
        """The ring and its members; None while they are unknown, and with proxy routing. Thread-safe."""
        return self._watch.placement if self._is_direct else None

    @property
    def allows_direct_reads(self) -> bool:
        """Whether a DirectReader may bypass this client: it has no telemetry, near cache or replica reads."""
        return not (self._telemetry.is_enabled or self._nearest or self._hedges or self._near is not None)

    @property
    def undecodable_values(self) -> int:
        """Number of values that this client and its views could not decode. They count as misses."""
        return self._values.counts.undecodable

    @property
    def read_through(self) -> ReadThrough:
        """The steps of read-through calls with this client's codec, for SyncClient and the adapters."""
        return self._read_through.with_values(self._values)

    # Views

    def typed(self, type: TypeForm[T]) -> Client[T]:  # noqa: A002
        """Returns a view of this client whose values have the given type.

            user = await cache.typed(User).get("user:1")

        The type may be a Pydantic model, a dataclass, `list[User]`, or any other that Pydantic supports;
        otherwise this raises TypeError. Values of another type or an older schema count as misses. This is
        `with_codec(PydanticCodec(type))`, except that `bytes` gives a view without a codec.
        """
        return self._view(self._values.with_codec(codec_for_type(type)))

    def with_codec(self, codec: Codec[T]) -> Client[T]:
        """Returns a view of this client that uses another codec. It is cheap enough for a single call.

        A view shares the client's options, connections, near cache and loads. It need not be closed; closing
        it closes the client.
        """
        return self._view(self._values.with_codec(codec))

    def _view(self, values: Values[Any]) -> Client[Any]:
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
                value = await (router.nearest_stream(key) if self._nearest else router).read(key)
        except RuntimeError:
            # Another event loop is the usual cause. `_router` checks it, but that would cost most reads 3 %.
            if not self._bind_loop(asyncio.get_running_loop()):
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
                data = await (router.nearest_stream(key) if nearest else router).read(key)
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
                        written = await router.stream(key).write(key, data, ttl_ms, stale_ms)
                    else:
                        with self._near.copies.writing((key,)):
                            written = await router.stream(key).write(key, data, ttl_ms, stale_ms)
                except RuntimeError:
                    if not self._bind_loop(asyncio.get_running_loop()):  # See `get`.
                        raise
                    with self._writing((key,)):
                        written = await self._router().stream(key).write(key, data, ttl_ms, stale_ms)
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
                    return await self._router().stream(key).remove(key)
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

    # Rate limits and locks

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

    def lock(
        self,
        name: str,
        ttl: Duration = DEFAULT_TTL_SECONDS,
        *,
        wait: Duration = None,
        on_lost: Callable[[], object] | None = None,
    ) -> Lock:
        """Returns a distributed lock on the key `name`, without calling a node. It is not reentrant.

            async with cache.lock("lock:report", ttl=30) as lock:
                await save(report, fencing_token=lock.token)

        The lock renews itself, and expires `ttl` seconds (at least 0.1) after its holder has died. Entering
        the block raises LockBusy after `wait` seconds: 0 tries once, and None waits without a limit. If the
        lock is lost, `lock.held` turns false, `on_lost` is called, and leaving the block raises LockLost.

        Only a strict namespace excludes two holders under partitions and eviction; see
        docs/guides/locks-and-rate-limits.md.
        """
        return Lock(self, name, ttl, wait, on_lost)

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

            async def write(part: builtins.list[str]) -> dict[str, SetResult]:
                data = [contents[key] for key in part]
                if len(data[0]) <= MAX_ON_STREAM:
                    return await router.write_many(part, data, ttl_ms, deadlines)
                request = pb.SetRequest(key=part[0], value=data[0], ttl_seconds=ttl_ms / 1_000)
                extra_seconds = router.seconds_left(deadlines) - self._timeout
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
        chunks: builtins.list[builtins.list[str]],
        work: Callable[[builtins.list[str]], Awaitable[dict[str, Any]]],
        deadlines: Deadlines,
        errors: ErrorsByKey,
    ) -> dict[str, Any]:
        """Calls `work` for each chunk of keys until the deadline.

        Returns the results, and adds failures to `errors`.
        """
        results: dict[str, Any] = {}
        late: CacheServiceError = DeadlineExceeded("the timeout passed before these keys were sent")
        for part in chunks:
            if self._router().seconds_left(deadlines) <= 0:
                errors |= dict.fromkeys(part, late)
                continue
            try:
                results |= await work(part)
            except CacheServiceError as error:
                results |= error.found
                errors |= error.failed or dict.fromkeys(part, error)
                late = error if self._router().seconds_left(deadlines) <= 0 else late
        return results

    # Read-through, write-through and write-behind

    async def get_or_load(
        self,
        key: str,
        loader: Callable[[str], Awaitable[Value | None]],
        *,
        ttl: Duration = 0,
        stale: Duration = 0,
        stale_if_error: Duration = 0,
        absent_ttl: Duration = 0,
        tags: Iterable[str] = (),
        cache_if: Callable[[Any], bool] | None = None,
        wait: Duration = None,
    ) -> Value | None:
        """Returns the cached value, or calls `loader` on a miss and caches its result (read-through).

            user = await cache.get_or_load("user:1", load_user, ttl=60, stale=30)

        Loads are single-flight across the cluster: one caller loads a key, while all others, in any process,
        wait for its result. With `wait` they wait for at most that many seconds, then raise DeadlineExceeded.

        For `stale` seconds after its `ttl`, the old value is served while one caller refreshes it; for
        `stale_if_error` seconds, it is served if loading fails. Values that are slow to load are refreshed
        shortly before they expire. If the loader returns None, there is no such value, and that is cached for
        `absent_ttl` seconds. All durations default to the settings of the key's namespace (0).

        The result is not cached if the key was invalidated during the load, or if `cache_if` returns false
        for it. The loader's exceptions propagate to the caller in this process; waiting callers in other
        processes get LoadFailed. A loader that asks for its own key gets RecursiveLoad. If no node can be
        reached, each process calls the loader itself, still once at a time for each key.
        """
        options = load_options(ttl, stale, stale_if_error, absent_ttl, tags, cache_if)
        found: Value | None
        load = partial(call_async, loader, key)
        found = await self._loading().get_one(checked_key(key), load, options, checked_wait(wait))
        return found

    async def get_or_load_many(
        self,
        keys: Iterable[str],
        loader: Callable[[builtins.list[str]], Awaitable[Mapping[str, Value]]],
        *,
        ttl: Duration = 0,
        stale: Duration = 0,
        stale_if_error: Duration = 0,
        absent_ttl: Duration = 0,
        tags: Iterable[str] = (),
        cache_if: Callable[[Any], bool] | None = None,
        wait: Duration = None,
    ) -> dict[str, Value]:
        """Like `get_or_load` for several keys. Calls `loader` once, with all keys that it has to load.

        Keys for which the loader returns no value are missing from the result.
        """
        with self._telemetry.load_span("get_or_load_many") as span:
            options = load_options(ttl, stale, stale_if_error, absent_ttl, tags, cache_if)
            found: dict[str, Any] = {}
            wanted = checked_keys(keys)
            span.set_key_count(len(wanted))
            for part in parts(wanted, MAX_KEYS_IN_FLIGHT):
                found |= await self._loading().get(part, loader, options, checked_wait(wait))
            return {key: value for key, value in found.items() if value is not None}

    async def warm(
        self,
        keys: Iterable[str],
        loader: Callable[[str], Awaitable[Value | None]],
        *,
        rate: float | None = None,
        concurrency: int = 10,
        ttl: Duration = 0,
        stale: Duration = 0,
        stale_if_error: Duration = 0,
        absent_ttl: Duration = 0,
        tags: Iterable[str] = (),
        cache_if: Callable[[Any], bool] | None = None,
        on_progress: Callable[[Warmed], object] | None = None,
    ) -> Warmed:
        """Preloads the keys that are not cached, in the given order.

            done = await cache.warm(["user:1", "user:2"], load_user, rate=100, ttl=60)

        Calls `loader` at most `rate` times a second, and for at most `concurrency` keys at a time. The other
        options are those of `get_or_load`, with which it shares the loads. Loader errors are collected in the
        result. Raises the cache's error if no node responds to the first lookup. `on_progress` is called with
        each intermediate result, which is the only report if the call is cancelled.
        """
        options = load_options(ttl, stale, stale_if_error, absent_ttl, tags, cache_if)
        if checked_int64("concurrency", concurrency) < 1:
            raise ValueError(f"concurrency must be at least 1, not {concurrency}")
        warming = Warming(rate, on_progress)
        slots = asyncio.Semaphore(concurrency)
        loads: set[asyncio.Task[None]] = set()

        async def load(key: str) -> None:
            try:
                value = await self._loading().get_one(key, partial(call_async, loader, key), options, None)
            except Exception as error:
                warming.fail(key, error)
            else:
                warming.load(value)
            finally:
                slots.release()

        try:
            for part in warming.parts(keys):
                for key in warming.missing(part, await self.get_many(part, return_errors=True)):
                    await asyncio.sleep(warming.pause())
                    await slots.acquire()
                    loads.add(task := asyncio.create_task(load(key)))
                    task.add_done_callback(loads.discard)
            await asyncio.gather(*loads)
        finally:
            for task in loads:
                task.cancel()
        return warming.result

    def cached(
        self,
        key: str | Callable[..., str],
        *,
        ignore: Iterable[str] = (),
        ttl: Duration = 0,
        stale: Duration = 0,
        stale_if_error: Duration = 0,
        absent_ttl: Duration = None,
        tags: Iterable[str] = (),
        cache_if: Callable[[Any], bool] | None = None,
        wait: Duration = None,
        codec: Codec[Any] | None = None,
    ) -> Callable[
        [Callable[Arguments, Awaitable[T]]], Cached[Arguments, Coroutine[Any, Any, T], Awaitable[bool]]
    ]:
        """Decorator that caches the results of an async function under a key made from its arguments.

            @cache.cached("user:{org_id}:{user_id}", ttl=60, tags=("org:{org_id}",))
            async def user(org_id: int, user_id: int) -> User | None: ...

        Results have the declared return type, on a hit and on a miss, and are stored as by `typed`. A
        client's JsonCodec is kept for JSON's own types, a MsgspecCodec decodes to the declared type, and any
        other codec is used unchanged. `codec` overrides this choice. A call raises TypeError if the return
        type cannot be cached.

        Options are those of `get_or_load`, except that a result of None is cached for `ttl` unless
        `absent_ttl` is given. `await user.invalidate(1, 2)` removes the cached result for these arguments.

        Names in braces are parameters of the function. Different arguments always give different keys, and
        keys that would be too long end with a hash; `user.key(1, 2)` returns the key. `key` may also be a
        function that takes the arguments and returns the key. Tags contain the arguments as formatted by
        str().

        A template must contain every parameter, including `self`, `cls`, `*args` and `**kwargs`; otherwise
        decorating raises ValueError. `ignore` names the parameters that do not affect the result, such as
        a database session: `ignore=["self", "session"]`.
        """
        tags, ignore = checked_texts("tags", tags, "tag"), checked_texts("ignore", ignore, "name")
        if absent_ttl is None:
            absent_ttl = ttl
        options = load_options(ttl, stale, stale_if_error, absent_ttl, (), cache_if)

        seconds = checked_wait(wait)

        def decorate(
            function: Callable[Arguments, Awaitable[T]],
        ) -> Cached[Arguments, Coroutine[Any, Any, T], Awaitable[bool]]:
            view = result_view(function, self._values, codec, self._view)

            async def read(key: str, tags: tuple[str, ...], call: Callable[[], Awaitable[Any]]) -> Any:
                tagged = replace(options, tags=tags) if tags else options
                load = partial(call_async, call)
                return await view()._loading().get_one(checked_key(key), load, tagged, seconds)

            wrapper: Cached[Arguments, Any, Awaitable[bool]]
            wrapper = cached(function, key, tags, ignore, read, lambda key: self.delete(key))
            return wrapper

        return decorate

    async def write_through(
        self,
        key: str,
        value: Value,
        writer: Callable[[str, Value], Awaitable[object]],
        *,
        ttl: Duration = 0,
        stale: Duration = 0,
        stale_if_error: Duration = 0,
        tags: Iterable[str] = (),
    ) -> None:
        """Calls `writer` to store the value in the origin, then caches it (write-through).

        Concurrent `get_or_load` calls for the key wait for it. If another caller writes or invalidates the
        key at the same time, the key is removed from the cache instead, because the order of the two writes
        is unknown. Raises the writer's exceptions. If the old value cannot be removed from the cache, raises
        that error without calling the writer.
        """
        with self._telemetry.parent_span("write_through"):
            options = load_options(ttl, stale, stale_if_error, 0, tags)
            await self._loading().write(checked_key(key), value, writer, options, self.delete)

    def write_behind(
        self,
        writer: Callable[[Mapping[str, Value]], Awaitable[object]],
        *,
        ttl: Duration = 0,
        max_pending: int = 10_000,
        max_batch: int = 100,
        wait: Duration = WAIT_SECONDS,
    ) -> WriteBehind:
        """Returns a queue that caches values immediately, and passes them to `writer` later in batches.

        async with cache.write_behind(save_all) as behind:
            await behind.set("counter:1", b"17")
        """
        cache = CacheAccess(lambda key, value: self.set(key, value, ttl), self._changed, self.delete_many)
        return self._unsaved.add(WriteBehind(cache, writer, max_pending, max_batch, wait), self._values)

    # Invalidation and scans

    async def invalidate_tag(self, tag: str) -> Invalidated:
        """Removes all entries with the tag that were written before this call, on all nodes."""
        with self._telemetry.span("invalidate_tag"):
            request = pb.InvalidateTagRequest(tag=checked_text("tag", tag))
            return await self._invalidate(
                "", lambda node, timeout: node.cache.InvalidateTag(request, timeout=timeout)
            )

    async def invalidate_prefix(self, prefix: str) -> Invalidated:
        """Removes all entries whose key starts with `prefix` and that were written before, on all nodes."""
        with self._telemetry.span("invalidate_prefix"):
            request = pb.InvalidatePrefixRequest(prefix=checked_text("prefix", prefix))
            return await self._invalidate(
                prefix, lambda node, timeout: node.cache.InvalidatePrefix(request, timeout=timeout)
            )

    async def flush_all(self) -> Invalidated:
        """Removes every entry of the cluster, including locks and the keys of other applications.

        This is meant for tests; `invalidate_prefix` removes the keys of one application. If the nodes have an
        access file, it needs the same rights as `cacheservice flush`.
        """

        async def flush(node: NodeStubs, timeout: float) -> admin_pb2.FlushResponse:
            now = asyncio.get_running_loop().time
            deadline = now() + timeout
            described = await node.cluster.Describe(cluster_pb2.DescribeRequest(), timeout=timeout)
            request = admin_pb2.FlushRequest(cluster_id=described.topology.cluster_id)
            return await node.admin.Flush(request, timeout=deadline - now())

        with self._telemetry.span("flush_all"):
            return await self._invalidate("", flush)

    async def _invalidate(
        self, prefix: str, rpc: Callable[[NodeStubs, float], Awaitable[Any]]
    ) -> Invalidated:
        """Makes a call that may remove any key with the prefix."""
        waited = await self._await_abandoned(lambda key: key.startswith(prefix))
        with self._invalidating():
            response = await self._call(
                partial(self._attempt, rpc, prefix), idempotent=True, extra_seconds=-waited
            )
        return Invalidated(response.removed, tuple(response.unreachable))

    def scan(self, prefix: str = "", *, values: bool = False) -> Scan[Value]:
        """Iterates over the entries whose key starts with `prefix`, in no particular order.

            async for entry in cache.scan("user:"):
                print(entry.key, entry.size)

        Entries contain their value only with `values`. They are fetched page by page, each page within
        `timeout`. An entry that exists during the whole scan is listed once. If nodes do not respond, some of
        their entries may be missing; the scan's `unreachable` names those nodes.
        """
        return Scan(self.scan_page, prefix, values, self._values)

    async def scan_page(self, request: pb.ScanRequest) -> pb.ScanResponse:
        """Requests one page of a scan of the cluster's entries; `scan` calls this repeatedly."""
        with self._telemetry.span("scan"):
            return await self._call(
                lambda node, timeout: node.cache.Scan(request, timeout=timeout), idempotent=True
            )

    # Collections

    def _collection_loading(self) -> ReadThrough:
        """Binds the client to the running event loop, and returns its ReadThrough for collections."""
        self._loading()  # Binds the client to the running event loop.
        return self.collection_read_through

    def sorted_set(self, key: str, member: type[Member] = str) -> SortedSet[Member, Value]:  # type: ignore[assignment]
        """Returns a handle for the sorted set at `key`, without calling a node.

        `member` is the members' type, such as int or UUID. Its constructor must accept their str().
        """
        return SortedSet(self, key, member)

    def hash(self, key: str) -> Hash[Value]:
        """Returns a handle for the hash (a map of named fields) at `key`, without calling a node."""
        return Hash(self, key)

    def list(self, key: str) -> ValueList[Value]:
        """Returns a handle for the list at `key`, without calling a node."""
        return ValueList(self, key)

    def unsorted_set(self, key: str, member: type[Member] = str) -> UnsortedSet[Member, Value]:  # type: ignore[assignment]
        """Returns a handle for the set at `key`, without calling a node.

        `member` is the members' type, such as int or UUID. Its constructor must accept their str().
        """
        return UnsortedSet(self, key, member)

    async def _operate(self, key: str, request: Any, *, is_write: bool) -> Any:
        """Sends a request of CollectionService in a batch with others. Returns the response."""
        with self._telemetry.span(name_of(request)):
            if not is_write and key in self._pops.undoing:
                self._router()  # Binds the client to the running event loop.
                await self._pops.settle(key, self._timeout)
            if self._near is not None and not is_write and self._near.covers(key):
                self._router()  # Binds the client to the running event loop, which has its own copies.
                return await read_collection(self._near.copies, key, request, self._read_collection)
            operation = operation_of(request)
            if not is_write:
                return await self._execute(LookupBatch, key, operation, request.ByteSize())
            with self._writing((key,)):
                return await self._execute(NonIdempotentBatch, key, operation, request.ByteSize())

    async def _pop(self, pop: Pop) -> Any:
        key = pop.request.key
        router = self._router()
        if key in self._pops.undoing:
            await self._pops.settle(key, self._timeout)
        if pop.is_undone:
            return None  # Its thread was interrupted before the request could be sent.
        with self._telemetry.span(name_of(pop.request)), self._writing((key,)):
            response = router.stream(key).execute(NonIdempotentBatch, key, operation_of(pop.request), 0)
            await self._pops.track(pop, response)
            return response.result()

    async def _undo_pop(self, pop: Pop, *, wait: bool = False) -> None:
        self._loading()  # Binds the client to the running event loop.
        self._pops.undo(pop)
        if wait:
            await self._pops.settle(pop.request.key)

    async def _read_collection(self, key: str, request: Any) -> Any:
        return await self._execute(LookupBatch, key, operation_of(request), request.ByteSize())

    async def _fill_collection(
        self,
        kind: type[OperationBatch],
        key: str,
        operation: pb.KeyOperation,
        size: int,
        extra_seconds: float,
    ) -> Any:
        """Writes a loaded collection, and drops near cache entries from before its eviction."""
        with self._writing((key,)):
            return await self._execute(kind, key, operation, size, extra_seconds)

    async def _find_collection(self, key: str, request: Any) -> Any:
        """Reads a collection before a possible load. Returns None if the cache is unreachable."""
        self._loading()  # Binds the client to the running event loop.
        read = partial(self._operate, key, is_write=False)
        return await self.collection_loads.try_read(read, request, (key,))

    async def _load_collection(
        self,
        key: str,
        loader: Callable[[str], Any],
        encode: Callable[[Any], bytes | None],
        options: CachingOptions,
        wait: float | None,
    ) -> bytes | None:
        """Loads a missing collection once across all processes. CollectionCalls describes the result."""

        async def load() -> bytes | None:
            return encode(await call_async(loader, key))

        loaded: bytes | None = await self._collection_loading().get_one(key, load, options, wait)
        return loaded

    # Publish/subscribe

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Runs the coroutine in a task that ends with the client at the latest."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(consume_exception)
        return task

    async def publish(self, topic: str, value: Value) -> int:
        """Sends a message to the topic's subscribers, and returns their number.

        Messages are not kept, and have at most 1 MiB. Raises OutcomeUnknown if the message may or may not
        have been sent; it is never sent twice.
        """
        with self._telemetry.span("publish"):
            topic = checked_text("topic", topic)
            request = topics_pb2.PublishRequest(topic=topic, value=self._values.encode(topic, value))

            def send(node: NodeStubs, timeout: float) -> Awaitable[topics_pb2.PublishResponse]:
                return node.topics.Publish(request, timeout=timeout)

            waited = await self._wait_while(
                lambda router: router.abandoned.has_call_for(topic, is_topic=True)
            )
            response = await self._call(
                partial(self._attempt, send, topic, is_topic=True),
                idempotent=False,
                first=self._primary(topic),
                extra_seconds=-waited,
            )
            return int(response.subscribers)

    def subscribe(self, topic: str, *, timeout: Duration = None) -> Subscription[Value]:
        """Subscribes to a topic.

            async with cache.subscribe("prices") as messages:
                async for message in messages:
                    match message:
                        case TopicMessage(value): ...
                        case TopicGap(): ...

        Delivery is at most once. A TopicGap marks lost messages: reload any state that you derive from them.
        A message that the codec cannot decode is a gap, too.

        With `timeout`, each wait for an item raises DeadlineExceeded after that many seconds. The
        subscription goes on, and the next wait returns the next item.
        """
        return Subscription(self, checked_text("topic", topic), self._values, checked_timeout(timeout))

    def node_addresses(self) -> builtins.list[str]:
        """Returns the addresses of the nodes. Raises Unavailable if the client is closed."""
        self._router()
        return list(self.nodes.addresses)

    # Connections and routing

    def _router(self) -> Router:
        """Returns the router for the running event loop, creating it on first use.

        Not a property: `inspect` and `unittest.mock` read all properties of a client, even without a loop.
        """
        if (loop := asyncio.get_running_loop()) is not self._loop:
            self._bind_loop(loop)
        if self._is_closed:
            raise Unavailable("the client is closed")
        if self._opened is None:
            self._opened = Router(
                self.nodes,
                self._watch,
                self._timeout,
                self.hot,
                LeasedReadBatch if self._near is None else LeasedCopyBatch,
                self.loads.release_lease,
                nearest=self._nearest,
                hedging={False: Hedging(), True: Hedging()} if self._hedges else {},
            )
            if self._telemetry.is_enabled:
                self._opened.trace()
            if self._watch.placement is not None:
                self._opened.place(self._watch.placement)
            self._start_watching()
        return self._opened

    def _loading(self) -> ReadThrough:
        """Binds the client to the running event loop, and returns its ReadThrough for plain values."""
        if (loop := asyncio.get_running_loop()) is not self._loop:
            self._bind_loop(loop)
        return self._read_through.with_values(self._values)

    def _bind_loop(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Binds the client to the running event loop. Returns whether it was bound to another one before.

        If the previous loop is closed, as between two tests, the client resets itself. Otherwise raises
        RuntimeError, because its connections work only in that loop.
        """
        if self._loop in (None, loop):
            self._loop = loop
            return False
        if not self._loop.is_closed():
            raise RuntimeError(
                "this Client is used in another event loop: make one in each, by `async with Client(...)`, or"
                " use a SyncClient, which serves all threads"
            )
        self._reset()
        self._loop = loop
        return True

    async def _call(
        self,
        rpc: Callable[[NodeStubs, float], Awaitable[Response]],
        *,
        idempotent: bool,
        first: str | None = None,
        extra_seconds: float = 0,
    ) -> Response:
        """Makes a unary call to any node, preferably the one at the address `first`.

        Its timeout is `extra_seconds` seconds more than the client's, or less if that is negative.
        """
        self._bind_loop(asyncio.get_running_loop())
        self._start_watching()
        return await self.nodes.call(
            rpc, idempotent=idempotent, timeout=self._timeout + extra_seconds, first=first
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
        stream = router.nearest_stream(key) if nearest else router.stream(key)
        if size <= MAX_ON_STREAM and not extra_seconds:
            return stream.execute(kind, key, operation, size)
        return self._execute_unary(kind, key, operation, stream.address, extra_seconds)

    async def _execute_unary(
        self,
        kind: type[OperationBatch],
        key: str,
        operation: pb.KeyOperation,
        first: str,
        extra_seconds: float,
    ) -> Any:
        router = self._router()
        if kind is not LookupBatch:
            extra_seconds -= await self._wait_while(
                lambda router: router.abandoned.blocks(key) or key in router.cancelled_keys(), extra_seconds
            )
        call, timeout = UnaryOperation(operation), self._timeout + extra_seconds
        deadline = asyncio.get_running_loop().time() + timeout
        try:
            if kind is not LookupBatch:
                return await self.nodes.write(call.send, timeout, first, idempotent=kind.idempotent)
            return await self._call(call.send, idempotent=True, first=first, extra_seconds=extra_seconds)
        except (asyncio.CancelledError, CacheServiceError) as error:
            is_settled = isinstance(error, CacheServiceError) and not (
                call.is_retry or is_inconclusive(error)
            )
            if call.request_id and not is_settled:
                router.abandon(key, call.request_id, deadline)
            raise

    async def _attempt(
        self,
        rpc: Callable[[NodeStubs, float], Awaitable[Any]],
        name: str,
        node: NodeStubs,
        timeout: float,
        *,
        is_topic: bool = False,
    ) -> Any:
        """Sends one attempt of an invalidation or a message; see `AbandonedCall`.

        It outlives a cancelled caller, so that later calls wait only for its response, not its deadline.
        """
        loop = asyncio.get_running_loop()
        expires_at = loop.time() + timeout

        async def send() -> Any:
            return await rpc(node, expires_at - loop.time())

        response = asyncio.create_task(send())  # Closing the client ends it with an error.
        response.add_done_callback(consume_exception)
        try:
            return await asyncio.shield(response)
        except (asyncio.CancelledError, CallFailed):
            call = AbandonedCall(name, is_topic, expires_at, response)
            if call.is_in_flight and not self._is_closed:
                self._router().abandon_call(call)
            raise

    async def _await_abandoned(self, is_written: Callable[[str], bool]) -> float:
        """Waits for the writes of these keys that have been abandoned so far. Returns the seconds waited."""

        def is_blocked(router: Router) -> bool:
            nonlocal is_written
            keys = router.blocked_keys(is_written)
            is_written = keys.__contains__
            return bool(keys)

        return await self._wait_while(is_blocked)

    async def _wait_while(self, is_blocked: Callable[[Router], bool], extra_seconds: float = 0) -> float:
        """Returns the seconds waited. Raises DeadlineExceeded after the timeout plus `extra_seconds`."""
        self._bind_loop(loop := asyncio.get_running_loop())
        began, waited = loop.time(), 0.0
        await asyncio.sleep(0)  # A call that has just been cancelled must first record its attempt.
        while self._opened is not None and is_blocked(self._opened):
            await asyncio.sleep(CHECK_SECONDS)
            if (waited := loop.time() - began) >= self._timeout + extra_seconds:
                raise DeadlineExceeded("an earlier call for the key or topic did not end in time")
        return waited

    def _read_leased(self, key: str) -> Awaitable[LeasedRead]:
        if self._near is not None:
            return self._near.read_leased(self._router(), key)
        return self._router().read_leased(key)

    def _read_many_leased(self, keys: builtins.list[str]) -> Awaitable[dict[str, LeasedRead]]:
        if self._near is not None:
            return self._near.read_many_leased(self._router(), keys)
        return self._router().read_many_leased(keys)

    async def _call_primary(
        self, rpc: Callable[[NodeStubs, float], Awaitable[Any]], key: str, extra_seconds: float
    ) -> Any:
        return await self._call(rpc, idempotent=True, first=self._primary(key), extra_seconds=extra_seconds)

    async def _remove_undecodable(self, key: str, values: Values[Any]) -> None:
        """Removes the entry if `values` cannot decode it."""
        found = await self._execute(LookupBatch, key, pb.KeyOperation(get=pb.GetRequest(key=key)))
        outcome = OUTCOMES[found.outcome]
        is_usable = values.can_decode(found.value) if outcome.has_value else values.allows_absence
        if is_usable or outcome is Outcome.MISS:
            return
        # A cached absence matches no condition.
        delete = pb.DeleteRequest(key=key, if_version=found.version if outcome.has_value else None)
        with self._writing((key,)):
            await self._execute(OperationBatch, key, pb.KeyOperation(delete=delete))

    async def _changed(self, versions: dict[str, int]) -> builtins.list[str]:
        """Returns the keys that have no fresh entry of the given version. Unchanged values are not sent."""

        async def is_current(key: str, version: int) -> bool:
            read = pb.KeyOperation(get=pb.GetRequest(key=key, known_version=version))
            try:
                found = await self._execute(LookupBatch, key, read)
            except (Unavailable, DeadlineExceeded):
                raise
            except CacheServiceError:
                return False  # For instance, the key holds a collection, or this caller may only write.
            return bool(found.outcome == pb.GET_OUTCOME_HIT and found.version == version)

        current = await asyncio.gather(*starmap(is_current, versions.items()), return_exceptions=True)
        for error in current:
            if isinstance(error, BaseException):
                raise error
        return [key for key, is_same in zip(versions, current, strict=True) if not is_same]

    def _primary(self, key: str) -> str | None:
        """Returns the address of the key's primary, or None while the ring is unknown."""
        placement = self._watch.placement
        return None if placement is None else placement.owners(key)[0]

    async def _set(self, operation: pb.KeyOperation, size: int, extra_seconds: float = 0) -> SetResult:
        """Sends a write whose value has `size` bytes. `extra_seconds` is added to the client's timeout."""
        request = operation.set
        key = request.key
        kind = OperationBatch if request.WhichOneof("condition") is None else NonIdempotentBatch
        with self._writing((key,)):
            response = await self._execute(kind, key, operation, size, extra_seconds)
        return SetResult(response.outcome == pb.SET_OUTCOME_STORED, response.version, response.replicas)

    def _writing(self, keys: Collection[str]) -> AbstractContextManager[None]:
        return _NO_COPIES if self._near is None else self._near.copies.writing(keys)

    def _invalidating(self) -> AbstractContextManager[None]:
        return _NO_COPIES if self._near is None else self._near.copies.invalidating()

    def _start_watching(self) -> None:
        sdk.detect()
        if self._is_direct:
            self._watch.start()
        elif self._near is not None:
            self._near.watch.start_relayed()

    def _place(self, placement: Placement) -> None:
        self.nodes.set_members(placement.addresses, self._watch.cluster_id)
        if self._near is not None:
            self._near.watch.place(placement)
        if self._opened is not None:
            self._opened.place(placement)


def _copy(kind: type[Client[Any]], options: dict[str, Any]) -> Client[Any]:
    client = kind.__new__(kind)
    for name, value in options.items():
        setattr(client, name, value)
    client._loop, client._unsaved = None, UnsavedValues()
    client._reset()
    return client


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
