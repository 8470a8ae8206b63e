"""Races updates with loads from a PostgreSQL standby, while the follower, a node and the database are killed.

Each row is updated once, so that no later update hides a stale entry. It is loaded around its commit, and
checked as soon as its window has ended. Loaders never ask the primary. A tenth as many rows go through the
same faults in a namespace without settle_seconds. Fails unless only this control has stale entries.
"""

import argparse
import asyncio
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from cacheservice import Client
from cacheservice.testing import ProcessCluster
from cacheservice.testing.follower import FollowerProcess
from cacheservice.testing.postgres import Postgres
from tests.faults.checks.fresh_database import NEW, OLD, Database, create_tables, publish

LAG_SECONDS = 1.0
DOWN_SECONDS = 1.0
SETTLE_SECONDS = 5.0
"""Covers the standby's delay, and the primary's downtime and recovery, during which the lag grows."""
GRACE_SECONDS = 0.25
"""A probe may be invalidated slightly before the other rows of its round."""
ROWS_PER_ROUND = {"settled": 100, "control": 10, "probe": 1}
"""By table. The probe is updated last, and shows when the follower and the standby have got that far."""

Outage = tuple[Callable[[], object], Callable[[], object]]
"""How to kill a process, and how to start it again."""


class Race:
    def __init__(self, cache: Client, primary: Database, standby: Database) -> None:
        self.counts: dict[str, Counter[str]] = defaultdict(Counter)
        self.longest_lag = self.longest_invalidation = 0.0
        self._cache = cache
        self._primary = primary
        self._standby = standby
        self._random = Random(0)

    async def run(self, rounds: int, rate: float, outages: Mapping[str, Outage]) -> None:
        due = {rounds * part // (len(outages) + 1): name for part, name in enumerate(outages, 1)}
        async with asyncio.TaskGroup() as tasks:
            for number in range(rounds):
                if name := due.get(number):
                    print(f"killing {name}")
                    tasks.create_task(asyncio.to_thread(interrupt, *outages[name]))
                tasks.create_task(self._round(number))
                await asyncio.sleep(ROWS_PER_ROUND["settled"] / rate)

    async def _round(self, number: int) -> None:
        *keys, probe = (
            f"{table}:{number * size + row}" for table, size in ROWS_PER_ROUND.items() for row in range(size)
        )
        await self._cache.set(probe, OLD)
        # One half races with the commit and its invalidation, and the other with the standby.
        await asyncio.gather(self._primary.update([*keys, probe]), self._load(keys[::2], 0.05))
        await asyncio.gather(self._window(probe), self._load(keys[1::2], 1.5 * LAG_SECONDS))
        found = await self._cache.get_many(keys)
        for key in keys:
            self._count(key, "updates", True)
            self._count(key, "stale after the window", found.get(key) == OLD)

    async def _load(self, keys: list[str], within: float) -> None:
        async def load(missing: list[str]) -> dict[str, bytes]:
            rows = await self._standby.read(missing)
            if self._random.random() < 0.05:  # Some loads outlast the window.
                await asyncio.sleep(SETTLE_SECONDS)
            return rows

        await asyncio.sleep(self._random.uniform(0, within))
        loaded = await self._cache.get_or_load_many(keys, load, ttl=3_600)
        cached = await self._cache.get_many(keys)
        for key in keys:
            self._count(key, "old rows loaded", loaded[key] == OLD)
            self._count(key, "  and cached", cached.get(key) == OLD)

    async def _window(self, probe: str) -> None:
        """Waits for the end of the last window that can have opened while the standby had the old rows."""
        committed = time.monotonic()
        async with asyncio.timeout(120):
            await asyncio.gather(self._replay(probe, committed), self._invalidation(probe, committed))
        await asyncio.sleep(SETTLE_SECONDS + GRACE_SECONDS)

    async def _replay(self, probe: str, committed: float) -> None:
        await asyncio.sleep(LAG_SECONDS)
        while await self._standby.read([probe]) != {probe: NEW}:
            await asyncio.sleep(0.1)
        self.longest_lag = max(self.longest_lag, time.monotonic() - committed)

    async def _invalidation(self, probe: str, committed: float) -> None:
        while await self._cache.get(probe):
            await asyncio.sleep(0.1)
        self.longest_invalidation = max(self.longest_invalidation, time.monotonic() - committed)

    def _count(self, key: str, what: str, applies: bool) -> None:
        self.counts[key.partition(":")[0]][what] += applies


def interrupt(kill: Callable[[], object], start: Callable[[], object]) -> None:
    kill()
    time.sleep(DOWN_SECONDS)
    start()


def database_outage(primary: Postgres, standby: Postgres) -> Outage:
    """The primary dies with commits that the standby lacks, so that the lag grows until it is back."""

    def stream_from(url: str) -> None:
        standby.sql("ALTER SYSTEM SET primary_conninfo = %s", url)
        standby.sql("SELECT pg_reload_conf()")

    def kill() -> None:
        stream_from("")
        time.sleep(0.5)
        primary.kill()

    def start() -> None:
        primary.start()
        stream_from(primary.url)

    return kill, start


async def measure(rounds: int, rate: float, stack: ExitStack) -> Race:
    primary = stack.enter_context(Postgres())
    create_tables(primary, {table: rounds * size for table, size in ROWS_PER_ROUND.items()})
    mapping = publish(primary, list(ROWS_PER_ROUND), Path(stack.enter_context(TemporaryDirectory())))
    standby = stack.enter_context(primary.standby(LAG_SECONDS))
    cluster = stack.enter_context(
        ProcessCluster(3, namespaces={"settled": {"settle_seconds": SETTLE_SECONDS}})
    )
    # A repetition would hide a lost race.
    follow = partial(FollowerProcess, primary.url, mapping, cluster["n1"].address, "--repeat-after=0")
    follower = stack.enter_context(follow())
    follower.wait_ready()
    outages: dict[str, Outage] = {
        "the follower": (follower.kill, lambda: stack.enter_context(follow()).wait_ready()),
        "a node": (cluster["n2"].kill, cluster["n2"].restart),
        "the database": database_outage(primary, standby),
    }
    await asyncio.sleep(SETTLE_SECONDS)  # On new nodes, every load is provisional.
    async with Client(cluster.addresses, timeout=30) as cache:
        race = Race(cache, Database(primary), Database(standby))
        await race.run(rounds, rate, outages)
    return race


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--updates", type=int, default=100_000, help="rows to update, at least 1,000")
    parser.add_argument("--rate", type=float, default=1_000, help="updates a second")
    options = parser.parse_args()
    if options.updates < 1_000 or options.rate <= 0:
        parser.error("--updates must be at least 1,000, and --rate above 0")
    try:
        with ExitStack() as stack:
            race = asyncio.run(measure(options.updates // ROWS_PER_ROUND["settled"], options.rate, stack))
    except FileNotFoundError as error:
        sys.exit(str(error))
    for name, counts in race.counts.items():
        print(f"{name}:", ", ".join(f"{row} {count:,}" for row, count in counts.items()))
    print(f"\nlongest lag of the standby: {race.longest_lag:.1f} s (settle_seconds is {SETTLE_SECONDS:g})")
    print(f"longest time from commit to invalidation: {race.longest_invalidation:.1f} s")
    if [name for name, each in race.counts.items() if each["stale after the window"]] != ["control"]:
        sys.exit("expected stale entries in the control, and only there")


if __name__ == "__main__":
    main()
