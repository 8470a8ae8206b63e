"""Grants leases and copies to holders, and tells writes and invalidations how long to wait for them."""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from cacheservice.clock import Clock
from cacheservice.errors import format_key
from cacheservice.key_filters import prefix_of
from cacheservice.node.agreement.agreement import Agreement
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.timeouts import INFINITE_MS, READ_LEASE_MS, STALL_MS
from cacheservice.node.memory.budgets import Budgets
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.near_cache.copies import Copy, read_copy
from cacheservice.node.near_cache.exact_keys import ExactKeys
from cacheservice.node.near_cache.holder import EXACT_LEASE_MS, LEASE_MS, Holder, RecallMessage
from cacheservice.node.near_cache.recalls import Recall, Wait
from cacheservice.node.near_cache.table import CopyTable, KeyTest, no_key
from cacheservice.node.observer import RecallBarrier
from cacheservice.node.operations import Get, ReadCollection
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone, covered_policies, plain_kind
from cacheservice.util.eager_future import EagerFuture
from cacheservice.util.scheduler import Scheduler

_log = logging.getLogger(__name__)

HOLDER_BYTES = 2 << 10
MAX_HOLDER_BYTES = 32_768 * HOLDER_BYTES


class Grant(NamedTuple):
    """The fields of a HoldResponse. The recall comes first."""

    recall: RecallMessage | None
    lease_ms: int
    exact_lease_ms: int


