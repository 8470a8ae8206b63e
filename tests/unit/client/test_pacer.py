import pytest

from cacheservice.client.pacer import Pacer, batch_size


def test_items_are_spaced_and_idle_time_earns_no_burst() -> None:
    now = 5.0
    pacer = Pacer(10, clock=lambda: now)
    assert [pacer.reserve(count) for count in (1, 5, 1)] == pytest.approx([0, 0.1, 0.6])
    now = 8.0
    assert [pacer.reserve() for _ in range(2)] == pytest.approx([0, 0.1])


def test_without_a_rate_nothing_waits() -> None:
    pacer = Pacer(None)
    assert [pacer.reserve(1_000) for _ in range(3)] == [0, 0, 0]


@pytest.mark.parametrize(("rate", "size"), [(None, 500), (0.5, 1), (250, 25), (1e6, 500)])
def test_a_batch_has_a_tenth_of_a_second(rate: float | None, size: int) -> None:
    assert batch_size(rate, 500) == size
