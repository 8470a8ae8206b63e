"""Validates encoded collections from untrusted sources."""

from array import array
from math import isnan
from operator import lt

from cacheservice.errors import InvalidArgument
from cacheservice.limits import MAX_MEMBER_BYTES
from cacheservice.node.collections.encoding import (
    ENCODING_VERSION,
    HASH,
    HEADER,
    LIST,
    SET,
    SORTED_SET,
    check_count,
)
from cacheservice.node.collections.hashes import NEVER, TIME_BYTES
from cacheservice.node.collections.sorted_sets import SCORE_BYTES, PackedSortedSet, fingerprint_of
from cacheservice.node.collections.stored import MAX_IDS_BYTES, NO_IDS, start_of
from cacheservice.node.collections.strings import PackedStrings, end_of


def check(value: bytes) -> None:
    """Raises InvalidArgument unless `value` is a well-formed packed collection.

    Raises CollectionTooLarge if it has too many elements.
    Reads all of it: 0.6 us for each member of a sorted set, less for the other kinds.
    """
    if HEADER.size <= len(value):
        kind, form, flags, count = HEADER.unpack_from(value)
        if form == ENCODING_VERSION and 0 < count < len(value) and flags <= (kind == HASH):
            check_count(count)  # First, because each element takes time and memory.
            if _is_valid(value, kind, flags, count):
                return
    raise InvalidArgument("the value of a collection is damaged", field="value")


def check_stored(value: bytes) -> None:
    """Like `check`, for an entry's value: request ids, and then a collection unless it was emptied."""
    if len(value) < len(NO_IDS) or (start := start_of(value, 0)) > min(len(value), MAX_IDS_BYTES):
        raise InvalidArgument("the request ids of a collection are damaged", field="value")
    if start < len(value):
        check(value[start:])


def _is_valid(value: bytes, kind: int, flags: int, count: int) -> bool:
    start = HEADER.size
    if kind == SORTED_SET:
        return _is_sorted_set(value, start + SCORE_BYTES * count, count)
    if kind == HASH:
        return _is_hash(value, start + TIME_BYTES * count * flags, count)
    if kind not in (LIST, SET) or end_of(value, start, count) != len(value):
        return False
    return kind == LIST or _are_names(PackedStrings(value, start, count).slice(0, count))


def _is_sorted_set(value: bytes, fingerprints: int, count: int) -> bool:
    if end_of(value, fingerprints + count, count) != len(value):
        return False
    members, scores = PackedSortedSet(value).by_rank()
    rows = list(zip(scores, members, strict=True))
    return (
        not isnan(scores[0])
        and all(map(lt, rows, rows[1:]))
        and value[HEADER.size : fingerprints] == array("d", [score + 0.0 for score in scores]).tobytes()
        and value[fingerprints : fingerprints + count] == bytes(map(fingerprint_of, members))
        and _are_names(sorted(members))
    )


def _is_hash(value: bytes, fields: int, count: int) -> bool:
    values = end_of(value, fields, count)
    if not values or end_of(value, values, count) != len(value):
        return False
    times = memoryview(value)[HEADER.size : fields].cast("Q")
    if times and max(set(times) - {NEVER}, default=NEVER) >= 2**63:  # Some field expires, at an int64.
        return False
    return _are_names(PackedStrings(value, fields, count).slice(0, count))


def _are_names(names: list[bytes]) -> bool:
    """Whether members or fields are UTF-8 of a valid length, unique, and in ascending order."""
    lengths = set(map(len, names))
    if 0 in lengths or max(lengths) > MAX_MEMBER_BYTES or not all(map(lt, names, names[1:])):
        return False
    try:
        return all(map(bytes.decode, names))
    except UnicodeDecodeError:
        return False