class NearCaches(RecallBarrier):
    """The holders of a node. The caller checks their rights."""

    def __init__(
        self,
        node_id: str,
        shard: Shard,
        namespaces: Namespaces,
        clock: Clock,
        budgets: Budgets,
        scheduler: Scheduler,
        ownership: Ownership,
        agreement: Agreement,
    ) -> None:
        super().__init__()
        names = namespaces.near_cache_names()
        self.is_on = len(names) > 0
        self.holders: dict[Holder, None] = {}
        """Those that are connected."""
        self.waits = 0
        """Number of writes and invalidations that have had to wait."""
        self.lapses = 0
        """Number of leases that they have had to wait out."""
        self.local_hits = self.local_misses = 0
        """Number of reads that copies have served."""
        self._shard = shard
        self._namespaces = namespaces
        self._clock = clock
        self._ownership = ownership
        self._budget = budgets.add_held("near caches", MAX_HOLDER_BYTES)
        self._exact = ExactKeys(node_id, names, ownership, agreement)
        self.table = CopyTable(shard, clock, budgets, scheduler, self._exact.covers)
        self._is_primary: KeyTest = no_key
        self._former_terms: list[tuple[int, KeyTest]] = []
        """The terms whose leases may still last: until when, and which keys this node had in each."""

    # For holders

    def open(self, account: str, send: Callable[[RecallMessage], None]) -> Holder:
        """Returns a new holder. Raises Overloaded if its account has no room."""
        self._budget.take(account, HOLDER_BYTES)
        holder = Holder(account, self._budget, send)
        self.holders[holder] = None
        return holder

    def close(self, holder: Holder) -> None:
        """Takes note that the holder's stream has ended. Its lease goes on."""
        holder.disconnect()
        del self.holders[holder]
        self._budget.charge(holder.account, -HOLDER_BYTES)
        if holder.rows:
            seconds = (1 + EXACT_LEASE_MS) / 1_000
            asyncio.get_running_loop().call_later(seconds, self.table.abandoned_by, holder)

    def confirm(self, holder: Holder, number: int) -> None:
        holder.confirm(number)
        holder.send_recalls(self._clock.now_ms())

    def renew(self, holder: Holder) -> Grant:
        """Returns the recalls that wait, and the leases behind them; 0 for one that is refused."""
        ownership, now = self._ownership, self._clock.now_ms()
        self._update_settings()
        if not (ownership.is_serving() and self.table.is_reviewed.is_set()) or ownership.has_too_few_members:
            return Grant(holder.take_recalls(), 0, 0)
        unconfirmed_ms = max(0, now + READ_LEASE_MS - ownership.read_lease_until)
        is_exact = self._exact.is_known and now >= holder.suspended_until
        grant = Grant(holder.take_recalls(), LEASE_MS - unconfirmed_ms, EXACT_LEASE_MS if is_exact else 0)
        holder.grant(now, grant.lease_ms, grant.exact_lease_ms)
        return grant

    def read(self, holder: Holder, grant: Grant, read: Get | ReadCollection) -> Copy | None:
        """Returns a copy if this node can vouch for one. Call it right after `renew`, with its result."""
        key = read.key
        policy = self._namespaces.of(key)
        has_lease = grant.exact_lease_ms and self._exact.covers(key) if policy.near_cache else grant.lease_ms
        if policy.is_strict or not (has_lease and self._ownership.may_serve([key])):
            return None
        copy = read_copy(self._shard, read, policy, self._clock.now_ms())
        if copy is not None:
            holder.has_inexact |= not copy.is_exact
            self.table.add(key, holder, copy.is_exact)
        return copy

    def count(self, holder: Holder, uses: Sequence[tuple[str, int, bool]]) -> None:
        """Counts the reads that copies have served: the key, their number, and whether they were misses.

        If the verifier wants one of such hits, the copy is recalled, so that the next read comes here.
        """
        shard, now = self._shard, self._clock.now_ms()
        may_verify = shard.verifier.is_on
        for key, reads, is_missing in uses:
            shard.count_local_reads(key, reads, is_missing, now)
            self.local_misses += reads if is_missing else 0
            self.local_hits += 0 if is_missing else reads
            if may_verify and not is_missing and shard.verifier.wants_next_hit(key, reads):
                self.table.recall_from(key, holder)
                may_verify = False

    # For the node

    def term_began(self, *, is_unbroken: bool) -> None:
        ownership, now = self._ownership, self._clock.now_ms()
        self._former_terms = [each for each in self._former_terms if now < each[0]]
        self._former_terms.append((now + EXACT_LEASE_MS, self._is_primary if is_unbroken else no_key))
        self._is_primary = ownership.holder_test(as_primary=True) if ownership.joined else no_key
        self.table.review(self._is_primary if is_unbroken else no_key)
        if self.holders:
            self._update_settings()

    def on_heartbeat(self) -> None:
        self.table.recalls.prune(self._clock.now_ms())

    def _update_settings(self) -> None:
        if self._exact.update():
            self.table.review()

    # The RecallBarrier

    def before_write(self, keys: list[str], give_up_at: int) -> EagerFuture[bool] | None:
        now, not_before = self._clock.now_ms(), 0
        for until, was_primary in self._former_terms:
            if now < until and any(
                self._namespaces.of(key).near_cache and not was_primary(key) for key in keys
            ):
                not_before = until
        return self._wait(self.table.recalls.of_keys(keys, now), not_before, give_up_at)

    async def before_invalidation(self, tombstones: Sequence[RangeTombstone]) -> None:
        policies = (policy for each in tombstones for policy in covered_policies(each, self._namespaces))
        if not (self.is_on and any(policy.near_cache for policy in policies)):
            return
        not_before = self._former_terms[-1][0] if self._former_terms else 0
        if not self.table.is_reviewed.is_set():  # No lease is granted until it is.
            with suppress(TimeoutError):
                async with asyncio.timeout((1 + EXACT_LEASE_MS) / 1_000):
                    await self.table.is_reviewed.wait()
        prefixes = {
            "" if plain_kind(kind) is RangeKind.TAG else prefix_of(text) for kind, text, _ in tombstones
        }
        recalls = self.table.recalls.under(tuple(prefixes), self._clock.now_ms())
        if (wait := self._wait(recalls, not_before, INFINITE_MS)) is not None:
            await wait

    async def await_recalls(self, prefix: str) -> None:
        """Waits for the copies of entries that are gone, which a listing does not name for deletion."""
        if self.is_on:
            await self.before_invalidation([RangeTombstone(RangeKind.PREFIX, prefix, 0)])

    def _wait(self, recalls: list[Recall], not_before: int, give_up_at: int) -> EagerFuture[bool] | None:
        if not recalls and not_before <= self._clock.now_ms():
            return None
        self.waits += 1
        return Wait(self._clock, recalls, not_before, give_up_at, self._lapsed).done

    def _lapsed(self, recall: Recall, delay_ms: int) -> None:
        """A stall of this node excuses the holder, whose confirmation may be waiting to be read."""
        holder, before = recall.holder, recall.holder.lapses
        if delay_ms < STALL_MS // 4 and holder.is_connected and holder.lapsed(recall.until):
            _log.warning(
                "the near cache of %s keeps delaying writes, and gets no exact copies for a minute; "
                "check whether that process pauses or lacks CPU time",
                format_key(holder.name),
            )
        self.lapses += holder.lapses - before
