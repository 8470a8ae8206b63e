"""When a load renews its lease."""

from __future__ import annotations

import pytest

from cacheservice.client.batching.batch import LeasedRead
from cacheservice.client.loading.load import Flight


@pytest.mark.parametrize(
    ("lease_seconds", "expected"),
    [(10, [0.25, 0.5, 1, 1.625, 2.25, 2.875]), (0.5, [step / 8 for step in range(1, 7)])],
)
async def test_renewals_spare_fast_loads_and_come_twice_within_a_short_lease(
    monkeypatch: pytest.MonkeyPatch, lease_seconds: float, expected: list[float]
) -> None:
    monkeypatch.setattr("cacheservice.client.loading.load.real_time", lambda: 0.0)
    flight = Flight("a", LeasedRead(None, False, b"token", lease_ms=int(lease_seconds * 1_000)), None)
    renewals = [step / 8 for step in range(64) if flight.take_renewal(step / 8)]
    assert renewals[:6] == expected
