"""Keeps every record on the nodes that may have to send it, and reports a gap if that has failed."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import islice

from cacheservice.clock import Clock
from cacheservice.errors import NotReady
from cacheservice.node.changes import Change
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.peers import RequestBudget
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.outbox_records import GAP, REMOVAL, TAG, VALUE, OutboxRecord
from cacheservice.node.rebalancing.plan import batches
from cacheservice.node.regions.calls import MEMBER_TIMEOUT_MS, RETRY_SECONDS, Members
from cacheservice.node.regions.messages import BATCH_RECORDS, TIMEOUT_MS, Action, Request
from cacheservice.node.regions.modes import RegionMode, mode_of, modes_in
from cacheservice.node.regions.outbox.backups import Backups
from cacheservice.node.regions.outbox.outbox import Outbox, Slot
from cacheservice.node.requests.primary import Primary
from cacheservice.node.shard import merging
from cacheservice.node.shard.observer import Deleter
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tasks import resolve
from cacheservice.ring import shared_ring
from cacheservice.util.scheduler import Scheduler
from cacheservice.util.steps import Steps

PAUSE_SECONDS = 0.05
TRIM_MS = 250
TRIM_RECORDS = 2_000
"""While records keep coming, replicas trim their copies after this time or so many records.

A trim is a call to each member. A failover repeats the records that were acknowledged since the last one.
"""


def _with_version(record: OutboxRecord, version: int) -> OutboxRecord:
    return OutboxRecord(
        record.kind,
        record.name,
        record.stamp,
        record.written,
        record.path,
        version,
        record.serial,
        record.known,
    )


class OutboxReplication:
    """Copies the record of a key to the key's holders, and any other record to all members."""

    def __init__(
        self,
        shard: Shard,
        namespaces: Namespaces,
        scheduler: Scheduler,
        clock: Clock,
        outbox: Outbox,
        members: Members,
        primary: Primary,
        backup_bytes: int,
        has_offers: Callable[[], bool],
        on_progress: Callable[[], None],
    ) -> None:
        """`has_offers`: whether this node still has writes from the losing side of a partition to merge."""
        self.backups = Backups(outbox, backup_bytes)
        self._shard = shard
        self._namespaces = namespaces
        self._scheduler = scheduler
        self._clock = clock
        self._outbox = outbox
        self._members = members
        self._ownership = members.ownership
        self._primary = primary
        self._has_offers = has_offers
        self._on_progress = on_progress
        self._strays: list[OutboxRecord] = []
        """The records that the present primaries of their keys may lack."""
        self._is_sharing = False
        self._trimmed: tuple[int, list[int], int] = (0, [], 0)
        """The term, the oldest serials and `Outbox.replicated` when the replicas last trimmed."""
        self._trimmed_at = self._reminded_at = clock.now_ms()

    @property
    def has_backlog(self) -> bool:
        """Whether another node lacks something that it needs to take over from this one."""
        outbox = self._outbox
        return bool(self._strays or outbox.unshared or self._is_sharing or self._has_losses())

    async def run(self) -> None:
        outbox = self._outbox
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(RETRY_SECONDS):
                    await outbox.changed.wait()
            outbox.changed.clear()
            outbox.expire()
            self._wake_senders()
            if self._ownership.is_serving():
                self._remind()
                with suppress(PeerUnreachable):
                    if self.has_backlog:
                        await self._hand_over()
                        await self._publish_gaps()
                        await self._share()
                        self._on_progress()
                    await self._trim()
            await asyncio.sleep(PAUSE_SECONDS)

    def term_began(self, before: Configuration) -> None:
        outbox, ownership, current = self._outbox, self._ownership, self._ownership.configuration
        outbox.horizon = self._clock.now_ms()
        records = self._strays + self._release_slots(before)
        for primary in self.backups.primaries():
            is_same = current.records.get(primary) == before.records.get(primary)
            copies = self.backups.records_of(primary)
            moved = [
                record
                for record in copies
                if not is_same or ownership.holders(record.name).primary != primary
            ]
            records += self.backups.take(primary, moved)
        records.sort(key=lambda record: -record.version)
        self._strays = [record for record in records if not ownership.is_primary(record.name)]
        for record in records:
            if ownership.is_primary(record.name):
                self._adopt(record)
        outbox.changed.set()

    def accept(self, records: Sequence[OutboxRecord]) -> None:
        """Adds another node's records. Raises NotReady if this node may have reported no backlog."""
        keys = [record.name for record in records if record.kind < TAG]
        if keys and not self._ownership.may_serve(keys):
            raise NotReady("this node is not the primary of these keys")
        for record in records:
            if record.kind < TAG:
                self._adopt(record)
            else:
                self._merge(record)

    def _has_losses(self) -> bool:
        return any(peer.losses for peer in self._outbox.peers)

    def has_lost_holders(self, *, is_restored: bool) -> bool:
        """Whether some keys have no holder that has been running since their last write.

        `is_restored`: this is the node's first term after a restart. Only volatile keys span regions.
        """
        placed = self._ownership.configuration.volatile
        if not modes_in(self._namespaces):
            return False
        node_id, ring = self._members.node_id, shared_ring(placed.ring)
        if is_restored and node_id in placed.disks:
            no_better = [each for each, rank in placed.ranks.items() if rank >= placed.ranks[node_id]]
            if any(node_id in owners for owners in ring.owners_among(no_better, placed.copies)):
                return True
        return placed.has_lost_keys()

    def _release_slots(self, before: Configuration) -> list[OutboxRecord]:
        """Removes and returns the records of keys with another primary. Shares the rest with new holders."""
        outbox, released = self._outbox, []
        has_lost = before.may_be_split and before.volatile.diverged_at(self._ownership.configuration.volatile)
        for slot in outbox.slots():
            record, is_pending = slot.record, outbox.is_pending(slot)
            if record.kind < TAG and not self._ownership.is_primary(record.name):
                if is_pending:
                    winner_may_lack = has_lost and slot.is_unlisted(before.listed_since)
                    if record.kind == REMOVAL and (winner_may_lack or not slot.is_committed):
                        record = _with_version(record, 0)
                    released.append(record.reissued(0, outbox.known(slot)))
                outbox.remove(slot)
            elif is_pending and (record.kind >= TAG or self._has_new_replica(record.name)):
                outbox.share(slot)
        return released

    def _has_new_replica(self, key: str) -> bool:
        holders = self._ownership.holders(key)
        return any(replica not in holders.in_sync for replica in holders.replicas)

    def _adopt(self, record: OutboxRecord) -> None:
        """Takes over the record of a key whose primary this node now is, unless it has a later one."""
        shard, outbox = self._shard, self._outbox
        self._ownership.drop_stale((record.name,))
        if (slot := outbox.slot_of(record)) is not None:
            is_current = record.version == shard.version(record.name) and not record.is_same(slot.record)
            if not (is_current if record.kind == VALUE else record.stamp > slot.record.stamp):
                return
        if is_undone := self._is_undone(record):
            record = _with_version(record, shard.next_version())
            shard.remove(record.name, record.version, Deleter.REGION)
        lingers = mode_of(self._namespaces, record.name) is RegionMode.COPY
        own = record.reissued(shard.version_above(record.stamp), record.known)
        slot = outbox.add(own, self._clock.now_ms(), lingers)
        if is_undone or outbox.is_pending(slot):
            outbox.share(slot)

    def _is_undone(self, record: OutboxRecord) -> bool:
        """Whether a failover may have kept another region's record, but lost its effect.

        In the outbox, such a record would pass for applied, so its sender's next attempt would change
        nothing.
        """
        return len(record.path) > 1 and not 0 < record.version <= self._shard.version(record.name)

    def _merge(self, record: OutboxRecord) -> None:
        """Merges another member's copy of a record that all members hold. The higher stamp wins."""
        outbox, now = self._outbox, self._clock.now_ms()
        self._shard.version_above(record.stamp)
        was_held = record.kind < GAP and outbox.end_hold(record.kind, record.name, record.hold_id)
        slot = outbox.slot_of(record)
        if slot is None or record.stamp > slot.record.stamp:
            outbox.queue(outbox.add(record, now))
        elif record.stamp == slot.record.stamp:
            outbox.acknowledge_all(record.path + record.known, slot, now)
            if self._members.is_leader and set(outbox.known(slot)).difference(record.path, record.known):
                outbox.share(slot)
        elif was_held:
            outbox.horizon = now
        else:
            outbox.share(slot)

    def _wake_senders(self) -> None:
        """Wakes the senders with queued records, because this node may have become able to send them."""
        for peer in self._outbox.peers:
            for queue in (peer.keys, peer.others):
                if queue.slots:
                    queue.filled.set()

    def _remind(self) -> None:
        """Shares some old records again, in case the leader lacks them or their acknowledgement was lost."""
        now = self._clock.now_ms()
        if now - self._reminded_at >= TIMEOUT_MS and not self._members.is_leader:
            for peer in self._outbox.peers:
                for slot, since in islice(peer.pending.items(), BATCH_RECORDS):
                    if slot.record.kind >= TAG and since < self._reminded_at:
                        self._outbox.share(slot)
            self._reminded_at = now

    async def _hand_over(self) -> None:
        """Sends the strays to their primaries. A record whose key has no primary is lost."""
        while (strays := self._strays) and self._ownership.is_serving():
            records = strays[:BATCH_RECORDS]
            owned = [record for record in records if self._ownership.holders(record.name).primary]
            if (await self._members.route(Request(Action.SHARE, self._outbox.region, owned))).refused:
                return
            if len(owned) < len(records):
                self._outbox.lose(self._outbox.peers)
            del strays[:BATCH_RECORDS]  # A new term makes a new list, in which they remain.

    async def _publish_gaps(self) -> None:
        """Turns the losses that this node has noticed into GAP records on all members."""
        outbox = self._outbox
        for peer in outbox.peers:
            if (losses := peer.losses) and not self._has_offers():
                term = self._ownership.term
                stamp = self._shard.version_above(await self._members.highest_version())
                record = OutboxRecord(GAP, peer.name, stamp, stamp, outbox.here)
                await self._members.broadcast(Request(Action.SHARE, outbox.region, [record]), term)
                peer.losses -= losses
                peer.status.gaps += 1

    async def _share(self) -> None:
        outbox, self._is_sharing = self._outbox, True
        try:
            for _ in range(0, len(outbox.unshared), BATCH_RECORDS):
                slots = list(islice(outbox.unshared, BATCH_RECORDS))
                await self._share_with_members([slot for slot in slots if slot.record.kind >= TAG])
                await self._share_with_replicas([slot for slot in slots if slot.record.kind < TAG])
        finally:
            self._is_sharing = False

    async def _share_with_members(self, slots: list[Slot]) -> None:
        outbox = self._outbox
        records = [slot.record.reissued(0, outbox.known(slot)) for slot in slots]
        for slot in slots:
            del outbox.unshared[slot]
        try:
            if records:
                await self._members.broadcast(
                    Request(Action.SHARE, outbox.region, records), self._ownership.term
                )
        except PeerUnreachable:
            outbox.unshared.update(dict.fromkeys(slots))
            raise

    async def _share_with_replicas(self, slots: list[Slot]) -> None:
        """Commits the present state of the keys with their records. A failure makes them `unshared` again."""
        unshared = self._outbox.unshared
        due = (slot for slot in slots if slot in unshared and self._ownership.may_serve((slot.record.name,)))
        async for changes, _ in Steps(self._scheduler, "regions", batches(map(self._confirmation, due))):
            budget = RequestBudget(self._clock, self._clock.now_ms() + MEMBER_TIMEOUT_MS, 0)
            await resolve(self._primary.commit(budget, changes))

    def _confirmation(self, slot: Slot) -> Change:
        del self._outbox.unshared[slot]
        change = merging.confirmation(self._shard, slot.record.name)
        change.carry(slot.record)
        return change

    async def _trim(self) -> None:
        """Tells the replicas which copies of records to drop; not while a loss awaits its GAP record."""
        outbox, term = self._outbox, self._ownership.term
        serials = [outbox.oldest_serial(peer) for peer in outbox.peers]
        state = term, serials, outbox.replicated
        now, added = self._clock.now_ms(), outbox.replicated - self._trimmed[2]
        is_due = now - self._trimmed_at >= TRIM_MS or added >= TRIM_RECORDS or not any(serials)
        if is_due and state != self._trimmed and not self._has_losses():
            version = self._shard.next_version()
            acked_below = {peer.name: serials[peer.index] or version for peer in outbox.peers}
            await self._members.broadcast(Request(Action.TRIM, outbox.region, acked_below=acked_below), term)
            self._trimmed, self._trimmed_at = state, now
