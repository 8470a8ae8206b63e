"""The callers that wait for an element at this node, and their tickets at the primaries of their keys."""

import asyncio
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import count, islice
from typing import Any

from cacheservice.clock import Clock
from cacheservice.errors import NotReady
from cacheservice.limits import MAX_COMBINED
from cacheservice.node.blocking.lines import Lines
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.transport import PeerUnreachable, Ticket, Transport
from cacheservice.node.deferred import Deferred
from cacheservice.node.memory.budgets import UNRESTRICTED, Budgets, text_bytes
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tasks import Tasks

MAX_WAITER_BYTES = 64 << 20
WAITER_BYTES = 5 * 1024
"""Approximate size of a waiter with its task."""
TICKET_BYTES = 768
"""Approximate size of a ticket here and at its primary, without the key."""
RENEW_MS = 1_000
"""Interval at which a session is renewed, with one message however many tickets it has."""
REQUEST_MS = 1_000
RETRY_MS = 50
PATIENCE_MS = 10_000
"""Time without a primary after which a waiter pops anyway, and so gets the error of an ordinary pop."""
ADVISORY_MS = 250
"""Time for which a waiter keeps its turn if its client pops by itself; see `Ticket.is_advisory`."""


class _Claim:
    """A waiter's ticket for one of its keys, as the waiter's own node sees it."""

    __slots__ = ("is_asked", "is_due", "key", "link", "number", "patient_until", "waiter", "was_sent")

    def __init__(self, waiter: Waiter, key: str, number: int, link: _Link) -> None:
        self.waiter = waiter
        self.key = key
        self.number = number
        self.link = link
        self.was_sent = False
        self.is_asked = False
        """Whether the waiter needs the primary's response before it turns to later keys."""
        self.is_due = False
        self.patient_until: int | None = 0
        """When to pop without being called; None while the primary has the ticket."""

    def ask(self) -> None:
        self.is_asked = True
        self.link.send(self)


class _Link:
    """This node's session at one primary."""

    def __init__(self, node_id: str, session: int) -> None:
        self.node_id = node_id
        self.session = session
        self.is_new = True
        self.claims: dict[int, _Claim] = {}
        self.unsent: dict[int, _Claim] = {}
        self.left: list[int] = []
        self.has_news = asyncio.Event()

    def send(self, claim: _Claim) -> None:
        self.claims[claim.number] = self.unsent[claim.number] = claim
        self.has_news.set()

    def remove(self, claim: _Claim) -> None:
        del self.claims[claim.number]
        self.unsent.pop(claim.number, None)
        if claim.was_sent:
            self.left.append(claim.number)
            self.has_news.set()

    def restart(self, session: int) -> None:
        self.session, self.is_new, self.unsent, self.left = session, True, dict(self.claims), []


class Waiter:
    """One blocked pop. Its user pops from `next_key` until that yields an element, or there is no key."""

    def __init__(self, waiters: Waiters, kind: str, began: int, waited_ms: int, is_advisory: bool) -> None:
        self.kind = kind
        self.began = began
        self.waited_ms = waited_ms
        self.is_advisory = is_advisory
        self.claims: list[_Claim] = []
        self.tried: _Claim | None = None
        self.changed = asyncio.Event()
        self._waiters = waiters
        self._is_expired = self._is_ended = False

    async def next_key(self) -> str | None:
        """Returns the first key on which it is this waiter's turn; None after the timeout or `end`.

        However short the timeout is, each key is looked at once. Raises NotReady when the node stops.
        """
        if self.tried is not None and not self._is_expired:
            self.tried.ask()
        self.tried = None
        while not self._is_ended:
            if self._waiters.is_closed:
                raise NotReady("this node is about to stop")
            claim = next((each for each in self.claims if each.is_asked or each.is_due), None)
            if claim is None and self._is_expired:
                break
            if claim is None:
                self._waiters.blocked.add(self)
            elif not claim.is_asked:
                claim.is_due, self.tried = False, claim
                return claim.key
            self.changed.clear()
            await self.changed.wait()
        return None

    def end(self) -> None:
        """Ends the wait at once."""
        self._is_ended = True
        self.changed.set()

    def expire(self) -> None:
        self._is_expired = True
        self.changed.set()


