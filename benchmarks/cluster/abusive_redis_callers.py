"""The callers of `abusive_callers` that use the Redis port."""

import asyncio
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import closing, suppress
from functools import partial

from cacheservice.resp.protocol import encode

LARGE = bytes(8_000_000)
CHUNK_BYTES = 64 * 1024

Command = Sequence[str | bytes]

_SET_LARGE: Command = ("SET", "large", LARGE)
_FILL_LIST: Command = ("RPUSH", "list", *["x"] * 50_000)
_SEARCH_LIST: Command = ("LPOS", "list", "y")


async def _send(address: str, data: bytes, *, reads: bool) -> None:
    """Sends the data on a new connection. If it `reads`, returns when the node closes it; otherwise never."""
    reader, writer = await asyncio.open_connection(*address.split(":"))
    with closing(writer):
        for start in range(0, len(data), CHUNK_BYTES):
            writer.write(data[start : start + CHUNK_BYTES])
            await writer.drain()
        if not reads:
            await asyncio.Event().wait()
        writer.write_eof()
        while await reader.read(CHUNK_BYTES):
            pass


async def repeat(
    connections: int,
    commands: Sequence[Command],
    address: str,
    until: float,
    *,
    setup: Command = ("PING",),
    reads: bool = True,
    is_complete: bool = True,
) -> Counter[str]:
    """Sends the commands as a pipeline on each connection, and again on a new one whenever that ends."""
    seen: Counter[str] = Counter()
    data = b"".join(encode(list(command), 2) for command in commands)[: None if is_complete else -1]

    async def caller() -> None:
        while True:
            try:
                await _send(address, data, reads=reads)
                seen["pipelines"] += 1
            except OSError:
                seen["disconnected"] += 1
                await asyncio.sleep(0.1)

    await _send(address, encode(list(setup), 2), reads=True)
    with suppress(TimeoutError):
        async with asyncio.timeout(until - time.monotonic()):
            await asyncio.gather(*[caller() for _ in range(connections)])
    return seen


REDIS_CALLERS = {
    "Redis: MGET of 300 times 8 MB": partial(repeat, 10, [("MGET", *["large"] * 300)], setup=_SET_LARGE),
    "Redis: large replies unread": partial(
        repeat, 150, [("GET", "large")] * 9, setup=_SET_LARGE, reads=False
    ),
    "Redis: large dumps unread": partial(
        repeat, 150, [("MULTI",), ("DUMP", "large"), ("EXEC",)], setup=_SET_LARGE, reads=False
    ),
    "Redis: unfinished writes": partial(repeat, 300, [_SET_LARGE], reads=False, is_complete=False),
    "Redis: MULTI without EXEC": partial(repeat, 100, [("MULTI",), *[_SET_LARGE] * 3], reads=False),
    "Redis: DEL of 50,000 keys": partial(repeat, 10, [("DEL", *map(str, range(50_000)))]),
    "Redis: pipelines of slow commands": partial(repeat, 50, [_SEARCH_LIST] * 1_000, setup=_FILL_LIST),
    "Redis: MULTI of slow commands": partial(
        repeat, 10, [("MULTI",), *[_SEARCH_LIST] * 1_000, ("EXEC",)], setup=_FILL_LIST
    ),
}
