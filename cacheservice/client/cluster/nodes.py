"""The nodes that a client can call, and the order in which it tries them."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from math import inf
from typing import TypeVar
from urllib.parse import quote

from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.errors import (
    RECORDS_KEY,
    CacheServiceError,
    DeadlineExceeded,
    EntriesLost,
    NoOwnerReachable,
    NotReady,
    OutcomeUnknown,
    Overloaded,
    TooFewReplicas,
    Unavailable,
)
from cacheservice.limits import MAX_ATTEMPT_SECONDS
from cacheservice.rpc.channel import (
    CONNECT_SECONDS,
    BlockingChannel,
    CallFailed,
    Channel,
    ConnectFailed,
    encode_headers,
)
from cacheservice.telemetry.otel import sdk
from cacheservice.util.address import endpoint
from cacheservice.util.certificates import Certificates
from cacheservice.v1.cluster_pb2 import DescribeRequest, Topology
from cacheservice.wire.status import CLIENT_HEADER, CLUSTER_HEADER, from_call

MAX_REFUSALS = 3
"""Maximum number of extra rounds over all addresses when nodes refuse an operation as not ready."""
PENALTY_SECONDS = 1.0
"""Time for which a node is tried last after it has failed."""
_RETRY_PAUSE_SECONDS = 0.05

NO_RESPONSE = (Unavailable, DeadlineExceeded)
"""The exact types of errors after which a call may have been executed."""
CUT_OFF = (NotReady, NoOwnerReachable)
"""The errors of a node that may be cut off from the rest of the cluster."""
_FINAL = (OutcomeUnknown, TooFewReplicas, EntriesLost)
"""Errors that come from the key's primary, so that a retry through another node cannot help."""

Response = TypeVar("Response")


