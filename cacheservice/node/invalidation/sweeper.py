"""Carries out range tombstones on this node: hides their entries at once, and removes them in the background.

A caller waits a moment for the sweep, because only a complete one can count the entries and name their keys.

Beyond MAX_UNSWEPT_BYTES, a node refuses its clients' invalidations, and at twice as much those of other
nodes.

A node confirms after an eighth of the caller's time at the latest, so an invalidation succeeds at any size.
Its count of removed entries is then too low, and the others count towards `max_memory` and quotas until they
are swept.
"""

import asyncio
from collections.abc import Callable, Iterable

from cacheservice.errors import NotReady
from cacheservice.node.invalidation.sweeps import Sweeps
from cacheservice.node.invalidation.swept_keys import SweptKeys
from cacheservice.node.memory.budgets import Budgets, text_bytes
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tombstones.stored_form import has_short_form
from cacheservice.node.tombstones.tombstones import RangeTombstone
from cacheservice.node.tombstones.unswept import Sweep

MAX_UNSWEPT_BYTES = 32 << 20
"""Memory for the sweeps that have outlived their callers."""
SWEEP_BYTES = 3_000
PATTERN_BYTES = 300
"""Approximate sizes of a sweep with its task, and of each of its range tombstones without the text."""


class Sweeper:
    """Runs the sweeps of recorded range tombstones. They go on if their callers are cancelled."""

    def __init__(
        self, shard: Shard, budgets: Budgets, sweeps: Sweeps, is_primary: Callable[[str], bool]
    ) -> None:
        self._shard = shard
        self._sweeps = sweeps
        self._is_primary = is_primary
        self._budget = budgets.add_held("unswept invalidations", MAX_UNSWEPT_BYTES)
        self._tasks: dict[Sweep, asyncio.Task[None]] = {}
        self._accounts: dict[Sweep, str] = {}
        """Who is charged for each sweep that has outlived its caller."""

    def check_room(self, *, is_from_peer: bool) -> None:
        """Raises NotReady if too many sweeps are unfinished.

        Refusing a peer can get this node excluded. So peers get twice the limit: clients are refused first.
        """
        budget, account = self._budget, self._shard.account()
        if is_from_peer:
            is_full = budget.total > 2 * budget.limit
        else:
            is_full = account in budget.held and budget.room(account) < 0
        if is_full:
            raise NotReady("not invalidated: too many earlier invalidations are still freeing memory; retry")

    def begin(self, tombstones: list[RangeTombstone]) -> Sweep:
        """Puts range tombstones of one kind and version in force for every access to the store."""
        sweep = Sweep(tombstones, SweptKeys(self._shard, tombstones, self._is_primary).report)
        self._shard.unswept.begin(sweep)
        if self._sweeps.may_cover_any(tombstones[0].kind, [each.pattern for each in tombstones]):
            task = self._tasks[sweep] = asyncio.create_task(self._run(sweep))
            task.add_done_callback(lambda _: self._tasks.pop(sweep))
        else:
            self._shard.unswept.end(sweep)
        return sweep

    async def publish(self, sweeps: Iterable[Sweep], wait_ms: int) -> None:
        """Waits until the sweeps have ended, or for `wait_ms`. In any case, the change feed then has them."""
        awaited = [each for each in dict.fromkeys(sweeps) if not each.is_published]
        tasks = [self._tasks[each] for each in awaited if each in self._tasks]
        try:
            if tasks and wait_ms > 0:
                await asyncio.wait(tasks, timeout=wait_ms / 1_000)
        finally:
            self.publish_now(awaited)

    def publish_now(self, sweeps: list[Sweep]) -> None:
        if unfinished := [each for each in sweeps if not each.is_published]:
            self._shard.unswept.publish_early(unfinished)
            for sweep in unfinished:
                account = self._accounts[sweep] = self._shard.account()
                self._budget.charge(account, _size_of(sweep))
                for tombstone in filter(has_short_form, sweep.tombstones):
                    self._shard.disk.invalidated(tombstone)

    async def _run(self, sweep: Sweep) -> None:
        await self._sweeps.remove(sweep.tombstones)
        # Not in a `finally`: what a failed sweep has left must stay hidden.
        self._shard.unswept.end(sweep)
        if sweep in self._accounts:
            self._budget.charge(self._accounts.pop(sweep), -_size_of(sweep))


def _size_of(sweep: Sweep) -> int:
    return SWEEP_BYTES + sum(PATTERN_BYTES + text_bytes(each.pattern) for each in sweep.tombstones)
