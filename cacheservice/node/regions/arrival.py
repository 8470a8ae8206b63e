"""Applies another region's records on the primary of their keys. These are all rules for conflicts:

1. A removal always applies.
2. A value replaces this region's record if it outranks that record, or if its sender had applied that record.
3. A value is stored only if its sender had applied all removals and gaps that cover it.
4. A write that loses against a load, a touch or a record without a value becomes a removal.

"Had applied" means that the acknowledgement was here before the value was read, by this node's clock. A value
that fails rule 2 or 3 is refused. Its sender reads it again later, when it has applied what it lacked.

The rank is the version in the region that wrote a value, and then that region's name. A load or touch ranks
just above the last write that its region knew, because its value may be old. Wall clocks therefore decide
only between two concurrent writes, or two concurrent loads or touches.

Each response carries the monotonic clocks of the primaries that took part. From these, the sender computes a
lower bound of the time, on each receiver's clock, at which it read the values. It had applied a record if its
acknowledgement arrived before that time.

Acknowledged records linger for ten seconds. When a node forgets a record, or a term begins, it raises its
horizon, and refuses all values that were read earlier. So no delayed message can bring a value back, and
nothing depends on tombstones.
"""

import logging
from collections.abc import Sequence

from cacheservice.errors import CollectionTooLarge, InvalidArgument, ResourceExhausted
from cacheservice.node.changes import Change
from cacheservice.node.collections.checks import check_stored
from cacheservice.node.collections.stored import own_expiry
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.outbox_records import REMOVAL, VALUE, OutboxRecord
from cacheservice.node.regions.messages import TIMEOUT_MS
from cacheservice.node.regions.modes import RegionMode, mode_of
from cacheservice.node.regions.outbox.outbox import PENDING, Outbox, Peer, Slot
from cacheservice.node.shard import merging, room
from cacheservice.node.shard.observer import Deleter
from cacheservice.node.shard.shard import Shard
from cacheservice.store import Packed, is_collection, pack, tags_of, unpack, value_of

_log = logging.getLogger(__name__)


def _is_malformed(packed: Packed) -> bool:
    try:
        if is_collection(packed):
            check_stored(value_of(packed))
    except (InvalidArgument, CollectionTooLarge) as error:
        _log.warning("rejected an entry from another region: %s", error)
        return True
    return False


def is_repetition(record: OutboxRecord, known: OutboxRecord) -> bool:
    """Whether a removal or invalidation was applied before, as the `known` record."""
    # An older stamp straight from its origin counts as new, because that region's clock may have gone back.
    return record.stamp == known.stamp or (record.stamp < known.stamp and len(record.path) > 1)


def removal(shard: Shard, key: str, now: int) -> Change:
    """Deletes the key like a client, and returns the change to commit."""
    version = shard.next_version()
    shard.remove(key, version, Deleter.REGION)
    return Change(key, version, None, completions=shard.completions.unchanged(key, now))


