"""Stores large collections in a shard, and rebuilds them from the deltas and parts of other nodes.

In the store, such an entry refers to its contents. In a `Change` it is a summary with the deltas of its
write, or with none, which only a node that has the same revision can use. See collections/large.py.
"""

from collections.abc import Callable, Sequence
from typing import Final

from cacheservice.errors import InvalidArgument, NamespaceFull, format_key
from cacheservice.node.changes import UNRESOLVED, Change
from cacheservice.node.collections import forms
from cacheservice.node.collections.encoding import LIST
from cacheservice.node.collections.large import (
    VIEWED_BYTES,
    Delta,
    Large,
    Summary,
    UnjoinedEntry,
    decode_deltas,
    decode_splices,
    follow,
    large_in,
    unjoined_with_deltas,
    without_deltas,
)
from cacheservice.node.collections.stored import MAX_IDS_BYTES, start_of, summary_start
from cacheservice.node.collections.tree import largest_value
from cacheservice.node.shard.shard import Shard
from cacheservice.store import Packed, value_start, version_of

ENTRY_BYTES: Final = MAX_IDS_BYTES + 16_384
"""Upper bound of the memory that a large collection's entry takes beside its contents."""
MAX_UNDONE_DELTAS: Final = 2_000
_FIELD_BYTES: Final = 9


def stored(shard: Shard, key: str) -> Large | None:
    """Returns the contents of the key's entry, if that is a large collection."""
    packed = shard.store.peek(key, shard.clock.now_ms())
    return None if packed is None else large_in(packed)


def check_memory(shard: Shard, key: str, memory: int) -> None:
    """Raises NamespaceFull if a collection that takes so many bytes can never fit."""
    room, application = shard.part(key).max_bytes - ENTRY_BYTES, ""
    # room.py checks namespaces that never evict. A move is refused too: the quota
    # would evict the whole collection for it.
    if shard.quota_ledgers and shard.part(key).evicts:
        room, application = shard.quota_usage.room_for(key, room)
    if memory > room:
        shard.observer.refused(key)
        owner = application or "its namespace"
        setting = (
            "its max_memory in the access file" if application else "the namespace's share or max_memory"
        )
        raise NamespaceFull(
            f"{format_key(key)} would take {memory:,} bytes, more than {owner} has on a node "
            f"({room:,}): remove elements, or raise {setting}",
            field="value",
            bound=f"at most {room} bytes in the collection",
        )


def check_write(shard: Shard, key: str, large: Large, before: Large | None) -> None:
    """Raises NamespaceFull or InvalidArgument unless a client may change the contents `before` to `large`."""
    if before is None or large.rows.size > before.rows.size:
        check_memory(shard, key, large.memory)
    limit = max(shard.max_value_bytes, forms.MAX_PACKED_BYTES)
    if large.last is not None and len(large.last.splices) > limit:
        for _, _, rows in decode_splices(large.last.splices)[0]:
            if (size := largest_value(rows)) > limit + _FIELD_BYTES:
                shard.observer.refused(key)
                bound = f"at most {limit} bytes (max_value_bytes of the nodes)"
                raise InvalidArgument.of("element" if large.kind == LIST else "value", bound, str(size))


def install(shard: Shard, key: str, packed: Packed, large: Large, cold: bool = False) -> list[Delta]:
    """Stores a large collection's entry like `Shard.put`. Returns the deltas that were pending."""
    deltas, before, version = large.pending(), stored(shard, key), version_of(packed)
    shard.staging.release(key, large.base)
    committed = large.committed()
    shard.put(key, version, committed.attached_to(packed), cold)
    shard.lazy_free.stored(key, committed, large.base)
    shard.disk.edited(key, large.replaces if before is None else before.revision, deltas, large)
    if shard.makes_deltas:
        shard.backlog.add(deltas, key)
    return deltas


