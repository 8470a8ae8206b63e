"""A set of keys in a bounded size, which may seem to have more keys than were added, but never fewer.

A key is represented by a *fingerprint* of 64 bits, whose highest bits depend only on its namespace. If the
other bits are zero, it is a *wildcard* for all keys of the namespace. A set that grows too large *folds* its
largest namespaces: it replaces their keys by wildcards, so that a busy namespace costs a quiet one nothing.

Beside a wildcard, the next higher number says that it stands only for folded keys, and for no scan. A node
that does not know this mark drops it whenever it unites sets, like any fingerprint under a wildcard.

Fingerprints are part of the peer protocol and of the files, and must not change.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Iterable
from struct import pack, unpack
from typing import Final

from xxhash import xxh3_64_intdigest

from cacheservice.keys import namespace_of

MAX_FINGERPRINTS: Final = 1 << 16
FINGERPRINT_BYTES: Final = 8
_KEY_BITS: Final = 48
_NAMESPACES: Final = 1 << 12
"""Number of different wildcards. Two numbers for each fit into any set, whatever its limit is."""
_WILDCARDS: Final = range(0, _NAMESPACES << _KEY_BITS, 1 << _KEY_BITS)


def wildcard_of(key: str) -> int:
    return xxh3_64_intdigest(namespace_of(key).encode()) % _NAMESPACES << _KEY_BITS


def fingerprint_of(key: str) -> int:
    return wildcard_of(key) | xxh3_64_intdigest(key.encode()) % (1 << _KEY_BITS)


def mark_of(wildcard: int) -> int:
    return wildcard + 1


def united(sets: Iterable[set[int]]) -> set[int]:
    """Returns the union, in which a wildcard is marked only if it is in each set that has it."""
    union: set[int] = set()
    unmarked: set[int] = set()
    for fingerprints in sets:
        union |= fingerprints
        unmarked |= {mark_of(each) for each in fingerprints.intersection(_WILDCARDS)} - fingerprints
    return union - unmarked


def bounded(fingerprints: set[int], limit: int) -> set[int]:
    """Returns a set with all these keys, and no more than `limit` numbers, or two for each namespace."""
    counts = Counter([each >> _KEY_BITS << _KEY_BITS for each in fingerprints])
    wildcards = fingerprints.intersection(counts)
    marks = fingerprints.intersection(map(mark_of, wildcards))
    size = len(fingerprints) - sum([counts[each] - 1 for each in wildcards]) + len(marks)
    for wildcard in sorted(counts.keys() - wildcards, key=lambda each: (-counts[each], each)):
        if size > limit and counts[wildcard] > 2:
            wildcards.add(wildcard)
            marks.add(mark_of(wildcard))
            size -= counts[wildcard] - 2
    kept = [each for each in fingerprints if each >> _KEY_BITS << _KEY_BITS not in wildcards]
    return wildcards.union(marks, kept)


def packed(fingerprints: Collection[int]) -> bytes:
    return pack(f">{len(fingerprints)}Q", *sorted(fingerprints))


def unpacked(data: bytes) -> set[int]:
    return set(unpack(f">{len(data) // FINGERPRINT_BYTES}Q", data))


def has(data: bytes, fingerprint: int) -> bool:
    """Whether a `packed` set has exactly this fingerprint."""
    wanted, starts = fingerprint.to_bytes(FINGERPRINT_BYTES, "big"), range(0, len(data), FINGERPRINT_BYTES)
    position = bisect_left(starts, wanted, key=lambda start: data[start : start + FINGERPRINT_BYTES])
    return data.startswith(wanted, position * FINGERPRINT_BYTES)
