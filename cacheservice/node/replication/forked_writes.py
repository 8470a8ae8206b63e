"""Lists the keys that a side without a majority writes, so that reconciliation.py can merge it with another.

A plain write or a deletion *replaces* whatever the other side has. An *edit*, such as an increment, a touch
or a conditional write, holds only for the version that it began with. A transaction that edits one key and
writes another may have moved data between them, so it *links* them: their edits count together or not at all.

A node that stops in order saves its list with its final snapshot.
"""

from collections.abc import Sequence
from struct import Struct
from typing import Final, NamedTuple

from cacheservice.clock import Clock
from cacheservice.errors import NotReady
from cacheservice.node.batches.rows import SnapshotRow, pack_rows, unpack_rows
from cacheservice.node.changes import WRITE, Change
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.ownership import Layout, Ownership
from cacheservice.node.memory.budgets import UNRESTRICTED, Budgets, text_bytes
from cacheservice.node.namespaces import Guarantee, Namespaces
from cacheservice.node.operations import Transaction
from cacheservice.node.shard.shard import Shard

MAX_FORKED_BYTES = 32 << 20
LISTED_BYTES: Final = 200
"""Approximate size of a listed key, without its text."""
_ROW: Final = Struct(">Qq?qI")
"""A saved key's `base`, `began_at`, whether and when it was replaced, and the number of its `linked` or 0."""


class SavedWrites(NamedTuple):
    """A list of written keys as it is in a snapshot."""

    rows: bytes
    has_gap: bool
    given_up: bytes | None = None
    """See `GivenUpWrites.saved`."""
    noeviction: bytes | None = None
    """See `Survivors.saved`."""


class ForkedWrite:
    """What this side has done to a key."""

    __slots__ = ("base", "began_at", "linked", "replaced_at")

    def __init__(self, base: int, began_at: int) -> None:
        self.base = base
        """The version of the key's entry before the first write; 0 if this node had none."""
        self.began_at = began_at
        """The `Clock.now_ms` of the first write."""
        self.linked: list[str] | None = None
        """The keys that are linked with this one, itself included. They share the list."""
        self.replaced_at: int | None = None
        """The `Clock.now_ms` of the last plain write or deletion; None if there were only edits."""


