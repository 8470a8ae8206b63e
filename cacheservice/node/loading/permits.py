"""The two sides of lending an origin's permits: a node's `Borrower`, and the lender's `Ledger`.

A node that lacks a permit reports to the lender, which answers with a loan. While the origin has room, a
loan is a block of permits that the node keeps and reuses, so that most loads need no message. When the
permits run short, the lender recalls all blocks. A node then reuses permits only for its waiting callers, and
within its fair share. Any other returns when its load ends, and goes to the waiting node that has the fewest.

Reports and loans state totals and are numbered, so they may be lost, repeated or reordered. Both count only
within one term. node/loading/lending.py sends them. Times are in seconds.

Without a limit, a database whose queue outgrows the callers' deadline fills little of the cache, so its load
never falls: a metastable failure (Bronson et al., HotOS 2021).
"""

from collections.abc import Mapping
from math import ceil, inf
from typing import Final

from cacheservice.node.loading.messages import Demand, Loan, Report

SHORTAGE_SECONDS: Final = 1.0
"""Time after a shortage in which no blocks are lent, since they would only be recalled again."""

_NO_DEMAND: Final = Demand(0, 0, (), (), 0)
_NO_LOAN: Final = Loan(0, 0, False, False, 0, ())


def _in_use(demand: Demand) -> int:
    return demand.running + demand.woken


class Borrower:
    """The permits that one node holds."""

    def __init__(self) -> None:
        self.is_block = False
        """Whether the node keeps its permits when no load needs them."""
        self._block = 0
        """With `is_block`, all its permits."""
        self._unused = 0
        """Otherwise, those that no load has taken yet."""
        self._report = Report(0, 0, 0, 0, _NO_DEMAND)
        self._loan = _NO_LOAN

    def term_began(self) -> None:
        """Keeps the permits, of which the next lender learns when it recalls them."""
        self._report, self._loan = Report(0, 0, 0, self._counted(), _NO_DEMAND), _NO_LOAN

    def spare(self, running: int) -> int:
        return max(0, self._block - running) if self.is_block else self._unused

    def take(self) -> None:
        self._unused = max(0, self._unused - 1)

    def put_back(self, running: int, waiting: int) -> None:
        """Keeps an ended load's permit for a waiting one, within this node's fair share."""
        if self._unused < waiting and running + self._unused < min(self._loan.fair_share, self._counted()):
            self._unused += 1

    def accept(self, loan: Loan, running: int) -> bool:
        """Returns False if a later loan has arrived already."""
        if loan.number <= self._loan.number:
            return False
        self._unused = self.spare(running) + loan.lent - self._loan.lent
        self._block, self.is_block, self._loan = running + self._unused, loan.is_block, loan
        return True

    def has_news(self, demand: Demand) -> bool:
        """Whether the lender lacks something that it needs to know."""
        known, counted = self._report.demand, self._counted()
        is_queued = known.running + known.waiting > counted  # The lender will send more unasked.
        if self._held(demand) != counted or (demand.waiting > self.spare(demand.running) and not is_queued):
            return True
        is_same = demand.queries == known.queries and demand.waiting_queries == known.waiting_queries
        has_used_all = _in_use(known) < counted <= _in_use(demand)
        return not self.is_block and (has_used_all or not is_same)

    def report(self, demand: Demand) -> Report:
        """Gives back the permits that this node may not keep."""
        self._unused = min(self._unused, demand.waiting)
        loan = self._loan
        self._report = Report(self._report.number + 1, loan.number, loan.lent, self._held(demand), demand)
        return self._report

    def _counted(self) -> int:
        """Returns the permits that the lender counts for this node."""
        return self._report.held + self._loan.lent - self._report.lent

    def _held(self, demand: Demand) -> int:
        if self.is_block:
            return max(self._block, demand.running)
        return demand.running + min(self._unused, demand.waiting)


class _MemberPermits:
    """What the lender knows of one member."""

    def __init__(self, fixed_share: float) -> None:
        self.fixed_share = fixed_share
        self.report = Report(0, 0, 0, 0, _NO_DEMAND)
        self.told = _NO_LOAN
        self.lent = 0
        self.has_block = False
        self.is_full = False
        self.is_silent = False
        self.unconfirmed_loan = 1
        """The number of a loan that the member has yet to respond to; otherwise 0."""
        self.counted_elsewhere: tuple[int, ...] = ()
        self.served = 0
        """When it was last given a permit, as a count of all that were given."""

    def held(self) -> int:
        """Returns an upper bound of its permits, unless it is silent."""
        return self.report.held + self.lent - self.report.lent

    def wanted(self) -> int:
        return self.report.demand.running + self.report.demand.waiting

    def is_undecided(self) -> bool:
        """Whether its next report may free a permit, or begin a query that waits on other nodes too."""
        return self.unconfirmed_loan > 0 or self.held() > _in_use(self.report.demand)

    def ask_again(self) -> None:
        self.unconfirmed_loan = self.told.number + 1


