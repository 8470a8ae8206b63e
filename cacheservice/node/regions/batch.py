"""Takes records from a queue, and reads their values."""

from collections.abc import Sequence
from typing import Final

from cacheservice.node.changes import Change
from cacheservice.node.collections.stored import summary_start
from cacheservice.node.outbox_records import TAG, VALUE, OutboxRecord
from cacheservice.node.regions.messages import BATCH_BYTES, BATCH_RECORDS
from cacheservice.node.regions.outbox.outbox import PENDING, Outbox, Peer, Queue, Slot
from cacheservice.node.shard.shard import Shard
from cacheservice.store import Packed, source_version_of, split_value, tags_of, unpack, version_of

MAX_ATTEMPTS: Final = 4
"""How often a value above BATCH_BYTES is sent. It may be too large for the receiver, or for a slow link."""


def valid_entry(shard: Shard, key: str, now: int) -> Packed | None:
    """Returns the key's entry, unless a sweep in progress is about to remove it."""
    stored = shard.store.peek(key, now)
    if stored is None or shard.range_tombstones.covers(key, stored):
        return None
    return shard.compression.decompress(stored)


def may_leave(shard: Shard, key: str, packed: Packed) -> bool:
    """Whether an entry may be sent to another region: not if it is a large collection or under a flush."""
    # In the other region, the entry would escape the gradual flush.
    return not summary_start(packed) and not (
        shard.range_tombstones.running_flushes
        and shard.range_tombstones.flushed_by(key, tags_of(packed), source_version_of(packed))
    )


class Batch:
    """The records of one message. A VALUE record without an entry only removes what it replaces."""

    def __init__(self, shard: Shard, outbox: Outbox, peer: Peer) -> None:
        self.records: list[OutboxRecord] = []
        self.entries: list[Change] = []
        self.size = 0
        self._read_at = 0
        self._shard = shard
        self._outbox = outbox
        self._peer = peer
        self._slots: list[Slot] = []
        self._withheld: set[int] = set()
        """The positions of the records whose values have to follow later."""

    def fill(self, queue: Queue, max_records: int, now: int, with_values: bool) -> None:
        """Takes about `max_records` from the queue, and reads their values."""
        # If the batch is full within a transaction, its other keys go as removals, to hide their old values.
        self._read_at = now
        for slot in queue.slots:
            earlier = self._earlier_value(slot) if with_values else None
            record = (
                slot.record if earlier is None or earlier.outbox_record is None else earlier.outbox_record
            )
            packed = self._entry_for(record, earlier, now) if with_values else None
            size = len(record.name) + (0 if packed is None else len(packed))
            is_full = self._is_full(max_records, size)
            if is_full and not self._ends_within_transaction(record):
                break
            if packed is not None:
                is_large = size > BATCH_BYTES
                must_wait = is_full or (is_large and self._peer.status.error != "")
                if must_wait or not (earlier is not None or self._may_travel(slot, packed)):
                    self._withheld.add(len(self.records))
                elif not is_large or self._take_attempt(queue, slot):
                    self.entries.append(Change(record.name, record.version, packed))
            self.records.append(record)
            self._slots.append(slot)
            self.size += len(record.name) if is_full else size
        for slot in self._slots:
            del queue.slots[slot]

    def conclude(self, refused: Sequence[int], now: int) -> list[Slot]:
        """Records the region's response. Returns the slots that must be sent again."""
        self._withheld.update(refused)
        self.entries = []
        again: list[Slot] = []
        for position, slot in enumerate(self._slots):
            if position in self._withheld:
                again.append(slot)
            elif slot.record is self.records[position]:
                self._outbox.acknowledge(self._peer, slot, now)
                if slot.record.kind >= TAG:
                    self._outbox.share(slot)
            elif slot in self._peer.pending:
                self._peer.pending[slot] = max(self._peer.pending[slot], self._read_at)
        if self._slots and 0 not in self._withheld:  # A large value is the first of its batch.
            self._peer.keys.attempts.pop(self._slots[0], None)
        return again

    def _entry_for(self, record: OutboxRecord, earlier: Change | None, now: int) -> Packed | None:
        """Returns the `earlier` value or else the record's own; None if it is gone, or may not leave."""
        packed = self._value_of(record, now) if earlier is None else earlier.packed
        return packed if packed is not None and may_leave(self._shard, record.name, packed) else None

    def _is_full(self, max_records: int, size: int) -> bool:
        """Whether there is no room for a record of `size` bytes. The first may have any size."""
        return len(self.records) >= max_records or (len(self.records) > 0 and self.size + size > BATCH_BYTES)

    def _take_attempt(self, queue: Queue, slot: Slot) -> bool:
        """Counts an attempt to send a large value. Returns False after too many; only the record is sent."""
        attempts = queue.attempts[slot] = queue.attempts.get(slot, 0) + 1
        return attempts <= MAX_ATTEMPTS

    def _ends_within_transaction(self, following: OutboxRecord) -> bool:
        has_room = len(self.records) < 2 * BATCH_RECORDS and self.size < 2 * BATCH_BYTES
        return has_room and following.is_same(self.records[-1])

    def _earlier_value(self, slot: Slot) -> Change | None:
        """Returns `Slot.earlier`, unless a removal may have followed it."""
        packed = None if slot.earlier is None else slot.earlier.packed
        if packed is None:
            return None
        outbox, head = self._outbox, unpack(split_value(packed)[0])
        cleared_at = max(
            outbox.cleared_at(self._peer, slot.record.name, head.tags), outbox.compared_at(self._peer)
        )
        return slot.earlier if max(cleared_at, outbox.horizon) < head.created else None

    def _value_of(self, record: OutboxRecord, now: int) -> Packed | None:
        if record.kind != VALUE or len(record.path) > 1:  # Only its origin sends a value.
            return None
        packed = valid_entry(self._shard, record.name, now)
        return packed if packed is not None and version_of(packed) == record.version else None

    def _may_travel(self, slot: Slot, packed: Packed) -> bool:
        """Whether a value may be sent now: it is committed, and the region has all earlier removals of it."""
        # A failover may undo an uncommitted value, and a removal that arrives after the value would remove
        # it.
        cleared_at = self._outbox.cleared_at(self._peer, slot.record.name, tags_of(packed))
        return slot.is_committed and cleared_at != PENDING
