"""Decides when a node that has a reason for a new term polls the others.

Proposers take turns by their ids, and each poll is followed by a pause that grows with the cluster. Otherwise
each of n nodes would poll all others after each event, with n² messages.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from cacheservice.clock import Clock
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.peers import Peers
from cacheservice.node.cluster.timeouts import INFINITE_MS, MAX_PAUSE_MS

STAGGER_MS = 3
"""Delay of a proposal for each node with a lower id, so that proposers rarely compete."""
FEW_NODES = 8
"""Up to this size, polls are cheap and pauses are short, so members just pause after each other's polls."""


class Turns:
    """Collects the requests for a poll, which `Proposer` takes."""

    def __init__(self, clock: Clock, peers: Peers, ownership: Ownership) -> None:
        self._node_id = peers.node_id
        self._clock = clock
        self._peers = peers
        self._ownership = ownership
        self._suspects: set[str] = set()
        self._polled_at = -INFINITE_MS
        """The time of the last poll that this node pauses for, such as another member's."""
        self._suspects_polled_at = -INFINITE_MS
        """The same for polls that have a late node, and so give it less time."""
        self._is_urgent = asyncio.Event()
        """Set while this node has a suspect, and only such polls can stand in for its own."""
        self._is_requested = asyncio.Event()

    def request(self) -> None:
        self._is_requested.set()

    def suspect(self, node_id: str) -> None:
        """Requests a poll in which that node gets little time."""
        self._suspects.add(node_id)
        if node_id != self._node_id and self._is_large():
            self._is_urgent.set()
        self.request()

    def withdraw(self) -> None:
        self._is_requested.clear()
        self._is_urgent.clear()

    def pause(self) -> None:
        """In a large cluster, puts off the next poll as if another member had just polled."""
        if self._is_large():
            self._polled_at = self._clock.now_ms()

    def yield_to(self, poller: str, *, has_suspects: bool, has_own_reason: bool) -> None:
        """Puts off this node's own poll, if the other node's serves the same end.

        The poller finds most reasons for a term by itself. With `has_own_reason`, the request stays.
        """
        is_member, now = poller in self._ownership.configuration.members, self._clock.now_ms()
        if is_member and self._ownership.joined:
            self._polled_at = now
            if has_suspects:
                self._suspects_polled_at = now
                self._is_urgent.clear()
            if not (has_own_reason or self._is_urgent.is_set()):
                self._is_requested.clear()
        elif not (is_member or self._ownership.joined):
            self.pause()  # One term admits all the nodes that wait.

    async def take(self, known_nodes: Callable[[], set[str]]) -> None:
        """Waits until a poll is requested, and it is this node's turn among the known ones."""
        while True:
            await self._is_requested.wait()
            if await self._await_turn(known_nodes()) and self._is_requested.is_set():
                self.withdraw()
                return

    def take_suspects(self) -> set[str]:
        suspects, self._suspects = self._suspects, set()
        return suspects

    async def _await_turn(self, known: set[str]) -> bool:
        """Waits until this node may poll. Returns False if a poll or a suspicion has come in between."""
        is_urgent = self._is_urgent.is_set()
        polled_at = self._suspects_polled_at if is_urgent else self._polled_at
        pause_ms = max(0, polled_at + min(2 * STAGGER_MS * len(known), MAX_PAUSE_MS) - self._clock.now_ms())
        # Nodes that enter together may still take each other to be starting.
        rivals = known if self._ownership.joined else known | self._peers.view.starting
        seconds = (pause_ms + STAGGER_MS * (1 + sum(each < self._node_id for each in rivals))) / 1_000
        if is_urgent:
            await asyncio.sleep(seconds)
            return polled_at == self._suspects_polled_at and self._is_urgent.is_set()
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._is_urgent.wait()
            return False
        return polled_at == self._polled_at

    def _is_large(self) -> bool:
        return len(self._peers.view.active) > FEW_NODES
