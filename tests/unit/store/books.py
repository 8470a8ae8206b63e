"""Checks the bookkeeping of a store: its segments, sizes and indexes."""

from collections.abc import Iterator

from cacheservice.store import Store, tags_of
from cacheservice.store.entry import dead_at
from cacheservice.store.expiry import LAST_TICK, TICK_MS
from cacheservice.store.segment import HASH_BITS, Segment
from cacheservice.store.tiers import CACHED, LOCKS, PROTECTED_TIERS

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
    tier_bytes, counts = [0] * (LOCKS + 1), [0] * (LOCKS + 1)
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
        for slot in segment.table.slots():
            key, tier = segment.table.key(slot), segment.policy.tier_of(slot)
            belongs_in = store._tier_for(key, held[key])
            assert tier in (CACHED, belongs_in)
            tier_bytes[belongs_in] += store._cost(key, held[key])
            counts[tier] += 1
        assert all(len(segment.policy.hottest_in(t)) == segment.policy.count_in(t) for t in PROTECTED_TIERS)
        assert set(segment._last_uses) <= set(segment.policy.hottest())
        total += segment.bytes
        entries += segment.count
    assert store.bytes == total
    assert store._counts == counts
    assert all(store.tiers.of(tier) == tier_bytes[tier] for tier in PROTECTED_TIERS)
    assert len(store) == entries == len(list(store))


def maintain(store: Store, now: int) -> int:
    """Runs it dry; tells how many slices that took."""
    slices = 0
    while store.maintain(now):
        slices += 1
    return slices
