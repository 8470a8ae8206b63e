"""The stored value of a collection entry: the request ids of recent writes, then the encoded collection.

    count  uint16
    ids    (uint64, uint32) * count  XXH3 of each, and when it was added, in seconds since 1970, oldest first

The ids make it safe to retry a write whose response was lost, on any node that holds the collection. They are
kept for ID_SECONDS even if the collection becomes empty. They are the application's idempotency keys and the
ids of uploads; `Write.request_id` is recorded in shard/completions.py instead.
"""

from random import Random
from struct import Struct
from typing import Final

from mypy_extensions import mypyc_attr
from xxhash import xxh3_64_intdigest

from cacheservice.node.collections.edit import Edit, Part
from cacheservice.node.collections.encoding import has_expiring_fields, is_large
from cacheservice.node.collections.forms import UNLIMITED, open_hash
from cacheservice.node.collections.hashes import HashView
from cacheservice.node.collections.large import large_in
from cacheservice.node.collections.lists import LargeList, ListView, PackedList
from cacheservice.node.collections.numbers import uint16_at
from cacheservice.node.collections.sets import LargeSet, PackedSet, SetView
from cacheservice.node.collections.sorted_sets import LargeSortedSet, PackedSortedSet, SortedSetView
from cacheservice.store import Entry, Packed, is_collection, pack
from cacheservice.store import value_start as value_start_of
from cacheservice.store.entry import MAX_DURATION_MS, head_of

MAX_IDS: Final = 1_000
"""Number of writes whose ids are remembered with a collection."""
ID_SECONDS: Final = 60
"""How long the request id of a write is remembered."""

_COUNT: Final = Struct("=H")
_COUNT_BYTES: Final = _COUNT.size
_DIGEST: Final = Struct("=Q")
_TIME: Final = Struct("=I")
_ID_BYTES: Final = _DIGEST.size + _TIME.size
MAX_IDS_BYTES: Final = _COUNT_BYTES + _ID_BYTES * MAX_IDS
"""Maximum size of a collection's request ids."""
NO_IDS: Final = _COUNT.pack(0)
"""Prefix of a stored collection without request ids."""


def start_of(packed: bytes, value_start: int) -> int:
    """Returns the offset of the encoded collection, after the request ids; len(packed) if it is empty."""
    if value_start == len(packed):
        return value_start
    return value_start + _COUNT_BYTES + _ID_BYTES * uint16_at(packed, value_start)


def summary_start(packed: bytes) -> int:
    """Returns the offset of the summary in a large collection's entry; 0 for any other entry."""
    if not is_collection(packed):
        return 0
    start = start_of(packed, value_start_of(packed))
    return start if is_large(packed, start) else 0


def find_id(packed: bytes, start: int, end: int, digest: int) -> int:
    """Returns the offset in [start, end) of the request id with this digest, or -1."""
    wanted = _DIGEST.pack(digest)
    place = packed.find(wanted, start, end)
    while place >= 0 and (place - start) % _ID_BYTES:
        # A false match that is not aligned with an id.
        place = packed.find(wanted, place + 1, end)
    return place


def has_rows(packed: bytes, start: int, now: int) -> bool:
    if has_expiring_fields(packed, start):
        return open_hash(packed, start, now).has_fields()
    return start < len(packed)