class Waiters:
    """Keeps the tickets of this node's waiters at the present primaries of their keys."""

    def __init__(
        self,
        node_id: str,
        shard: Shard,
        clock: Clock,
        budgets: Budgets,
        ownership: Ownership,
        transport: Transport,
        spawn: Callable[[Coroutine[Any, Any, None]], Deferred[None]],
        process: int,
    ) -> None:
        """`process` differs at each start, so that no session or ticket is taken for an earlier one."""
        self.lines = Lines(shard, clock, ownership, self._wake, self._spawn)
        self.blocked: set[Waiter] = set()
        """The waiters that have found nothing on any of their keys."""
        self.is_closed = False
        self._node_id = node_id
        self._clock = clock
        self._ownership = ownership
        self._transport = transport
        self._start_task = spawn
        self._budget = budgets.add_held("pop waiters", MAX_WAITER_BYTES)
        self._numbers = count(process)
        self._links: dict[str, _Link] = {}
        self._tasks = Tasks()

    @contextmanager
    def waiting(
        self,
        keys: Sequence[str],
        kind: str,
        timeout_ms: int | None,
        account: str = UNRESTRICTED,
        waited_ms: int = 0,
        is_advisory: bool = False,
    ) -> Iterator[Waiter]:
        """Provides a waiter for a "list" or a "sorted_set", which is in line while the context is active.

        A `timeout_ms` of None has no limit. `Ticket` describes the last two options. Raises Overloaded.
        """
        loop = asyncio.get_running_loop()
        with self._budget.taken(
            account, WAITER_BYTES + sum([TICKET_BYTES + text_bytes(key) for key in keys])
        ):
            waiter = Waiter(self, kind, self._clock.now_ms(), waited_ms, is_advisory)
            for key in dict.fromkeys(keys):
                waiter.claims.append(_Claim(waiter, key, next(self._numbers), self._link_for(key)))
                waiter.claims[-1].ask()
            timer = None if timeout_ms is None else loop.call_later(timeout_ms / 1_000, waiter.expire)
            try:
                yield waiter
            finally:
                self.blocked.discard(waiter)
                if timer is not None:
                    timer.cancel()
                if is_advisory and waiter.tried is not None:
                    loop.call_later(ADVISORY_MS / 1_000, _leave, waiter)
                else:
                    _leave(waiter)

    def wake(self, node_id: str, session: int, numbers: Sequence[int]) -> bool:
        """Gives waiters their turn; see `Transport.wake`. As in Redis, each starts from its first key."""
        link = self._links.get(node_id)
        if link is None or link.session != session:
            return False
        for claim in filter(None, map(link.claims.get, numbers)):
            claims = claim.waiter.claims
            for earlier in claims[: claims.index(claim)]:
                earlier.ask()
            claim.is_due = True
            claim.waiter.changed.set()
        return True

    def term_began(self) -> None:
        """Moves the tickets of keys that have a new primary, and checks that the other sessions remain."""
        self.lines.term_began()
        for link in list(self._links.values()):
            link.has_news.set()
            for claim in list(link.claims.values()):
                if self._ownership.holders(claim.key).primary != link.node_id:
                    link.remove(claim)
                    claim.link = self._link_for(claim.key)
                    claim.link.send(claim)

    def close(self) -> None:
        """Ends all waits with NotReady."""
        self.is_closed = True
        for link in self._links.values():
            for claim in link.claims.values():
                claim.waiter.changed.set()
        self._tasks.cancel()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        if self.is_closed:
            work.close()
            return
        self._tasks.keep(self._start_task(work).future)

    def _link_for(self, key: str) -> _Link:
        node_id = self._ownership.holders(key).primary
        if node_id not in self._links:
            self._links[node_id] = _Link(node_id, next(self._numbers))
            self._spawn(self._keep(self._links[node_id]))
        return self._links[node_id]

    async def _keep(self, link: _Link) -> None:
        """Sends one request at a time, with all news since the last, until the link has no tickets."""
        try:
            while link.claims or link.left:
                link.has_news.clear()
                if not await self._send(link):
                    self._failed(link)
                    await asyncio.sleep(RETRY_MS / 1_000)
                elif not link.unsent:
                    with suppress(TimeoutError):
                        async with asyncio.timeout(RENEW_MS / 1_000):
                            await link.has_news.wait()
        finally:
            del self._links[link.node_id]

    async def _send(self, link: _Link) -> bool:
        """Sends the link's new and ended tickets. Returns False if the primary is silent or refuses."""
        claims, now = list(islice(link.unsent.values(), MAX_COMBINED)), self._clock.now_ms()
        tickets = [_ticket(claim, now) for claim in claims]
        for claim in claims:
            claim.was_sent = True
            del link.unsent[claim.number]
        left, is_new = link.left, link.is_new
        link.left, link.is_new = [], False
        try:
            called = await self._enqueue(link, tickets, left, is_new)
        except PeerUnreachable:
            called, is_new = None, True
        if called is None:
            link.restart(next(self._numbers))
            return not is_new
        due = set(called)
        for claim in claims:
            if claim.link is link:
                claim.is_asked &= claim.number in link.unsent
                claim.is_due |= claim.number in due
                claim.patient_until = None
                claim.waiter.changed.set()
        return True

    def _failed(self, link: _Link) -> None:
        """Handles an unreachable primary: lets new waiters pop, and those that have waited PATIENCE_MS."""
        # Their ordinary pop waits for a failover, or tells the caller what is wrong.
        now = self._clock.now_ms()
        for claim in link.claims.values():
            is_due = claim.patient_until is not None and claim.patient_until <= now
            if is_due or claim.patient_until is None:
                claim.patient_until = now + PATIENCE_MS
            if is_due or claim.is_asked:
                claim.is_asked, claim.is_due = False, claim.is_due or is_due
                claim.waiter.changed.set()

    async def _enqueue(
        self, link: _Link, tickets: list[Ticket], left: list[int], is_new: bool
    ) -> list[int] | None:
        if link.node_id == self._node_id:
            return self.lines.enqueue(link.node_id, link.session, tickets, left, is_new=is_new)
        if not link.node_id:
            return None
        return await self._transport.enqueue(
            link.node_id, link.session, tickets, left, is_new=is_new, timeout_ms=REQUEST_MS
        )

    async def _wake(self, node_id: str, session: int, numbers: Sequence[int]) -> bool:
        if node_id == self._node_id:
            return self.wake(node_id, session, numbers)
        return await self._transport.wake(node_id, session, numbers, timeout_ms=REQUEST_MS)


def _ticket(claim: _Claim, now: int) -> Ticket:
    """Returns the ticket to send for a claim."""
    # Its first ticket adds no waiting time, so that rounding cannot put it ahead of one that is in line.
    waiter = claim.waiter
    waited_ms = waiter.waited_ms + (now - waiter.began if claim.was_sent else 0)
    return Ticket(claim.number, claim.key, waiter.kind, waited_ms, waiter.is_advisory)


def _leave(waiter: Waiter) -> None:
    for claim in waiter.claims:
        claim.link.remove(claim)
    waiter.claims, waiter.tried = [], None  # They refer back to the waiter.
