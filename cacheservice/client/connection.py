"""What a client keeps open: connections to nodes, their placement on the ring, the near cache, and loads."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import starmap
from types import TracebackType
from typing import Any, Generic, Literal, Self, TypeVar

from cacheservice.certificates import Certificates, Tls
from cacheservice.client.batching.hedging import Hedging
from cacheservice.client.batching.hot_keys import KnownHotKeys
from cacheservice.client.batching.operations import LookupBatch, NonIdempotentBatch, OperationBatch, unary
from cacheservice.client.batching.reads import LeasedCopyBatch, LeasedRead, LeasedReadBatch
from cacheservice.client.batching.router import Router
from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.cluster.nodes import Nodes
from cacheservice.client.cluster.placement import Placement
from cacheservice.client.cluster.topology import TopologyWatch
from cacheservice.client.loading.read_through import ReadThrough
from cacheservice.client.loading.single_flight import SingleFlight
from cacheservice.client.loading.unsaved import UnsavedValues
from cacheservice.client.loading.write_behind import WriteBehind
from cacheservice.client.near_cache.copies import NearCache, kept_prefixes
from cacheservice.client.near_cache.reads import NearReads
from cacheservice.client.values.arguments import (
    Duration,
    check_option,
    checked_seconds,
    is_nearest,
)
from cacheservice.client.values.codecs import Codec, Value
from cacheservice.client.values.results import Outcome, SetResult
from cacheservice.client.values.values import Values
from cacheservice.errors import CacheServiceError, DeadlineExceeded, Unavailable
from cacheservice.otel import Telemetry, sdk, traceparent_of_call
from cacheservice.v1 import cache_pb2 as pb

Response = TypeVar("Response")
Part = TypeVar("Part")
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

A message that exceeds the node's limit ends the stream for everybody on it, so larger values get a call of
their own.
"""

_OPTIONS = (
    "_kind",
    "_options",
    "_is_direct",
    "_timeout",
    "_nearest",
    "_hedges",
    "_values",
    "_has_telemetry",
)


