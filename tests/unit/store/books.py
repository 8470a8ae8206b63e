"""Checks the bookkeeping of a store: its segments, sizes and indexes."""

from __future__ import annotations

from collections.abc import Iterator

from cacheservice.store import Store, tags_of
from cacheservice.store.entry import dead_at
from cacheservice.store.expiry import LAST_TICK, TICK_MS
from cacheservice.store.segment import HASH_BITS, Segment
from cacheservice.store.tiers import PROTECTED_TIERS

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
    protected = dict.fromkeys(PROTECTED_TIERS, 0)
    for first, segment in places(store):
        span = 1 << HASH_BITS - segment.depth
        indexes = range(first >> store._shift, first + span >> store._shift)
        assert all(store._segments[index] is segment for index in indexes)
        held = dict(segment.items())
        assert all(first <= hash(key) % (1 << HASH_BITS) < first + span for key in held)
        assert segment.count == len(held)
        assert sorted(segment.policy.hottest_in_all_tiers()) == segment.table.slots()
        assert segment.bytes == sum(store._cost(key, packed) for key, packed in held.items())
        ticks = {key: dead_at(packed) // TICK_MS for key, packed in held.items()}
        noted = {slot: tick for slot, tick in enumerate(segment.expiry._ticks) if tick < LAST_TICK}
        assert dict(zip(segment.keys(list(noted)), noted.values(), strict=True)) == {
            key: tick for key, tick in ticks.items() if tick < LAST_TICK
        }
        assert all(tick >= segment.expiry._soonest for tick in ticks.values())
        for tag in segment.tags._slots:
            assert sorted(segment.keys(segment.tags.slots(tag))) == sorted(
                key for key, packed in held.items() if tag in tags_of(packed)
            )
        assert {tag for packed in held.values() for tag in tags_of(packed)} == set(segment.tags._slots)
        for tier in protected:
            slots = segment.policy.hottest_in(tier)
            assert len(slots) == segment.policy.count_in(tier)
            assert all(segment.policy.tier_of(slot) == tier for slot in slots)
            protected[tier] += sum(store._cost(key, packed) for key, packed in segment.items(slots))
        assert set(segment._last_uses) <= set(segment.policy.hottest())
        total += segment.bytes
        entries += segment.count
    assert store.bytes == total
    assert store._protected_count == sum(segment.policy.protected for _, segment in places(store))
    assert protected == {tier: store.protected.of(tier) for tier in protected}
    assert len(store) == entries == len(list(store))


def maintain(store: Store, now: int) -> int:
    """Runs it dry; tells how many slices that took."""
    slices = 0
    while store.maintain(now):
        slices += 1
    return slices
