"""When a load renews its lease."""

from __future__ import annotations

import asyncio

import pytest

from cacheservice.client.loading.load import Load


@pytest.mark.parametrize(
    ("lease_seconds", "expected"),
    [(10, [0.25, 0.5, 1, 2, 4, 6.5]), (0.5, [step / 8 for step in range(1, 7)])],
)
async def test_renewals_spare_fast_loads_and_come_twice_within_a_short_lease(
    monkeypatch: pytest.MonkeyPatch, lease_seconds: float, expected: list[float]
) -> None:
    load = Load("a", b"token", None, asyncio.Future(), lambda *_: None, lease_seconds)
    renewals = []
    for step in range(64):
        monkeypatch.setattr(Load, "seconds", lambda _, age=step / 8: age)
        if load.take_renewal():
            renewals.append(step / 8)
    assert renewals[:6] == expected
