"""The records that other regions lack, and for a while those that they have acknowledged.

A node's outbox has the records of the keys whose primary it is, and all records of tags, prefixes, gaps and
warming. Times are readings of `Clock.now_ms`, and sizes are in bytes.
"""

from asyncio import Event
from collections.abc import Collection, Sequence
from typing import Final

from mypy_extensions import mypyc_attr

from cacheservice.clock import Clock
from cacheservice.key_filters import has_filter, prefix_of, tenant_in
from cacheservice.keys import DATABASE_0_TAG, is_in_database_0
from cacheservice.node.changes import Change
from cacheservice.node.memory.budgets import text_bytes
from cacheservice.node.outbox_records import GAP, PREFIX, REMOVAL, TAG, VALUE, WARMING, OutboxRecord
from cacheservice.node.regions.messages import TIMEOUT_MS, PeerStatus, RegionsConfig
from cacheservice.node.tombstones.tenant_index import TenantIndex

SLOT_BYTES: Final = 350
"""Approximate size of a record with its slot, without its name."""
PEER_BYTES: Final = 120
"""Approximate size of a slot's places in the queues of one region."""
PENDING: Final = 1 << 60
"""In `Slot.acked_at`: the acknowledgement has not come yet. It compares as later than any time."""
UNNEEDED: Final = -PENDING
"""In `Slot.acked_at`: no acknowledgement is needed. It compares as earlier than any time."""


@mypyc_attr(acyclic=True)
class Slot:
    """The latest record of one kind and name. Removals from different regions have separate slots."""

    __slots__ = ("acked_at", "earlier", "floor", "is_committed", "lingers", "listed_since", "record", "size")

    def __init__(self, record: OutboxRecord, peers: int, lingers: bool) -> None:
        self.record = record
        self.acked_at = [UNNEEDED] * peers
        """By `Peer.index`, when this node learned that the region has applied the record."""
        self.is_committed = False
        self.listed_since = 0
        """`Configuration.listed_since` when the record arrived from another region; 0 if it was adopted."""
        self.earlier: Change | None = None
        """While the record is being committed: the last committed value, which is sent in its place."""
        # Otherwise a key that is written all the time would never have a committed value to send.
        self.floor = 0
        """The highest version that was committed or received."""
        self.lingers = lingers
        """Whether the slot is kept after its last acknowledgement, to refuse values that have crossed it."""
        self.size = SLOT_BYTES + PEER_BYTES * peers + text_bytes(record.name)

    def is_unlisted(self, listed_since: int) -> bool:
        """Whether the cluster may be split, and a merge would not carry the record's effect across.

        A record from before the split may have reached only this side, even if this side has committed it.
        """
        return listed_since > 0 and self.listed_since != listed_since


class Queue:
    """The slots that are to be sent next, in order."""

    def __init__(self) -> None:
        self.slots: dict[Slot, None] = {}
        self.filled = Event()
        self.attempts: dict[Slot, int] = {}
        """How often each slot's large value was sent without an acknowledgement."""

    def add(self, slot: Slot) -> None:
        if not self.slots:
            self.filled.set()
        self.slots[slot] = None


class Peer:
    """What another region lacks."""

    def __init__(self, name: str, index: int) -> None:
        self.name = name
        self.index = index
        self.pending: dict[Slot, int] = {}
        """Since when it has lacked each slot. Those of keys are ordered by `OutboxRecord.serial`."""
        self.size = 0
        self.keys = Queue()
        """Values and removals, which their primary sends."""
        self.others = Queue()
        """Tags, prefixes and gaps, which the leader sends."""
        self.losses = 0
        """How often records were lost since the last GAP record reached all nodes."""
        self.status = PeerStatus(name)

    def queue(self, slot: Slot) -> None:
        """Queues the slot's record for sending, unless the region has it."""
        if slot.acked_at[self.index] == PENDING and slot.record.kind != WARMING:
            (self.keys if slot.record.kind < TAG else self.others).add(slot)


