"""Plans a handoff: which nodes receive each entry, in which batches, and which ranges are done."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final

from cacheservice.node.cluster.peers import ClusterView
from cacheservice.node.operations import Change
from cacheservice.ring import SLOTS, slot_of

ByNode = dict[str, list[Change]]
"""Entries and tombstones by the node that may lack them."""


class NewOwners:
    """Computes which nodes must receive this node's entries when the cluster goes from `before` to `view`.

    `before` is None if it is not known which nodes hold the entries.
    """

    def __init__(
        self, node_id: str, view: ClusterView, before: ClusterView | None, *, as_first: bool = False
    ) -> None:
        """With `as_first`, leaves out the entries that another holder should send first."""
        self._as_first = as_first
        self._node_id = node_id
        self._view = view
        self._before = before
        self.leaves = all(member.node_id != node_id for member in view.ring.members)
        # Few combinations of present and former owners occur, so each is evaluated only once.
        self._known: dict[tuple[tuple[str, ...], tuple[str, ...]], list[str]] = {}
        self._by_slot: list[list[str] | None] = [None] * SLOTS
        """Cached receivers of each hash slot whose keys all go to the same nodes."""

    def is_for(self, view: ClusterView, before: ClusterView | None, *, as_first: bool) -> bool:
        return view is self._view and before is self._before and as_first == self._as_first

    def sort(self, changes: Sequence[Change], by_node: ByNode) -> None:
        """Adds each change to the lists of the other owners that may lack it."""
        by_slot = self._by_slot
        for change in changes:
            slot = slot_of(change.key)
            receivers = by_slot[slot]
            if receivers is None:
                receivers, covers_slot = self._receivers(change.key, slot)
                if covers_slot:
                    by_slot[slot] = receivers
            for node_id in receivers:
                if node_id in by_node:
                    by_node[node_id].append(change)
                else:
                    by_node[node_id] = [change]

    def _receivers(self, key: str, slot: int) -> tuple[list[str], bool]:
        """Returns the other owners of the key that may lack it, and whether that holds for its whole slot."""
        ring = self._view.ring
        owners = ring.owners(key, ring.replication_factor)
        covers_slot = bool(ring.owners_in(slot, ring.replication_factor))
        owners_before: tuple[str, ...] = ()
        if self._before is not None:
            before = self._before.ring
            owners_before = before.owners(key, before.replication_factor)
            covers_slot = covers_slot and bool(before.owners_in(slot, before.replication_factor))
        receivers = self._known.get((owners, owners_before))
        if receivers is None:
            receivers = self._known[owners, owners_before] = self._new_owners(owners, owners_before)
        return receivers, covers_slot

    def _new_owners(self, owners: tuple[str, ...], owners_before: tuple[str, ...]) -> list[str]:
        """Returns the other owners of a key that may lack it; none if another holder should send it first."""
        view, before, as_first = self._view, self._before, self._as_first
        holders: list[str] = []
        if before is None and as_first:
            return []
        if before is not None:
            holders = [
                node_id
                for node_id in owners_before
                if node_id == self._node_id
                or before.membership_generations[node_id] == view.membership_generations.get(node_id)
            ]
            if as_first and holders and holders[0] != self._node_id:
                return []
            if self._node_id in owners and self._node_id not in holders:
                # This node owns the key again, and its old entry may be out of date.
                holders = []
            elif self.leaves:
                # This node is leaving, and a full owner may have evicted entries that are read here.
                holders = []
        return [
            node_id
            for node_id in owners
            if node_id != self._node_id
            and node_id not in holders
            # A node that was away has most entries; the last pass compares them.
            and not (as_first and view.absences.get(node_id))
        ]


END = 1 << 96
"""A scan position beyond the end of any store."""
MAX_PARTS = 16

_Part = tuple[int, int, ClusterView | None]
"""A range of the store: start, end, and the view for which it has been handed over, if any."""


class HandoffProgress:
    """Tracks for each range of the store the view for which it has been handed over; None if unknown.

    If the ring changes during a handoff, the parts before and after the current position have different
    views. Beyond MAX_PARTS, the two smallest neighbours count as not handed over at all.
    """

    def __init__(self) -> None:
        self._parts: list[tuple[int, ClusterView | None]] = [(0, None)]
        """Start and view of each part, in order."""

    def parts(self) -> list[_Part]:
        ends = [start for start, _ in self._parts[1:]] + [END]
        return [(start, end, view) for (start, view), end in zip(self._parts, ends, strict=True)]

    def remaining(self, view: ClusterView) -> list[_Part]:
        """Returns the parts that have not been handed over to the owners of `view`."""
        return [part for part in self.parts() if part[2] is None or not part[2].has_same_placement(view)]

    def advance(self, start: int, end: int, view: ClusterView) -> None:
        """Records that the part from `start` to before `end` has been handed over for `view`."""
        if start >= end:
            return
        cut: list[tuple[int, ClusterView | None]] = []
        for begin, stop, before in self.parts():
            if begin < start:
                cut.append((begin, before))
            if begin <= start < stop:
                cut.append((start, view))
            if stop > end:
                cut.append((max(begin, end), before))
        self._parts = _merged(cut)
        while len(self._parts) > MAX_PARTS:
            self._forget_two(view, start)

    def _forget_two(self, view: ClusterView, kept: int) -> None:
        """Marks two neighbouring parts as not handed over, but not the one that contains `kept`.

        Prefers parts that were handed over for earlier views, then small ones.
        """

        def loss(pair: tuple[_Part, _Part]) -> tuple[int, int]:
            known = [(end - begin, _is_same(each, view)) for begin, end, each in pair if each is not None]
            return sum(is_new for _, is_new in known), sum(size for size, _ in known)

        pairs = [pair for pair in pairwise(self.parts()) if not pair[0][0] <= kept < pair[1][1]]
        forgotten = {begin for begin, _, _ in min(pairs, key=loss)}
        self._parts = _merged([(begin, None if begin in forgotten else each) for begin, each in self._parts])


def _merged(parts: list[tuple[int, ClusterView | None]]) -> list[tuple[int, ClusterView | None]]:
    """Merges neighbouring parts that have the same view."""
    merged = parts[:1]
    for begin, view in parts[1:]:
        if not _is_same(merged[-1][1], view):
            merged.append((begin, view))
    return merged


def _is_same(one: ClusterView | None, other: ClusterView | None) -> bool:
    if one is None or other is None:
        return one is other
    return one.has_same_placement(other)


MAX_BATCH_KEYS: Final = 512
"""Maximum number of entries in a batch, which the other node stores in a single step."""
MAX_BATCH_BYTES: Final = 128 * 1024
"""Size from which a batch is complete, in bytes."""
ENTRY_BYTES: Final = 10
"""Approximate size of an entry in a message, beside its key and its packed form."""


def batches(changes: Iterable[Change]) -> Iterator[tuple[list[Change], int]]:
    """Yields the changes in batches, each with its approximate size in bytes."""
    batch: list[Change] = []
    size = 0
    for change in changes:
        batch.append(change)
        size += ENTRY_BYTES + len(change.key) + change.size
        if size >= MAX_BATCH_BYTES or len(batch) == MAX_BATCH_KEYS:
            yield batch, size
            batch, size = [], 0
    if batch:
        yield batch, size
