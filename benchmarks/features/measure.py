"""Times a row in turns: on a node and a Valkey with its small input, and on two more with its large one."""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from statistics import median

import redis

from benchmarks.features.rows import FACTOR, KEY_BYTES, SCRIPTS, TIMEOUT_SECONDS, VALUE, Row, Server
from benchmarks.features.table import Result
from benchmarks.harness import servers
from benchmarks.harness.turns import SHARED_KEYS, Turn, alternate, ratio
from cacheservice.testing import ProcessCluster

PREPARED_ITEMS = 12_800
"""About the most entries or members that are written for a turn, unless each caller needs more."""
CPU_TURN_SECONDS = 0.1
"""The least CPU time in a turn that measures it, so that the turn has its share of garbage collections."""

Caller = Callable[[Sequence[str], int], Awaitable[float]]
"""Makes so many calls, with the keys in a cycle. Checks the results, and returns the seconds of the calls."""
Driver = Callable[[Row, Server, int], AbstractAsyncContextManager[Caller]]
"""How an interface calls a server for a row, at a size."""


@contextmanager
def four_servers() -> Iterator[list[Server]]:
    """Yields a node and a Valkey for the small inputs, and the same for the large ones."""
    settings = {"redis_listen": "127.0.0.1:0", "redis_placement": "spread", "redis_scripts": True}
    options = ("--enable-debug-command", "local", "--repl-diskless-sync-delay", "0")
    with ExitStack() as stack:

        def server(is_ours: bool, address: str, redis_address: str, process: int) -> Server:
            port = int(redis_address.rpartition(":")[2])
            client = stack.enter_context(redis.Redis("127.0.0.1", port, socket_timeout=TIMEOUT_SECONDS))
            for script in SCRIPTS:
                client.script_load(script)
            return Server(is_ours, address, port, client, process)

        def pair() -> list[Server]:
            [node] = stack.enter_context(ProcessCluster(1, max_memory="1GiB", **settings)).nodes
            valkey = stack.enter_context(servers.redis(name="valkey-server", options=options))
            return [
                server(True, node.address, node.redis_url, node.process.pid),
                server(False, valkey, valkey, servers.redis_process(valkey)),
            ]

        yield pair() + pair()


def keys_of(row: Row, size: int, calls: int) -> list[str]:
    """Returns a key for each of so many calls, or fewer if they would take too long to prepare."""
    items = size // len(VALUE) if "bytes" in row.size.unit else size
    most = 1 if row.size.is_bulk else max(row.callers, PREPARED_ITEMS // max(1, items))
    length = size if row.size == KEY_BYTES else KEY_BYTES.small
    return [f"user:{number:0{length - 5}d}" for number in range(min(calls, most))]


@asynccontextmanager
async def taker(driver: Driver, row: Row, server: Server, size: int) -> AsyncIterator[Callable]:
    """Yields a function that takes a turn of up to so many calls."""
    shared = keys_of(row, size, SHARED_KEYS)

    def prepare(keys: Sequence[str]) -> None:
        server.redis.flushall()
        if row.content:
            row.content(server, keys, size)

    async def take(calls: int) -> Turn:
        keys = shared
        if not row.is_repeatable:
            keys = keys_of(row, size, calls)
            calls = len(keys)
            prepare(keys)
        await asyncio.sleep(0)  # Blocking callers would otherwise starve the timers of asyncio clients.
        before = servers.cpu_seconds([server.process])
        seconds = await call(keys, calls)
        return Turn(calls / seconds, math.nan, (servers.cpu_seconds([server.process]) - before) * 1e6 / calls)

    if row.is_repeatable:
        prepare(shared)
    async with driver(row, server, size) as call:
        if not row.size.is_bulk:
            await take(len(shared) if row.is_repeatable else row.callers)  # Opens the connections.
        yield take
    if row.leaves and not row.leaves(server.redis, shared[0], size):
        raise RuntimeError(f"the calls have not done their work on {server.address}")


async def warm_up(driver: Driver, rows: Sequence[Row], four: Sequence[Server], seconds: float) -> None:
    """Gives a just-in-time compiler so many seconds of each row's calls. Our side has far more code."""
    for row in rows:
        for server, length in ((four[0], seconds), (four[1], seconds / 4)):
            async with taker(driver, row, server, row.size.small) as take:
                end = time.monotonic() + length
                while time.monotonic() < end:
                    await take(SHARED_KEYS)


async def measure(
    interface: str, driver: Driver, row: Row, four: Sequence[Server], rounds: int, seconds: float
) -> Result:
    """Raises RuntimeError if a call has not done its work."""
    sizes = [row.size.small] * 2 + [row.size.small * FACTOR] * 2
    seconds = max(seconds, CPU_TURN_SECONDS) if row.times_cpu else seconds
    async with AsyncExitStack() as stack:
        takers = [
            await stack.enter_async_context(taker(driver, row, *each))
            for each in zip(four, sizes, strict=True)
        ]
        if row.size.is_bulk:  # These calls take up to seconds. The median leaves out the first, cold one.
            seen = await alternate(takers, rounds // 2 + 1, seconds, first=1, least=1)
        else:
            seen = await alternate(takers, rounds + 1, seconds, first=max(8, row.callers), least=row.callers)
            seen = [turns[1:] for turns in seen]
    return result(interface, row, *seen)


def result(interface: str, row: Row, *seen: Sequence[Turn]) -> Result:
    ours, theirs, ours_large, theirs_large = seen
    return Result(
        *(interface, row.name, row.peer, f"{row.size.small:,} {row.size.unit}"),
        *(ratio(theirs, ours), ratio(theirs_large, ours_large), ratio(ours, ours_large)),
        *(median(1e6 / turn.rate for turn in turns) for turns in seen),
        *(median(turn.server_cpu for turn in turns) for turns in seen),
    )
