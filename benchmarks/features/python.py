"""Makes the calls of the Python clients and of redis-py, and checks their results."""

import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from itertools import cycle, islice
from typing import Any

import redis
import redis.asyncio

from benchmarks.features.measure import Caller
from benchmarks.features.rows import TIMEOUT_SECONDS, Row, Server
from benchmarks.harness.turns import tasks, threads
from cacheservice import Client, SyncClient
from cacheservice.client import (
    CollectionWrite,
    Incremented,
    Invalidated,
    Lookup,
    MembersWrite,
    Popped,
    Warmed,
)


def has_worked(result: Any, items: int) -> bool:
    match result:
        case MembersWrite():
            return result.added + result.changed + result.removed == items
        case Popped():
            return has_worked(result.elements, items)
        case Lookup() | Incremented():
            return has_worked(result.value, items)
        case CollectionWrite() if items > 1:
            return result.size == items
        case Warmed():
            return result.cached == items
        case Invalidated():
            return result.removed == items
        case dict():
            return has_worked(list(result.values()), items)
        case list() | set():
            found = [item[-1] if type(item) is tuple else item for item in result]
            return len(found) == items and None not in found
        case bytes() if items > 1:
            return len(result) == items
        case int() if items > 1 and result is not True:
            return result == items
    return bool(result)


def caller(callers: Callable, row: Row, client: Any, size: int) -> Caller:
    """`callers` is `threads` or `tasks`."""
    call = row.ours if isinstance(client, Client | SyncClient) else row.theirs
    make_calls = callers(row.callers, lambda client, key: call(client, key, size), client)
    clock = time.process_time if row.times_cpu else time.perf_counter

    async def run(keys: Sequence[str], calls: int) -> float:
        keys = list(islice(cycle(keys), calls))
        began = clock()
        results = await make_calls(keys)
        seconds = clock() - began
        for result in results:
            if not has_worked(result, row.items_at(size)):
                raise RuntimeError(f"a call has not done its work: it returned {result!r:.200}")
        return seconds

    return run


@asynccontextmanager
async def redis_py(row: Row, server: Server, size: int) -> AsyncIterator[Caller]:
    with redis.Redis("127.0.0.1", server.redis_port, socket_timeout=TIMEOUT_SECONDS) as client:
        yield caller(threads, row, client, size)


@asynccontextmanager
async def blocking(row: Row, server: Server, size: int) -> AsyncIterator[Caller]:
    """Each row has new clients, so that none affects the next."""
    if server.is_ours:
        with SyncClient(server.address, timeout=TIMEOUT_SECONDS) as client:
            yield caller(threads, row, client, size)
    else:
        async with redis_py(row, server, size) as call:
            yield call


@asynccontextmanager
async def asynchronous(row: Row, server: Server, size: int) -> AsyncIterator[Caller]:
    async with (
        Client(server.address, timeout=TIMEOUT_SECONDS)
        if server.is_ours
        else redis.asyncio.from_url(f"redis://{server.address}")
    ) as client:
        yield caller(tasks, row, client, size)