class ClusterConnection(Generic[Value]):
    """Base class of `Client`, which has the public methods and documents the options."""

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
        targets = [targets] if isinstance(targets, str) else targets
        self._kind = type(self)
        """The class before `instrument.observe` has changed it."""
        self._options = targets, zone, near_cache, tls, expand_values
        self._is_direct = routing == "direct"
        self._timeout = timeout
        self._nearest = is_nearest(read_preference)
        self._hedges = hedged_reads
        self._values = Values(codec, compress_above)
        self._has_telemetry = telemetry
        self._loop: asyncio.AbstractEventLoop | None = None
        self._unsaved: UnsavedValues[WriteBehind] = UnsavedValues()
        self._begin()

    def _begin(self) -> None:
        """Creates everything that belongs to an event loop."""
        targets, zone, near_cache, tls, expand_values = self._options
        certificates = None if tls is None else Certificates(tls)
        traceparent = traceparent_of_call if self._has_telemetry else str
        self.nodes = Nodes(targets, self._timeout, certificates, traceparent, expands=expand_values)
        self.hot = KnownHotKeys()
        """Keys that nodes have recently reported as hot. docs/hot-keys.md explains how they are read."""
        nodes = self.nodes
        self._watch = TopologyWatch(nodes.targets, lambda: nodes.addresses, nodes.at, self._place, zone)
        self._near = NearReads(near_cache, nodes, self._watch.differs) if near_cache else None
        self._kept_prefixes = kept_prefixes(near_cache)
        self._opened: Router | None = None
        self._is_closed = False
        self._lacks_some = False
        """Whether the last `get_many` lacked some node's keys. Only the first such call logs a warning."""
        self.loads = SingleFlight(self._read_leased, self._read_many_leased, self._call_owner, self._execute)
        self.read_through = ReadThrough(self.loads, self._values, self._remove_unreadable, self._unsaved)
        if self._has_telemetry:
            sdk.observe(self, _observe)

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        """Lets a copy, or a pickled client in another process, connect by itself with the same options."""
        return _copy, (self._kind, {name: value for name, value in vars(self).items() if name in _OPTIONS})

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes its write-behind queues, then all connections.

        Calls in progress fail, and so do later ones in this event loop.
        """
        if self._loop is not None and self._loop.is_closed():
            return  # The connections were closed with their loop.
        self._enter(asyncio.get_running_loop())
        await self._close_loads()
        if self._near is not None:
            await self._near.watch.close()
        if self._opened is not None:
            await self._opened.close()
        self._opened, self._is_closed = None, True
        await self._watch.close()
        await self.nodes.close()

    async def _close_loads(self) -> None:
        await self.read_through.close()

    @property
    def timeout(self) -> float:
        """Time that each call may take, in seconds."""
        return self._timeout

    @property
    def placement(self) -> Placement | None:
        """The ring and its members, unless they are still unknown. Any thread may ask."""
        return self._watch.placement if self._is_direct else None

    @property
    def reads_plainly(self) -> bool:
        """Whether reads ask the primary of a key, and are neither recorded nor kept."""
        is_observed = type(self) is not self._kind
        return not (is_observed or self._nearest or self._hedges or self._near is not None)

    @property
    def undecodable_values(self) -> int:
        """Number of values that this client has read and its codec could not decode. They count as misses."""
        return self._values.undecodable

    def _router(self) -> Router:
        """Created at the first use, because that happens within the event loop.

        Not a property: `inspect` and `unittest.mock` read all properties of a client, even without a loop.
        """
        if (loop := asyncio.get_running_loop()) is not self._loop:
            self._enter(loop)
        if self._is_closed:
            raise Unavailable("the client is closed")
        if self._opened is None:
            self._opened = Router(
                self.nodes,
                self._watch,
                self._timeout,
                self.hot,
                LeasedReadBatch if self._near is None else LeasedCopyBatch,
                self.loads.give_back,
                nearest=self._nearest,
                hedging={False: Hedging(), True: Hedging()} if self._hedges else {},
            )
            if self._watch.placement is not None:
                self._opened.place(self._watch.placement)
            self._learn()
        return self._opened

    def _loading(self) -> ReadThrough:
        """`read_through` for the running event loop."""
        if (loop := asyncio.get_running_loop()) is not self._loop:
            self._enter(loop)
        return self.read_through

    def _enter(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Binds the client to the running event loop. Returns whether it was bound to another one before.

        If that one was closed, as between two tests, the client begins anew. Otherwise raises RuntimeError:
        its connections would never answer here.
        """
        if self._loop in (None, loop):
            self._loop = loop
            return False
        if not self._loop.is_closed():
            raise RuntimeError(
                "this Client is used in another event loop: make one in each, by `async with Client(...)`, or"
                " use a SyncClient, which serves all threads"
            )
        self._begin()
        self._loop = loop
        return True

    async def _call(
        self,
        rpc: Callable[[NodeStubs, float], Awaitable[Response]],
        *,
        repeatable: bool,
        first: str | None = None,
        longer: float = 0,
    ) -> Response:
        """Makes a unary call to any node, preferably the one at the address `first`.

        Its timeout is `longer` seconds more than the client's, or less if that is negative.
        """
        self._enter(asyncio.get_running_loop())
        self._learn()
        return await self.nodes.call(rpc, repeatable=repeatable, timeout=self._timeout + longer, first=first)

    async def _execute(
        self,
        kind: type[OperationBatch],
        key: str,
        operation: pb.KeyOperation,
        size: int = 0,
        longer: float = 0,
        *,
        nearest: bool = False,
    ) -> Any:
        """Executes an operation on the key, whose value has `size` bytes. Returns the response to it.

        It leaves with others in a batch; or in a unary call, if it is too large, or has a timeout of its own
        (see `_call` for `longer`).
        """
        router = self._router()
        stream = router.nearest_stream(key) if nearest else router.stream(key)
        if size <= MAX_ON_STREAM and not longer:
            return await stream.execute(kind, key, operation, size)
        return await self._call(
            unary(operation), repeatable=kind.may_repeat, first=stream.address, longer=longer
        )

    def _read_leased(self, key: str) -> Awaitable[LeasedRead]:
        if self._near is not None:
            return self._near.read_leased(self._router(), key)
        return self._router().read_leased(key)

    def _read_many_leased(self, keys: list[str]) -> Awaitable[dict[str, LeasedRead]]:
        if self._near is not None:
            return self._near.read_many_leased(self._router(), keys)
        return self._router().read_many_leased(keys)

    async def _call_owner(
        self,
        rpc: Callable[[NodeStubs, float], Awaitable[Any]],
        key: str,
        repeatable: bool,
        longer: float,
    ) -> Any:
        return await self._call(rpc, repeatable=repeatable, first=self._owner(key), longer=longer)

    async def _remove_unreadable(self, key: str) -> None:
        """Removes the entry if this client cannot decode its value."""
        found = await self._execute(LookupBatch, key, pb.KeyOperation(get=pb.GetRequest(key=key)))
        if not OUTCOMES[found.outcome].has_value or self._values.can_decode(found.value):
            return
        delete = pb.DeleteRequest(key=key, if_version=found.version)
        with self._writing((key,)):
            await self._execute(OperationBatch, key, pb.KeyOperation(delete=delete))

    async def _changed(self, versions: dict[str, int]) -> list[str]:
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

    def _owner(self, key: str) -> str | None:
        """Returns the address of the key's primary, or None while the ring is unknown."""
        placement = self._watch.placement
        return None if placement is None else placement.owners(key)[0]

    async def _set(self, request: pb.SetRequest, size: int, longer: float = 0) -> SetResult:
        """Writes a value of `size` bytes; for `longer`, see `_call`."""
        key = request.key
        kind = OperationBatch if request.WhichOneof("condition") is None else NonIdempotentBatch
        with self._writing((key,)):
            response = await self._execute(kind, key, pb.KeyOperation(set=request), size, longer=longer)
        return SetResult(response.outcome == pb.SET_OUTCOME_STORED, response.version, response.replicas)

    def _writing(self, keys: Collection[str]) -> AbstractContextManager[None]:
        return nullcontext() if self._near is None else self._near.copies.writing(keys)

    def _sweeping(self) -> AbstractContextManager[None]:
        return nullcontext() if self._near is None else self._near.copies.sweeping()

    def _learn(self) -> None:
        sdk.look()
        if self._is_direct:
            self._watch.start()
        elif self._near is not None:
            self._near.watch.start_relayed()

    def _place(self, placement: Placement) -> None:
        self.nodes.learn(placement.addresses, self._watch.cluster_id)
        if self._near is not None:
            self._near.watch.place(placement)
        if self._opened is not None:
            self._opened.place(placement)


def _copy(kind: type[ClusterConnection[Any]], options: dict[str, Any]) -> ClusterConnection[Any]:
    client = kind.__new__(kind)
    vars(client).update(options, _loop=None, _unsaved=UnsavedValues())
    client._begin()
    return client


def _observe(client: Any, telemetry: Telemetry) -> None:
    """Imports what this needs only then, because observed clients are a subclass of Client."""
    from cacheservice.client.instrument import observe

    observe(client, telemetry)
