"""Fetches the range tombstones that a node has missed, from one other member, whenever it becomes a member.

A member is *complete* once it has all that were settled before it joined; the later ones need its
confirmation (sender.py). Each node marks how far its table was settled at the end of each term. So any
complete member can tell what a node lacks from the last term in which that node was complete.

A returning node is at once the primary of the keys that no other member is up to date for. It therefore gets
no read lease until it is complete. Nobody could learn the versions of these entries while it was away, so the
missed range tombstones remove them whatever their versions are.

If some of those have overflowed their table, it drops all cached entries of these keys. Of the `noeviction`
ones it drops those with tags, and the others only if a lost prefix may have covered such a namespace. A full
handoff compares its other entries.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby

from cacheservice.errors import NotReady
from cacheservice.node.agreement.agreement import Agreement
from cacheservice.node.cluster.configuration import Configuration, count_domains
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.timeouts import HEARTBEAT_MS
from cacheservice.node.cluster.transport import Missed, PeerUnreachable, Transport
from cacheservice.node.invalidation import sender as sending
from cacheservice.node.invalidation.older_nodes import OlderNodes
from cacheservice.node.invalidation.sender import RangeTombstoneSender, Span, by_seniority
from cacheservice.node.invalidation.sweeps import Sweeps
from cacheservice.node.namespaces import Guarantee, Namespaces
from cacheservice.node.rebalancing.pending_hints import PendingHints
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tasks import Tasks
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone
from cacheservice.store import tags_of, version_of
from cacheservice.util.scheduler import Scheduler

MAX_MARKS = 4_096
"""Number of terms that are remembered. A node that was away for more gets the whole table."""


@dataclass(slots=True)
class _Mark:
    """The members of the terms from `term` until before `next_term` have the rows up to `serial`."""

    term: int
    next_term: int
    serial: int


def hold_all_copies(current: Configuration, node_ids: set[str]) -> bool:
    """Whether some default keys may have no other owners than these nodes."""
    placed = current.volatile
    domains = count_domains(placed.ring, node_ids) if node_ids else 0
    return domains > 0 and domains >= min(placed.copies, count_domains(placed.ring, placed.ranks))


class CatchUp:
    """Both sides of the fetching. `run` must run in the background."""

    def __init__(
        self,
        node_id: str,
        shard: Shard,
        namespaces: Namespaces,
        scheduler: Scheduler,
        sweeps: Sweeps,
        transport: Transport,
        ownership: Ownership,
        agreement: Agreement,
        sender: RangeTombstoneSender,
        older: OlderNodes,
        hints: PendingHints,
        apply: Callable[[Sequence[RangeTombstone]], Awaitable[None]],
    ) -> None:
        self._node_id = node_id
        self._shard = shard
        self._namespaces = namespaces
        self._scheduler = scheduler
        self._table = shard.range_tombstones
        self._sweeps = sweeps
        self._transport = transport
        self._ownership = ownership
        self._agreement = agreement
        self._sender = sender
        self._older = older
        self._hints = hints
        self._apply = apply
        self._marks: deque[_Mark] = deque(maxlen=MAX_MARKS)
        self._complete_in = 0
        """The last term in which this node was a complete member; 0 if there is none."""
        self._complete_in_majority = 0
        """The last such term that had a majority. The other side of a partition knows no later one."""
        self._since = agreement.vote.accepted.first_version
        """A range tombstone that was made without this node has a higher version."""
        self._forgotten = 0
        """The highest version of the range tombstones that were dropped before this node could fetch them."""
        self._forgotten_noeviction = 0
        """The same for `RangeTombstones.forgotten_noeviction`."""
        self._missed_after: int | None = None
        """The table's last serial number when this node joined; None once it is complete."""
        self._joined_at = 0
        """The `first_version` of the term in which it joined."""
        self._term_began = asyncio.Event()
        self._completed = asyncio.Event()
        self._removals = Tasks()

    def hint_recipients(self) -> set[str]:
        """Returns the nodes that must not recover yet: this one, and any for which it may yet find hints."""
        if self._removals or self._agreement.is_lease_withheld:
            return {self._node_id, *self._ownership.configuration.lagging}
        return set() if self._missed_after is None else {self._node_id}

    def restored(self, tombstone: RangeTombstone) -> None:
        self._since = max(self._since, tombstone.version)

    def resume(self, saved: Configuration) -> None:
        """Continues the process that stopped for a graceful restart in `saved`, as a complete member."""
        self._complete_in = saved.delayed_since

    def term_began(self, before: Configuration, *, is_unbroken: bool) -> None:
        """Must be called before the sender learns of the term."""
        current = self._ownership.configuration
        if before.term:
            self._marks.append(_Mark(before.term, current.term, self._sender.settled_until()))
        awaited, was_awaited = (each.noeviction_holders for each in (current, before))
        if current.delayed_since != before.delayed_since or awaited != was_awaited:
            self._table.delay_changed(is_delayed=bool(current.rebalancing_delay or awaited))
        if not self._ownership.joined:
            return
        if not is_unbroken:
            self._join(current, self._ownership.served_under)
        if self._missed_after is None:
            self._note_complete(current)
        elif self._sources():
            self._agreement.withhold_lease(self._may_be_in_sync() and not self._is_founder())
            self._term_began.set()
        else:
            self._complete(has_gap=False)

    def unsettle(self, term: int, serial: int) -> None:
        """Notes that the rows after `serial` were not settled in `term`, although this node had them."""
        for mark in reversed(self._marks):
            if mark.next_term <= term:
                break
            mark.serial = min(mark.serial, serial)

    def _serial_at(self, term: int) -> int | None:
        return min((each.serial for each in self._marks if each.term <= term < each.next_term), default=None)

    def _join(self, current: Configuration, served: Configuration) -> None:
        if self._missed_after is None:
            self._missed_after = self._table.added
            self._completed.clear()
        self._joined_at = current.first_version
        own, winner = served.placements.get(Guarantee.VOLATILE), current.volatile
        if own is not None:
            if own.forks[0] != winner.forks[0] or winner.has_missed(own):
                self._complete_in = self._complete_in_majority = 0
            elif own.diverged_at(winner):
                self._complete_in = min(self._complete_in_majority, own.forked_after)
            else:
                return
        # The others may lack what this node has from its files, or from its side of a partition.
        self._sender.relay(Span(self._serial_at(self._complete_in) or 0, self._table.added))

    def _may_be_in_sync(self) -> bool:
        """Whether this node may be up to date for default keys, as their other owners are no better."""
        current = self._ownership.configuration
        ranks, split = current.volatile.ranks, current.placements.get(Guarantee.NOEVICTION)
        if split and current.noeviction and self._node_id in {*split.disks, *current.noeviction.partial}:
            return True
        if self._node_id not in current.volatile.disks:
            return False
        return hold_all_copies(current, {each for each in ranks if ranks[each] >= ranks[self._node_id]})

    def _is_founder(self) -> bool:
        """Whether all members have started together, and none has later files than this one."""
        current, joined = self._ownership.configuration, self._ownership.joined
        ranks, first = current.volatile.ranks, by_seniority(current)[0]
        is_first = current.records[first].joined == joined and ranks.get(first) == ranks.get(
            self._node_id, -1
        )
        return is_first and not self._complete_in

    def _sources(self) -> list[str]:
        """Returns the members to fetch from: one that is senior to this node, or else all."""
        current = self._ownership.configuration
        members = by_seniority(current)
        if not (seniors := members[: members.index(self._node_id)]):
            return [] if self._is_founder() else members[1:]
        seniors = [each for each in seniors if each not in self._agreement.unreachable] or seniors
        until = max(current.records[seniors[0]].joined, self._complete_in - 1)
        witnesses = [each for each in seniors if current.records[each].joined <= until]
        return [witnesses[(self._agreement.process + current.term) % len(witnesses)]]

    async def run(self, timeout_ms: int, on_complete: Callable[[], None]) -> None:
        try:
            while True:
                await self._term_began.wait()
                self._term_began.clear()
                while self._missed_after is not None and (joined := self._ownership.joined):
                    try:
                        sources = self._sources()
                        gaps = [await self._fetch(each, timeout_ms) for each in sources]
                    except PeerUnreachable, NotReady:
                        await self._agreement.changed(HEARTBEAT_MS)
                        continue
                    if joined == self._ownership.joined and self._missed_after is not None:
                        was_withheld = self._agreement.is_lease_withheld
                        self._complete(has_gap=any(gaps))
                        if was_withheld:
                            await self._agreement.statuses(sources[:1])  # The response renews the lease.
                        on_complete()
        finally:
            self._removals.cancel()

    async def _fetch(self, source: str, timeout_ms: int) -> bool:
        """Applies what the source has, and this node may lack. Returns whether some of that is lost."""
        after, has_gap, process = 0, False, self._ownership.configuration.records.get(source)
        while True:
            page = await self._transport.missed(
                source, self._complete_in, after, term=self._ownership.joined, timeout_ms=timeout_ms
            )
            if process != self._ownership.configuration.records.get(source):
                raise NotReady("the cluster's configuration has changed")
            await self._apply(page.tombstones)
            self._forgotten = max(self._forgotten, page.forgotten)
            self._forgotten_noeviction = max(self._forgotten_noeviction, page.forgotten_noeviction)
            has_gap |= page.has_gap or page.forgotten > self._since
            if not (after := page.next_after):
                return has_gap

    async def missed(
        self,
        node_id: str,
        complete_in: int,
        after: int,
        term: int,
        timeout_ms: int,
        *,
        is_older: bool = False,
    ) -> Missed:
        """Responds to `Transport.missed`. Raises NotReady unless this node can tell."""
        ownership, table = self._ownership, self._table
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_ms / 2_000):
                while ownership.term < term:
                    await self._agreement.changed(timeout_ms)
                if not self._can_tell(node_id, term):
                    await self._completed.wait()
        await self._scheduler.pause("repair")
        if not self._can_tell(node_id, term):
            raise NotReady("this node is itself catching up")
        serial = self._serial_at(complete_in)
        after = after or serial or 0
        tombstones, last = table.page(after, table.added, sending.TOMBSTONES_PER_REQUEST)
        has_gap = serial is not None and after < table.dropped_until
        forgotten = max(table.forgotten, self._forgotten) if has_gap or serial is None else 0
        noeviction = max(table.forgotten_noeviction, self._forgotten_noeviction)
        if is_older or node_id in self._older:  # Gossip may not know yet.
            count, tombstones = len(tombstones), self._older.sendable(tombstones)
            has_gap, withheld = has_gap or len(tombstones) < count, self._older.withheld_until()
            forgotten, noeviction = max(forgotten, withheld), max(noeviction, withheld)
        return Missed(tombstones, last if last < table.added else 0, has_gap, forgotten, noeviction)

    def _can_tell(self, node_id: str, joined: int) -> bool:
        """Whether this node knows that the other has joined, so that its confirmations tell coordinators."""
        current = self._ownership.configuration
        if not (
            self._ownership.joined
            and node_id in current.records
            and current.records[node_id].joined == joined
        ):
            return False
        return self._missed_after is None or node_id == by_seniority(current)[0]

    def _complete(self, *, has_gap: bool) -> None:
        current, missed = self._ownership.configuration, Span(self._missed_after or 0, self._table.added)
        if has_gap:
            self._marks.clear()
            # A handoff that began with this node's return, or with its join, compares its entries anyway.
            is_new = current.handoff >= self._ownership.joined and not self._complete_in
            is_awaited = (
                current.rebalancing_delay is not None
                and self._node_id in current.rebalancing_delay.absent_nodes
            )
            if is_awaited or (current.hints_since < self._ownership.joined and not is_new):
                self._hints.record_gap()
        if self._agreement.is_lease_withheld and (has_gap or missed.after < missed.until):
            self._remove_unseen(missed, has_gap=has_gap)
        self._note_complete(current)
        self._completed.set()
        self._agreement.withhold_lease(False)

    def _note_complete(self, current: Configuration) -> None:
        self._missed_after, self._complete_in, self._since = None, current.term, current.first_version
        if not current.volatile.is_minority:
            self._complete_in_majority = current.term

    def _remove_unseen(self, missed: Span, *, has_gap: bool) -> None:
        """Hides and removes the entries that only absent nodes had, if the missed rows may cover them."""
        shard, table, since, joined_at = self._shard, self._table, self._since, self._joined_at
        cached, kept = map(self._ownership.layout, (Guarantee.VOLATILE, Guarantee.NOEVICTION))
        is_split = self._ownership.is_split

        def covers_all() -> bool:
            return has_gap or missed.after < table.dropped_until

        def is_outdated(key: str, packed: bytes) -> bool:
            if version_of(packed) >= joined_at:
                return False
            placed_by = self._namespaces.of(key).placed_by
            if placed_by in (Guarantee.DURABLE, Guarantee.STRICT):
                return False
            if placed_by is Guarantee.VOLATILE:
                is_in_doubt, is_last = covers_all(), self._node_id in cached.holders(key).in_line
            else:
                forgotten = max(table.forgotten_noeviction, self._forgotten_noeviction)
                is_in_doubt = covers_all() and (forgotten > since or bool(tags_of(packed)))
                holders = kept.holders(key)
                # The copy of an owner that is behind may yet be merged.
                is_last = self._node_id in holders.in_line or (
                    is_split and (is_in_doubt or not holders.primary)
                )
            return is_last and (is_in_doubt or table.matches_later(key, tags_of(packed), missed.after, since))

        def removed(key: str) -> None:
            shard.disk.discarded(key, 0)
            self._hints.add(key)  # The range tombstone spares the other copies too.

        async def remove() -> None:
            after = missed.after
            while after < missed.until and not covers_all():
                page, after = table.page(after, missed.until, sending.TOMBSTONES_PER_REQUEST)
                for _, of_kind in groupby(sorted(page), lambda each: each.kind):
                    await self._sweeps.remove(list(of_kind))
            if covers_all():
                await self._sweeps.remove([RangeTombstone(RangeKind.PREFIX, "", joined_at)])
            shard.unswept.stop_hiding(is_outdated)

        shard.unswept.hide(is_outdated, removed)
        self._removals.keep(asyncio.create_task(remove()))
