"""Builds the requests that loading sends to nodes, so that the rest of the package needs no connection."""

import logging
import math
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple, Protocol, TypeVar

from cacheservice.client.batching.batch import NO_VALUE, LeasedRead, Operation, is_too_large, new_query_id
from cacheservice.client.batching.operations import RpcOperation, StoreLoaded
from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.loading.load import CachingOptions, Completion
from cacheservice.client.transactions.transaction import Awaiter
from cacheservice.client.values.fingerprinted import is_absence
from cacheservice.client.values.values import Values
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import CacheServiceError, Overloaded
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.cluster_pb2 import DescribeRequest, Topology
from cacheservice.wire.ages import MAX_AGE_MS, with_age
from cacheservice.wire.flat import write_fill

_log = logging.getLogger(__name__)

_ABSENT = driver_pb2.SetRequest(absent=True).SerializeToString()
_ABSENT_TTL_MS = 1_000
"""The default of absent_ttl_seconds, for the absences that nodes take for values."""
_UNCOUNTED_TICKET = 1
"""A read with a ticket is not counted as a miss, and no node gives this one."""

T = TypeVar("T")
CallPrimary = Callable[[Callable[[NodeStubs, float], Awaitable[Any]], str, float], Awaitable[Any]]
"""The type of `LoadHost.call_primary`."""
Job = Callable[[Any], Coroutine[Any, Any, object]]
"""A piece of work for later. Its argument is the `LoadHost` of the client that runs it."""
Runner = Callable[[Job, Awaiter | None], None]
"""Runs a job to its end in a framework's hook, which is not async, but may have an Awaiter."""


class LoadHost(Protocol):
    """The methods of a client that loading uses. In a SyncClient they block the thread and never suspend.

    `extra_seconds` adds to the client's timeout.
    """

    holds_thread: bool
    """Whether a caller that waits blocks its thread."""

    def read_leased(self, key: str) -> Awaitable[LeasedRead]:
        """Reads a key, and takes its lease if its value has to be loaded."""

    def read_many_leased(
        self, keys: list[str], exempt: frozenset[str] | None
    ) -> Awaitable[dict[str, LeasedRead]]:
        """Like `read_leased`, for distinct keys.

        `exempt` is None outside a loader. Inside one, it has the keys whose loads need no permit.
        """

    def execute_many(self, operations: Sequence[Operation], extra_seconds: float = 0) -> Awaitable[list[Any]]:
        """Executes operations of one batch type on distinct keys. Returns a result or an error for each."""

    def call_primary(
        self, rpc: Callable[[NodeStubs, float], Awaitable[Any]], key: str, extra_seconds: float
    ) -> Awaitable[Any]:
        """Makes an idempotent unary call, preferably to the key's primary."""

    def scan_page(self, request: pb.ScanRequest) -> Awaitable[driver_pb2.ScanResponse]:
        """Is the client's `scan_page`."""

    def runner(self) -> Runner:
        """Returns a Runner that keeps the client alive, and works even after it was closed."""

    def within(self, patience: float, work: Callable[[], Awaitable[T]]) -> Awaitable[T]:
        """Runs `work`, which reads or executes operations. Raises TimeoutError after `patience` seconds.

        That applies only if they are fewer than the client's timeout.
        """

    async def wait_for(self, event: Completion, seconds: float) -> None:
        """Waits until the event is done, or the time has passed."""

    def known_topology(self) -> Topology:
        """Returns the topology that the client last got, without asking a node; empty before the first."""

    def wake_upkeep(self) -> None:
        """Makes the client's event loop call `UpkeepRunner.run` soon."""


class Fill(NamedTuple):
    """A loader's result, to be stored under the lease `token`."""

    key: str
    token: bytes
    data: bytes | None
    """The encoded result; None if the origin has no such value."""
    options: CachingOptions
    load_seconds: float
    age_ms: int = 0
    """How long before the token arrived it may have been read."""


def age_ms(seconds: float) -> int:
    return math.ceil(min(max(0.0, seconds) * 1_000, MAX_AGE_MS))


class FillOutcome(Enum):
    """What a node did with a loaded value that was sent to it."""

    STORED = auto()
    NOT_STORED = auto()
    """The lease was still valid, but the loader found no value, and absences are not cached."""
    OUTDATED = auto()
    """Not stored, because the key has changed during the load, or the node cannot tell."""


