"""The table of `benchmarks sql`, and the ways to answer its query. Each answer has a process of its own."""

from __future__ import annotations

import json
import os
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import contextmanager
from hashlib import sha512
from multiprocessing import get_context
from typing import Any, NamedTuple

import redis

from benchmarks.harness.servers import cpu_seconds, peak_mib
from cacheservice import SyncClient

PREFIX = "product:"
VALUE_BYTES = 200
BATCH = 1_000
TIMEOUT_SECONDS = 30.0
COLUMNS = {
    "id": "BIGINT",
    "name": "VARCHAR",
    "category": "VARCHAR",
    "price": "DOUBLE",
    "stock": "BIGINT",
    "active": "BOOLEAN",
    "description": "VARCHAR",
}
QUERY = (
    "SELECT category, count(*), sum(stock), sum(price) FROM products"
    " WHERE active AND price > 500 GROUP BY category"
)

Rows = Sequence[Sequence[Any]]
Query = Callable[[], Rows]


def key_of(number: int) -> str:
    return f"{PREFIX}{number:08d}"


def product(number: int) -> dict[str, Any]:
    """Returns a row whose JSON has VALUE_BYTES. Prices are quarters, whose sum is exact in any order."""
    noise = sha512(b"%d" % number).hexdigest()
    price, stock, active = int(noise[:8], 16) % 4_000 / 4, int(noise[8:10], 16), number % 3 > 0
    return {
        "id": number,
        "name": noise[-16:],
        "category": f"category-{number % 50:02d}",
        "price": price,
        "stock": stock,
        "active": active,
        "description": noise[: 84 - len(f"{number}{price}{stock}{active}")],
    }


def batches(numbers: range) -> Iterator[dict[str, bytes]]:
    for first in range(0, len(numbers), BATCH):
        part = numbers[first : first + BATCH]
        batch = {key_of(number): json.dumps(product(number)).encode() for number in part}
        assert set(map(len, batch.values())) == {VALUE_BYTES}
        yield batch


def in_python(products: Iterable[Mapping[str, Any]]) -> Rows:
    """Answers QUERY without SQL."""
    groups: dict[str, list[float]] = defaultdict(lambda: [0, 0, 0.0])
    for row in products:
        if row["active"] and row["price"] > 500:
            sums = groups[row["category"]]
            sums[0] += 1
            sums[1] += row["stock"]
            sums[2] += row["price"]
    return sorted((category, *sums) for category, sums in groups.items())


def with_redis(address: str) -> Rows:
    def products(client: Any) -> Iterator[Any]:
        cursor = None
        while cursor != 0:
            cursor, keys = client.scan(cursor or 0, match=f"{PREFIX}*", count=BATCH)
            yield from map(json.loads, client.mget(keys))

    # json.loads is faster on str than on bytes.
    with redis.Redis.from_url(f"redis://{address}", decode_responses=True) as client:
        return in_python(products(client))


def with_sql(addresses: list[str], columns: Mapping[str, str] | None, prefix: str = PREFIX) -> Rows:
    with SyncClient(addresses, timeout=TIMEOUT_SECONDS) as cache:
        return cache.sql(QUERY, tables={"products": cache.table(prefix, columns=columns)}).rows()


def with_scan(addresses: list[str]) -> Rows:
    with SyncClient(addresses, timeout=TIMEOUT_SECONDS) as cache:
        return in_python(json.loads(entry.value or b"") for entry in cache.scan(PREFIX, values=True))


def load_engine(addresses: list[str]) -> None:
    """Queries one entry, because the client and PyArrow import modules on first use."""
    with_sql(addresses, COLUMNS, key_of(0))


class Run(NamedTuple):
    """What one answer cost. CPU times are in seconds."""

    seconds: float
    caller_cpu: float
    server_cpu: float
    caller_mib: float

    def __str__(self) -> str:
        return (
            f"{self.seconds:.2f} s; CPU of servers {self.server_cpu:.2f} s,"
            f" of caller {self.caller_cpu:.2f} s; caller's peak {self.caller_mib:.0f} MiB"
        )


def timed(query: Query, servers: Sequence[int], expected: Rows) -> Run:
    """Runs the query in this process. Raises AssertionError if its result is not the expected one."""
    clocks = (time.perf_counter, time.process_time, lambda: cpu_seconds(servers))
    before = [clock() for clock in clocks]
    rows = query()
    seconds, own, theirs = (clock() - then for clock, then in zip(clocks, before, strict=True))
    if sorted(map(tuple, rows)) != expected:
        raise AssertionError(f"got {rows}, expected {expected}")
    return Run(seconds, own, theirs, peak_mib(os.getpid()))


class Caller(NamedTuple):
    query: Query
    servers: Sequence[int]
    """The ids of the servers' processes."""
    prepare: Callable[[], object] = os.getpid
    """Runs in the caller's process before the clock starts."""

    @contextmanager
    def running(self, expected: Rows, policy: int = os.SCHED_OTHER) -> Iterator[Future[Run]]:
        """Starts the query in a new process, with the given scheduling policy."""
        with ProcessPoolExecutor(1, get_context("spawn"), _set_policy, (policy,)) as process:
            process.submit(self.prepare).result()
            yield process.submit(timed, self.query, self.servers, expected)

    def run(self, expected: Rows) -> Run:
        with self.running(expected) as run:
            return run.result()


def _set_policy(policy: int) -> None:
    os.sched_setscheduler(0, policy, os.sched_param(0))
