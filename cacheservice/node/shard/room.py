"""Refuses the writes of clients for which a shard has no room."""

from collections.abc import Mapping
from typing import Final

from cacheservice.errors import EntryTooLarge, NamespaceFull, Overloaded, format_key
from cacheservice.node.shard.shard import Shard
from cacheservice.store import Packed, contents_bytes
from cacheservice.store.bounds import MIN_ENTRY_BYTES, ROOM_BYTES
from cacheservice.store.tiers import MAX_LOCK_BYTES

_SMALL_BYTES: Final = 64 * 1024
"""Up to this size, only the store checks an entry against its partition: it could displace little."""
_RECORD_KINDS: Final = frozenset(["hash", "set", "sorted_set", ""])


def check_write(shard: Shard, key: str, packed: Packed) -> None:
    """Raises ResourceExhausted unless a client may write the entry outside a transaction."""
    grows_group = key in shard.unconfirmed.by_key and len(packed) > shard.stored_bytes(key)
    if grows_group and shard.unconfirmed.overflows({key: len(packed)}, shard.max_response_bytes):
        raise Overloaded("large transactions wait for replicas", resource="unconfirmed transactions")
    if shard.quota_ledgers or len(packed) > _SMALL_BYTES:
        _check_entry_size(shard, key, packed)
    check_headroom(shard, key, packed)


def _check_entry_size(shard: Shard, key: str, packed: Packed) -> None:
    """Raises EntryTooLarge if an entry grows so large that it would evict all others, and then be evicted."""
    part = shard.part(key)
    if not part.evicts:
        return
    room = cost = part.cost(key, packed)
    if cost > part.limit and not shard.namespaces.of(key).is_compressed:
        room = min(part.limit, part.max_bytes)
    room, application = shard.quota_usage.room_for(key, room)
    if cost <= room:
        return
    current = part.peek(key, shard.clock.now_ms())
    if current is None or cost > part.cost(key, shard.compression.decompress(current)):
        shard.observer.refused(key)
        owner = f"the max_memory of {application}" if application else "a store"
        setting = "it in the access file" if application else "the namespace's share or max_memory"
        raise EntryTooLarge(
            f"an entry of {cost:,} bytes does not fit in {owner}, which has room for {room:,}: "
            f"store less, or raise {setting}",
            field="value",
            bound=f"at most {room} bytes with key and overhead",
        )


def check_sizes(shard: Shard, entries: dict[str, Packed]) -> None:
    """Raises EntryTooLarge if one of the entries that a transaction writes can never fit."""
    for key, packed in entries.items():
        # `large.check_write` has checked those with contents.
        if (shard.quota_ledgers or len(packed) > _SMALL_BYTES) and not contents_bytes(packed):
            _check_entry_size(shard, key, packed)


def check_growth(shard: Shard, entries: dict[str, Packed], written: Mapping[str, str]) -> None:
    """Raises NamespaceFull unless namespaces that never evict have room for a transaction's entries.

    `written` has the kind of each key that it changes; those without an entry are deleted.

    Workers must be able to empty a full queue. So a transaction that only moves contents, such as LMOVE or
    RENAME, needs no free memory. And one that writes several hashes or sets may go up to `Store.grace_limit`:
    that is how the workers of Celery and RQ record a job that they have popped, which would otherwise be
    lost.
    """
    changes = [_growth(shard, key, entries.get(key)) for key in written]
    if any(each < 0 for each in changes) and sum(changes) <= ROOM_BYTES:
        for key in entries:
            shard.growth.discard(key)
    else:
        growth, has_grace = 0, len(written) > 1 and _RECORD_KINDS.issuperset(written.values())
        for key, packed in entries.items():
            growth += check_headroom(shard, key, packed, growth, has_grace)


def check_quotas(shard: Shard, sizes: dict[str, int]) -> None:
    """Raises NamespaceFull if entries of these sizes add more than a quota: only others could make room."""
    size, now = sum(sizes.values()), shard.clock.now_ms()
    for quota in shard.quota_ledgers:
        if size <= quota.max_bytes:
            continue
        growth = 0
        for key in sizes:
            if quota.covers(key):
                stored = shard.store.peek(key, now)
                growth += sizes[key] - (
                    0 if stored is None else memory_of(key, shard.compression.decompress(stored))
                )
        if growth > quota.max_bytes:
            raise NamespaceFull(
                f"the command would store {growth:,} more bytes, which exceeds the max_memory of "
                f"{quota.application}: store less at a time, or raise it in the access file",
                field="value",
                bound=f"at most {quota.max_bytes} bytes for the application",
            )


def memory_of(key: str, data: bytes | None) -> int:
    """Returns about the bytes that an entry with this data takes; 0 for None."""
    return 0 if data is None else MIN_ENTRY_BYTES + len(key) + len(data) + contents_bytes(data)


def make_room(shard: Shard, entries: dict[str, Packed]) -> None:
    """Makes room in the store, so that `Shard.put` will accept all entries. Raises ResourceExhausted."""
    for part in shard.store.parts.values():
        own = [(key, packed) for key, packed in entries.items() if shard.part(key) is part]
        if own:
            part.make_room_for(own)


def check_headroom(shard: Shard, key: str, packed: Packed, pending: int = 0, has_grace: bool = False) -> int:
    """Returns the bytes that a write adds to a namespace that never evicts; 0 for other namespaces.

    Raises NamespaceFull if the namespace is too full for that, here or on a replica. `pending` is the growth
    by other writes that are not stored yet.
    """
    if not shard.has_noeviction:
        return 0
    growth = _growth(shard, key, packed)
    if growth > 0:
        shard.part(key).check_client_growth(key, growth + pending, has_grace)
        if replica := shard.growth.full_replica(key):
            raise NamespaceFull(
                f"{format_key(key)} needs {growth:,} more bytes, but its namespace is full on {replica} "
                "and never evicts: delete entries, or raise its share or max_memory there",
                field="value",
                bound="at most what every replica has room for",
            )
        shard.quota_usage.check_growth(key, growth + pending, has_grace)
        shard.growth.add(key)
        return growth
    shard.growth.discard(key)
    return 0


def _growth(shard: Shard, key: str, packed: Packed | None) -> int:
    """Returns the bytes that a write or deletion adds to a namespace that never evicts; 0 for others."""
    part = shard.part(key)
    if part.evicts:
        return 0
    current = part.peek(key, shard.clock.now_ms())
    replaced = 0 if current is None else part.cost(key, shard.compression.decompress(current))
    return (0 if packed is None else part.cost(key, packed)) - replaced


def may_be_lock(shard: Shard, key: str, value_bytes: int) -> bool:
    """Returns `Entry.may_be_lock` for a value that is written only if absent, with a time to live."""
    if value_bytes > MAX_LOCK_BYTES:
        return False
    part = shard.store.parts[shard.store.part_of(key)]
    return part.evicts and part.tiers.marks_possible_locks(part.limit)
