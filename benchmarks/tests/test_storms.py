"""The benchmark of storms still runs."""

from __future__ import annotations

import pytest

from benchmarks.demos.storms import healthy
from benchmarks.demos.storms_scenarios import Scenario


async def test_a_healthy_service_is_measured_with_and_without_the_brake(
    capsys: pytest.CaptureFixture[str],
) -> None:
    await healthy([Scenario("tiny", "empty", seconds=0.2, warm_up=0, keys=3, deadline=60)], nodes=1)

    row = capsys.readouterr().out
    assert row.count("| 0.0 % /") == 2
    assert "| no" in row
