"""Plans a handoff: which nodes receive each entry, and in which batches."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.operations import NO_BASE, Change

ByNode = dict[str, list[Change]]
"""Entries and tombstones by the node that may lack them."""


def add_receivers(node_id: str, ownership: Ownership, changes: Sequence[Change], by_node: ByNode) -> None:
    """Adds each entry that node `node_id` must send to the lists of the owners that may lack it.

    The next primary is among them even if it is in sync, because a full replica evicts entries that are read.
    """
    for change in changes:
        holders = ownership.holders(change.key)
        if holders.primary == node_id or holders.is_merging:
            for target in holders.targets:
                if target != node_id and (target not in holders.in_sync or target == holders.targets[0]):
                    by_node.setdefault(target, []).append(change)


def keys_by_replica(node_id: str, ownership: Ownership, keys: Sequence[str]) -> dict[str, list[str]]:
    """Returns the keys of which node `node_id` is the primary, by each of their replicas."""
    by_replica: dict[str, list[str]] = {}
    for key in keys:
        holders = ownership.holders(key)
        if holders.primary == node_id:
            for replica in holders.replicas:
                by_replica.setdefault(replica, []).append(key)
    return by_replica


def sort_unverified(
    node_id: str, ownership: Ownership, changes: Sequence[Change]
) -> tuple[list[Change], ByNode]:
    """Sorts out the entries for which the node is not in sync: those to drop, and by primary those to check.

    Entries without a primary are in neither result, because they may turn out to be the last copies.
    """
    unowned: list[Change] = []
    by_primary: ByNode = {}
    for change in changes:
        holders = ownership.holders(change.key)
        if holders.primary and node_id not in holders.in_sync:
            if node_id in holders.owners:
                by_primary.setdefault(holders.primary, []).append(change)
            else:
                unowned.append(change)
    return unowned, by_primary


def refused_keys(changes: Sequence[Change], held: Sequence[int]) -> list[str]:
    """Returns the keys of the changes that a node has not stored. `held` is its response."""
    return [each.key for row, each in enumerate(changes) if each.version > held[row] != NO_BASE]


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
        size += ENTRY_BYTES + len(change.key) + change.size + len(change.completions)
        if size >= MAX_BATCH_BYTES or len(batch) == MAX_BATCH_KEYS:
            yield batch, size
            batch, size = [], 0
    if batch:
        yield batch, size