class ForkedWrites:
    """The list of keys written without a majority. Replicas keep it too, because the primary may be lost."""

    def __init__(
        self, shard: Shard, namespaces: Namespaces, budgets: Budgets, clock: Clock, ownership: Ownership
    ) -> None:
        self.is_listing = False
        """Whether default keys are listed in this term; see `Configuration.listed_since`."""
        self.has_gap = False
        """Whether more keys were written than fit into the budget."""
        self.keys: dict[str, ForkedWrite] = {}
        self._first_layout: Layout | None = None
        """The layout of the first term without a majority; None if this node may have missed writes."""
        self._budget = budgets.add_held("writes without a majority", MAX_FORKED_BYTES)
        self._is_restored = False
        """Whether the list is that of the last process, and this one has not been a member yet."""
        self._shard = shard
        self._namespaces = namespaces
        self._clock = clock
        self._ownership = ownership

    def term_began(self, *, has_rejoined: bool) -> None:
        current, served = self._ownership.configuration, self._ownership.served_under
        self.is_listing = current.listed_since > 0
        if current.listed_since == current.first_version:
            self._first_layout = Layout(current, Guarantee.VOLATILE)
        elif self._is_restored and _continues_alone(served, current):
            self._first_layout = Layout(served, Guarantee.VOLATILE)
        elif has_rejoined or not current.keeps_members_of(served):
            self._first_layout = None
        self._is_restored = False
        if not (self.is_listing or self._ownership.is_minority):
            self.take()

    def take(self) -> dict[str, ForkedWrite]:
        """Returns the list, and begins an empty one."""
        keys, self.keys = self.keys, {}
        self.has_gap, self._first_layout, self._is_restored = False, None, False
        self._budget.resize(0)
        return keys

    def restore(self, saved: SavedWrites, shift: int) -> None:
        """Continues the list of the last process. `shift` converts its times to this one's."""
        self.has_gap, self._is_restored = saved.has_gap, True
        groups: dict[int, list[str]] = {}
        for key, data in unpack_rows(saved.rows):
            base, began_at, is_replaced, replaced_at, group = _ROW.unpack(data)
            listed = self._add(key)
            if listed is not None:
                listed.base, listed.began_at = base, began_at + shift
                listed.replaced_at = replaced_at + shift if is_replaced else None
                if group:
                    linked = listed.linked = groups.setdefault(group, [])
                    linked.append(key)

    def lists(self, key: str) -> bool:
        return self.is_listing and self._namespaces.of(key).guarantee is Guarantee.VOLATILE

    def is_untouched(self, key: str) -> bool:
        """Whether this side has certainly not written a key of this node since the last majority."""
        return self._first_layout is not None and not self.has_gap and key not in self.keys

    def had_no_copy(self, key: str) -> bool:
        """Whether no node of this side was up to date for the key when it lost its majority."""
        return self._first_layout is not None and not self._first_layout.holders(key).in_sync

    def has_begun_anew(self, key: str) -> bool:
        """Whether this side has only edited the key, and began without an entry."""
        listed = self.keys.get(key)
        return listed is not None and not listed.base and listed.replaced_at is None

    def edited(self, key: str) -> None:
        """Adds a key to the list, with its present version. Call it before the key is written."""
        if self.lists(key):
            self._add(key)

    def replaced(self, key: str, time: int) -> None:
        """Lists a key as overwritten or deleted at `time`, a `Clock.now_ms`."""
        listed = self._add(key)
        if listed is not None and (listed.replaced_at is None or listed.replaced_at < time):
            listed.replaced_at = time

    def link(self, keys: list[str]) -> None:
        """Links listed keys, and with them all that are linked to any of them."""
        keys = [key for key in keys if key in self.keys and self.lists(key)]
        if len(keys) < 2:
            return
        largest = max([self.keys[key].linked or [] for key in keys], key=len)
        for key in keys:
            if (linked := self.keys[key].linked) is not largest:
                for other in linked or [key]:
                    largest.append(other)
                    self.keys[other].linked = largest

    def mark_transaction(self, operation: Transaction, changes: Sequence[Change], replaced: set[str]) -> None:
        """Sets `Change.replaces` for the keys that a transaction has set or deleted without reading them.

        A retry may not be run again, and then `replaced` is empty. Its deletions are marked all the same,
        except of keys whose contents it may have moved to another key.
        """
        for change in changes:
            is_repeated = operation.first_sent_at is not None and change.key in operation.writes
            is_deleted = is_repeated and change.kind == WRITE and not change.size
            may_be_moved = len(operation.writes) > 1 and change.key in operation.reads
            if change.key in replaced or (is_deleted and not may_be_moved):
                change.mark_replacing()

    def sending(self, changes: Sequence[Change], began: int) -> None:
        """Lists a primary's changes before they are sent, so that no offered copy replaces them in flight.

        For a journaled key, any write replaces the other side's.
        """
        for change in changes:
            is_durable = self._namespaces.awaits_disk(change.key)
            if (change.delta or change).kind == WRITE if is_durable else change.replaces:
                self.replaced(change.key, began)

    def received(self, changes: Sequence[Change]) -> None:
        """Lists a replica's changes, before it stores them.

        Journaled keys are left to the primary: a replica that has dropped its copy would offer a deletion.
        """
        groups: dict[int, list[Change]] = {}
        for change in changes:
            if change.group is not None:
                groups.setdefault(id(change.group), []).append(change)
            if change.replaces and self.lists(change.key):
                self.replaced(change.key, self._clock.now_ms())
            elif not self._ownership.is_contested:  # A half acknowledges no edit.
                self.edited(change.key)
        for group in groups.values():
            if not all(change.replaces for change in group):
                self.link([change.key for change in group])

    def _add(self, key: str) -> ForkedWrite | None:
        listed = self.keys.get(key)
        if listed is None:
            size = LISTED_BYTES + text_bytes(key)
            if size > self._budget.room(UNRESTRICTED):
                self.has_gap = True
                return None
            self._budget.charge(UNRESTRICTED, size)
            listed = self.keys[key] = ForkedWrite(self._shard.stored_version(key), self._clock.now_ms())
        return listed


def _continues_alone(saved: Configuration, current: Configuration) -> bool:
    """Whether the one member of `saved` has seen all writes of its side since the last majority."""
    forks = saved.volatile.forks
    is_only_fork = saved.listed_since == current.listed_since == forks[-1]
    return len(saved.members) == 1 and is_only_fork and current.volatile.forks == forks


def saved_writes(keys: dict[str, ForkedWrite], *, has_gap: bool) -> SavedWrites:
    groups: dict[int, int] = {}
    rows: list[SnapshotRow] = []
    for key, each in keys.items():
        group = 0 if each.linked is None else groups.setdefault(id(each.linked), len(groups) + 1)
        is_replaced = each.replaced_at is not None
        rows.append((key, _ROW.pack(each.base, each.began_at, is_replaced, each.replaced_at or 0, group)))
    return SavedWrites(pack_rows(rows), has_gap)


def contested() -> NotReady:
    """Returns the error for an edit while `Ownership.is_contested`."""
    return NotReady(
        "no majority: half of the nodes cannot be reached, and may be changing the same key; "
        "retry when they are back, or in 15 s"
    )