def _turn(member: _MemberPermits) -> tuple[int, int]:
    return member.held(), member.served


class Ledger:
    """The permits of one origin in one term. It lends none until each member has reported, or is silent."""

    def __init__(self, limit: int, fixed_shares: Mapping[str, float]) -> None:
        """`fixed_shares` has each member's."""
        self._limit = limit
        self._members = {node_id: _MemberPermits(share) for node_id, share in fixed_shares.items()}
        self._unknown = set(fixed_shares)
        self._served = 0
        self._fair_share = 0
        self._short_until = -inf

    def receive(self, node_id: str, report: Report, now: float) -> None:
        member = self._members[node_id]
        if report.number <= member.report.number:
            return
        member.report, member.is_silent = report, False
        if member.counted_elsewhere:  # They stay, so that two nodes never each rely on the other's permit.
            queries = report.demand.queries + report.demand.waiting_queries
            member.counted_elsewhere = tuple([each for each in member.counted_elsewhere if each in queries])
        if report.loan_number >= member.unconfirmed_loan:
            member.unconfirmed_loan = 0
        self._unknown.discard(node_id)
        has_asked = member.wanted() > member.held()
        free = self._allot(now)
        if not self._unknown and now >= self._short_until and not member.unconfirmed_loan:
            member.has_block = True
            member.lent += free // len(self._members) if has_asked else 0

    def mark_silent(self, node_id: str, now: float) -> None:
        """Sets the member's fixed share aside, until it reports again."""
        self._members[node_id].is_silent = True
        self._unknown.discard(node_id)
        self._allot(now)

    def is_silent(self, node_id: str) -> bool:
        return self._members[node_id].is_silent

    def loan(self, node_id: str) -> Loan:
        """Returns what to tell the member now."""
        to = self._members[node_id]
        to.told = Loan(
            to.told.number + 1, to.lent, to.has_block, to.is_full, self._fair_share, to.counted_elsewhere
        )
        return to.told

    def to_call(self) -> list[str]:
        """Returns the members that are due a `loan`, to which they respond with a report; no silent ones."""
        return [
            node_id
            for node_id, each in self._members.items()
            if not each.is_silent
            and (
                each.unconfirmed_loan
                or each.lent != each.told.lent
                or (each.is_full and not each.told.is_full)
                or self._fair_share < min(each.told.fair_share, each.held())
            )
        ]

    def _allot(self, now: float) -> int:
        """Gives the free permits to the members that want them, and returns how many are left."""
        if self._unknown:
            return 0
        members = [each for each in self._members.values() if not each.is_silent]
        set_aside = sum([each.fixed_share for each in self._members.values() if each.is_silent])
        total = max(1, ceil(self._limit - set_aside - 1e-6))
        free = total - sum([each.held() for each in members])
        waiting = [each for each in members if each.wanted() > each.held()]
        while free > 0 and waiting:
            first = min(waiting, key=_turn)
            count = min(free, first.wanted() - first.held()) if len(waiting) == 1 else 1
            self._served += 1
            first.lent, first.served, free = first.lent + count, self._served, free - count
            if first.wanted() <= first.held():
                waiting.remove(first)
        self._fair_share = total // max(1, len([each for each in members if each.wanted()]))
        if waiting or free < 0:
            self._short_until = now + SHORTAGE_SECONDS
            _recall(members)
        is_full = not any(each.is_undecided() for each in members)
        for each in members:
            each.is_full = (is_full or each.is_full) and each.wanted() > each.held()
        return free


def _recall(members: list[_MemberPermits]) -> None:
    """Recalls all blocks, and all permits but one of each query that loads keys of several primaries."""
    counted_at: dict[int, _MemberPermits] = {}
    for each in members:
        if each.has_block and each.held():
            each.ask_again()
        each.has_block = False
        for query in each.report.demand.queries:
            if query not in each.counted_elsewhere:
                counted_at.setdefault(query, each)
    for each in members if counted_at else []:
        queries = each.report.demand.queries + each.report.demand.waiting_queries
        found = [query for query in queries if counted_at.get(query, each) is not each]
        if new := [query for query in found if query not in each.counted_elsewhere]:
            each.counted_elsewhere += tuple(new)
            each.ask_again()
