"""Keeps an idle connection to every other node, whose orderly end proves that the node's process has ended.

A refused connection proves nothing, because firewalls refuse too. But only the peer's machine sends a FIN,
and TCP delivers it after all of the peer's messages. The idea is that of JGroups' FD_SOCK.
"""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from contextvars import Context

from cacheservice.membership import Member
from cacheservice.node.agreement.agreement import Agreement
from cacheservice.node.cluster.messages import Lifeline
from cacheservice.peer.v1.peer_pb2 import LifelineRequest, LifelineResponse
from cacheservice.rpc.channel import CONNECT_SECONDS, CallFailed, ClientCall, Connector
from cacheservice.server.peers.channels import REDIAL_SECONDS, PeerChannels
from cacheservice.server.peers.requests import PeerHeaders

_PATH = "/cacheservice.peer.v1.PeerService/Lifeline"


class Lifelines:
    """Keeps such a connection, a lifeline, to each member, and reports it to `Agreement.record_lifeline`."""

    def __init__(self, cluster_id: str, node_id: str, channels: PeerChannels, agreement: Agreement) -> None:
        self._headers = PeerHeaders(cluster_id, node_id)
        self._node_id = node_id
        self._channels = channels
        self._agreement = agreement
        self._addresses: dict[str, str] = {}
        """The address of each reachable member, by node id."""
        self._tasks: dict[tuple[str, str], asyncio.Task[None]] = {}

    def follow(self, reachable: Collection[Member]) -> None:
        """Connects to new members. Connections to dead members stay open, because a FIN may still come."""
        self._addresses = {each.node_id: each.address for each in reachable if each.node_id != self._node_id}
        for peer in self._addresses.items() - self._tasks.keys():
            self._tasks[peer] = asyncio.create_task(self._reconnect(*peer), context=Context())

    async def close(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    async def _reconnect(self, node_id: str, address: str) -> None:
        connector = self._channels.connector_to(node_id)
        while self._addresses.get(node_id) == address:
            with suppress(CallFailed, OSError):
                await self._listen(connector, node_id, address)
            await asyncio.sleep(REDIAL_SECONDS)
        del self._tasks[node_id, address]

    async def _listen(self, connector: Connector, node_id: str, address: str) -> None:
        last = LifelineResponse()

        def record(*, has_ended: bool) -> None:
            # A connection to the node's former address says nothing about its present process.
            if self._addresses.get(node_id, address) == address:
                self._agreement.record_lifeline(Lifeline(node_id, last.disk, last.has_gone_on, has_ended))

        def received(message: bytes) -> None:
            last.ParseFromString(message)
            record(has_ended=False)

        header = self._headers.to(node_id)
        request = LifelineRequest(header=header, process=self._agreement.process).SerializeToString()
        head = connector.authorized(connector.head(_PATH, address))
        protocol = await connector.connect(address, CONNECT_SECONDS)
        protocol.use_tcp_keepalive()  # A process that dies with an unread PING sends no FIN, but a reset.
        call, has_ended = ClientCall(protocol, head, received, lambda: None, request), True
        try:
            await call.finished()
        except CallFailed:
            has_ended = protocol.has_received_eof
        finally:
            await call.close()
        if has_ended and last.disk:
            record(has_ended=True)
