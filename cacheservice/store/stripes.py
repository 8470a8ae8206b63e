"""Lists entries a few at a time, from a cursor of 22 bits for each store, without hashing or sorting keys.

The listing goes through the hashes range by range, and through each range in 32 stripes. A stripe has the
keys of the range whose hashes end in the same five bits. These bits also choose a key's bucket, so a table
finds a stripe directly. A range is that of one segment when its first stripe is listed. The cursor keeps the
range until its last stripe, even if the segment is split or merged meanwhile.

From the highest bits down, a cursor has the number of the store, a place among the hashes (17 bits), and the
stripe (5 bits). For stripe 0, the place is the range's start. Otherwise it is the range's middle, which also
tells the width: the lowest set bit of the middle is half of it.
"""

from typing import Final

from mypy_extensions import i64

from cacheservice.store.bounds import TAG_LOOKUPS_PER_STEP
from cacheservice.store.segment import HASH_BITS
from cacheservice.store.store import Store

_STRIPES: Final = 32
_PLACES: Final = 1 << 17
_HASH_BITS: Final = 26
"""Leading bits of a hash that are used here. No segment is that deep."""
_HASHES: Final = 1 << _HASH_BITS
_PLACE_WIDTH: Final = _HASHES // _PLACES
_MAX_SEGMENTS: Final = 4
"""Number of segments into which a range may be split before it is begun again, in narrower ranges."""
STEP_ENTRIES: Final = 32
"""Number of entries for one step, unless the caller does little with each."""


def next_stripes(
    stores: list[Store], prefix: str, cursor: int, only: Store | None = None, enough: int = STEP_ENTRIES
) -> tuple[int, list[tuple[str, bytes]]]:
    """Returns the next cursor, and some keys with the prefix and their entries, including dead ones.

    The first cursor is 0, and 0 follows the last. A call looks at about one segment at most. An entry that
    exists all the time comes once, or again if the store has grown eightfold between two calls. `only` is
    the store that has all keys with the prefix, if that is known; the others are then skipped. A call
    begins no further stripe once it has found `enough` entries.
    """
    number, stripe = cursor // (_PLACES * _STRIPES), cursor % _STRIPES
    found: list[tuple[str, bytes]] = []
    if number >= len(stores):
        return 0, found
    store, place = stores[number], cursor // _STRIPES % _PLACES * _PLACE_WIDTH
    if only is not None and store is not only:
        wanted = stores.index(only)
        return wanted * _PLACES * _STRIPES if wanted > number else 0, found
    width = 2 * (place & -place) if stripe else 0
    start = (place - width // 2) & -2 * _PLACE_WIDTH
    fitting = max(2 * _PLACE_WIDTH, _HASHES >> store.segment_at(start, _HASH_BITS).depth)
    if not 0 < width <= _MAX_SEGMENTS * fitting:
        stripe, width = 0, min(fitting, start & -start) if start else fitting
    encoded = prefix.encode()
    while stripe < _STRIPES and len(found) < enough:
        _add_stripe(found, store, encoded, start, start + width, stripe)
        stripe += 1
    place = number * _HASHES + start + (width if stripe == _STRIPES else width // 2)
    cursor = place // _PLACE_WIDTH * _STRIPES + stripe % _STRIPES
    return cursor % (len(stores) * _PLACES * _STRIPES), found


def next_tagged(stores: list[Store], tags: list[str], cursor: int) -> tuple[int, list[tuple[str, bytes]]]:
    """Like `next_stripes`, for the entries with any of the tags. It takes whole segments, by their index."""
    number, place = cursor // _PLACES, cursor % _PLACES * _PLACE_WIDTH
    found: list[tuple[str, bytes]] = []
    if number >= len(stores):
        return 0, found
    store, lookups = stores[number], 0
    tags = [tag for tag in tags if store.tag_filter.count(tag)]
    while tags and place < _HASHES and lookups < TAG_LOOKUPS_PER_STEP and len(found) < STEP_ENTRIES:
        segment = store.segment_at(place, _HASH_BITS)
        if slots := segment.tags.slots_with_any(tags):
            found += store.valid(segment.items(slots))
        place = (place | (max(_PLACE_WIDTH, _HASHES >> segment.depth) - 1)) + 1
        lookups += len(tags)
    cursor = number * _PLACES + (place // _PLACE_WIDTH if tags else _PLACES)
    return cursor % (len(stores) * _PLACES), found


def _add_stripe(
    found: list[tuple[str, bytes]], store: Store, prefix: bytes, start: int, end: int, stripe: int
) -> None:
    place = start
    while place < end:
        segment = store.segment_at(place, _HASH_BITS)
        width = _HASHES >> segment.depth
        items = store.valid(segment.table.items_by_hash(stripe, _STRIPES, prefix))
        found += (
            items
            if width <= end - start
            else [each for each in items if start <= _leading_bits(each[0]) < end]
        )
        place += width


def _leading_bits(key: str) -> int:
    key_hash: i64 = hash(key)
    return key_hash >> HASH_BITS - _HASH_BITS & _HASHES - 1
