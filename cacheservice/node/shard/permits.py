"""The two sides of lending an origin's permits: a node's `Borrower`, and the lender's `Ledger`.

A node that lacks a permit reports to the lender, which answers with a loan. While the origin has room, a
loan is a block of permits that the node keeps and reuses, so that most loads need no message. When the
permits run short, the lender recalls all blocks. Each permit then returns when its load ends, and goes to
the waiting node that has the fewest.

Reports and loans state totals and are numbered, so they may be lost, repeated or reordered. Both count only
within one term. node/lending.py sends them. Times are in seconds.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import Final, NamedTuple

SHORTAGE_SECONDS: Final = 1.0
"""Time after a shortage in which no blocks are lent, since they would only be recalled again."""


class Report(NamedTuple):
    """A node's permits of one origin; `PermitReport` in peer.proto describes the fields."""

    number: int
    loan_number: int
    lent: int
    held: int
    wanted: int
    queries: tuple[int, ...] = ()


class Loan(NamedTuple):
    """What the lender tells one node; `PermitLoan` in peer.proto describes the fields."""

    number: int
    lent: int
    is_block: bool
    is_full: bool
    counted_queries: tuple[int, ...] = ()


_NO_REPORT: Final = Report(0, 0, 0, 0, 0, ())
_NO_LOAN: Final = Loan(0, 0, False, False, ())


class Borrower:
    """The permits that one node holds. `running` are its loads with a permit, and `need` those without."""

    def __init__(self) -> None:
        self.is_block = False
        """Whether the node keeps a permit when its load has ended."""
        self._block = 0
        """With `is_block`, all its permits."""
        self._unused = 0
        """Otherwise, those that no load has taken yet."""
        self._report = _NO_REPORT
        self._loan = _NO_LOAN

    def term_began(self) -> None:
        """Keeps the permits, of which the next lender learns when it recalls them."""
        self._report, self._loan = Report(0, 0, 0, self._counted(), 0, self._report.queries), _NO_LOAN

    def spare(self, running: int) -> int:
        return max(0, self._block - running) if self.is_block else self._unused

    def take(self) -> None:
        self._unused = max(0, self._unused - 1)

    def accept(self, loan: Loan, running: int) -> bool:
        """Returns False if a later loan has arrived already."""
        if loan.number <= self._loan.number:
            return False
        self._unused = self.spare(running) + loan.lent - self._loan.lent
        self._block, self.is_block, self._loan = running + self._unused, loan.is_block, loan
        return True

    def is_queued(self) -> bool:
        """Whether the lender knows that this node wants more, and will send them unasked."""
        return self._report.wanted > self._counted()

    def has_news(self, running: int, need: int, queries: tuple[int, ...]) -> bool:
        """Whether the lender counts other permits for this node than it would report now."""
        has_new_queries = not self.is_block and not set(queries) <= set(self._report.queries)
        return self._held(running, need) != self._counted() or has_new_queries

    def report(self, running: int, need: int, queries: tuple[int, ...]) -> Report:
        """Gives back the permits that this node may not keep."""
        self._unused = min(self._unused, need)
        number, loan, held = self._report.number + 1, self._loan, self._held(running, need)
        self._report = Report(
            number, loan.number, loan.lent, held, running + need, () if self.is_block else queries
        )
        return self._report

    def _counted(self) -> int:
        return self._report.held + self._loan.lent - self._report.lent

    def _held(self, running: int, need: int) -> int:
        return max(self._block, running) if self.is_block else running + min(self._unused, need)


