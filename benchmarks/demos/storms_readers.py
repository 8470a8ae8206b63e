"""The process with the users of one trial of benchmarks.demos.storms. Its argument is Options as JSON.

Requests are due whether or not earlier ones have ended, and their deadlines count from then.
"""

import asyncio
import json
import logging
import sys
import time
from collections import defaultdict
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field, replace
from itertools import count
from random import Random

import uvloop

from benchmarks.demos.storms_applications import (
    JOB_THREADS,
    VALUE,
    ErrorPage,
    Request,
    SimulatedDatabase,
    Site,
    Tasks,
    Threads,
)
from benchmarks.demos.storms_scenarios import Scenario
from cacheservice.errors import CacheServiceError

HANG_UP_SECONDS = 0.6
PAGE = 10**9
"""The key of the cached page."""
Calls = list[tuple[float, float, bool]]
"""When each was due, how long it took, and whether it failed."""


@dataclass(frozen=True)
class Options:
    scenario: dict
    addresses: list[str]
    """Of the site if the scenario has one, or else of the cache."""
    namespaces: list[str]
    seed: int


@dataclass
class Seen:
    reads: Calls = field(default_factory=list)
    others: Calls = field(default_factory=list)
    pages: Calls = field(default_factory=list)
    loads: list[float] = field(default_factory=list)
    """When each began in the simulated database."""
    lags: list[float] = field(default_factory=list)
    """How late each request began."""
    has_lost_nodes: bool = False
    """Whether a client in this process has found that no node responds."""
    starved: float = 0
    """The most that a process of the cache has waited for a core in one second."""
    suggested: int = 0
    """The limit that the nodes suggest at the end."""