class ValueBackend:
    """Reads, stores and releases leased keys with values. `CollectionBackend` adapts it to collections."""

    def __init__(self, host: LoadHost) -> None:
        self.host = host

    def read(self, key: str) -> Awaitable[LeasedRead]:
        return self.host.read_leased(key)

    def read_many(self, keys: list[str], exempt: frozenset[str] | None) -> Awaitable[dict[str, LeasedRead]]:
        return self.host.read_many_leased(keys, exempt)

    async def poll(
        self,
        tickets: Mapping[str, int],
        seconds: float,
        *,
        exempt: frozenset[str] | None,
        unbraked: bool = False,
        joins_query: bool = False,
    ) -> list[LeasedRead | CacheServiceError]:
        """Reads keys again that the caller is waiting for, each with its ticket. Returns a result for each.

        `seconds` is how long the node may hold the response until the load ends; above 0, only for one key.
        `exempt` is as in LoadHost. The other arguments are those of driver.proto.
        """
        lease = driver_pb2.LeaseOptions(
            short_first=True,
            query_id=new_query_id(len(tickets)),
            unbraked=unbraked,
            joins_query=joins_query,
        )
        requests = [
            driver_pb2.GetRequest(key=key, lease=lease, ticket=ticket, in_loader=exempt is not None)
            for key, ticket in tickets.items()
        ]
        for request in requests:
            request.lease.needs_permit = not (exempt is None or unbraked or request.key in exempt)
        if wait_ms := round(seconds * 1_000):
            [request] = requests
            request.lease.wait_ms = wait_ms
            try:
                # The first node that is tried gets only half of the timeout, so add twice the wait.
                response = await self.host.call_primary(
                    lambda node, timeout: node.driver.Get(request, timeout=timeout), request.key, 2 * seconds
                )
            except Overloaded:
                request.lease.wait_ms = 0  # In a batch, it is repeated until the timeout.
            except CacheServiceError as error:
                return [self._polled(error)]
            else:
                return [self._polled(response)]
        found = await self.host.execute_many([RpcOperation(each.key, each) for each in requests])
        return list(map(self._polled, found))

    async def watch(self, keys: Sequence[str]) -> list[LeasedRead | CacheServiceError]:
        """Asks for a lease that holds nobody up, and needs no permit, for each key without a fresh entry."""
        lease = driver_pb2.LeaseOptions(watches=True, unbraked=True, joins_query=True)
        reads = [driver_pb2.GetRequest(key=key, lease=lease, ticket=_UNCOUNTED_TICKET) for key in keys]
        found = await self.host.execute_many([RpcOperation(each.key, each) for each in reads])
        return list(map(self._polled, found))

    def _polled(self, response: driver_pb2.GetResponse | CacheServiceError) -> LeasedRead | CacheServiceError:
        return response if isinstance(response, CacheServiceError) else LeasedRead.of(response)

    async def store(
        self, fills: Sequence[Fill], extra_seconds: float
    ) -> list[FillOutcome | CacheServiceError]:
        """Stores loaded values, and returns the outcome of each. Safe to retry: a lease works only once."""
        results = await self.host.execute_many([self._operation(fill) for fill in fills], extra_seconds)
        return [each if isinstance(each, CacheServiceError) else self._outcome(each) for each in results]

    def _operation(self, fill: Fill) -> Operation:
        key, token, data, options, seconds, age = fill
        token = with_age(token, age)
        if data is None:
            rest = write_fill(options.absent_ttl_ms, 0, 0.0, options.tags, token, 0)
            return StoreLoaded(key, b"", rest + _ABSENT)
        if is_absence(data):  # It is not to be served stale, and 0 would mean the namespace's setting.
            rest = write_fill(options.absent_ttl_ms or _ABSENT_TTL_MS, 1, 0.0, options.tags, token, 1)
            return StoreLoaded(key, data, rest)
        rest = write_fill(
            options.ttl_ms, options.stale_ms, seconds, options.tags, token, options.stale_if_error_ms
        )
        return StoreLoaded(key, data, rest)

    def _outcome(self, response: Any) -> FillOutcome:
        is_stored, reason = response
        if is_stored:
            return FillOutcome.STORED
        is_valid = reason == driver_pb2.NOT_STORED_REASON_NO_TTL
        return FillOutcome.NOT_STORED if is_valid else FillOutcome.OUTDATED

    def is_too_large(self, fill: Fill, error: CacheServiceError) -> bool:  # noqa: ARG002
        """Whether a node has refused a fill for its size."""
        return is_too_large(error)

    def release(
        self, requests: Sequence[driver_pb2.ReleaseLeaseRequest], extra_seconds: float
    ) -> Awaitable[list[driver_pb2.ReleaseLeaseResponse | CacheServiceError]]:
        """Releases leases of distinct keys."""
        operations = [RpcOperation(each.key, each) for each in requests]
        return self.host.execute_many(operations, extra_seconds)

    async def renew(self, leases: Sequence[driver_pb2.HeldLease]) -> None:
        """Renews up to MAX_BATCH leases. If that fails, the next renewal may still come in time."""
        request = driver_pb2.RenewLeasesRequest(leases=leases)
        try:
            await self.host.call_primary(
                lambda node, timeout: node.driver.RenewLeases(request, timeout=timeout), leases[0].key, 0
            )
        except CacheServiceError as error:
            _log.debug("could not renew %d leases: %s", len(leases), error)

    async def describe(self, key: str) -> Topology:
        """Asks the key's primary, or any node, for the topology."""
        response = await self.host.call_primary(
            lambda node, timeout: node.cluster.Describe(DescribeRequest(), timeout=timeout), key, 0
        )
        topology: Topology = response.topology
        return topology

    async def remove(
        self, key: str, cause: driver_pb2.DeleteCause.ValueType, if_version: int | None = None
    ) -> None:
        """Deletes an entry on the client's own initiative, for the given `cause`. Raises the node's error."""
        request = driver_pb2.DeleteRequest(key=key, if_version=if_version, cause=cause)
        [result] = await self.host.execute_many([RpcOperation(key, request)])
        if isinstance(result, CacheServiceError):
            raise result

    async def remove_undecodable(self, keys: list[str], values: Values[Any]) -> None:
        """Deletes the keys whose entries `values` cannot decode. Errors of nodes are ignored."""
        reads = [RpcOperation(key, driver_pb2.GetRequest(key=key)) for key in keys]
        deletions = []
        for key, found in zip(keys, await self.host.execute_many(reads), strict=True):
            if isinstance(found, CacheServiceError) or found.outcome == pb.GET_OUTCOME_MISS:
                continue
            if not (values.allows_absence if found.outcome in NO_VALUE else values.can_decode(found.value)):
                request = driver_pb2.DeleteRequest(
                    key=key, if_version=found.version, cause=driver_pb2.DELETE_CAUSE_UNDECODABLE
                )
                deletions.append(RpcOperation(key, request))
        await self.host.execute_many(deletions)
