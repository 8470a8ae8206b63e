"""Encodes imported collections in the nodes' storage format, so that one Set stores each of them.

Each function returns b"" for an empty collection. It raises UnsupportedValue, and never truncates, if a
collection exceeds the limits.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from cacheservice.keys import escape
from cacheservice.limits import (
    MAX_ELEMENTS_AT_ONCE,
    MAX_MEMBER_BYTES,
    MAX_TTL_SECONDS,
)
from cacheservice.node.collections.edit import Edit
from cacheservice.node.collections.hashes import NEVER, PackedHash
from cacheservice.node.collections.lists import PackedList
from cacheservice.node.collections.sets import PackedSet
from cacheservice.node.collections.sorted_sets import PackedSortedSet

MAX_COLLECTION_BYTES: Final = 8 * 1024 * 1024
TOO_MANY: Final = f"collection of more than {MAX_ELEMENTS_AT_ONCE:,} elements"
TOO_MANY_BYTES: Final = f"collection above {MAX_COLLECTION_BYTES // 2**20} MiB"
"""Reason for skipping a collection above the highest possible `max_collection_bytes`."""
NAME_SIZE: Final = f"member or field must be at most {MAX_MEMBER_BYTES:,} bytes"

Field = tuple[bytes, bytes, int]
"""A hash field: name, value, and expiry time in milliseconds since 1970 (0 for never)."""


class UnsupportedValue(Exception):
    """The cluster cannot store this source value. The message is the reason shown in the import report."""


def packed_list(elements: Sequence[bytes]) -> bytes:
    return _value(PackedList().push_back(elements)) if elements else b""


def packed_set(members: Collection[bytes]) -> bytes:
    return _value(PackedSet().add([_stored_name(member) for member in members])[0])


def packed_sorted_set(scores: Mapping[bytes, float]) -> bytes:
    """Encodes a sorted set for storage. Scores must not be NaN."""
    return _value(PackedSortedSet().add({_stored_name(name): score for name, score in scores.items()})[0])


def packed_hash(fields: Iterable[Field], wall_ms: int) -> bytes:
    """Encodes a hash for storage, without the fields that have expired at `wall_ms`."""
    latest = wall_ms + int(MAX_TTL_SECONDS * 1_000)
    alive = {
        _stored_name(name): (value, min(expires, latest) if expires else NEVER)
        for name, value, expires in fields
        if not expires or expires > wall_ms
    }
    return _value(PackedHash(now=wall_ms).set(alive)[0])


def _stored_name(name: bytes) -> bytes:
    stored = escape(name)
    if len(stored) > MAX_MEMBER_BYTES:
        raise UnsupportedValue(NAME_SIZE)
    return stored


def _value(edit: Edit | None) -> bytes:
    value = b"" if edit is None else edit.value()
    if len(value) > MAX_COLLECTION_BYTES:
        raise UnsupportedValue(TOO_MANY_BYTES)
    return value
