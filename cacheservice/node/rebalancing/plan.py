"""Plans a handoff: which nodes receive each entry, and in which batches."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from cacheservice.node.cluster.ownership import Holders, Ownership
from cacheservice.node.operations import NO_BASE, Change
from cacheservice.node.shard import merging
from cacheservice.node.shard.namespaces import Guarantee
from cacheservice.node.shard.shard import Shard
from cacheservice.store.entry import FLAGS

ByNode = dict[str, list[Change]]
"""Entries and tombstones by the node that may lack them."""


def add_entries(shard: Shard, ownership: Ownership, keys: Sequence[str], by_node: ByNode) -> None:
    """Adds each of the keys' entries that this node must send to the lists of the owners that may lack it."""
    receivers: dict[str, list[str]] = {}
    known: dict[Holders, list[str]] = {}
    for key in keys:
        holders = ownership.holders(key)
        if holders not in known:
            known[holders] = _receivers(shard.node_id, holders)
        if known[holders]:
            receivers[key] = known[holders]
    for change in merging.entries_of(shard, list(receivers)):
        for target in receivers[change.key]:
            by_node.setdefault(target, []).append(change)


def add_removals(shard: Shard, ownership: Ownership, keys: Sequence[str], by_node: ByNode) -> None:
    """Like `add_entries`, for the tombstones of those keys whose remaining copies are being merged."""
    for change in merging.removals(shard, [key for key in keys if ownership.holders(key).is_merging]):
        for target in _receivers(shard.node_id, ownership.holders(change.key)):
            by_node.setdefault(target, []).append(change)


def _receivers(node_id: str, holders: Holders) -> list[str]:
    """Returns the owners to which the node must send a key's entry.

    The next primary is among them even if it is in sync, because a full replica evicts entries that are read.
    """
    if holders.primary != node_id and not holders.is_merging:
        return []
    targets = holders.targets
    return [
        each for each in targets if each != node_id and (each not in holders.in_sync or each == targets[0])
    ]


def is_spare(shard: Shard, ownership: Ownership, key: str) -> bool:
    """Whether this node's entry is a second copy of a volatile key, before and after the handoff."""
    holders = ownership.holders(key)
    return (
        holders.primary not in ("", shard.node_id)
        and holders.targets[:1] != [shard.node_id]
        and shard.namespaces.of(key).guarantee is Guarantee.VOLATILE
    )


def add_by_replica(
    node_id: str, ownership: Ownership, keys: Sequence[str], by_replica: dict[str, list[str]]
) -> None:
    """Adds the keys of which node `node_id` is the primary to the lists of their replicas."""
    for key in keys:
        holders = ownership.holders(key)
        if holders.primary == node_id:
            for replica in holders.replicas:
                by_replica.setdefault(replica, []).append(key)


def drop_unowned(shard: Shard, ownership: Ownership, keys: Sequence[str], unverified: ByNode) -> int:
    """Drops the entries of the keys that other nodes own, and returns their number.

    Adds to `unverified`, by primary, the entries that this node owns without being in sync. Entries without a
    primary are left alone, because they may turn out to be the last copies.
    """
    node_id, dropped = shard.node_id, 0
    owned: list[str] = []
    for key in keys:
        holders = ownership.holders(key)
        if holders.primary and node_id not in holders.in_sync:
            if node_id in holders.owners:
                owned.append(key)
            elif version := shard.stored_version(key):
                dropped += shard.drop_unowned(key, version)
    ownership.drop_stale(owned)
    for change in merging.entries_of(shard, owned):
        primary = ownership.holders(change.key).primary
        if primary != node_id:
            unverified.setdefault(primary, []).append(change)
    return dropped


def refused_keys(changes: Sequence[Change], held: Sequence[int]) -> list[str]:
    """Returns the keys of the changes that a node has not stored. `held` is its response."""
    return [each.key for row, each in enumerate(changes) if each.version > held[row] != NO_BASE]


MAX_BATCH_KEYS: Final = 512
"""Maximum number of entries in a batch, which is encoded in a single step, and decoded in another."""
MESSAGE_WEIGHT: Final = 4
"""A change that is not a plain entry counts as this many keys of a batch, because it is slower to encode."""
MAX_BATCH_BYTES: Final = 128 * 1024
"""Size from which a batch is complete, in bytes."""
ENTRY_BYTES: Final = 10
"""Approximate size of an entry in a message, beside its key and its packed form."""


def batches(changes: Iterable[Change]) -> Iterator[tuple[list[Change], int]]:
    """Yields the changes in batches, each with its approximate size in bytes."""
    batch: list[Change] = []
    size = weight = 0
    for change in changes:
        batch.append(change)
        size += ENTRY_BYTES + len(change.key) + change.size + len(change.completions)
        packed = change.packed if change.compressed is None else None
        weight += MESSAGE_WEIGHT if packed is None or packed[FLAGS] or change.completions else 1
        if size >= MAX_BATCH_BYTES or weight >= MAX_BATCH_KEYS:
            yield batch, size
            batch, size, weight = [], 0, 0
    if batch:
        yield batch, size
