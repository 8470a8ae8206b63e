"""Sends the agreement's messages, and keeps track of the nodes that do not respond to them."""

import asyncio
from collections.abc import Callable
from typing import Protocol

from cacheservice.clock import Clock
from cacheservice.node.cluster.messages import Message, Status, Step
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.peers import Peers
from cacheservice.node.cluster.timeouts import INFINITE_MS, READ_LEASE_MS, STALL_MS
from cacheservice.node.cluster.transport import PeerUnreachable, Transport
from cacheservice.node.tasks import Tasks

CALLS_PER_TURN = 32
"""Messages that a node sends in one turn of its event loop, so that requests come between the responses."""


class Responder(Protocol):
    """This node, as `Links` sees it. `Agreement` implements it."""

    async def handle(self, sender: str, message: Message) -> Status: ...

    def learn(self, node_id: str, status: Status, sent_at: int) -> None: ...

    def pinged(self, node_id: str, status: Status | None) -> None: ...


class Links:
    """Maintains `Peers.unreachable`. A stall of this process does not count against another node."""

    def __init__(
        self,
        responder: Responder,
        clock: Clock,
        peers: Peers,
        transport: Transport,
        ownership: Ownership,
        timeout_ms: int,
    ) -> None:
        self.timeout_ms = timeout_ms
        """The time that a node has to respond to a ping."""
        self.disconnected_at = -INFINITE_MS
        """When a member last became unreachable by a broken or refused connection, and not by a timeout."""
        self._node_id = peers.node_id
        self._responder = responder
        self._clock = clock
        self._peers = peers
        self._unreachable = peers.unreachable
        self._transport = transport
        self._ownership = ownership
        self._responded_at: dict[str, int] = {}
        """By node, when the latest message was sent that it has responded to."""
        self._stalled_until = -INFINITE_MS
        self._round_trip_ms = 0
        """The smoothed time of a ping. Timeouts grow with it, or busy nodes would exclude each other."""
        self._pinging: set[str] = set()
        self._tasks = Tasks()

    def tick(self, now: int, late_ms: int) -> bool:
        """Takes the delay of each heartbeat's timer. Returns whether this process has just stalled."""
        if late_ms > STALL_MS:
            self._stalled_until = now
        return self._stalled_until == now

    def keep_only(self, known: set[str]) -> None:
        for node_id in self._unreachable.keys() - known:
            del self._unreachable[node_id]
        for node_id in self._responded_at.keys() - known:
            del self._responded_at[node_id]

    def has_responded(self, node_id: str, since: int) -> bool:
        return self._responded_at.get(node_id, -INFINITE_MS) >= since

    def close(self) -> None:
        self._tasks.cancel()

    def is_pinging(self, node_id: str) -> bool:
        return node_id in self._pinging

    def ping(self, node_id: str) -> None:
        """Exchanges terms with a node in the background, unless that is under way."""
        if node_id not in self._pinging and node_id != self._node_id:
            task = asyncio.create_task(self.call(node_id, Message(0), self.timeout_ms))
            self._pinging.add(node_id)
            task.add_done_callback(lambda _: self._pinged(node_id, task))
            self._tasks.keep(task)

    def _pinged(self, node_id: str, task: asyncio.Task[Status | None]) -> None:
        self._pinging.remove(node_id)
        if not task.cancelled():
            self._responder.pinged(node_id, task.result())

    async def ask(
        self, node_ids: list[str], message: Message, timeout_ms: Callable[[str], int]
    ) -> dict[str, Status]:
        """Returns the statuses of the nodes that respond."""
        found = await asyncio.gather(*await self.send(node_ids, message, timeout_ms))
        return {each: status for each, status in zip(node_ids, found, strict=True) if status is not None}

    async def send(
        self, node_ids: list[str], message: Message, timeout_ms: Callable[[str], int]
    ) -> list[asyncio.Task[Status | None]]:
        calls: list[asyncio.Task[Status | None]] = []
        for node_id in node_ids:
            if calls and len(calls) % CALLS_PER_TURN == 0:
                await asyncio.sleep(0)
            calls.append(asyncio.create_task(self.call(node_id, message, timeout_ms(node_id))))
            self._tasks.keep(calls[-1])
        return calls

    async def call(
        self, node_id: str, message: Message, timeout_ms: int, *, is_retry: bool = False
    ) -> Status | None:
        """Sends a message with the current term, and learns from the response. Returns None without one."""
        known, sent_at = self._ownership.configuration, self._clock.now_ms()
        message = message._replace(term=known.term)
        if not (is_retry or node_id in self._unreachable):
            timeout_ms += 4 * self._round_trip_ms
        try:
            if node_id == self._node_id:
                status = await self._responder.handle(node_id, message)
            else:
                status = await self._transport.agree(node_id, message, timeout_ms=timeout_ms)
        except PeerUnreachable as failure:
            if self._responded_at.get(node_id, 0) > sent_at and not failure.is_refused:
                return None  # The message was lost in a fault that has ended.
            has_stalled = (
                self._stalled_until > sent_at or self._clock.now_ms() > sent_at + timeout_ms + STALL_MS
            )
            if has_stalled and not (is_retry or failure.is_refused):
                # The response may be waiting to be read. Only a ping is safe to repeat.
                is_ping = message.step is Step.PING
                return await self.call(node_id, message, timeout_ms, is_retry=True) if is_ping else None
            if node_id not in self._unreachable:
                self._peers.probe(node_id)
                if node_id in known.members and self._clock.now_ms() < sent_at + timeout_ms // 2:
                    self.disconnected_at = self._clock.now_ms()
            self._unreachable[node_id] = failure.is_refused
            return None
        self._responded_at[node_id] = max(sent_at, self._responded_at.get(node_id, 0))
        took_ms = self._clock.now_ms() - sent_at
        # A response that has outlasted its timeout measures a stall of this process, not a round trip.
        if (
            self._unreachable.pop(node_id, None) is None
            and message.step is Step.PING
            and took_ms <= timeout_ms
        ):
            self._round_trip_ms += (min(took_ms, READ_LEASE_MS) - self._round_trip_ms) // 8
        known = message.proposal if message.step is Step.ACCEPT else known
        if status.vote.accepted.term == known.term:
            status = status._replace(vote=status.vote._replace(accepted=known))
        if node_id != self._node_id:
            self._responder.learn(node_id, status, sent_at)
        return status
