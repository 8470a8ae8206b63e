"""The entry of a hash expires with its last field, so the store, replicas and snapshots need no other rule.

A later write may add a field that lives longer, so the hash's own time to live must survive. The entry keeps
the time by which its expiry was brought forward in `load_ms`: collections have no other use for that field,
and it travels wherever the entry does.
"""

from __future__ import annotations

from typing import Final

from cacheservice.node.collections.form import HASH
from cacheservice.node.collections.hashes import PackedHash
from cacheservice.store import Entry

_NO_OWN_EXPIRY: Final = 2**48 - 1
"""In `load_ms`: only the fields expire. Replicas accept durations up to 2**48 ms."""


def expire_with_fields(entry: Entry, packed: bytes, start: int, now: int, wall_ms: int) -> bool:
    """Brings the entry's expiry forward to that of its last field. Returns whether it did.

    `entry.expires` must be the collection's own expiry. The collection begins at `start` in `packed`.
    """
    entry.load_ms = 0
    if start == len(packed) or packed[start] != HASH:
        return False
    ttl_ms = PackedHash(packed, start, now=wall_ms).longest_ttl_ms()
    if not ttl_ms or 0 < entry.expires <= now + ttl_ms:
        return False
    entry.load_ms = entry.expires - now - ttl_ms if entry.expires else _NO_OWN_EXPIRY
    entry.expires = now + ttl_ms
    return True


def own_expiry(expires: int, load_ms: int) -> int:
    """Returns when a collection expires regardless of its fields, from the entry's times; 0 for never."""
    return 0 if not expires or load_ms == _NO_OWN_EXPIRY else expires + load_ms
