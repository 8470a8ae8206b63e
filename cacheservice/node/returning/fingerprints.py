"""A set of keys in a bounded size, which may seem to have more keys than were added, but never fewer.

A key is represented by a *fingerprint* of 64 bits, whose highest bits depend only on its namespace. If the
other bits are zero, it is a *wildcard* for all keys of the namespace. A set that grows too large replaces the
keys of its largest namespaces by wildcards, so that a busy namespace costs a quiet one nothing.

Fingerprints are part of the peer protocol and of the files, and must not change.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Collection
from struct import pack, unpack
from typing import Final

from xxhash import xxh3_64_intdigest

from cacheservice.keys import namespace_of

MAX_FINGERPRINTS: Final = 1 << 16
FINGERPRINT_BYTES: Final = 8
_KEY_BITS: Final = 48
_NAMESPACES: Final = 1 << 12
"""Number of different wildcards. They fit into any set, whatever its limit is."""


def wildcard_of(key: str) -> int:
    return xxh3_64_intdigest(namespace_of(key).encode()) % _NAMESPACES << _KEY_BITS


def fingerprint_of(key: str) -> int:
    return wildcard_of(key) | xxh3_64_intdigest(key.encode()) % (1 << _KEY_BITS)


def bounded(fingerprints: set[int], limit: int) -> set[int]:
    """Returns a set with all these keys, and with no more than `limit` fingerprints or only wildcards."""
    counts = Counter([each >> _KEY_BITS << _KEY_BITS for each in fingerprints])
    wildcards = fingerprints.intersection(counts)
    size = len(fingerprints) - sum([counts[each] - 1 for each in wildcards])
    for wildcard in sorted(counts.keys() - wildcards, key=lambda each: (-counts[each], each)):
        if size > limit:
            wildcards.add(wildcard)
            size -= counts[wildcard] - 1
    return wildcards.union([each for each in fingerprints if each >> _KEY_BITS << _KEY_BITS not in wildcards])


def packed(fingerprints: Collection[int]) -> bytes:
    return pack(f">{len(fingerprints)}Q", *sorted(fingerprints))


def unpacked(data: bytes) -> set[int]:
    return set(unpack(f">{len(data) // FINGERPRINT_BYTES}Q", data))


def has(data: bytes, fingerprint: int) -> bool:
    """Whether a `packed` set has exactly this fingerprint."""
    wanted, starts = fingerprint.to_bytes(FINGERPRINT_BYTES, "big"), range(0, len(data), FINGERPRINT_BYTES)
    position = bisect_left(starts, wanted, key=lambda start: data[start : start + FINGERPRINT_BYTES])
    return data.startswith(wanted, position * FINGERPRINT_BYTES)
