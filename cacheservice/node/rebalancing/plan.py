"""Plans a handoff: which nodes receive each entry, and in which batches."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from cacheservice.node.batches.entry_block import EntryBlock
from cacheservice.node.changes import Change
from cacheservice.node.cluster.ownership import Holders, Ownership
from cacheservice.node.collections.large import large_in, with_deltas
from cacheservice.node.collections.parts import parts_of
from cacheservice.node.collections.stored import summary_start
from cacheservice.node.namespaces import Guarantee
from cacheservice.node.shard import merging
from cacheservice.node.shard.shard import Shard
from cacheservice.store import Store, is_compressed
from cacheservice.store.entry import FLAGS, Packed, contents_bytes, version_of
from cacheservice.store.marks import NO_MARK, TAKEN


class Round:
    """Keys of a handoff that are sent together, by the nodes that may lack them. Valid for one term."""

    def __init__(self, node_id: str, ownership: Ownership) -> None:
        self.visited = 0
        """Number of keys that were added and not postponed, whether they have a receiver or not."""
        self.keys: list[str] = []
        """The keys that have a receiver."""
        self.bytes = 0
        """The memory of their entries, as far as `measure` has counted it."""
        self._measured = 0
        self.by_receiver: dict[tuple[str, bool], list[str]] = {}
        """The keys by node, and by whether it is in sync for them, and so is likely to have their entries."""
        self._node_id = node_id
        self._ownership = ownership
        self._postponed: list[str] = []
        self._lists: dict[Holders, list[list[str]]] = {}

    def add(self, keys: list[str]) -> list[str]:
        """Adds keys, and returns those that are postponed, because they have an excluded owner."""
        self._postponed.clear()
        for key in keys:
            holders = self._ownership.holders(key)
            lists = self._lists.get(holders)
            if lists is None:
                lists = self._lists[holders] = self._lists_for(holders)
            for each in lists:
                each.append(key)
        self.visited += len(keys) - len(self._postponed)
        return self._postponed.copy()

    def measure(self, shard: Shard) -> None:
        """Adds the entries of the latest `keys` to `bytes`.

        They are not kept for sending, because a write may replace them before their block is taken.
        """
        now, store = shard.clock.now_ms(), shard.store
        part = store.parts[""]
        for key in self.keys[self._measured :]:
            if (packed := store.peek(key, now)) is not None:
                self.bytes += part.cost(key, packed)
        self._measured = len(self.keys)

    def _lists_for(self, holders: Holders) -> list[list[str]]:
        """Returns the lists that a key belongs in: `_postponed`, or `keys` and some of `by_receiver`."""
        if holders.excluded:
            return [self._postponed]
        receivers = receivers_of(self._node_id, holders)
        lists = [self.by_receiver.setdefault((each, each in holders.after_hints), []) for each in receivers]
        return [self.keys, *lists] if lists else []


def receivers_of(node_id: str, holders: Holders) -> list[str]:
    """Returns the nodes to which this one hands a key's entry. It must not lag, and no owner be excluded."""
    # A primary in place of a lagging node sends nothing, since that node may be back before the end.
    is_sender = holders.primary == node_id and holders.after_hints[:1] in ([], [node_id])
    if not (is_sender or holders.is_merging):
        return []
    # The next primary counts even if it is in sync, because a full replica evicts entries that are read.
    return [
        each
        for each in holders.targets
        if each != node_id and (each not in holders.after_hints or each == holders.targets[0])
    ]


class Selection:
    """Picks the entries that a handoff concerns, by their keys' positions alone. Valid for one term."""

    def __init__(self, shard: Shard, ownership: Ownership, mark: int) -> None:
        self._shard = shard
        self._ownership = ownership
        self._mark = mark
        self._marks: dict[Holders, int] = {}
        self._unverified: list[str] = []

    def mark(self, keys: list[str]) -> int:
        """Marks the keys that may have a receiver, and counts them. Others that leave lose their marks."""
        count = 0
        for key in keys:
            holders = self._ownership.holders(key)
            mark = self._marks.get(holders)
            if mark is None:
                mark = self._marks[holders] = self._mark_for(holders)
            if mark != TAKEN:
                self._shard.store.mark(key, mark)
                count += mark == self._mark
            if self._shard.node_id not in holders.in_sync:
                self._unverified.append(key)
        return count

    def take_unverified(self) -> list[str]:
        """Returns the keys since the last call for which this node is not in sync."""
        keys, self._unverified = self._unverified, []
        return keys

    def _mark_for(self, holders: Holders) -> int:
        if holders.excluded or receivers_of(self._shard.node_id, holders):
            return self._mark
        return TAKEN if self._shard.node_id in holders.targets else NO_MARK