class Outbox:
    """Holds a slot for each record. Pending ones take up to `queue_bytes`, others `lingering_bytes`."""

    def __init__(self, config: RegionsConfig, clock: Clock) -> None:
        self.region = config.name
        self.here: tuple[str, ...] = (config.name,)
        """The path of a change that is made in this region."""
        self.peers = [Peer(name, index) for index, name in enumerate(config.peers)]
        self.by_name = {peer.name: peer for peer in self.peers}
        self.values: dict[str, Slot] = {}
        self.horizon = clock.now_ms()
        """Values read up to this time are refused: they may have crossed a record that this node lacks."""
        self.unshared: dict[Slot, None] = {}
        """The slots whose present state other nodes of this cluster need."""
        self.changed = Event()
        """Set when there is something to tell these nodes."""
        self.size = 0
        self.replicated = 0
        """Number of records that were sent to replicas."""
        self._clock = clock
        self._max_bytes = config.queue_bytes
        self._tables: list[dict[str, dict[str, Slot]]] = [{} for _ in range(WARMING + 1)]
        """The slots by kind, origin and name."""
        self._tables[VALUE][""] = self.values
        self._lingering: dict[Slot, int] = {}
        """When each slot was retired, oldest first."""
        self._lingering_bytes = 0
        self._max_lingering_bytes = config.lingering_bytes
        self._holds: list[dict[str, dict[int, int]]] = [{} for _ in range(PREFIX + 1)]
        """When each invalidation in progress expires, by kind, name and `hold_id`."""
        self._filters: dict[str, str] = {}
        """The prefix of each pattern with a filter that has a slot or a hold."""
        self._tenants: TenantIndex[str] = TenantIndex()
        """The patterns of tenants, which `_filters` lacks."""

    def find(self, kind: int, name: str, origin: str) -> Slot | None:
        table = self.values if kind == VALUE else self._tables[kind].get(origin)
        return None if table is None else table.get(name)

    def slot_of(self, record: OutboxRecord) -> Slot | None:
        return self.find(record.kind, record.name, record.path[0])

    def slots(self) -> list[Slot]:
        return [slot for tables in self._tables for table in tables.values() for slot in table.values()]

    def add(self, record: OutboxRecord, now: int, lingers: bool = True) -> Slot:
        """Puts the record in place of its predecessor. It is not sent before `queue` or `committed`."""
        table = self._table(record)
        slot = table.get(record.name)
        if slot is None:
            slot = table[record.name] = Slot(record, len(self.peers), lingers)
            self._note_filter(record)
        else:
            if record.over_ms and self.is_pending(slot):  # It must also stand for the invalidation before.
                record = record.within(slot.record.over_ms)
            self._uncount(slot)
            slot.record, slot.is_committed, slot.listed_since = record, False, 0
        if len(record.path) > 1:
            slot.earlier, slot.floor = None, record.version
        self.size += slot.size
        is_for_one_region = record.kind >= GAP and len(record.path) == 1
        for peer in self.peers:
            if is_for_one_region and peer.name != record.name:
                self._release(peer, slot, UNNEEDED)
            elif peer.name in record.path or peer.name in record.known:
                self._release(peer, slot, now)
            elif slot.acked_at[peer.index] == PENDING:
                peer.pending[slot] = peer.pending.pop(slot)
            else:
                slot.acked_at[peer.index], peer.pending[slot] = PENDING, now
                peer.size += slot.size
        self._retire(slot, now)
        if self.size > self._max_bytes and record.kind < GAP:
            self._overflow(now)
        return slot

    def queue(self, slot: Slot) -> None:
        for peer in self.peers:
            peer.queue(slot)

    def committed(self, changes: Sequence[Change], acks: Sequence[object]) -> None:
        """Queues the records of changes whose replication has ended. `acks` is its result."""
        for position, change in enumerate(changes):
            record = change.outbox_record
            if record is None:
                continue
            self.replicated += 1
            slot = self.slot_of(record)
            if slot is not None:
                if not isinstance(acks[position], int):
                    slot.earlier = None
                    self.share(slot)
                elif slot.record is record:
                    slot.is_committed, slot.earlier, slot.floor = True, None, record.version
                elif record.kind == VALUE and slot.floor < record.version == change.version:
                    slot.earlier, slot.floor = change, record.version
                self.queue(slot)

    def acknowledge(self, peer: Peer, slot: Slot, now: int) -> None:
        if slot.acked_at[peer.index] == PENDING:
            self._release(peer, slot, now)
            self._retire(slot, now)

    def acknowledge_all(self, regions: Sequence[str], slot: Slot, now: int) -> None:
        for peer in self.peers:
            if peer.name in regions:
                self.acknowledge(peer, slot, now)

    def is_pending(self, slot: Slot) -> bool:
        return any(time == PENDING for time in slot.acked_at)

    def known(self, slot: Slot) -> tuple[str, ...]:
        """Returns the regions that have acknowledged the slot's record."""
        return tuple([peer.name for peer in self.peers if UNNEEDED < slot.acked_at[peer.index] < PENDING])

    def share(self, slot: Slot) -> None:
        """Marks the slot for `OutboxReplication`, which copies it to the other nodes that must hold it."""
        self.unshared[slot] = None
        self.changed.set()

    def lose(self, peers: Sequence[Peer]) -> None:
        """Notes that these regions may lack changes for which there is no record."""
        for peer in peers:
            peer.losses += 1
        self.changed.set()

    def remove(self, slot: Slot) -> None:
        """Forgets a slot. The caller must raise the `horizon` if the slot lingers."""
        self._uncount(slot)
        for peer in self.peers:
            self._release(peer, slot, UNNEEDED)
        if self.unshared:
            self.unshared.pop(slot, None)
        del self._table(slot.record)[slot.record.name]

    def oldest_serial(self, peer: Peer) -> int:
        """Returns the lowest serial of the records of keys that the region lacks; 0 if there are none."""
        for slot in peer.pending:
            if slot.record.kind < TAG:
                return slot.record.serial
        return 0

    def cleared_at(self, peer: Peer, key: str, tags: Sequence[str]) -> int:
        """Returns since when the region has had all removals that cover an entry; PENDING if it lacks one."""
        latest, index = UNNEEDED, peer.index
        for table in self._tables[REMOVAL].values():
            if key in table:
                latest = max(latest, table[key].acked_at[index])
        if (self._holds[TAG] or self._tables[TAG]) and is_in_database_0(key):
            tags = [DATABASE_0_TAG, *tags]
        for tag in tags:
            if tag in self._holds[TAG]:
                return PENDING
            for table in self._tables[TAG].values():
                if tag in table:
                    latest = max(latest, table[tag].acked_at[index])
        for table in self._tables[PREFIX].values():
            for prefix in self._prefixes_of(key, table):
                latest = max(latest, table[prefix].acked_at[index])
        return PENDING if self._holds[PREFIX] and self._prefixes_of(key, self._holds[PREFIX]) else latest

    def compared_at(self, peer: Peer) -> int:
        """Returns since when the region has had all gaps; PENDING if it lacks one."""
        gaps = [slot.acked_at[peer.index] for table in self._tables[GAP].values() for slot in table.values()]
        return PENDING if peer.losses else max(gaps, default=UNNEEDED)

    def hold(self, record: OutboxRecord, until: int) -> None:
        """Counts an invalidation as pending for all regions, until that time or `end_hold`."""
        self._holds[record.kind].setdefault(record.name, {})[record.hold_id] = until
        self._note_filter(record)

    def end_hold(self, kind: int, name: str, hold_id: int) -> bool:
        """Returns whether there was such a hold."""
        held = self._holds[kind].get(name)
        if held is None or held.pop(hold_id, None) is None:
            return False
        if not held:
            del self._holds[kind][name]
        return True

    def expire(self) -> None:
        """Ends the holds that are due, and forgets the records that no message in flight can cross."""
        now = self._clock.now_ms()
        self._forget(now - TIMEOUT_MS, self._max_lingering_bytes)
        for peer in self.peers:
            for slot in [each for each in peer.keys.attempts if each not in peer.pending]:
                del peer.keys.attempts[slot]
        for kind in (TAG, PREFIX):
            for name, held in list(self._holds[kind].items()):
                for version, until in list(held.items()):
                    if until <= now:
                        self.end_hold(kind, name, version)
        for name in [*self._filters, *self._tenants.items()]:
            if name not in self._holds[PREFIX] and all(
                name not in each for each in self._tables[PREFIX].values()
            ):
                if name in self._filters:
                    del self._filters[name]
                else:
                    self._tenants.remove(name, name)

    def _table(self, record: OutboxRecord) -> dict[str, Slot]:
        return (
            self.values if record.kind == VALUE else self._tables[record.kind].setdefault(record.path[0], {})
        )

    def _uncount(self, slot: Slot) -> None:
        if self._lingering.pop(slot, None) is None:
            self.size -= slot.size
        else:
            self._lingering_bytes -= slot.size

    def _release(self, peer: Peer, slot: Slot, acked_at: int) -> None:
        """Ends the wait for one region."""
        if slot.acked_at[peer.index] == PENDING:
            del peer.pending[slot]
            peer.size -= slot.size
            (peer.keys if slot.record.kind < TAG else peer.others).slots.pop(slot, None)
        slot.acked_at[peer.index] = acked_at

    def _retire(self, slot: Slot, now: int) -> None:
        """Once no region lacks the slot, lets it linger or removes it."""
        if self.is_pending(slot):
            return
        if not slot.lingers:
            self.remove(slot)
            return
        self.size -= slot.size
        self._lingering[slot] = now
        self._lingering_bytes += slot.size
        if self._lingering_bytes > self._max_lingering_bytes:
            self._forget(UNNEEDED, self._max_lingering_bytes * 63 // 64)

    def _forget(self, until: int, max_bytes: int) -> None:
        excess = self._lingering_bytes - max_bytes
        oldest: list[Slot] = []
        for slot, retired_at in self._lingering.items():
            if retired_at > until and excess <= 0:
                break
            oldest.append(slot)
            excess -= slot.size
            self.horizon = max(self.horizon, retired_at)
        for slot in oldest:
            self.remove(slot)

    def _overflow(self, now: int) -> None:
        """Replaces records by gaps, first for the region that is furthest behind."""
        for peer in sorted(self.peers, key=lambda each: -each.size):
            slots = [slot for slot in peer.pending if slot.record.kind < GAP]
            if slots and self.size > self._max_bytes:
                self.lose([peer])
                for slot in slots:
                    self._release(peer, slot, UNNEEDED)
                    self._retire(slot, now)

    def _prefixes_of(self, key: str, patterns: Collection[str]) -> list[str]:
        """Returns those that may cover the key. Only a tenant's filter covers less than its prefix."""
        found = [
            each for each, prefix in self._filters.items() if each in patterns and key.startswith(prefix)
        ]
        found += [each for each in self._tenants.covering(key) if each in patterns]
        if len(patterns) <= len(key):
            return found + [prefix for prefix in patterns if key.startswith(prefix)]
        return found + [key[:end] for end in range(len(key) + 1) if key[:end] in patterns]

    def _note_filter(self, record: OutboxRecord) -> None:
        if record.kind == PREFIX and tenant_in(record.name):
            self._tenants.add(record.name, record.name)
        elif record.kind == PREFIX and has_filter(record.name):
            self._filters[record.name] = prefix_of(record.name)