class Nodes:
    """Makes unary calls with failover. Starts with `targets`; `set_members` adds the other nodes.

    A node that does not respond or is cut off is tried last for a second. For a single event loop.
    """

    channel_type: type[Channel | BlockingChannel] = Channel

    def __init__(
        self,
        targets: Sequence[str],
        timeout: float,
        certificates: Certificates | None = None,
        trace_headers: Callable[[], list[tuple[str, str]]] = list,
    ) -> None:
        """`trace_headers` returns a call's trace context."""
        if not targets:
            raise ValueError("a client needs the address (HOST:PORT) of at least one node")
        self.targets = tuple(dict.fromkeys(map(_checked, targets)))
        self._timeout = timeout
        self.time = self.channel_type.time
        self.certificates = certificates
        self._trace_headers = trace_headers
        self._stubs: dict[str, NodeStubs] = {}
        self.addresses: Sequence[str] = self.targets
        """Addresses of all known nodes."""
        self._penalized_until: dict[str, float] = {}
        self._member_addresses: set[str] = set()
        """The addresses that belong or belonged to a member, as opposed to a load balancer."""
        self._departed: set[str] = set()
        """The targets that are no longer members."""
        self.members: tuple[Sequence[str], str] | None = None
        """The latest arguments of `set_members`."""
        self._cluster_header = b""
        """The header with the expected cluster id, so that nodes of other clusters refuse calls."""
        self._client_header = 0, b""
        """The id of a process, and the header with this client's name there. A fork is another client."""
        self._turn = 0
        self._closing: set[asyncio.Task[None]] = set()
        self.is_closed = False

    @property
    def has_connected(self) -> bool:
        """Whether any node has been called."""
        return bool(self._stubs)

    def _headers_for(self, address: str) -> bytes:
        process, header = self._client_header
        if process != os.getpid():
            header = encode_headers([(CLIENT_HEADER, os.urandom(4).hex())])
            self._client_header = os.getpid(), header
        return header + self._cluster_header if address in self._member_addresses else header

    def set_members(self, members: Sequence[str], cluster_id: str = "") -> None:
        """Replaces the known nodes, and closes the channels to those that are gone.

        The targets are kept, because the members' own addresses may not be reachable from here.
        """
        self.members = members, cluster_id
        self.addresses = list(dict.fromkeys([*members, *self.targets]))
        wanted = set(self.addresses)
        self._member_addresses = self._member_addresses.union(members) & wanted
        self._departed = self._member_addresses.difference(members)
        self._cluster_header = encode_headers([(CLUSTER_HEADER, quote(cluster_id))])
        self._penalized_until = {a: end for a, end in self._penalized_until.copy().items() if a in wanted}
        for gone in set(self._stubs) - wanted:
            if node := self._stubs.pop(gone, None):
                self._discard(node)

    def _discard(self, node: NodeStubs) -> None:
        # Calls in flight get the time to finish: they all end within the timeout.
        closing = asyncio.create_task(node.close(self._timeout))
        self._closing.add(closing)
        closing.add_done_callback(self._closing.discard)

    async def call(
        self,
        rpc: Callable[[NodeStubs, float], Awaitable[Response]],
        *,
        idempotent: bool,
        timeout: float | None = None,
        first: str | None = None,
        max_attempt: float = inf,
    ) -> Response:
        """Calls `rpc`, with a node's stubs and a timeout in seconds, on one node after another.

        Returns the first response. The node at the address `first` is tried first, if it responded recently.
        Raises the errors of cacheservice.errors. A call that is not `idempotent` is retried only if it was
        certainly not executed; otherwise OutcomeUnknown says that it may have been.

        When all addresses have failed, they are tried again, as for batches: one may be that of a load
        balancer, which then leads to another node. `_max_rounds` says how often. Attempts expire after
        `max_attempt` seconds, and are then repeated as often as fits into the timeout.
        """
        timeout = self._timeout if timeout is None else timeout
        deadline = self.time() + timeout
        untried = self._attempt_order(self.time(), first)
        rounds = 0
        cause: NoOwnerReachable | None = None
        while True:
            address = untried.pop(0)
            left = deadline - self.time()
            attempt = min(max_attempt, left / 2 if untried and idempotent else left)
            try:
                node = self.at(address)
                await node.connect(min(CONNECT_SECONDS, left / 2 if untried else left))
                return await rpc(node, min(attempt, deadline - self.time()))
            except CallFailed as failure:
                error, maybe_executed = error_of(failure)
                max_rounds = _max_rounds(failure, error, maybe_executed=maybe_executed)
                if type(error) is DeadlineExceeded:
                    max_rounds = max(max_rounds, timeout / max_attempt - 1)
                    error = DeadlineExceeded(f"{address} did not answer within {attempt:.2g} s")
                    self.probe()
                if not untried and rounds < max_rounds:
                    rounds += 1
                    untried = self._attempt_order(self.time(), first)
            self._record_failure(address, error, untried)
            no_response = type(error) in NO_RESPONSE
            if no_response and maybe_executed and not idempotent:
                raise outcome_unknown(address, error)
            if isinstance(error, NoOwnerReachable):
                cause = error  # It says more than the failure to connect to one of those owners.
            if _is_final(error) or not untried or self.time() >= deadline:
                raise cause if cause and no_response and not maybe_executed else error

    def _record_failure(self, address: str, error: CacheServiceError, untried: list[str]) -> None:
        """Penalizes a node that gave no response or is cut off, and reorders the `untried` addresses."""
        if type(error) in NO_RESPONSE:
            self.penalize(address)
            sdk.count_unanswered(address, 1, error)
            # A load balancer's address leads to the nodes even if all of them have moved.
            untried.sort(key=self._member_addresses.__contains__)
        elif isinstance(error, CUT_OFF):
            self.penalize(address)

    async def write(
        self,
        rpc: Callable[[NodeStubs, float], Awaitable[Response]],
        timeout: float,
        first: str,
        *,
        idempotent: bool,
    ) -> Response:
        """Like `call`, for a write with a request id. After OutcomeUnknown, it is retried until `timeout`."""
        call = partial(self.call, rpc, idempotent=idempotent, first=first, max_attempt=MAX_ATTEMPT_SECONDS)
        deadline = self.time() + timeout
        unknown: OutcomeUnknown | None = None
        while True:
            try:
                return await call(timeout=deadline - self.time())
            except OutcomeUnknown as error:
                unknown = error
            except CacheServiceError as error:
                if unknown is None or not is_inconclusive(error):
                    raise
            await self.channel_type.sleep(min(_RETRY_PAUSE_SECONDS, deadline - self.time()))
            if self.time() >= deadline or self.is_closed:
                raise unknown

    def penalize(self, address: str) -> None:
        self._penalized_until[address] = self.time() + PENALTY_SECONDS

    def probe(self) -> None:
        """Pings all connections after a timeout, since each dead one would cost another timeout."""
        for node in list(self._stubs.values()):
            node.probe()

    async def topology(self, timeout: float | None = None) -> Topology:
        """Returns the cluster as one of the nodes sees it."""
        response = await self.call(
            lambda node, timeout: node.cluster.Describe(DescribeRequest(), timeout=timeout),
            idempotent=True,
            timeout=timeout,
        )
        return response.topology

    def at(self, address: str) -> NodeStubs:
        """Returns the stubs of the node at `address`."""
        node = self._stubs.get(address)
        if node is None:
            if self.is_closed:
                raise Unavailable("the client is closed")
            node = NodeStubs(
                address,
                self.certificates,
                self._trace_headers,
                partial(self._headers_for, address),
                self.channel_type,
            )
            node = self._stubs.setdefault(address, node)
        return node

    def with_connect_error(self, address: str, error: CacheServiceError) -> CacheServiceError:
        """Adds to the error why there is no connection to the node at `address`, if that is known."""
        node = self._stubs.get(address)
        if node is None or type(error) is not Unavailable or node.connect_error in error.message:
            return error
        return Unavailable(f"{error.message}: {node.connect_error}")

    async def close(self) -> None:
        self.is_closed = True
        await asyncio.gather(*(node.close() for node in self._stubs.values()), *self._closing)
        self._stubs.clear()

    def _attempt_order(self, now: float, first: str | None) -> list[str]:
        """Returns all addresses: `first`, then the others in turn. Failed and departed nodes are last."""
        self._turn = (self._turn + 1) % len(self.addresses)
        rotated = [*self.addresses[self._turn :], *self.addresses[: self._turn]]
        return sorted(
            rotated,
            key=lambda address: (
                self._penalized_until.get(address, 0.0) > now,
                address in self._departed,
                address != first,
            ),
        )


