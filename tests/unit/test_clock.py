import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.clock import (
    LOGICAL_BITS,
    MAX_AHEAD_MS,
    MAX_FOLLOWED_MS,
    HybridLogicalClock,
    ManualClock,
    SystemClock,
)


@given(st.lists(st.one_of(st.integers(-5_000, 5_000), st.none()), max_size=50))
def test_versions_grow_whatever_the_wall_clock_does(jumps: list[int | None]) -> None:
    clock = ManualClock()
    versions = HybridLogicalClock(clock)
    last = 0
    for jump in jumps:
        if jump is not None:
            clock.jump_wall(jump)
        version = versions.next()
        assert version > last
        last = version


def test_versions_are_close_to_the_wall_clock() -> None:
    clock = ManualClock()
    assert HybridLogicalClock(clock).next() >> LOGICAL_BITS == clock.wall_ms()


@pytest.mark.parametrize("ahead_ms", [1, MAX_AHEAD_MS, MAX_FOLLOWED_MS, 50 * MAX_AHEAD_MS])
def test_versions_follow_those_observed_however_far_they_are_ahead(ahead_ms: int) -> None:
    clock = ManualClock()
    versions = HybridLogicalClock(clock)
    elsewhere = (clock.wall_ms() + ahead_ms) << LOGICAL_BITS
    versions.observe(elsewhere)
    assert versions.next() == elsewhere + 1
    assert (versions.next_many(2), versions.latest) == (elsewhere + 2, elsewhere + 3)
    assert versions.too_far_ahead == (ahead_ms > MAX_AHEAD_MS)


def test_the_primaries_of_successive_terms_give_different_versions_in_one_millisecond() -> None:
    clock, versions = ManualClock(), set[int]()
    for term in range(50):
        primary = HybridLogicalClock(clock)
        primary.term_began(term << 20, 0)
        first = primary.next_many(100)
        versions.update(range(first, first + 100))
    assert len(versions) == 50 * 100


def test_manual_time_does_not_go_back() -> None:
    with pytest.raises(ValueError, match="does not go back"):
        ManualClock().advance(-1)


def test_both_system_clocks_begin_alike() -> None:
    """So the entries of a snapshot need no other times in the next process."""
    clock = SystemClock()
    before, now, after = clock.wall_ms(), clock.now_ms(), clock.wall_ms()
    assert before - 60_000 <= now <= after + 60_000


def test_the_system_clocks_of_a_process_agree_although_the_wall_clock_is_set(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An import reads times to live by one, and writes them by another."""
    first = SystemClock()
    monkeypatch.setattr("cacheservice.clock.time_ns", lambda: 0)
    assert first.now_ms() <= SystemClock().now_ms() <= first.now_ms()


def test_system_clock_moves() -> None:
    clock = SystemClock()
    earlier = clock.now_ms()
    while clock.now_ms() == earlier:
        pass
    assert clock.wall_ms() > 1_600_000_000_000


def test_a_version_beyond_reason_is_refused_and_not_followed() -> None:
    clock = ManualClock()
    versions = HybridLogicalClock(clock)
    assert versions.observe((clock.wall_ms() + MAX_FOLLOWED_MS) << LOGICAL_BITS)
    latest = versions.next()
    assert not versions.observe((clock.wall_ms() + MAX_FOLLOWED_MS + 1) << LOGICAL_BITS)
    assert versions.next() == latest + 1
