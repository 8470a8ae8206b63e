"""Connections to one node: stubs for unary calls, and Exchange streams."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import TYPE_CHECKING

from cacheservice.client.cluster.deadlines import DeadlineChannel
from cacheservice.driver.v1 import driver_pb2
from cacheservice.rpc.channel import BlockingChannel, Channel, ClientCall, ConnectFailed, node_connector, stub
from cacheservice.util.backoff import Backoff
from cacheservice.util.certificates import Certificates
from cacheservice.v1 import admin_pb2, cache_pb2, cluster_pb2, collections_pb2, explain_pb2, topics_pb2
from cacheservice.wire.status import EXCHANGE, from_call

if TYPE_CHECKING:
    from cacheservice.driver.v1.driver_pb2_grpc import (
        CollectionDriverServiceAsyncStub,
        DriverServiceAsyncStub,
    )
    from cacheservice.v1.admin_pb2_grpc import AdminServiceAsyncStub
    from cacheservice.v1.cache_pb2_grpc import CacheServiceAsyncStub
    from cacheservice.v1.cluster_pb2_grpc import ClusterServiceAsyncStub
    from cacheservice.v1.collections_pb2_grpc import CollectionServiceAsyncStub
    from cacheservice.v1.explain_pb2_grpc import ExplainServiceAsyncStub
    from cacheservice.v1.topics_pb2_grpc import TopicServiceAsyncStub


MAX_MESSAGE_BYTES = 1024 * 1024 * 1024
FIRST_PAUSE_SECONDS = 0.1
"""Minimum pause before an Exchange stream is reopened."""
LONGEST_PAUSE_SECONDS = 2.0


class NodeStubs:
    """Calls the services of one node."""

    def __init__(
        self,
        address: str,
        certificates: Certificates | None = None,
        trace_headers: Callable[[], list[tuple[str, str]]] = list,
        more_headers: Callable[[], bytes] = bytes,
        channel_type: type[Channel | BlockingChannel] = Channel,
    ) -> None:
        """The callables return a call's trace context and its extra headers."""
        self.address = address
        self.connector = node_connector(MAX_MESSAGE_BYTES, certificates, more_headers=more_headers)
        channel = channel_type(address, self.connector, trace_headers)
        self._channel = DeadlineChannel(address, channel)
        self.connect_error = ""
        """Why the last attempt to open an Exchange stream failed; empty if it worked."""
        self.connect = channel.connect
        self.probe = channel.probe
        self.close = channel.close

    @cached_property
    def cache(self) -> CacheServiceAsyncStub:
        return stub(self._channel, cache_pb2.DESCRIPTOR, "CacheService")  # type: ignore[no-any-return]

    @cached_property
    def collections(self) -> CollectionServiceAsyncStub:
        return stub(self._channel, collections_pb2.DESCRIPTOR, "CollectionService")  # type: ignore[no-any-return]

    @cached_property
    def driver(self) -> DriverServiceAsyncStub:
        return stub(self._channel, driver_pb2.DESCRIPTOR, "DriverService")  # type: ignore[no-any-return]

    @cached_property
    def collection_driver(self) -> CollectionDriverServiceAsyncStub:
        return stub(self._channel, driver_pb2.DESCRIPTOR, "CollectionDriverService")  # type: ignore[no-any-return]

    @cached_property
    def explain(self) -> ExplainServiceAsyncStub:
        return stub(self._channel, explain_pb2.DESCRIPTOR, "ExplainService")  # type: ignore[no-any-return]

    @cached_property
    def cluster(self) -> ClusterServiceAsyncStub:
        return stub(self._channel, cluster_pb2.DESCRIPTOR, "ClusterService")  # type: ignore[no-any-return]

    @cached_property
    def admin(self) -> AdminServiceAsyncStub:
        return stub(self._channel, admin_pb2.DESCRIPTOR, "AdminService")  # type: ignore[no-any-return]

    @cached_property
    def topics(self) -> TopicServiceAsyncStub:
        return stub(self._channel, topics_pb2.DESCRIPTOR, "TopicService")  # type: ignore[no-any-return]

    def exchange_head(self) -> bytes:
        """Returns the encoded request headers of a new Exchange stream."""
        return self.connector.authorized(self.connector.head(EXCHANGE, self.address))

    async def exchange(
        self, on_message: Callable[[bytes], None], on_writable: Callable[[], None], seconds: float
    ) -> ClientCall:
        """Opens an Exchange stream on a connection of its own; raises ConnectFailed if that fails."""
        try:
            call = await self.connector.open_pipeline(
                self.address, EXCHANGE, on_message, on_writable, seconds
            )
        except ConnectFailed as failure:
            self.connect_error = from_call(*failure.status).message
            raise
        self.connect_error = ""
        return call


def reconnect_pauses(backoff: Backoff, *, is_refused: bool) -> tuple[float, float]:
    """Returns the seconds until an Exchange stream is reopened: if calls wait for it, and otherwise.

    An attempt at a closed port costs nobody a handshake, so waiting calls need not back off from it.
    """
    pause = backoff.next()
    return FIRST_PAUSE_SECONDS + (0 if is_refused else pause / 4), FIRST_PAUSE_SECONDS + pause
