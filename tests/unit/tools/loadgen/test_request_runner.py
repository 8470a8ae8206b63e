"""What is noted of operations."""

from __future__ import annotations

import asyncio

from cacheservice.client import Client
from cacheservice.tools.loadgen.loops import SystemPacingClock
from cacheservice.tools.loadgen.report import Interval
from cacheservice.tools.loadgen.worker import RequestRunner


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
