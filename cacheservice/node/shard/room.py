"""Refuses the writes of clients for which a shard has no room."""

from __future__ import annotations

from cacheservice.errors import (
    Overloaded,
)
from cacheservice.node.shard.shard import Shard
from cacheservice.store import (
    Packed,
)


def check_write(shard: Shard, key: str, packed: Packed) -> None:
    """Raises ResourceExhausted unless a client may write the entry outside a transaction."""
    grows_group = key in shard.unconfirmed.by_key and len(packed) > shard.stored_bytes(key)
    if grows_group and shard.unconfirmed.overflows({key: len(packed)}, shard.max_response_bytes):
        raise Overloaded("large transactions wait for replicas", resource="unconfirmed transactions")
    check_headroom(shard, key, packed)


def check_room(shard: Shard, entries: dict[str, Packed]) -> None:
    """Raises ResourceExhausted unless a client may write the entries. A lone entry may still fail."""
    growth = 0
    for key, packed in entries.items():
        growth += check_headroom(shard, key, packed, growth)
    if len(entries) > 1:
        make_room(shard, entries)


def make_room(shard: Shard, entries: dict[str, Packed]) -> None:
    """Raises ResourceExhausted unless `put` will accept all entries."""
    for part in shard.store.parts.values():
        own = [(key, packed) for key, packed in entries.items() if shard.part(key) is part]
        if own:
            part.make_room_for(own)


def check_headroom(shard: Shard, key: str, packed: Packed, pending: int = 0) -> int:
    """Raises NamespaceFull if a client's write would grow a nearly full namespace that never evicts.

    Returns that growth in bytes. `pending` is the growth by other writes that are not stored yet.
    """
    if shard.has_noeviction and not (part := shard.part(key)).evicts:
        current = part.peek(key, shard.clock.now_ms())
        replaced = None if current is None else shard.compression.decompress(current)
        if growth := part.check_headroom(key, packed, replaced, pending):
            shard.quota_usage.check_growth(key)
        return growth
    return 0
