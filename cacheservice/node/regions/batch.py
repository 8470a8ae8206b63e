"""Takes rows from a queue, and reads their values."""

from __future__ import annotations

from collections.abc import Sequence

from cacheservice.node.operations import Change
from cacheservice.node.outbox.messages import BATCH_BYTES
from cacheservice.node.outbox.outbox import PENDING, Outbox, Peer, Queue, Slot
from cacheservice.node.region_rows import TAG, VALUE, Row
from cacheservice.node.shard.shard import Shard
from cacheservice.store import Packed, tags_of, version_of


def valid_entry(shard: Shard, key: str, now: int) -> Packed | None:
    """Returns the key's entry, unless a sweep in progress is about to remove it."""
    stored = shard.store.peek(key, now)
    if stored is None or shard.fences.above(key, tags_of(stored)) >= version_of(stored):
        return None
    return shard.compression.decompress(stored)


class Batch:
    """The rows of one message. A VALUE row without an entry only removes what it replaces."""

    def __init__(self, shard: Shard, outbox: Outbox, peer: Peer) -> None:
        self.rows: list[Row] = []
        self.entries: list[Change] = []
        self.size = 0
        self._read_at = 0
        self._shard = shard
        self._outbox = outbox
        self._peer = peer
        self._slots: list[Slot] = []
        self._withheld: set[int] = set()
        """The positions of the rows whose values have to follow later."""

    def fill(self, queue: Queue, max_rows: int, now: int) -> None:
        self._read_at = now
        for slot in queue.slots:
            row = slot.row
            packed = self._value_of(row, now)
            size = len(row.name) + (0 if packed is None else len(packed))
            if len(self.rows) == max_rows or (self.rows and self.size + size > BATCH_BYTES):
                break
            if packed is not None and self._may_travel(slot, packed):
                self.entries.append(Change(row.name, row.version, packed))
            elif packed is not None:
                self._withheld.add(len(self.rows))
            self.rows.append(row)
            self._slots.append(slot)
            self.size += size
        for slot in self._slots:
            del queue.slots[slot]

    def settle(self, refused: Sequence[int], now: int) -> list[Slot]:
        """Records the region's response. Returns the slots that must be sent again."""
        self._withheld.update(refused)
        self.entries = []
        again: list[Slot] = []
        for position, slot in enumerate(self._slots):
            if position in self._withheld:
                again.append(slot)
            elif slot.row is self.rows[position]:
                self._outbox.acknowledge(self._peer, slot, now)
                if slot.row.kind >= TAG:
                    self._outbox.share(slot)
            elif slot in self._peer.pending:
                self._peer.pending[slot] = max(self._peer.pending[slot], self._read_at)
        return again

    def _value_of(self, row: Row, now: int) -> Packed | None:
        if row.kind != VALUE or len(row.path) > 1:  # Only its origin sends a value.
            return None
        packed = valid_entry(self._shard, row.name, now)
        return packed if packed is not None and version_of(packed) == row.version else None

    def _may_travel(self, slot: Slot, packed: Packed) -> bool:
        """A failover may undo an uncommitted value, and a removal that it overtook would remove it."""
        cleared_at = self._outbox.cleared_at(self._peer, slot.row.name, tags_of(packed))
        return slot.is_committed and cleared_at != PENDING
