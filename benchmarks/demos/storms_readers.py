"""One process of the application in benchmarks.demos.storms. Its argument is Options as JSON.

Requests are due whether or not earlier ones have ended, and their deadlines count from then.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
import sys
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from queue import SimpleQueue
from random import Random

import psycopg2
import uvloop
from psycopg2.errors import QueryCanceled
from redis.asyncio import BlockingConnectionPool, Redis, RedisError

from benchmarks.demos.storms_scenarios import Scenario
from cacheservice import Client
from cacheservice.errors import CacheServiceError

QUERY = "SELECT count(*) FROM (SELECT generate_series(1, %s)) AS numbers"
VALUE = b"x" * 100
TIMEOUT_SECONDS = 1
"""Of a call to Valkey; the default of our own client."""
HANG_UP_SECONDS = 0.6


@dataclass(frozen=True)
class Options:
    scenario: dict
    addresses: list[str]
    namespace: str
    clients: list[int]
    """The scenario's clients that run in this process."""
    is_valkey: bool = False
    postgres: tuple[str, float] | None = None
    """Its URL, and the rows that QUERY counts in a second. Without it, the database is simulated."""


@dataclass
class Seen:
    reads: list[tuple[float, float, bool]] = field(default_factory=list)
    """When each was due, how long it took, and whether it failed."""
    others: list[tuple[float, float, bool]] = field(default_factory=list)
    loads: list[float] = field(default_factory=list)
    """When each began."""
    warnings: list[str] = field(default_factory=list)
    """The last part of the name of each warning's logger."""


class PostgresPool:
    """Runs queries in their order of arrival. The server cancels each at its request's deadline."""

    def __init__(self, size: int, url: str, rows_per_second: float) -> None:
        self._threads, self._idle = ThreadPoolExecutor(size), SimpleQueue()
        self._rows_per_second = rows_per_second
        for _ in range(size):
            connection = psycopg2.connect(url)
            connection.autocommit = True
            self._idle.put(connection.cursor())

    async def query(self, _client: int, work: float, deadline: float) -> None:
        await asyncio.wrap_future(self._threads.submit(self._execute, work, deadline))

    def _execute(self, work: float, deadline: float) -> None:
        cursor, rows = self._idle.get(), round(work * self._rows_per_second)
        left_ms = max(1, math.ceil(1_000 * (deadline - time.monotonic())))
        try:
            cursor.execute(f"SET LOCAL statement_timeout = %s; {QUERY}", (left_ms, rows))
        finally:
            self._idle.put(cursor)


class SimulatedDatabase:
    """Sleeps as if the running queries shared its cores."""

    def __init__(self, scenario: Scenario) -> None:
        self._pools = [asyncio.Semaphore(scenario.connections) for _ in range(scenario.clients)]
        self._cores, self._running = scenario.cores, 0

    async def query(self, client: int, work: float, _deadline: float) -> None:
        async with self._pools[client]:
            self._running += 1
            try:
                while work > 0:
                    began, slowdown = time.monotonic(), max(1, self._running / self._cores)
                    await asyncio.sleep(min(0.05, max(0.001, work * slowdown)))
                    work -= (time.monotonic() - began) / slowdown
            finally:
                self._running -= 1


class CacheAside(Redis):
    """GET, and after a miss a query and SET. If the server does not respond, only the query."""

    async def get_or_load(self, key: str, loader: Callable[[str], Awaitable[bytes]], ttl: float) -> None:
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                value = await self.get(key)
        except (TimeoutError, RedisError):
            await loader(key)
            return
        if value is None:
            value = await loader(key)
            with suppress(TimeoutError, RedisError):
                await asyncio.wait_for(self.set_many({key: value}, ttl), TIMEOUT_SECONDS)

    async def set_many(self, values: dict[str, bytes], ttl: float) -> None:
        for key, value in values.items():
            await self.set(key, value, px=round(1_000 * ttl))


