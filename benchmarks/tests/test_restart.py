"""The demonstration of a restart of all nodes, made small: users have their values, the origin survives."""

from itertools import accumulate, dropwhile
from pathlib import Path
from statistics import median

import pytest

from benchmarks.demos.restart_readers import WINDOW_SECONDS
from benchmarks.demos.restart_run import RESTARTS, Recovery, Restart, SteadyLoad, run

LOAD = SteadyLoad(rate=1_000.0, keys=300, before=6.0, after=40.0)


@pytest.mark.soak
@pytest.mark.parametrize("restart", RESTARTS[1:], ids=lambda restart: restart.name)
async def test_a_cluster_that_was_killed_does_not_flood_its_origin(restart: Restart, tmp_path: Path) -> None:
    seen = await run(restart, LOAD, tmp_path)

    # While a process pauses, nothing is answered. Then reads fail, and queries come all at once.
    before = round(LOAD.before / WINDOW_SECONDS)
    assert sum(seen.misses[:before]) < sum(seen.hits[:before]) / 100
    assert median(seen.ratios[-round(10 / WINDOW_SECONDS) :]) > 0.99
    so_far = dropwhile(lambda queries: not queries, accumulate(seen.queries_by_second))
    for seconds, queries in enumerate(so_far, 1):
        assert queries <= 1.5 * LOAD.capacity * seconds
    assert (len(seen.queries) < LOAD.keys / 4) is restart.has_snapshots


def test_the_recovery_time_includes_the_outage() -> None:
    hits, failed = [9, 0, 0, 9, 9], [0, 9, 9, 0, 0]
    times = [(window - 0.5) * WINDOW_SECONDS for window in range(5)]
    seen = Recovery(3 * WINDOW_SECONDS, times, hits, [0] * 5, failed, [])
    assert seen.recovered == 2 * WINDOW_SECONDS
