"""The network between simulated nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextvars import Context, copy_context
from itertools import count
from random import Random
from typing import TYPE_CHECKING, Any, TypeVar

from cacheservice.node.cluster.transport import PeerUnreachable
from tests.simulation.virtual_time import now

if TYPE_CHECKING:
    from tests.simulation.world import SimNode

T = TypeVar("T")
Link = tuple[str, str]
"""The addresses of a sender and a receiver."""

MIN_RETRANSMISSION_SECONDS = 0.2
MAX_RETRANSMISSION_SECONDS = 6.4


class Network:
    """Delays, loses, and cuts. A crashed address refuses at once, a hung one never answers."""

    def __init__(self, rng: Random) -> None:
        self.loss = 0.0
        self.max_delay_ms = 5.0
        self.hosts: dict[str, SimNode] = {}
        self.hung: set[str] = set()
        """Addresses that nothing reaches and nothing leaves."""
        self.crashed: set[str] = set()
        self.cut: set[Link] = set()
        """Links that lose all messages."""
        self.interrupted: list[Link] = []
        """Links whose messages are retransmitted with backoff, as by TCP, and so arrive after the outage."""
        self.rejects = False
        """Whether cut links refuse connections, as a firewall may."""
        self._context = Context()
        """Belongs to no process: a message travels on while its sender is suspended."""
        self._loop = asyncio.get_running_loop()
        self._rng = rng

    def part(self, one: Sequence[str], other: Sequence[str]) -> None:
        """Nothing passes between the two groups of addresses, in either direction."""
        self.cut |= {(a, b) for a in one for b in other} | {(b, a) for a in one for b in other}

    def is_up(self, link: Link) -> bool:
        return link not in self.cut and link not in self.interrupted and self.hung.isdisjoint(link)

    def send(self, source: str, destination: str, arrive: Callable[[], object]) -> None:
        """Calls `arrive` when a message reaches the destination's machine, unless it is lost."""
        if self._rng.random() >= self.loss:
            delay = self._rng.uniform(0.1, self.max_delay_ms) / 1_000
            self._loop.call_later(delay, self._transmit, (source, destination), arrive, context=self._context)

    def _transmit(
        self, link: Link, arrive: Callable[[], object], backoff: float = MIN_RETRANSMISSION_SECONDS
    ) -> None:
        if link in self.cut or not self.hung.isdisjoint(link):
            return
        if link in self.interrupted:
            self._loop.call_later(
                backoff, self._transmit, link, arrive, min(2 * backoff, MAX_RETRANSMISSION_SECONDS)
            )
        else:
            arrive()

    async def call(
        self,
        source: str,
        destination: str,
        timeout_ms: int,
        work: Callable[[SimNode], Coroutine[Any, Any, T]],
    ) -> T:
        """Runs `work` on the destination, even if the caller no longer waits. Raises PeerUnreachable."""
        loop = self._loop
        outcome: asyncio.Future[asyncio.Task[T] | str] = loop.create_future()

        def finish(response: asyncio.Task[T] | str) -> None:
            if not outcome.done():
                outcome.set_result(response)

        def respond(response: asyncio.Task[T] | str) -> None:
            self.send(destination, source, lambda: loop.call_soon(finish, response, context=caller))

        def arrive() -> None:
            if host := self.hosts.get(destination):
                task = host.spawn(work(host))
                task.add_done_callback(lambda _: respond("reset" if task.cancelled() else task))
            else:
                respond("refused")

        caller = copy_context()
        if self.rejects and (source, destination) in self.cut:
            loop.call_later(self.max_delay_ms / 1_000, finish, "refused")
        elif source not in self.crashed:
            self.send(source, destination, arrive)
        timer = loop.call_later(timeout_ms / 1_000, finish, "timed out")
        response = await outcome
        timer.cancel()
        if isinstance(response, str):
            raise PeerUnreachable(
                destination, response, maybe_executed=response != "refused", is_refused=response == "refused"
            )
        return response.result()


class Lane:
    """Restores the order of the requests on one connection. A lost request holds back all later ones."""

    def __init__(self) -> None:
        self.numbers = count()
        self.is_broken = False
        """Whether the sender has given up the connection. Its requests may still arrive."""
        self._next = 0
        self._waiting: dict[int, asyncio.Future[None]] = {}

    async def take_turn(self, number: int, timeout_ms: int) -> None:
        """Waits until all earlier requests have arrived. Raises PeerUnreachable if one does not."""
        if number > self._next:
            turn = self._waiting[number] = asyncio.get_running_loop().create_future()
            await asyncio.wait([turn], timeout=timeout_ms / 1_000)
            if not turn.done():
                raise PeerUnreachable("the receiver", "lacks an earlier request", maybe_executed=True)
        self._next += 1
        if self._next in self._waiting:
            self._waiting.pop(self._next).set_result(None)


class Deadline:
    """The end of an attempt, on which sender and receiver agree however long the request travels."""

    def __init__(self, timeout_ms: int) -> None:
        self.time = now() + timeout_ms / 1_000

    def left_ms(self) -> int:
        """Returns the time that the receiver has. Raises PeerUnreachable to drop an expired request."""
        left_ms = int((self.time - now()) * 1_000)
        if left_ms <= 0:
            raise PeerUnreachable("the receiver", "got an expired request", maybe_executed=True)
        return left_ms