def partitions_with(shard: Shard, *, is_retained: bool) -> dict[str, Store]:
    """Returns the partitions of the store that may have retained entries, or that may have others."""
    prefixes = [f"{name}:" for name in ("", *shard.namespaces.by_name)]
    wanted = [each for each in prefixes if shard.namespaces.of(each).is_retained == is_retained]
    return {shard.store.part_of(each): shard.part(each) for each in wanted}


def retained(shard: Shard, keys: list[str]) -> list[str]:
    return [key for key in keys if shard.namespaces.of(key).is_retained]


def mark_keys(shard: Shard, keys: list[str], mark: int) -> None:
    for key in keys:
        shard.store.mark(key, mark)


def evictable_and_durable(shard: Shard, keys: list[str]) -> list[str]:
    """Returns the keys whose writes wait for the journal, although their entries may be evicted."""
    if not shard.disk.has_journal:
        return []
    return [key for key in keys if shard.namespaces.awaits_disk(key) and shard.part(key).evicts]


def is_next_primary(node_id: str, holders: Holders) -> bool:
    return holders.heir == node_id or holders.targets[:1] == [node_id]


def is_spare(shard: Shard, ownership: Ownership, key: str) -> bool:
    """Whether this node's entry is a second copy of a volatile key, before and after the handoff."""
    holders = ownership.holders(key)
    return (
        holders.primary not in ("", shard.node_id)
        and not is_next_primary(shard.node_id, holders)
        and shard.namespaces.of(key).guarantee is Guarantee.VOLATILE
    )


def add_by_replica(
    shard: Shard, ownership: Ownership, keys: Sequence[str], by_replica: dict[str, list[str]]
) -> None:
    """Adds the keys of which this node is the primary to the lists of the replicas that should have them."""
    for key in keys:
        holders = ownership.holders(key)
        if holders.primary == shard.node_id and not holders.excluded:
            for replica in holders.replicas:
                # A temporary replica, lagging or not, would keep any other entry that is no missed key.
                if replica in holders.after_hints or shard.namespaces.of(key).is_retained:
                    by_replica.setdefault(replica, []).append(key)


def add_by_heir(shard: Shard, ownership: Ownership, keys: list[str], by_heir: dict[str, list[str]]) -> None:
    """Adds the keys that this node serves, and that a partial handoff leaves, to their heirs' lists."""
    for key in keys:
        holders = ownership.holders(key)
        is_leaving = holders.primary == shard.node_id and shard.node_id in holders.absent_nodes
        if is_leaving and holders.heir and not shard.namespaces.of(key).is_retained:
            by_heir.setdefault(holders.heir, []).append(key)


def add_by_holder(
    node_id: str, ownership: Ownership, keys: Sequence[str], by_holder: dict[str, list[str]]
) -> None:
    """Adds the keys of which the node is a replica to the lists of their other up-to-date holders."""
    for key in keys:
        holders = ownership.holders(key)
        if holders.primary != node_id:
            for other in holders.in_sync:
                if other != node_id:
                    by_holder.setdefault(other, []).append(key)


def add_by_primary(
    node_id: str,
    ownership: Ownership,
    found: list[tuple[str, bytes]],
    prefixes: tuple[str, ...],
    by_primary: dict[str, dict[str, int]],
) -> None:
    """Adds the versions of the entries that have one of the prefixes, and another node as their primary."""
    for key, packed in found:
        primary = ownership.holders(key).primary
        if primary and primary != node_id and key.startswith(prefixes):
            by_primary.setdefault(primary, {})[key] = version_of(packed)


def not_in_sync(node_id: str, ownership: Ownership, keys: list[str]) -> list[str]:
    """Returns the keys for which the node may have missed writes, or will.

    Keys without a primary are left out, because their entries may turn out to be the last copies; but not if
    they have an excluded owner, which may return as their primary.
    """
    found: list[str] = []
    for key in keys:
        holders = ownership.holders(key)
        is_doubtful = node_id not in holders.in_sync and (
            node_id not in holders.in_line or ownership.may_be_stray(key)
        )
        if is_doubtful and (holders.primary or holders.excluded):
            found.append(key)
    return found


