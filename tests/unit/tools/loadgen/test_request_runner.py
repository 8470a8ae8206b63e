"""What is noted of operations."""

import asyncio

import pytest

from cacheservice.client import Client
from cacheservice.testing import LocalCluster
from cacheservice.tools.loadgen.loops import SystemPacingClock
from cacheservice.tools.loadgen.report import Interval
from cacheservice.tools.loadgen.worker import RequestRunner
from tests.unit.server.serving import address_of


async def test_a_failure_and_its_latency_are_in_the_same_interval() -> None:
    clock = SystemPacingClock()
    async with Client("127.0.0.1:1") as client:
        runner = RequestRunner(client, clock, 0)
        intervals = [runner.interval]
        # An empty key, which the client refuses.
        operation = asyncio.create_task(runner.perform(("get", [""], 0, 0.0), clock.now()))
        while not operation.done():
            await asyncio.sleep(0)
            runner.interval = Interval()
            intervals.append(runner.interval)
    clock.close()
    noted = [(each.failed["get"], sum(each.latencies["get"].values())) for each in intervals]
    assert sorted(noted)[-1] == (1, 1)
    assert sum(failed for failed, _ in noted) == sum(latencies for _, latencies in noted) == 1


@pytest.mark.parametrize(("invalidates", "distinct"), [(True, 3), (False, 1)])
async def test_a_changed_row_is_loaded_again_only_if_it_is_invalidated(
    invalidates: bool, distinct: int
) -> None:
    """That is the difference between `demo` and `demo --forget`."""
    clock, cached = SystemPacingClock(), set()
    async with LocalCluster(1) as cluster, Client(address_of(cluster.servers["n1"]), timeout=20) as client:
        runner = RequestRunner(client, clock, 10, get_or_load=True, updates=1, invalidates=invalidates)
        for _ in range(3):
            await runner.perform(("get", ["row"], 10, 0.0), clock.now())
            cached.add(await client.get("row"))
    clock.close()
    assert len(cached) == runner.interval.loads == distinct