def error_of(failure: CallFailed) -> tuple[CacheServiceError, bool]:
    """Returns the error of a call, and whether the node may have executed it: never if it says NotReady."""
    error = from_call(*failure.status)
    return error, failure.maybe_executed and type(error) is not NotReady


def stream_error(address: str, failure: CallFailed | None) -> tuple[CacheServiceError, bool]:
    """Like `error_of`, for the end of an Exchange stream and its batches in flight."""
    if failure is None:
        return NotReady(f"{address} is about to stop"), False
    error, maybe_executed = error_of(failure)
    if type(error) is Unavailable and not (maybe_executed or isinstance(failure, ConnectFailed)):
        error = NotReady(error.message)
    return error, maybe_executed


def _max_rounds(failure: CallFailed, error: CacheServiceError, *, maybe_executed: bool) -> float:
    """Returns the number of extra rounds over all addresses, given the failure of the last attempt."""
    if isinstance(failure, ConnectFailed):
        return inf if type(error) is DeadlineExceeded else 1  # A slow attempt to connect goes on.
    if not maybe_executed:
        return MAX_REFUSALS  # Its node is not ready, or about to stop.
    was_disconnected = type(error) is Unavailable
    return 1 if was_disconnected else 0


def _is_final(error: CacheServiceError) -> bool:
    """Whether an attempt through another node would get the same error."""
    return not isinstance(error, Unavailable | DeadlineExceeded) or isinstance(error, _FINAL)


def is_inconclusive(error: CacheServiceError) -> bool:
    """Whether an earlier attempt of a write may have been executed, although its retry got this error."""
    if RECORDS_KEY in error.metadata:
        return False  # It answers a fetch, which another attempt would not change.
    return (
        isinstance(error, Unavailable | DeadlineExceeded | Overloaded) and type(error) is not TooFewReplicas
    )


def outcome_unknown(address: str, error: CacheServiceError) -> OutcomeUnknown:
    """Returns the error for a non-idempotent call that the node at `address` may have executed."""
    if isinstance(error, OutcomeUnknown):
        return error
    reason = error.message if address in error.message else f"{address}: {error.message}"
    unknown = OutcomeUnknown(f"{reason}; the call may have been executed")
    unknown.__cause__ = error
    return unknown


def _checked(target: str) -> str:
    """Raises ValueError if the target is neither HOST:PORT nor a gRPC target with a supported scheme."""
    endpoint(target)
    return target