class Arrival:
    """Applies one message, whose sender read its values at `read_at` or later, by this node's clock."""

    def __init__(
        self,
        shard: Shard,
        namespaces: Namespaces,
        outbox: Outbox,
        peer: Peer,
        read_at: int,
        now: int,
        is_suspect: bool,
        listed_since: int,
    ) -> None:
        """`is_suspect`: this node is comparing its entries because of a gap that the sender may lack.

        `listed_since` is that of the present `Configuration`.
        """
        self.changes: list[Change] = []
        self.positions: list[int] = []
        """The position of the record that caused each change."""
        self.refused: list[int] = []
        self._shard = shard
        self._namespaces = namespaces
        self._outbox = outbox
        self._peer = peer
        self._read_at = read_at
        self._now = now
        self._compared_at = PENDING if is_suspect else outbox.compared_at(peer)
        self._listed_since = listed_since
        self._position = 0
        self._sent_path: tuple[str, ...] = ()
        self._path: tuple[str, ...] = ()

    def apply(self, records: Sequence[OutboxRecord], entries: Sequence[Change], is_fill: bool) -> None:
        """Changes the shard; the caller commits `changes`. `is_fill`: the entries come from warming."""
        values = {change.key: change.packed for change in entries}
        mismatched = 0
        for position, record in enumerate(records):
            self._position = position
            mode = mode_of(self._namespaces, record.name)
            if mode is not RegionMode.COPY:
                mismatched += mode is RegionMode.LOCAL or record.kind == VALUE
                if mode is RegionMode.INVALIDATE and not is_fill:
                    self._commit(removal(self._shard, record.name, self._now))
            elif record.kind == REMOVAL:
                self._remove(record)
            elif not self._is_timely():
                self.refused.append(position)
            elif is_fill:
                self._fill(record, values.get(record.name))
            else:
                self._replace(record, values.get(record.name))
        self._peer.status.mismatched += mismatched

    def _is_timely(self) -> bool:
        return max(self._outbox.horizon, self._now - TIMEOUT_MS) < self._read_at <= self._now

    def _had_applied(self, slot: Slot, regions: tuple[str, ...]) -> bool:
        peers = self._outbox.peers
        return all(slot.acked_at[peer.index] < self._read_at for peer in peers if peer.name in regions)

    def _crosses_removal(self, key: str, packed: Packed) -> bool:
        cleared_at = self._outbox.cleared_at(self._peer, key, tags_of(packed))
        return max(cleared_at, self._compared_at) >= self._read_at

    def _remove(self, record: OutboxRecord) -> None:
        slot = self._outbox.slot_of(record)
        if slot is not None and is_repetition(record, slot.record):
            # To list the key's present state instead would turn a later edit into a plain write.
            is_unlisted = slot.is_unlisted(self._listed_since)
            self._repeat(record, slot, removal(self._shard, record.name, self._now) if is_unlisted else None)
        else:
            stamp = record.stamp if slot is None else max(record.stamp, slot.record.stamp)
            self._shard.version_above(stamp)
            self._relay(record, stamp, stamp, removal(self._shard, record.name, self._now))

    def _replace(self, record: OutboxRecord, packed: Packed | None) -> None:
        key, slot = record.name, self._outbox.values.get(record.name)
        is_known = slot is not None and record.is_same(slot.record)
        if not (
            slot is None or is_known or record.outranks(slot.record) or self._had_applied(slot, record.path)
        ):
            self.refused.append(self._position)
            return
        if slot is not None and self._is_doubtful_winner(record, packed, slot):
            self._remove_everywhere(key)
        if packed is not None and self._crosses_removal(key, packed):
            packed = None
            # A comparison takes long. If the value waited for it, its sender's outbox would overflow in turn.
            if self._compared_at != PENDING:
                self.refused.append(self._position)
        if slot is not None and is_known and not self._was_undone(slot):
            self._repeat(record, slot, None if self._shard.holds(key) else self._store(record, packed, False))
            return
        change = self._store(record, packed, False)
        if change is None:
            self._shard.version_above(record.stamp)
            change = removal(self._shard, key, self._now)
        self._relay(
            record,
            record.stamp,
            record.written if slot is None else max(record.written, slot.record.written),
            change,
        )

    def _is_doubtful_winner(self, record: OutboxRecord, packed: Packed | None, slot: Slot) -> bool:
        """Whether the record displaces a write of this region, although its origin may keep an older value.

        A load or a touch only inherits its rank from an earlier write. A record without a value may stand for
        a write that has failed.
        """
        own, origin = slot.record, self._outbox.by_name.get(record.path[0], self._peer)
        if len(own.path) > 1 or own.written in (0, record.written) or slot.acked_at[origin.index] != PENDING:
            return False
        return packed is None or record.written != record.stamp

    def _remove_everywhere(self, key: str) -> None:
        change = removal(self._shard, key, self._now)
        version = change.version
        record = OutboxRecord(REMOVAL, key, version, version, self._outbox.here, version, version)
        self._commit(change, self._outbox.add(record, self._now))

    def _was_undone(self, slot: Slot) -> bool:
        """Whether a failover has kept the record, but also the entry that it replaced."""
        return self._shard.holds(slot.record.name) and not self._shard.holds(
            slot.record.name, slot.record.version
        )

    def _fill(self, record: OutboxRecord, packed: Packed | None) -> None:
        key, slot = record.name, self._outbox.values.get(record.name)
        if packed is None or self._shard.holds(key) or not self._shard.store.has_room(key, len(packed)):
            return
        if self._crosses_removal(key, packed) or not (slot is None or self._had_applied(slot, record.path)):
            return
        change = self._store(record, packed, True)
        if change is not None:
            self._peer.status.warmed += 1
            self._commit(change)

    def _store(self, record: OutboxRecord, packed: Packed | None, cold: bool) -> Change | None:
        """Stores the entry under a version of this cluster. None if it is malformed, dead or too large."""
        if packed is None or _is_malformed(packed):
            return None
        shard, key, entry, transit_ms = self._shard, record.name, unpack(packed), self._now - self._read_at
        entry.version, entry.source_version = shard.version_above(record.stamp), 0
        entry.created -= transit_ms
        if entry.expires:
            entry.expires = max(1, entry.expires - transit_ms)
        max_ttl_ms = self._namespaces.of(key).max_ttl_ms
        latest = self._now + max_ttl_ms
        if max_ttl_ms and not 0 < own_expiry(entry) <= latest:
            entry.expires = min(entry.expires or latest, latest)
            entry.outlives_fields_ms = latest - entry.expires
        if entry.expires and entry.expires + entry.kept_ms <= self._now:
            return None
        if not cold:  # Warming would be in vain, because all keys of a new node are in a window.
            shard.loading.limit_to_window(key, entry, b"", copied_at=self._now)
        if entry.provisional:
            entry.outlives_fields_ms = 0  # A hash must not outlive the window through a later field.
        packed = pack(entry)
        try:
            room.check_write(shard, key, packed)
            stored = shard.put(key, entry.version, packed, cold)
        except ResourceExhausted:
            return None
        return Change(key, entry.version, stored, completions=shard.completions.unchanged(key, self._now))

    def _repeat(self, record: OutboxRecord, slot: Slot, change: Change | None) -> None:
        """Handles a record that has arrived before. It is acknowledged only once the replicas have it."""
        if record.stamp == slot.record.stamp:
            self._outbox.acknowledge_all(record.path, slot, self._now)
        if change is not None or not slot.is_committed or slot.is_unlisted(self._listed_since):
            self._commit(change or merging.confirmation(self._shard, record.name), slot)

    def _relay(self, record: OutboxRecord, stamp: int, written: int, change: Change) -> None:
        if record.path is not self._sent_path:
            self._sent_path, self._path = record.path, record.path + self._outbox.here
        own = OutboxRecord(
            record.kind, record.name, stamp, written, self._path, change.version, change.version
        )
        self._commit(change, self._outbox.add(own, self._now))

    def _commit(self, change: Change, slot: Slot | None = None) -> None:
        if slot is not None:
            slot.listed_since = self._listed_since
            if self._outbox.is_pending(slot):
                change.carry(slot.record)
        self.changes.append(change)
        self.positions.append(self._position)