class _Account:
    """What the lender knows of one member."""

    def __init__(self, share: float) -> None:
        self.share = share
        self.report = _NO_REPORT
        self.told = _NO_LOAN
        self.lent = 0
        self.has_block = False
        self.is_full = False
        self.recalled_by = 1
        """The number of a loan that the member has yet to confirm; otherwise 0."""
        self.silent_at = inf
        """When it has last failed to respond; inf if it has responded since."""
        self.queries: frozenset[int] = frozenset()
        """The queries that count as its loads."""
        self.served = 0
        """When it was last given a permit, as a count of all that were given."""

    def held(self) -> float:
        """Returns an upper bound of its permits. A silent member uses its fixed share."""
        if self.silent_at < inf:
            return self.share
        return float(self.report.held + self.lent - self.report.lent)

    def unmet(self) -> int:
        return 0 if self.silent_at < inf else max(0, self.report.wanted - int(self.held()))

    def recall(self) -> None:
        self.recalled_by = self.told.number + 1


def _turn(account: _Account) -> tuple[float, int]:
    return account.held(), account.served


class Ledger:
    """The permits of one origin in one term. It lends none until each member has reported, or is silent."""

    def __init__(self, limit: int, shares: Mapping[str, float], retry_seconds: float) -> None:
        """`shares` has each member's fixed share. A silent one is called again after `retry_seconds`."""
        self._limit = limit
        self._accounts = {node_id: _Account(share) for node_id, share in shares.items()}
        self._retry_seconds = retry_seconds
        self._unknown = set(shares)
        self._served = 0
        self._short_until = -inf

    def receive(self, node_id: str, report: Report, now: float) -> None:
        account = self._accounts[node_id]
        if report.number <= account.report.number:
            return
        account.report, account.silent_at = report, inf
        if report.loan_number >= account.recalled_by:
            account.recalled_by = 0
        account.queries = frozenset(report.queries)
        if account.queries:  # A query for keys of several primaries has taken a permit from each.
            for other in self._accounts.values():
                if other is not account:
                    account.queries -= other.queries
            if len(account.queries) < len(report.queries):
                account.recall()
        self._unknown.discard(node_id)
        has_asked = account.unmet() > 0
        free = self._allot(now)
        if not self._unknown and now >= self._short_until and not account.recalled_by:
            account.has_block = True
            account.lent += free // len(self._accounts) if has_asked else 0

    def mark_silent(self, node_id: str, now: float) -> None:
        account = self._accounts[node_id]
        account.silent_at, account.recalled_by, account.queries = now, 0, frozenset()
        self._unknown.discard(node_id)
        self._allot(now)

    def loan(self, node_id: str) -> Loan:
        """Returns what to tell the member now."""
        account = self._accounts[node_id]
        counted = tuple([each for each in account.report.queries if each not in account.queries])
        account.told = Loan(
            account.told.number + 1, account.lent, account.has_block, account.is_full, counted
        )
        return account.told

    def to_call(self, now: float) -> list[str]:
        """Returns the members that are due a `loan`, to which they respond with a report."""
        found = []
        for node_id, account in self._accounts.items():
            if account.silent_at < inf:
                is_due = account.silent_at + self._retry_seconds <= now < self._short_until
            else:
                has_changed = account.lent != account.told.lent or (
                    account.is_full and not account.told.is_full
                )
                is_due = has_changed or account.recalled_by > 0
            if is_due:
                found.append(node_id)
        return found

    def _allot(self, now: float) -> int:
        """Gives the free permits to the members that want them, and returns how many are left."""
        if self._unknown:
            return 0
        accounts = list(self._accounts.values())
        free = int((self._limit - sum([each.held() for each in accounts]) + 1e-6) // 1)
        waiting = [each for each in accounts if each.unmet()]
        while free > 0 and waiting:
            first = min(waiting, key=_turn)
            count = min(free, first.unmet()) if len(waiting) == 1 else 1
            self._served += 1
            first.lent, first.served, free = first.lent + count, self._served, free - count
            if not first.unmet():
                waiting.remove(first)
        if waiting or free < 0:
            self._short_until = now + SHORTAGE_SECONDS
            for each in accounts:
                if each.has_block and each.held() and each.silent_at == inf:
                    each.recall()
                each.has_block = False
        is_searching = any(each.recalled_by for each in accounts)
        for each in accounts:
            each.is_full = each.unmet() > 0 and not is_searching
        return free
