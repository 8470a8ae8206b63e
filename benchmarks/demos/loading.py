"""What callers and the database see when loads fail, hang, are invalidated or cannot be cached.

    python -m benchmarks loading [PART OF A SCENARIO'S NAME ...]

Each scenario runs without a cache, with GET and SET on Valkey, and with `get_or_load` on three nodes with
their default settings. All three run at the same time, each with a simulated database of its own. That has
8 cores, and is half as efficient at 200 queries. The callers are tasks, spread over 32 clients.
"""

# ruff: noqa: ARG002

from __future__ import annotations

import asyncio
import logging
import math
import random
import sys
import time
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import dataclass

from redis.asyncio import BlockingConnectionPool, Redis

from benchmarks.harness import servers
from cacheservice import Client
from cacheservice.errors import CacheServiceError

CORES = 8
CLIENTS = 32
TROUBLE = (5, 25)
"""The seconds between which the database is down or slow."""
PATIENCE_SECONDS = 40
"""Time after the last call at which those that have not ended count as waiting for ever."""


@dataclass(frozen=True)
class Scenario:
    name: str
    work: float = 0.3
    """Seconds that a query takes on an idle database, give or take 20 %."""
    burst: int = 0
    """Number of calls in the first 0.1 s."""
    rate: float = 0
    """Further calls per second, at random times."""
    seconds: float = 15
    keys: int = 1
    """A single key is missing at first. Several expire at random times."""
    ttl: float = 600
    timeout: float = 5
    """The database's statement timeout."""
    result: str = "value"
    """Or "error", or "uncacheable"."""
    first: str = ""
    """The result of the first query, which may also be "hang"."""
    trouble: str = ""
    """Whether the database is "down" for a while, or 30 times as "slow"."""
    changes: float = 0
    """Invalidations per second."""
    by_tag: bool = True
    has_lock_cycle: bool = False
    """Whether the first call's query waits until the second call has ended."""


SITE = {"keys": 20, "ttl": 10, "rate": 100, "seconds": 60}  # Four times what the database bears alone.
SCENARIOS = [
    Scenario("hot key expires", burst=500),
    Scenario("hot 404", work=0.01, rate=200, result="error"),
    Scenario("one failure", burst=500, first="error"),
    Scenario("database down", trouble="down", **SITE),
    Scenario("database overloaded", trouble="slow", **SITE),
    Scenario("busy tag", rate=40, changes=10),
    Scenario("busy key", rate=100, changes=50, by_tag=False),
    Scenario("uncacheable", rate=15, result="uncacheable"),
    Scenario("30 s loader", work=30, burst=500, timeout=38),
    Scenario("hung loader", rate=15, first="hang"),
    Scenario("lock cycle", work=0.01, burst=2, has_lock_cycle=True),
]


class QueryFailed(Exception):
    """Its argument is the number of the call whose query has failed."""


class Database:
    """Shares its cores among the running queries. A row's value is the number of its changes."""

    def __init__(self, scenario: Scenario) -> None:
        self.row = self.queries = self.peak = 0
        self.began = time.monotonic()
        self.unlocked = asyncio.Event()
        self._scenario = scenario
        self._random = random.Random(1)
        self._work_left: dict[asyncio.Event, float] = {}

    def _has(self, trouble: str) -> bool:
        return self._scenario.trouble == trouble and TROUBLE[0] <= time.monotonic() - self.began < TROUBLE[1]

    async def run(self) -> None:
        while True:
            before = time.monotonic()
            await asyncio.sleep(min(0.02, self._scenario.work / 5))
            running = max(CORES, len(self._work_left))
            speed = CORES / running / (1 + (running - CORES) / 200) / (30 if self._has("slow") else 1)
            progress = (time.monotonic() - before) * speed
            for done in self._work_left:
                self._work_left[done] -= progress
                if self._work_left[done] <= 0:
                    done.set()

    async def query(self, call: int) -> bytes:
        scenario, row, done = self._scenario, self.row, asyncio.Event()
        result = scenario.result if self.queries else scenario.first or scenario.result
        self.queries += 1
        if result == "hang" or (scenario.has_lock_cycle and call == 0):
            await self.unlocked.wait()
        if self._has("down"):
            await asyncio.sleep(0.005)
            raise QueryFailed(call)
        self._work_left[done] = scenario.work * self._random.uniform(0.8, 1.2)
        self.peak = max(self.peak, len(self._work_left))
        try:
            async with asyncio.timeout(scenario.timeout):
                await done.wait()
        except TimeoutError:
            result = "error"
        finally:
            del self._work_left[done]
        if result == "error":
            raise QueryFailed(call)
        return b"%d" % row


class NoCache:
    name = "no cache"

    async def put(self, key: str, ttl: float) -> None:
        pass

    async def invalidate(self, key: str, by_tag: bool) -> None:
        pass

    async def read(self, key: str, call: int, database: Database, scenario: Scenario) -> bytes:
        return await database.query(call)


class GetAndSet(NoCache):
    name = "GET and SET"

    def __init__(self, valkey: Redis) -> None:
        self._valkey = valkey

    async def put(self, key: str, ttl: float) -> None:
        await self._valkey.set(key, b"0", px=math.ceil(ttl * 1_000))

    async def invalidate(self, key: str, by_tag: bool) -> None:
        await self._valkey.delete(key)

    async def read(self, key: str, call: int, database: Database, scenario: Scenario) -> bytes:
        if (value := await self._valkey.get(key)) is None:
            value = await database.query(call)
            if scenario.result != "uncacheable":
                await self._valkey.set(key, value, ex=int(scenario.ttl))
        return value