def connect(options: Options, **settings: float) -> Client | CacheAside:
    if options.is_valkey:
        return CacheAside.from_pool(BlockingConnectionPool.from_url(f"redis://{options.addresses[0]}"))
    return Client(options.addresses, **settings)


class Application:
    def __init__(self, options: Options) -> None:
        self._options, self._seen, self._zero = options, Seen(), 0.0
        self._scenario = scenario = Scenario(**options.scenario)
        self._caches = {client: connect(options) for client in options.clients}
        weights = [weight for weight, _, _ in scenario.loaders]
        self._loaders = Random(1).choices(scenario.loaders, weights, k=scenario.keys)
        real = options.postgres and PostgresPool(scenario.connections, *options.postgres)
        self._database = real or SimulatedDatabase(scenario)

    async def run(self) -> Seen:
        async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
            for cache in self._caches.values():
                await stack.enter_async_context(cache)
                with suppress(CacheServiceError):  # All processes start at once, which can take long.
                    await asyncio.gather(*map(cache.get, "abcdefghijkl"))
            print("ready", flush=True)
            self._zero = float(await asyncio.to_thread(sys.stdin.readline))
            handler = logging.Handler()
            handler.emit = lambda record: self._seen.warnings.append(record.name.rpartition(".")[2])
            logging.getLogger("cacheservice").addHandler(handler)
            for client in self._caches:
                tasks.create_task(self._arrive(client, tasks))
            if self._scenario.trouble == "job":
                await asyncio.sleep(-self._now())
                for key in range(self._scenario.keys, self._scenario.keys + 500):
                    tasks.create_task(self._request(0, key, 0, HANG_UP_SECONDS, 1, []))
        return self._seen

    def _now(self) -> float:
        return time.monotonic() - self._zero

    async def _arrive(self, client: int, tasks: asyncio.TaskGroup) -> None:
        """Makes the same requests in every run."""
        scenario, draw = self._scenario, Random(f"client {client}")
        due, rate = (
            0 if scenario.trouble == "empty" else -scenario.warm_up,
            scenario.rate + scenario.other_rate,
        )
        while (due := due + draw.expovariate(rate / scenario.clients)) < scenario.seconds:
            key = draw.randrange(scenario.keys) if draw.uniform(0, rate) < scenario.rate else None
            patience = HANG_UP_SECONDS if draw.random() < scenario.leavers else scenario.deadline
            calls = [] if due < 0 else self._seen.others if key is None else self._seen.reads
            if due > self._now():
                await asyncio.sleep(max(0.001, due - self._now()))
            tasks.create_task(self._request(client, key, due, patience, draw.uniform(0.7, 1.3), calls))

    async def _request(
        self, client: int, key: int | None, due: float, patience: float, noise: float, calls: list
    ) -> None:
        scenario, deadline = self._scenario, self._zero + due + patience

        async def query(work: float) -> None:
            slowdown = 10 if scenario.has("slow", self._now()) else 1
            await self._database.query(client, work * noise * slowdown, deadline)

        async def read(key: int) -> None:
            name = f"{self._options.namespace}:{key}"
            await self._caches[client].get_or_load(name, lambda _: load(key), ttl=scenario.ttl)

        async def load(key: int) -> bytes:
            if scenario.is_nested and key >= 0:
                await read(-1 - key)
            self._seen.loads.append(now := self._now())
            if scenario.has("hangs", now) or (scenario.has("shard", now) and key % 2):
                await asyncio.Event().wait()
            _, work, waiting = self._loaders[key % scenario.keys]
            await query(work)
            await asyncio.sleep((waiting + 1.2 * scenario.has("far", now)) * noise)
            return VALUE

        has_failed = True
        with suppress(TimeoutError, QueryCanceled, CacheServiceError):
            async with asyncio.timeout(deadline - time.monotonic()):
                await (query(scenario.other_work) if key is None else read(key))
            has_failed = False
        calls.append((due, self._now() - due, has_failed))


if __name__ == "__main__":
    print(json.dumps(vars(uvloop.run(Application(Options(**json.loads(sys.argv[1]))).run()))))