class Users:
    def __init__(self, options: Options) -> None:
        self._options, self._seen, self._zero = options, Seen(), 0.0
        self._scenario = scenario = Scenario(**options.scenario)
        weights = [weight for weight, _, _ in scenario.loaders]
        self._loaders = Random(1).choices(scenario.loaders, weights, k=scenario.keys)
        self._new_keys = count(scenario.keys)
        self._database, self._tasks = SimulatedDatabase(scenario), asyncio.TaskGroup()
        kind = Site if scenario.site else Threads if scenario.threads else Tasks
        self._application = kind(scenario, options.addresses)

    async def run(self) -> Seen:
        async with AsyncExitStack() as stack, self._tasks:
            await self._application.open(stack)
            print("ready", flush=True)
            self._zero = float(await asyncio.to_thread(sys.stdin.readline))
            logging.getLogger("cacheservice").addHandler(logging.NullHandler())
            logging.getLogger("cacheservice.client.loading.circuit_breaker").addFilter(self._note_outage)
            await self._fill()
            self._tasks.create_task(self._arrive())
            await self._read_new_keys()
        return self._seen

    def _note_outage(self, _: logging.LogRecord) -> None:
        self._seen.has_lost_nodes |= self._now() >= 0

    def _now(self) -> float:
        return time.monotonic() - self._zero

    def _name(self, key: int) -> str:
        return f"{self._options.namespaces[key % self._scenario.namespaces]}:{key}"

    async def _fill(self) -> None:
        """Stores the entries that a service has after a long time."""
        scenario, draw, by_ttl = self._scenario, Random(2), defaultdict(list, {3_600: [self._name(PAGE)]})
        for key in range(-scenario.keys * scenario.is_nested, scenario.keys):
            ttl = round(draw.uniform(-scenario.keys / scenario.rate, scenario.ttl))
            if ttl > 0 and scenario.trouble != "empty":
                by_ttl[ttl].append(self._name(key))
        for ttl, keys in by_ttl.items():
            await self._application.write(keys, ttl + max(0, round(-scenario.warm_up - self._now())))

    async def _arrive(self) -> None:
        """Makes the same requests on every side."""
        scenario, seen, draw = self._scenario, self._seen, Random(self._options.seed)
        due, rates = -scenario.warm_up, (scenario.rate, scenario.other_rate, scenario.page_rate)
        while (
            due := due + draw.expovariate(sum(rates) * (5 if scenario.has("rush", due) else 1))
        ) < scenario.seconds:
            kinds = (draw.randrange(scenario.keys), seen.reads), (None, seen.others), (PAGE, seen.pages)
            [(key, calls)] = draw.choices(kinds, rates)
            if due < 0 and scenario.trouble == "empty":
                key = PAGE
            request = self._request(draw.randrange(scenario.clients), key, draw.uniform(0.7, 1.3))
            patience = HANG_UP_SECONDS if draw.random() < scenario.leavers else scenario.deadline
            if due > self._now():
                await asyncio.sleep(max(0.001, due - self._now()))
            counts = due >= 0 and not self._is_of_partner(key)
            self._tasks.create_task(self._call(request, due, patience, calls if counts else []))

    async def _read_new_keys(self) -> None:
        """Makes the troubles that consist of further reads. Those of a job are not counted."""
        scenario, start = self._scenario, self._tasks.create_task

        def new(number: int = 0) -> Request:
            return self._request(number % scenario.clients, next(self._new_keys), 1)

        async def crawl() -> None:
            while self._now() < scenario.lasts:
                await self._call(replace(new(), is_of_job=True), self._now(), 60, [])
                await asyncio.sleep(0.2)

        await asyncio.sleep(-self._now())
        if scenario.trouble == "job":
            for _ in range(500):
                start(self._call(new(), 0, HANG_UP_SECONDS, []))
        elif scenario.trouble == "crawl":
            for _ in range(JOB_THREADS):
                start(crawl())
        elif scenario.trouble == "bursts":
            for due in range(0, int(scenario.lasts), 10):
                await asyncio.sleep(due - self._now())
                for number in range(40):
                    start(self._call(new(number), due, scenario.deadline, self._seen.reads))

    def _is_of_partner(self, key: int | None) -> bool:
        """Ten of eleven keys are. Only the reads of the others are counted."""
        return self._scenario.trouble == "partner" and key is not None and key % 11 > 0

    def _hangs(self, key: int, now: float) -> bool:
        troubles = {"hangs": True, "shard": key % 2, "partner": self._is_of_partner(key)}
        return any(is_hit and self._scenario.has(name, now) for name, is_hit in troubles.items())

    def _request(self, client: int, key: int | None, noise: float) -> Request:
        scenario = self._scenario
        _, work, waiting = (0, scenario.other_work, 0) if key is None else self._loaders[key % scenario.keys]

        async def query(client: int) -> bytes:
            await self._database.query(
                client, work * noise * (10 if scenario.has("slow", self._now()) else 1)
            )
            return VALUE

        async def load(client: int) -> bytes:
            if scenario.is_nested and key >= 0:
                await self._application.serve(self._request(client, -1 - key, noise))
            self._seen.loads.append(now := self._now())
            async with asyncio.timeout(scenario.load_timeout):
                if self._hangs(key, now):
                    await asyncio.Event().wait()
                await query(client)
                await asyncio.sleep((waiting + 1.2 * scenario.has("far", now)) * noise)
            return VALUE

        if key is None:
            return Request(client, "", work * noise, query)
        return Request(client, self._name(key), work * noise, load)

    async def _call(self, request: Request, due: float, patience: float, calls: Calls) -> None:
        has_failed = True
        if due > 0:
            self._seen.lags.append(self._now() - due)
        with suppress(TimeoutError, CacheServiceError, ErrorPage):
            async with asyncio.timeout(due + patience - self._now()):
                await self._application.serve(request)
            has_failed = False
        calls.append((due, self._now() - due, has_failed))


if __name__ == "__main__":
    # With PYTHONUNBUFFERED, sys.stdout drops the rest of a partial write.
    with open(sys.stdout.fileno(), "w", closefd=False) as output:
        json.dump(vars(uvloop.run(Users(Options(**json.loads(sys.argv[1]))).run())), output)