def put(shard: Shard, key: str, packed: Packed, large: Large, source: str = "") -> Change:
    """Like `install`, but returns the change for the replicas.

    `source` is the key whose collection the pending deltas change, if that is another one.
    """
    deltas = install(shard, key, packed, large)
    start = start_of(packed, value_start(packed))
    parts = unjoined_with_deltas(
        packed, start, deltas if large.pending_bytes <= shard.max_response_bytes else [], source
    )
    sent = Packed(b"".join(parts)) if large.pending_bytes < VIEWED_BYTES else UnjoinedEntry(parts)
    return Change(key, version_of(packed), sent)


def rebuilt(
    shard: Shard, change: Change, packed: Packed, start: int, others: Sequence[Large] = ()
) -> Packed | None:
    """Applies the deltas in another node's entry to a revision held here, and returns the complete entry.

    `packed` is the change's `head`, with the summary at `start`. The revisions of `others` are tried first.
    Returns None if there is no revision that the deltas apply to. Raises ValueError if they are damaged.
    """
    if large_in(packed) is not None:
        return packed
    key = change.key
    summary, own = Summary(packed, start, change.unjoined), stored(shard, key)
    source = stored(shard, summary.source) if summary.source else None
    bases = {summary.revision, *[delta.base for delta in summary.deltas]}
    for known in [*others, own, source, *shard.staging.all_of(key), Large(summary.kind)]:
        if known is not None and known.revision in bases:
            return summary.entry_from(known)
    # After a failover, this node may be ahead of the new primary by writes that were never acknowledged.
    undone = None if own is None else shard.backlog.back_to(bases, own.revision, MAX_UNDONE_DELTAS)
    return None if own is None or undone is None else summary.entry_from(own, undone)


def resolved(shard: Shard, change: Change, others: Sequence[Large] = ()) -> Change:
    """Returns the change with its large collection `rebuilt`, so that it no longer depends on its base.

    Its kind is UNRESOLVED if the base is missing. See `rebuilt` for `others`.
    """
    packed = change.head
    start = 0 if packed is None else summary_start(packed)
    if packed is None or not start:
        return change
    try:
        entry = rebuilt(shard, change, packed, start, others)
    except ValueError:
        return change  # Merging it has the same outcome, and rejects it.
    contents, own = None if entry is None else large_in(entry), stored(shard, change.key)
    if contents is None:
        return Change(change.key, change.version, None, kind=UNRESOLVED)
    contents.replaces = 0 if own is None else own.revision
    return change.with_entry(entry)


def comparable_value(packed: Packed) -> bytes:
    """Returns an entry's value in a form that is the same on all nodes that have the same contents."""
    start = summary_start(packed)
    return (without_deltas(packed, start) if start else packed)[value_start(packed) :]


def stage(
    shard: Shard,
    key: str,
    sender: str,
    part: bytes,
    size: int,
    *,
    evicts: bool,
    make_room: Callable[[], None],
) -> list[int] | None:
    """Adds a part to the collection that `sender` is sending; see `Transport.stage` for the result.

    Returns None if there is no room for the `size` bytes of the whole collection. Raises InvalidArgument.
    Calls `make_room` for a first part, also if the sender starts again.
    """
    staged, store = shard.staging.get(key, sender), shard.part(key)
    try:
        deltas = decode_deltas(part)
        if deltas and not deltas[0].base:
            shard.staging.drop(key, sender)
            staged = Large(0)
            make_room()
            if size > store.limit + store.credit - (0 if evicts and store.evicts else store.bytes):
                return None
        if deltas and staged is not None and staged.revision == deltas[0].base:
            staged = follow(staged, deltas).committed()
            if not shard.staging.put(key, sender, staged):
                return None
            shard.disk.staged(key, part, deltas[0].base, staged.revision)
    except ValueError as error:
        raise InvalidArgument(f"a part of a collection is damaged: {error}", field="part") from None
    own = stored(shard, key)
    return [0 if staged is None else staged.revision, 0 if own is None else own.revision]
