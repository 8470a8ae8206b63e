"""Restores the copies that replicas have dropped for lack of memory, and counts those that are still missing.

A read goes to one holder, so the others would evict an entry however often it is read, and a handoff
between full nodes drops second copies. Without repair, the next crash would lose these entries.

Heartbeats tell a primary when a member has dropped entries. It then does two things:

- It sends the other holders the keys that were read, and after a handoff its hottest and its newest quarter.
  They count these as used, and replicas get the entries that they lack.
- It compares the other entries, all after a handoff and otherwise a sample first, and sends missing ones
  to each replica until it has no more room. The share that is left gives the estimate in `status`.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from math import inf

from cacheservice.clock import Clock
from cacheservice.node.agreement.agreement import Agreement
from cacheservice.node.changes import Change, contents_in
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.rebalancing.plan import add_by_holder, add_by_replica, batches
from cacheservice.node.rebalancing.refusals import Refusals
from cacheservice.node.rebalancing.transfer import KEYS_PER_COMPARISON, Transfer
from cacheservice.node.shard import merging
from cacheservice.node.shard.shard import Shard
from cacheservice.store import Store
from cacheservice.util.scheduler import Scheduler
from cacheservice.util.steps import Steps, chunks

PERIOD_MS = 1_000
READ_KEYS_PER_SECOND = 5_000
"""Rate at which replicas learn of the keys that were read. Each eviction here allows one more key."""
SWEPT_KEYS_PER_SECOND = 500
"""Average rate at which a node looks for missing copies of the other entries."""
MAX_PAUSE_SECONDS = 60.0
HOT_DIVISOR = 4
"""Divisor for the share of the entries that count as read after a handoff."""


class _RepairInterrupted(Exception):
    """The term has ended, the entries are moving, or this node lags."""


class AntiEntropy:
    """Compares this primary's entries with its replicas'. `run` must run in the background all the time.

    It does nothing until some member has run out of memory, or this one is half full and read as a replica.
    """

    def __init__(
        self,
        node_id: str,
        shard: Shard,
        scheduler: Scheduler,
        clock: Clock,
        ownership: Ownership,
        agreement: Agreement,
        transfer: Transfer,
        refusals: Refusals,
        is_paused: Callable[[], bool],
        take_reads: Callable[[], bool],
    ) -> None:
        """`take_reads` tells whether an entry of another primary was read here since its last call."""
        self.under_replicated = dict.fromkeys(shard.store.parts, 0)
        """By store partition: about how many entries of this primary lack a copy."""
        self._shard = shard
        self._node_id = node_id
        self._scheduler = scheduler
        self._clock = clock
        self._ownership = ownership
        self._agreement = agreement
        self._transfer = transfer
        self._refusals = refusals
        self._is_paused = is_paused
        self._take_reads = take_reads
        self._positions = dict.fromkeys(shard.store.parts, 0)
        """By store partition: where the next sweep begins."""
        self._samples = dict.fromkeys(shard.store.parts, (0.0, 0.0))
        """By store partition: how many keys lacked a copy, and how many were seen, in about the last pass."""
        self._swept_handoff = self._swept_refusals = 0
        self._swept_dropped = 0
        """What `dropped` returned when the last complete sweep began."""

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._keep_following_reads())
            tasks.create_task(self._keep_sweeping())

    def resume(self, full_handoff: int) -> None:
        """Leaves out the sweep after that handoff, because an earlier process has seen it."""
        self._swept_handoff = full_handoff

    def dropped(self) -> int:
        """Returns a number that changes whenever a member drops or refuses an entry for lack of memory."""
        return self._shard.dropped_for_room + sum(self._agreement.reports.dropped_for_room.values())

    def may_lack_copies(self) -> bool:
        """Whether replicas lack entries of this primary, or drops or a handoff have yet to be swept."""
        has_dropped = self.dropped() != self._swept_dropped
        return has_dropped or any(self.under_replicated.values()) or self._has_moved()

    def _has_moved(self) -> bool:
        return self._ownership.configuration.full_handoff != self._swept_handoff and self.dropped() > 0

    async def _keep_following_reads(self) -> None:
        dropped, was_needed = 0, False
        while True:
            await self._scheduler.ticker.tick(PERIOD_MS)
            is_needed = dropped != self.dropped() or any(self.under_replicated.values())
            dropped = self.dropped()
            if self._take_replica_reads() or (is_needed and was_needed):
                with suppress(PeerUnreachable, _RepairInterrupted):
                    await self.follow_reads()
            elif is_needed:  # These reads may be days old.
                for part in self._shard.store.parts.values():
                    async for _ in Steps(self._scheduler, "repair", part.take_reads()):
                        pass
            was_needed = is_needed

    def _take_replica_reads(self) -> bool:
        """Whether primaries must learn of reads here. They must before their first eviction."""
        shard = self._shard
        has_reads = self._take_reads()
        is_filling = any(part.evicts and 2 * part.bytes > part.limit for part in shard.store.parts.values())
        return has_reads and (is_filling or self.dropped() > 0)

    async def follow_reads(self) -> None:
        """Tells the other holders which keys were read since the last call, and resends what replicas lack.

        Raises PeerUnreachable or _Interrupted.
        """
        handoff = self._ownership.configuration.handoff
        self._check(handoff)
        for part in self._shard.store.parts.values():
            evictions = part.stats.evictions
            async for keys in Steps(
                self._scheduler, "repair", _grouped(part.take_reads()) if part.evicts else ()
            ):
                if not keys:
                    continue
                await self._repair(keys, handoff, are_read=True)
                await self._report_as_replica(keys, self._ownership.term)
                paced, evictions = len(keys) - (part.stats.evictions - evictions), part.stats.evictions
                await asyncio.sleep(max(0, paced) / READ_KEYS_PER_SECOND)

    async def _report_as_replica(self, keys: list[str], term: int) -> None:
        by_holder: dict[str, list[str]] = {}
        async for part in Steps(self._scheduler, "repair", chunks(keys)):
            add_by_holder(self._node_id, self._ownership, part, by_holder)
        for node_id, read in by_holder.items():
            await self._transfer.held(node_id, read, term, are_used=True)

    async def _keep_sweeping(self) -> None:
        pause_until = 0
        while True:
            await self._scheduler.ticker.tick(PERIOD_MS)
            handoff, now = self._ownership.configuration.full_handoff, self._clock.now_ms()
            has_moved = self._has_moved()
            if has_moved or (now >= pause_until and (self.may_lack_copies() or self._refusals.lacks_room)):
                seen = self.dropped()
                with suppress(PeerUnreachable, _RepairInterrupted):
                    seconds = await self._sweep(has_moved=has_moved) / SWEPT_KEYS_PER_SECOND
                    pause_until = self._clock.now_ms() + int(min(seconds, MAX_PAUSE_SECONDS) * 1_000)
                    self._swept_dropped, self._swept_handoff = seen, handoff

    async def _sweep(self, *, has_moved: bool) -> int:
        """Restores missing copies into the replicas' free memory. Returns the number of keys looked at."""
        handoff, parts, seen = self._ownership.configuration.handoff, self._shard.store.parts, 0
        self._check(handoff)
        refusals = self._refusals.count
        is_thorough = has_moved or self._refusals.lacks_room or refusals != self._swept_refusals
        for name, part in parts.items():
            hottest = map(self._hottest_and_newest, part.ranked_keys())
            async for keys in Steps(
                self._scheduler, "repair", _grouped(hottest) if has_moved and part.evicts else ()
            ):
                await self._repair(keys, handoff, are_read=True)
            seen += await self._sweep_part(name, part, handoff, is_thorough=is_thorough)
        self._refusals.swept(name for name, count in self.under_replicated.items() if count)
        self._swept_refusals = refusals
        return seen

    def _hottest_and_newest(self, ranked: list[str]) -> list[str]:
        """Returns a quarter of each. What a handoff has brought outranks entries that were just written."""
        count, versions = -(-len(ranked) // HOT_DIVISOR), self._shard.versions(ranked)
        oldest = min(sorted(versions)[-count:], default=0)
        return [key for rank, key in enumerate(ranked) if rank < count or versions[rank] >= oldest]

    async def _sweep_part(self, name: str, part: Store, handoff: int, *, is_thorough: bool) -> int:
        """Repairs a partition's segments while that restores copies. Returns the number of keys seen."""
        # Unless `is_thorough`, it stops after the first segment if that lacked no copy.
        is_thorough = is_thorough or self.under_replicated[name] > 0
        seen = missing = 0
        full: set[str] = set()
        async for position, keys in Steps(
            self._scheduler, "repair", part.ranked_keys_around(self._positions[name])
        ):
            self._positions[name] = position
            restored, lacking = await self._repair(keys, handoff, are_read=False, full=full)
            seen, missing = seen + len(keys), missing + lacking
            is_thorough = is_thorough or restored > 0
            if not restored and (full or not is_thorough):
                break
        self._estimate(name, len(part), seen, missing)
        return seen

    def _estimate(self, name: str, entries: int, seen: int, missing: int) -> None:
        """Updates `under_replicated` from this sweep and, with less weight, from earlier ones.

        One sweep alone is too small a sample, because segments fill up one after another.
        """
        weight = 1 - seen / entries if missing and seen < entries else 0.0
        were_missing, were_seen = self._samples[name]
        all_missing, all_seen = were_missing * weight + missing, were_seen * weight + seen
        self._samples[name] = (all_missing, all_seen) if missing else (0.0, 0.0)
        self.under_replicated[name] = missing and max(missing, int(all_missing * entries / all_seen))

    async def _repair(
        self, keys: Sequence[str], handoff: int, *, are_read: bool, full: set[str] | None = None
    ) -> tuple[int, int]:
        """Sends the replicas the entries that they lack, but none to the `full` ones, which it adds to.

        Returns how many copies the others have got, and how many keys still lack one.
        """
        while True:  # In a large cluster, no term lasts for a whole sweep.
            self._check(handoff)
            if not (are_read or self._ownership.configuration.is_whole):  # It would overlook missing copies.
                await asyncio.sleep(PERIOD_MS / 1_000)
                continue
            term = self._ownership.term
            try:
                return await self._repair_in(term, keys, set() if full is None else full, are_read=are_read)
            except PeerUnreachable, _RepairInterrupted:
                if term == self._ownership.term:
                    raise

    async def _repair_in(
        self, term: int, keys: Sequence[str], full: set[str], *, are_read: bool
    ) -> tuple[int, int]:
        restored, missing = 0, set[str]()
        by_replica: dict[str, list[str]] = {}
        async for part in Steps(self._scheduler, "repair", chunks(keys)):
            add_by_replica(self._shard, self._ownership, part, by_replica)
        self._check_term(term)
        for node_id, own in by_replica.items():
            lacking = await self._transfer.differing(
                node_id, own, self._shard.versions(own), term, are_used=are_read, only_older=True
            )
            self._check_term(term)
            if node_id in full:
                missing.update(lacking)
            elif refused := await self._send(node_id, lacking, term, if_room=not are_read):
                missing |= refused
                full.add(node_id)
            else:
                restored += len(lacking)
        self._check_term(term)
        return restored, len(missing)

    async def _send(self, node_id: str, keys: Sequence[str], term: int, *, if_room: bool) -> set[str]:
        """Returns the keys that the node still lacks. After a refusal, only smaller entries are tried."""
        missing: set[str] = set()
        refused_size = inf

        def fitting() -> Iterator[Change]:
            for key in keys:
                change = merging.state_of(self._shard, key) if self._shard.holds(key) else None
                if change is not None and _size(change) < refused_size:
                    yield change
                elif change is not None:
                    missing.add(key)

        async for batch, _ in Steps(self._scheduler, "repair", batches(fitting())):
            self._check_term(term)
            sent = [each.key for each in batch]
            missing.update(await self._transfer.send(node_id, sent, term, if_room=if_room))
            self._check_term(term)
            refused_size = min([refused_size, *(_size(each) for each in batch if each.key in missing)])
        return missing

    def _check(self, handoff: int) -> None:
        current = self._ownership.configuration
        if (
            handoff != current.handoff
            or current.is_moving
            or not self._ownership.is_well
            or self._is_paused()
        ):
            raise _RepairInterrupted

    def _check_term(self, term: int) -> None:
        if term != self._ownership.term:
            raise _RepairInterrupted


def _size(change: Change) -> int:
    return change.size + contents_in((change,))


def _grouped(lists: Iterator[list[str]]) -> Iterator[list[str]]:
    """Yields the keys in lists of at most KEYS_PER_COMPARISON.

    It also yields an empty list after reading each of `lists`, so that the caller can end its step there.
    """
    group: list[str] = []
    for keys in lists:
        group += keys
        yield []
        while len(group) >= KEYS_PER_COMPARISON:
            yield group[:KEYS_PER_COMPARISON]
            del group[:KEYS_PER_COMPARISON]
    yield group
