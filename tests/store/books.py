"""Checks the bookkeeping of a store: its segments, sizes and indexes."""

from __future__ import annotations

from collections.abc import Iterator

from cacheservice.store import Store, tags_of
from cacheservice.store.entry import dead_at
from cacheservice.store.segment import HASH_BITS, Segment

SMALL_SEGMENT = 4


def places(store: Store) -> Iterator[tuple[int, Segment]]:
    """Each segment, with the first position that it is responsible for."""
    position = 0
    while position < 1 << HASH_BITS:
        segment = store._segments[position >> store._shift]
        yield position, segment
        position += 1 << HASH_BITS - segment.depth


def check_books(store: Store) -> None:
    """Everything that is counted is what it would be if it were counted now."""
    assert len(store._segments) == 1 << HASH_BITS - store._shift
    total = entries = 0
    for first, segment in places(store):
        span = 1 << HASH_BITS - segment.depth
        indexes = range(first >> store._shift, first + span >> store._shift)
        assert all(store._segments[index] is segment for index in indexes)
        held = dict(segment.policy.items())
        assert all(first <= hash(key) % (1 << HASH_BITS) < first + span for key in held)
        assert segment.count == len(segment.policy) == len(held)
        assert segment.bytes == sum(store._cost(key, packed) for key, packed in held.items())
        near = {key for key, packed in held.items() if dead_at(packed) < segment.expiry.horizon}
        noted = [key for bucket in segment.expiry._buckets.values() for key in bucket]
        assert len(noted) == len(near)
        assert set(noted) == near
        assert segment.expiry.limit <= segment.expiry.soonest
        assert all(packed >= segment.expiry.soonest for key, packed in held.items() if key not in near)
        for tag in segment.tags._keys:
            assert sorted(segment.tags.keys(tag)) == sorted(
                key for key, packed in held.items() if tag in tags_of(packed)
            )
        assert {tag for packed in held.values() for tag in tags_of(packed)} == set(segment.tags._keys)
        total += segment.bytes
        entries += segment.count
    assert store.bytes == total
    assert len(store) == entries == len(list(store))
