import asyncio
import gc
from time import thread_time_ns

from cacheservice.server.telemetry.garbage import JOB, GarbageCollections
from cacheservice.util.scheduler import Scheduler


async def test_collections_of_any_thread_are_recorded_by_the_loop_until_the_end() -> None:
    scheduler = Scheduler(thread_time_ns)
    collections = GarbageCollections(scheduler)
    gc.disable()
    try:
        gc.collect(0)
        assert JOB not in scheduler.stats, "the interrupted code may be reading the statistics"
        await asyncio.to_thread(gc.collect, 0)
    finally:
        collections.close()
        gc.enable()
    gc.collect(0)
    await asyncio.sleep(0)
    assert scheduler.stats[JOB].steps == 2