def drop_unowned(
    shard: Shard, ownership: Ownership, keys: list[str], unverified: dict[str, dict[str, int]]
) -> int:
    """Drops the entries of those keys from `not_in_sync` that other nodes own, and returns their number.

    Adds the versions of the other entries to `unverified`, by primary and key.
    """
    node_id, dropped = shard.node_id, 0
    owned: list[str] = []
    for key in keys:
        if node_id in ownership.holders(key).owners:
            owned.append(key)
        else:
            dropped += shard.drop_unowned(key)
    ownership.drop_stale(owned)
    for key in owned:
        primary = ownership.holders(key).primary
        if primary != node_id and (version := shard.stored_version(key)):
            unverified.setdefault(primary, {})[key] = version
    return dropped


MAX_BATCH_KEYS: Final = 512
"""Maximum number of entries in a batch, which is encoded in a single step, and decoded in another."""
MESSAGE_WEIGHT: Final = 4
"""A change that is not a plain entry counts as this many keys of a batch, because it is slower to encode."""
MAX_BATCH_BYTES: Final = 128 * 1024
"""Size from which a batch is complete, in bytes."""
ENTRY_BYTES: Final = 10
"""Approximate size of an entry in a message, beside its key and its packed form."""
MAX_INLINE_BYTES = 128 * 1024
"""Memory of the largest collection that travels in a batch. Larger ones go ahead in parts."""


class _BatchSize:
    """Adds up the entries of one batch or block, and says when it is complete."""

    def __init__(self) -> None:
        self.bytes = 0
        self._weight = 0

    def add(self, key: str, size: int, is_plain: bool) -> bool:
        """Counts an entry of `size` bytes, and returns whether it must be the last."""
        self.bytes += ENTRY_BYTES + len(key) + size
        self._weight += 1 if is_plain else MESSAGE_WEIGHT
        return self.bytes >= MAX_BATCH_BYTES or self._weight >= MAX_BATCH_KEYS


def batches(changes: Iterable[Change]) -> Iterator[tuple[list[Change], int]]:
    """Yields the changes in batches, each with its approximate size in bytes."""
    batch: list[Change] = []
    size = _BatchSize()
    for change in changes:
        batch.append(change)
        packed = change.packed if change.compressed is None else None
        is_plain = packed is not None and not packed[FLAGS] and not change.completions
        if size.add(change.key, change.size + len(change.completions), is_plain):
            yield batch, size.bytes
            batch, size = [], _BatchSize()
    if batch:
        yield batch, size.bytes


def blocks_of(shard: Shard, keys: Sequence[str], others: list[str]) -> Iterator[tuple[EntryBlock, int]]:
    """Like `batches`, for the entries that the keys have when their block is taken. A block may be empty.

    Adds to `others` the keys that need more than their entry as it is stored, or have none.
    """
    position = 0
    while position < len(keys):
        before = len(others)
        block, size = _block_of(shard, list(keys[position : position + MAX_BATCH_KEYS]), others)
        position += len(block) + len(others) - before
        yield block, size


def _block_of(shard: Shard, keys: list[str], others: list[str]) -> tuple[EntryBlock, int]:
    """Takes as many of the keys as fit into one block, from the first."""
    now, size = shard.clock.now_ms(), _BatchSize()
    found: list[str] = []
    entries: list[Packed] = []
    for key in keys:
        packed = shard.store.peek(key, now)
        if packed is None or _needs_change(shard, key, packed):
            others.append(key)
            continue
        found.append(key)
        entries.append(Packed(packed))
        if size.add(key, len(packed), not packed[FLAGS]):
            break
    return EntryBlock(found, [version_of(each) for each in entries], entries), size.bytes


def _needs_change(shard: Shard, key: str, packed: bytes) -> bool:
    return (
        is_compressed(packed)
        or large_in(packed) is not None
        or key in shard.completions.histories
        or key in shard.unconfirmed.by_key
    )


def changes_of(shard: Shard, keys: Iterable[str], large: list[Change]) -> Iterator[Change]:
    """Yields the entries or tombstones of the keys. Collections too large for a batch go to `large`."""
    for key in keys:
        change = shard.change(key)
        if change is None:
            continue
        merging.with_completions(shard, [change])
        packed = change.packed if change.compressed is None else None
        if packed is None:
            yield change
        elif contents_bytes(packed) > MAX_INLINE_BYTES:
            large.append(change)
        else:
            yield _with_contents(change, packed)


def _with_contents(change: Change, packed: bytes) -> Change:
    """Returns the change of a large collection with a delta that builds it; any other as it is."""
    large = large_in(packed)
    if large is None:
        return change
    deltas = next(parts_of(large, large.memory))
    return change.with_entry(with_deltas(Packed(packed), summary_start(packed), deltas))
