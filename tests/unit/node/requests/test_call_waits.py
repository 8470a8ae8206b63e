"""How the time of a call is divided, in virtual time."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.telemetry.latency import EVENT_LOOP, LOAD, OWNERS, QUEUE, REASONS, REPLICAS, CallWaits


class Watch:
    now = 100.0

    def __call__(self) -> float:
        return self.now


def test_a_call_that_waits_for_nothing_spends_its_time_here() -> None:
    spent = CallWaits(Watch()).breakdown(0.5, 2.5)
    assert dict(zip(REASONS, spent, strict=True)) == {
        "queue": 0.5,
        "load": 0,
        "owners": 0,
        "replicas": 0,
        "disk": 0,
        "near caches": 0,
        "event loop": 2,
    }


@given(
    st.lists(
        st.tuples(st.sampled_from((LOAD, OWNERS, REPLICAS)), st.integers(0, 5), st.integers(1, 9)), max_size=6
    )
)
def test_each_moment_counts_once_for_the_first_of_the_reasons(waits: list[tuple[int, int, int]]) -> None:
    """`waits` are reasons with the times at which they begin, and how long they last, perhaps to the end."""
    watch = Watch()
    call = CallWaits(watch)
    expected = [0.0] * len(REASONS)
    expected[QUEUE] = 3
    for moment in range(12):
        for reason, begins, lasts in waits:
            if moment == begins:
                call.begin(reason)
            if moment == begins + lasts:
                call.end(reason)
        present = [reason for reason, begins, lasts in waits if begins <= moment < begins + lasts]
        expected[min(present, default=EVENT_LOOP)] += 1
        watch.now += 1
    assert call.breakdown(3, 15) == pytest.approx(expected)