class GetOrLoad(NoCache):
    name = "get_or_load"

    def __init__(self, clients: list[Client]) -> None:
        self._clients = clients

    async def put(self, key: str, ttl: float) -> None:
        await self._clients[0].set(key, b"0", ttl)

    async def invalidate(self, key: str, by_tag: bool) -> None:
        await (self._clients[0].invalidate_tag if by_tag else self._clients[0].delete)(key)

    async def read(self, key: str, call: int, database: Database, scenario: Scenario) -> bytes:
        return await self._clients[call % CLIENTS].get_or_load(
            key,
            lambda _: database.query(call),
            ttl=scenario.ttl,
            tags=[key],
            cache_if=lambda _: scenario.result != "uncacheable",
        )


class Run:
    """One scenario with one cache."""

    def __init__(self, scenario: Scenario, cache: NoCache) -> None:
        self._scenario, self._cache, self._random = scenario, cache, random.Random(1)
        self._database = Database(scenario)
        self._keys = [f"{scenario.name}:{number}" for number in range(scenario.keys)]
        self._times = [0.1 * number / scenario.burst for number in range(scenario.burst)]
        self._times += sorted(
            self._random.uniform(0, scenario.seconds) for _ in range(int(scenario.rate * scenario.seconds))
        )
        self._waits = [math.inf] * len(self._times)
        self._outcomes: Counter[str] = Counter()
        self._invalidated = 0
        self._troubled_until = TROUBLE[1]

    async def measure(self) -> None:
        scenario, database, calls = self._scenario, self._database, []
        for key in self._keys if scenario.keys > 1 else ():
            await self._cache.put(key, self._random.uniform(0.1, scenario.ttl))
        database.began = time.monotonic()
        async with asyncio.TaskGroup() as tasks:
            others = [tasks.create_task(database.run()), tasks.create_task(self._change())]
            for number, due in enumerate(self._times):
                if (pause := database.began + due - time.monotonic()) > 0:
                    await asyncio.sleep(pause)
                calls.append(tasks.create_task(self._call(number, self._random.choice(self._keys))))
            await asyncio.wait(calls[scenario.first == "hang" :], timeout=PATIENCE_SECONDS)
            for task in (*others, *calls):
                task.cancel()

    async def _change(self) -> None:
        chance = random.Random(2)
        while self._scenario.changes:
            await asyncio.sleep(chance.expovariate(self._scenario.changes))
            self._database.row += 1
            await self._cache.invalidate(self._keys[0], self._scenario.by_tag)
            self._invalidated = self._database.row

    async def _call(self, number: int, key: str) -> None:
        least, database = self._invalidated, self._database
        try:
            outcome = (
                "old"
                if int(await self._cache.read(key, number, database, self._scenario)) < least
                else "value"
            )
        except (QueryFailed, CacheServiceError) as error:
            outcome = "own" if error.args == (number,) else "foreign"
        self._outcomes[outcome] += 1
        self._waits[number] = time.monotonic() - database.began - self._times[number]
        if outcome != "value" or self._waits[number] > 2:
            self._troubled_until = max(self._troubled_until, self._times[number])
        if self._scenario.has_lock_cycle and number == 1:
            database.unlocked.set()

    def __str__(self) -> str:
        p99, database = sorted(self._waits)[len(self._waits) * 99 // 100], self._database
        counts = (
            *(self._outcomes[each] for each in ("own", "foreign", "old")),
            database.peak,
            database.queries,
        )
        text = f"  {self._cache.name:20}{p99:8.2f}" + "".join(f"{count:9}" for count in counts)
        if not self._scenario.trouble:
            return text
        is_late = self._troubled_until > self._scenario.seconds - 2
        return text + (
            "  does not recover" if is_late else f"  recovers in {self._troubled_until - TROUBLE[1]:.0f} s"
        )


async def compare(addresses: list[str], valkey_address: str, scenarios: list[Scenario]) -> None:
    async with AsyncExitStack() as stack:
        pool = BlockingConnectionPool.from_url(f"redis://{valkey_address}", max_connections=CLIENTS)
        valkey = await stack.enter_async_context(Redis.from_pool(pool))
        clients = [await stack.enter_async_context(Client(addresses)) for _ in range(CLIENTS)]
        await asyncio.gather(*(valkey.ping() for _ in clients))
        for client in clients * 2:
            await client.get_many(list("connected"))
        print("p99: seconds per call. own: errors of a caller's own query. foreign: other errors.")
        print(
            "old: values from before an invalidation that preceded the call. peak: the most queries at once."
        )
        for scenario in scenarios:
            runs = [Run(scenario, cache) for cache in (NoCache(), GetAndSet(valkey), GetOrLoad(clients))]
            await asyncio.gather(*(run.measure() for run in runs))
            print(
                f"\n{scenario.name:22}     p99      own  foreign      old     peak  queries",
                *runs,
                sep="\n",
                flush=True,
            )


def main() -> None:
    scenarios = [each for each in SCENARIOS if any(part in each.name for part in sys.argv[1:] or [""])]
    if not scenarios:
        sys.exit(f"{__doc__}\nScenarios: {', '.join(each.name for each in SCENARIOS)}")
    logging.basicConfig()
    # Failed early refreshes are expected. Warnings of an unreachable cache still show.
    logging.getLogger("cacheservice.client.loading.read_through").setLevel(logging.ERROR)
    with servers.cacheservice(3) as addresses, servers.redis(name="valkey-server") as valkey:
        asyncio.run(compare(addresses, valkey, scenarios))


if __name__ == "__main__":
    main()
