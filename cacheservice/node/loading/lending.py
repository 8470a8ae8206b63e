"""Moves an origin's permits to the nodes that need them. loading/permits.py has the rules.

The lender is the primary of the origin's name. A node that does not respond in time is *silent*. Both
sides then assume the fixed share of the node that would have borrowed.

A primary that lacks a permit asks the lender before it executes the read, so no caller is refused while the
origin has room. In each term, the lender first asks all members what they hold, so it needs no state of its
own. A node is silent after half of `replication_timeout_seconds`, and its fixed share is its part of the
limit, by weight.

With a share of 1/4, a node may load for a quarter of the time, and rests in between. It can save up half a
second of loading, and rests for at most ten seconds. The same holds for a client's share in an outage.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from math import inf
from typing import TypeVar

from cacheservice.clock import Clock
from cacheservice.errors import InvalidArgument
from cacheservice.node.loading.interfaces import CurrentTerm, LoadingCalls
from cacheservice.node.loading.leases import Leases
from cacheservice.node.loading.messages import Loan, Report
from cacheservice.node.loading.origins import NodeOrigin
from cacheservice.node.loading.permits import Ledger
from cacheservice.node.operations import Get, Operation
from cacheservice.node.tasks import Tasks
from cacheservice.node.unreachable import PeerUnreachable
from cacheservice.telemetry.latency import LOAD, WaitingFor

T = TypeVar("T")

OTHER_TERM_SECONDS = 0.01
"""Pause before a node is asked again that was in another term."""
MAX_PAUSE_SECONDS = 8.0
"""Longest pause before a silent member is called again."""


class Lending:
    """This node as a borrower of all origins with a limit, and as the lender of some."""

    def __init__(
        self,
        node_id: str,
        leases: Leases,
        clock: Clock,
        transport: LoadingCalls,
        ownership: CurrentTerm,
        commit: Callable[[int], None],
        misses_of: Callable[[Sequence[Operation]], list[tuple[Get, bool]]],
        timeout_ms: int,
    ) -> None:
        """`timeout_ms` is the longest that a read waits for the lender. A node is silent after half of it."""
        self._node_id = node_id
        self._leases = leases
        self._clock = clock
        self._misses_of = misses_of
        self._origins = leases.origins
        self._ownership = ownership
        self._commit = commit
        self._transport = transport
        self._timeout_ms = timeout_ms
        self._silence_seconds = timeout_ms / 2_000
        self._ledgers: dict[str, Ledger] = {}
        self._calls: set[tuple[Ledger, str]] = set()
        """The members that a ledger's loan is on its way to."""
        self._tasks = Tasks()
        self._context = copy_context()
        """For those tasks, which are no part of the call that begins them."""
        self._answered = asyncio.Event()
        self._origins.on_term = self._term_began

    def _term_began(self) -> None:
        self._ledgers = {}
        self._wake_reads()

    async def run(self) -> None:
        """Reports to the lenders; never returns."""
        try:
            async with asyncio.TaskGroup() as group:
                for name, origin in self._origins.limited.items():
                    group.create_task(self._keep_reporting(name, origin))
                await asyncio.Event().wait()
        finally:
            self._tasks.cancel()

    def _now(self) -> float:
        return self._clock.now_ms() / 1_000

    # As a borrower

    async def borrow_for(self, operations: Sequence[Operation], until: int) -> None:
        """See `Waiting.borrow_for`."""
        until = min(until, self._clock.now_ms() + self._timeout_ms)
        with suppress(TimeoutError):
            while needed := self._leases.lacking_permits(self._misses_of(operations)):
                for origin, loads in needed.items():
                    origin.ask(loads, 1)
                try:
                    with WaitingFor(LOAD):
                        async with asyncio.timeout(until / 1_000 - self._now()):
                            await self._answered.wait()
                finally:
                    for origin, loads in needed.items():
                        origin.ask(loads, -1)

    def _wake_reads(self) -> None:
        self._answered.set()
        self._answered = asyncio.Event()

    async def _keep_reporting(self, name: str, origin: NodeOrigin) -> None:
        changed = asyncio.Event()
        origin.on_change = changed.set
        while True:
            changed.clear()
            now = self._now()
            if (due := origin.next_report(now)) <= now:
                await self._report(name, origin)
                continue
            with suppress(TimeoutError):
                async with asyncio.timeout(None if due == inf else max(0.001, due - now)):
                    await changed.wait()

    async def _report(self, name: str, origin: NodeOrigin) -> None:
        term, lender = self._ownership.term, self._ownership.primary_of(f"{name} origin")
        report = origin.report(self._now())
        if lender == self._node_id:
            loan = self.lend(lender, name, report, term)
        else:
            send = partial(self._transport.borrow, lender, name, report, term=term)
            loan = await self._call(send, term) if lender else None
        if term == self._ownership.term:
            self._take(origin, loan)
        await asyncio.sleep(0)  # The reads take their permits before the next report gives those back.

    def accept(self, name: str, loan: Loan, term: int) -> Report | None:
        origin = self._limited(name)
        if not self._is_in(term):
            return None
        self._take(origin, loan)
        return origin.report(self._now())

    def _take(self, origin: NodeOrigin, loan: Loan | None) -> None:
        origin.answered(loan, self._now(), self._now() + self._silence_seconds)
        self._wake_reads()

    # As the lender

    def lend(self, node_id: str, name: str, report: Report, term: int) -> Loan | None:
        origin = self._limited(name)
        if not self._is_in(term) or node_id not in (members := self._ownership.configuration.members):
            return None
        if (ledger := self._ledgers.get(name)) is None:
            shares = {each: origin.set_aside_for(each) for each in sorted(members)}
            ledger = self._ledgers[name] = Ledger(origin.stated_limit, shares)
        ledger.receive(node_id, report, self._now())
        loan = ledger.loan(node_id)
        self._call_members(name, ledger)
        return loan

    def _call_members(self, name: str, ledger: Ledger) -> None:
        for node_id in ledger.to_call():
            self._begin_call(node_id, name, ledger, self._silence_seconds)

    def _begin_call(self, node_id: str, name: str, ledger: Ledger, pause: float) -> None:
        if (ledger, node_id) not in self._calls:
            self._calls.add((ledger, node_id))
            telling = self._tell(node_id, name, ledger, self._ownership.term, pause)
            self._tasks.keep(asyncio.create_task(telling, context=self._context.copy()))

    async def _tell(self, node_id: str, name: str, ledger: Ledger, term: int, pause: float) -> None:
        """Sends a loan. A silent member may still use a block, and so is called again after the `pause`."""
        try:
            loan = ledger.loan(node_id)
            if node_id == self._node_id:
                report = self.accept(name, loan, term)
            else:
                report = await self._call(partial(self._transport.lend, node_id, name, loan, term=term), term)
        finally:
            self._calls.remove((ledger, node_id))
        if self._ledgers.get(name) is not ledger:
            return
        if report is None:
            ledger.mark_silent(node_id, self._now())
        else:
            ledger.receive(node_id, report, self._now())
        self._call_members(name, ledger)
        if ledger.is_silent(node_id):
            await asyncio.sleep(pause)
            if self._ledgers.get(name) is ledger and ledger.is_silent(node_id):
                self._begin_call(node_id, name, ledger, min(2 * pause, MAX_PAUSE_SECONDS))

    # Both

    async def _call(self, send: Callable[..., Awaitable[T | None]], term: int) -> T | None:
        """Returns the other node's response; None if it is silent, or this node's term has ended."""
        until = self._now() + self._silence_seconds
        with suppress(PeerUnreachable):
            while term == self._ownership.term and (left := until - self._now()) > 0:
                if (response := await send(timeout_ms=max(1, int(left * 1_000)))) is not None:
                    return response
                await asyncio.sleep(OTHER_TERM_SECONDS)
        return None

    def _is_in(self, term: int) -> bool:
        self._commit(term)
        return term == self._ownership.term and self._ownership.joined > 0

    def _limited(self, name: str) -> NodeOrigin:
        if (origin := self._origins.limited.get(name)) is None:
            raise InvalidArgument.of("origin", "one with max_concurrent_loads on this node", "another")
        return origin
