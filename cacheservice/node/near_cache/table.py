"""Remembers who holds a copy of each key, and recalls the copies when their key changes."""

import asyncio
from collections.abc import Callable
from typing import Final

from cacheservice.clock import Clock
from cacheservice.node.memory.budgets import BudgetedTable, Budgets, text_bytes
from cacheservice.node.near_cache.holder import Holder
from cacheservice.node.near_cache.recalls import OpenRecalls
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tombstones.tombstones import RangeTombstone
from cacheservice.util.scheduler import Scheduler

MAX_TABLE_BYTES: Final = 64 << 20
"""Beyond it, the copies that were granted longest ago are recalled."""
ROW_BYTES: Final = 450
REFERENCE_BYTES: Final = 9
"""Approximate sizes of a row without its key and its holders, and of each holder in it."""
HOLDERS_PER_TURN: Final = 64
ROWS_PER_STEP: Final = 64
MAX_REVIEWED_TERMS: Final = 4
"""A review that so many terms overtake recalls all copies."""

KeyTest = Callable[[str], bool]


class _HeldKey:
    def __init__(self, holders: list[Holder], has_entry: bool, is_exact: bool) -> None:
        self.holders = holders
        self.has_entry = has_entry
        self.is_exact = is_exact


class CopyTable:
    """The held keys of a node. While it is empty, it costs the shard nothing."""

    def __init__(
        self, shard: Shard, clock: Clock, budgets: Budgets, scheduler: Scheduler, may_be_exact: KeyTest
    ) -> None:
        self.recalls = OpenRecalls()
        self.is_reviewed = asyncio.Event()
        """Clear while the table may have copies that are outdated, and not recalled yet."""
        self.is_reviewed.set()
        self._shard = shard
        self._clock = clock
        self._scheduler = scheduler
        self._may_be_exact = may_be_exact
        self._table: BudgetedTable[str, _HeldKey] = BudgetedTable(
            budgets, "holders of keys", MAX_TABLE_BYTES, self.recall, is_held=True
        )
        self._references = self._abandoned = 0
        """How often the rows name a holder, and about how often one that has left."""
        self._due: dict[Holder, None] = {}
        self._unreviewed: list[str] = []
        self._is_stepping = self._is_listening = False
        self._primary_tests: list[KeyTest] = []
        """For each term that the review covers, whether this node is a key's primary in it."""
        self._on_removal: Callable[[str], None] = self.recall
        self._on_hidden: Callable[[list[RangeTombstone]], None] = self._hidden

    def __len__(self) -> int:
        return len(self._table.rows)

    def add(self, key: str, holder: Holder, is_exact: bool) -> None:
        """Notes a copy of the key's present state. It may recall others, for lack of room."""
        row = self._table.rows.get(key) or _HeldKey([], False, is_exact)
        row.has_entry = row.has_entry or self._shard.holds(key)
        if holder not in row.holders:
            row.holders.append(holder)
            holder.rows += 1
            self._references += 1
        self._listen(True)
        self._table.put(key, row, key, ROW_BYTES + text_bytes(key) + REFERENCE_BYTES * len(row.holders))
        self._table.trim()

    def recall(self, key: str) -> None:
        """Recalls all copies of the key."""
        row = self._table.rows.get(key)
        if row is not None:
            self._table.remove(key)
            self._recall(key, row, row.holders)

    def recall_from(self, key: str, holder: Holder) -> None:
        row = self._table.rows.get(key)
        if row is not None and holder in row.holders:
            row.holders.remove(holder)
            self._recall(key, row, [holder])

    def _recall(self, key: str, row: _HeldKey, holders: list[Holder]) -> None:
        if row.is_exact:
            self.recalls.add(key, holders, self._clock.now_ms())
        if holders and not self._due:
            asyncio.get_running_loop().call_soon(self._send)
        self._references -= len(holders)
        for holder in holders:
            holder.rows -= 1
            holder.recall(key)
            self._due[holder] = None

    def _send(self) -> None:
        now = self._clock.now_ms()
        for _ in range(min(HOLDERS_PER_TURN, len(self._due))):
            holder = next(iter(self._due))
            del self._due[holder]
            holder.send_recalls(now)
        if self._due:
            asyncio.get_running_loop().call_soon(self._send)

    def abandoned_by(self, holder: Holder) -> None:
        """Takes note that a holder is gone. Its rows are freed once such rows are half of all."""
        self._abandoned += holder.rows
        if 2 * self._abandoned >= self._references and not self._is_stepping:
            self._begin_pass()

    # The change feed

    def key_changed(self, key: str, version: int) -> None:  # noqa: ARG002
        self.recall(key)

    def invalidated(self, tombstone: RangeTombstone) -> None:
        if not tombstone.pattern:  # Any other has been reported key by key.
            self.review()

    def _hidden(self, _: list[RangeTombstone]) -> None:
        self.review()

    def _listen(self, is_wanted: bool) -> None:
        changes = self._shard.changes
        if is_wanted and not self._is_listening:
            changes.listeners.append(self)
            changes.on_removal.append(self._on_removal)
            changes.on_hidden.append(self._on_hidden)
        elif self._is_listening and not is_wanted:
            changes.listeners.remove(self)
            changes.on_removal.remove(self._on_removal)
            changes.on_hidden.remove(self._on_hidden)
        self._is_listening = is_wanted

    # Reviews

    def review(self, is_primary: KeyTest | None = None) -> None:
        """Recalls, in steps, the copies whose entries are gone or hidden, or whose keys fail the test."""
        if not self._table.rows:
            return
        if is_primary is not None:
            self._primary_tests.append(is_primary)
            if len(self._primary_tests) > MAX_REVIEWED_TERMS:
                self._primary_tests = [no_key]
        self.is_reviewed.clear()
        self._begin_pass()

    def _begin_pass(self) -> None:
        self._unreviewed, self._abandoned = list(self._table.rows), 0
        if not self._is_stepping:
            self._is_stepping = True
            self._scheduler.call_soon("near caches", self._step)

    def _step(self) -> None:
        now = self._clock.now_ms()
        for _ in range(min(ROWS_PER_STEP, len(self._unreviewed))):
            self._review_row(self._unreviewed.pop(), now)
        if self._unreviewed:
            self._scheduler.call_soon("near caches", self._step)
            return
        self._is_stepping, self._primary_tests = False, []
        self._listen(len(self._table.rows) > 0)
        self.is_reviewed.set()

    def _review_row(self, key: str, now: int) -> None:
        row = self._table.rows.get(key)
        if row is None:
            return
        staying = [each for each in row.holders if not each.is_gone(now)]
        self._references -= len(row.holders) - len(staying)
        row.holders = staying
        if not (
            staying
            and all(test(key) for test in self._primary_tests)
            and (not row.has_entry or self._shard.holds(key))
            and (not row.is_exact or self._may_be_exact(key))
        ):
            self.recall(key)


def no_key(_: str) -> bool:
    return False