@mypyc_attr(acyclic=True, free_list_len=1)
class StoredCollection:
    """A key's entry as collection operations see it: the collection at `packed[start:]`, and metadata.

    The key has no collection if that slice is empty, or is a hash whose fields have all expired.
    """

    __slots__ = (
        "_ids",
        "entry_version",
        "large",
        "max_bytes",
        "now",
        "packed",
        "random",
        "start",
        "ttl_ms",
        "value_start",
        "version",
    )

    def __init__(
        self,
        packed: bytes,
        value_start: int,
        version: int,
        now: int,
        random: Random,
        ttl_ms: int = 0,
        max_bytes: int = UNLIMITED,
    ) -> None:
        """The entry's value begins at `value_start`. `now` is in ms since 1970."""
        self.packed = packed
        self.large = large_in(packed)
        """The contents, if the collection is large."""
        self.max_bytes = max_bytes
        """The most that one operation may read of a large collection."""
        self.value_start = value_start
        self.start = start_of(packed, value_start)
        self.entry_version = version
        self.version = version if has_rows(packed, self.start, now) else 0
        """0 if the key has no collection."""
        self.now = now
        self.ttl_ms = ttl_ms
        """Time until the entry expires; 0 for never."""
        self.random = random
        """Random number generator for operations that sample members."""
        self._ids = min(value_start + _COUNT_BYTES, self.start)

    def as_sorted_set(self) -> SortedSetView:
        """Returns a view of the sorted set. Each `as_` method raises WrongKind for another kind."""
        large = self.large
        return (
            PackedSortedSet(self.packed, self.start)
            if large is None
            else LargeSortedSet(large, self.max_bytes)
        )

    def as_hash(self) -> HashView:
        return open_hash(self.packed, self.start, self.now, self.max_bytes)

    def as_list(self) -> ListView:
        large = self.large
        return PackedList(self.packed, self.start) if large is None else LargeList(large, self.max_bytes)

    def as_set(self) -> SetView:
        large = self.large
        return PackedSet(self.packed, self.start) if large is None else LargeSet(large, self.max_bytes)

    def unchanged(self) -> Edit:
        """Returns an edit that keeps the contents, for a write of the entry's other fields."""
        return Edit(self.packed, [(self.start, len(self.packed))], self.large)

    def is_duplicate(self, request_id: bytes) -> bool:
        """Whether a write with this request id was applied recently, so that a retry must be skipped."""
        if not request_id:
            return False
        place = find_id(self.packed, self._ids, self.start, xxh3_64_intdigest(request_id))
        return place >= 0 and self._is_recent(place)

    def ids_with(self, request_id: bytes) -> list[Part]:
        """Returns the unexpired request ids plus `request_id`, if given, as parts of an edit; [] for none."""
        start, end = self._ids, self.start
        while start < end and not self._is_recent(start):
            start += _ID_BYTES
        new = b""
        if request_id:
            new = _DIGEST.pack(xxh3_64_intdigest(request_id)) + _TIME.pack(self.now // 1_000)
            start = max(start, end - _ID_BYTES * (MAX_IDS - 1))
        count = (end - start + len(new)) // _ID_BYTES
        return [_COUNT.pack(count), (start, end), new] if count else []

    def with_ids(self, parts: list[Part], request_id: bytes) -> list[Part]:
        """Returns the parts of the whole value: `ids_with`, then those of an edit. [] if both are empty."""
        ids = self.ids_with(request_id)
        if parts and not ids:
            ids.append(NO_IDS)
        return ids + parts

    def _is_recent(self, place: int) -> bool:
        recorded_at: int = _TIME.unpack_from(self.packed, place + _DIGEST.size)[0]
        return recorded_at > self.now // 1_000 - ID_SECONDS


def unpack_head(packed: bytes) -> Entry:
    """Returns an entry without its value. A collection's expiry is its own, regardless of its fields."""
    head = head_of(packed)
    if head.collection:
        head.expires, head.outlives_fields_ms = own_expiry(head), 0
    return head


def pack_collection(head: Entry, value: Edit, now: int, wall_ms: int) -> Packed:
    """Packs a collection's entry. `head` is as from `unpack_head`, and `value` includes the request ids.

    The entry of an emptied collection reads as a miss, and is kept until its ids expire.
    """
    header = pack(head)
    packed = value.value(header)
    start = start_of(packed, len(header))
    if start == len(packed):
        head = Entry(b"", head.version, now, now, stale_if_error_ms=ID_SECONDS * 1_000, collection=True)
    elif not expire_with_fields(head, packed, start, now, wall_ms):
        return Packed(packed)
    return Packed(value.value(pack(head)))


_NO_OWN_EXPIRY: Final = MAX_DURATION_MS
"""Value of `outlives_fields_ms` for a hash in which only fields expire."""


def expire_with_fields(entry: Entry, packed: bytes, start: int, now: int, wall_ms: int) -> bool:
    """Makes the entry of a hash expire with its last field, if that is earlier. Returns whether it did.

    `entry.expires` must be the collection's own expiry. The collection begins at `start` in `packed`.

    This way the store, replicas and snapshots need no rule for fields. A later write may add a field that
    lives longer, so the hash's own expiry must survive: the difference is kept in `outlives_fields_ms`.
    """
    entry.outlives_fields_ms = 0
    if not has_expiring_fields(packed, start):
        return False
    ttl_ms = open_hash(packed, start, wall_ms).longest_ttl_ms()
    if not ttl_ms or 0 < entry.expires <= now + ttl_ms:
        return False
    entry.outlives_fields_ms = entry.expires - now - ttl_ms if entry.expires else _NO_OWN_EXPIRY
    entry.expires = now + ttl_ms
    return True


def own_expiry(entry: Entry) -> int:
    """Returns when a collection expires regardless of its fields; 0 for never."""
    later_ms = entry.outlives_fields_ms
    return 0 if not entry.expires or later_ms == _NO_OWN_EXPIRY else entry.expires + later_ms
