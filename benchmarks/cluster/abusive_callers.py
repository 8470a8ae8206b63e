"""Callers that cost a node more than they should, for some seconds, against our own node on this machine.

    python -m benchmarks.cluster.abusive_callers NAME ADDRESS SECONDS

They speak HTTP/2 by hand where no client would do such a thing. See `benchmarks.cluster.abuse`, which runs
them.
"""

import asyncio
import json
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import grpc
from hpack import Encoder

from benchmarks.cluster.abusive_redis_callers import REDIS_CALLERS
from benchmarks.cluster.overload import BATCHES, SINGLE, overload
from cacheservice.driver.v1 import driver_pb2
from cacheservice.rpc.http2 import frames
from cacheservice.rpc.http2.calls import CallFailed
from cacheservice.rpc.http2.channel import Channel, Connector
from cacheservice.rpc.http2.connection import MAX_STREAMS
from cacheservice.rpc.http2.frames import ErrorCode, Flag, FrameKind
from cacheservice.rpc.http2.headers import encode_headers, request_headers
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from cacheservice.wire.status import EXCHANGE

LARGE = bytes(8_000_000)
LARGE_KEYS = [f"large:{number}" for number in range(4)]
SMALL_KEY = "small"
UNFINISHED = 300
"""Requests that stay one byte short: without a bound a node would hold 2.4 GB for them."""
UNREAD = 150
PAUSE_SECONDS = 0.05
TIMEOUT_SECONDS = 10.0
CHANNELS = 10

_SERVICE = f"/{pb.DESCRIPTOR.services_by_name['CacheService'].full_name}"
_CODES = {code.value[0]: code.name for code in grpc.StatusCode}
_OPTIONS = [("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1)]


class Raw:
    """A connection whose caller takes no answers, but keeps to the protocol: it waits for the node's windows,
    and answers its PINGs."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._encoder = Encoder()
        self._last = -1
        self._first_window = frames.INITIAL_WINDOW
        self._windows: dict[int, int] = defaultdict(lambda: self._first_window)
        self._windows[0] = frames.INITIAL_WINDOW
        self._ended: set[int] = set()
        self._news = asyncio.Event()
        self._listening = asyncio.create_task(self._listen())

    @classmethod
    async def open(cls, address: str) -> Raw:
        reader, writer = await asyncio.open_connection(*address.split(":"))
        writer.write(frames.PREFACE + frames.settings({}))
        made = cls(reader, writer)
        await made._news.wait()
        return made

    def call(self, method: str, more: bytes = b"") -> int:
        """Begins a call, with `more` encoded headers; its stream."""
        self._last += 2
        path = EXCHANGE if method == "Exchange" else f"{_SERVICE}/{method}"
        headers = self._encoder.encode(request_headers(path, "localhost", is_tls=False))
        headers += more
        self._writer.write(frames.frame(FrameKind.HEADERS, Flag.END_HEADERS, self._last, headers))
        return self._last

    async def send(self, stream: int, data: bytes, *, is_last: bool = False) -> None:
        """As fast as the windows allow; nothing more once the node has ended the stream."""
        position = 0
        while position < len(data) and stream not in self._ended and not self._listening.done():
            size = min(
                self._windows[0], self._windows[stream], len(data) - position, frames.DEFAULT_FRAME_BYTES
            )
            if size <= 0:
                self._news.clear()
                await self._news.wait()
                continue
            self._windows[0] -= size
            self._windows[stream] -= size
            part = data[position : position + size]
            position += size
            flags = Flag.END_STREAM if is_last and position == len(data) else 0
            self._writer.write(frames.frame(FrameKind.DATA, flags, stream, part))
            await self._writer.drain()

    def reset(self, stream: int) -> None:
        self._writer.write(frames.reset(stream, ErrorCode.CANCEL))

    @property
    def is_open(self) -> bool:
        return not self._listening.done()

    async def close(self) -> None:
        self._listening.cancel()
        self._writer.close()

    async def _listen(self) -> None:
        with suppress(OSError, asyncio.IncompleteReadError):
            while True:
                head = await self._reader.readexactly(frames.HEADER_BYTES)
                upper, lower, kind, flags, stream = frames.parse_header(head, 0)
                payload = await self._reader.readexactly(upper << 8 | lower)
                self._take(kind, flags, stream, payload)
        self._news.set()

    def _take(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == FrameKind.SETTINGS and not flags & Flag.ACK:
            values = frames.parse_settings(payload)
            self._first_window = values.get(frames.Setting.INITIAL_WINDOW_SIZE, self._first_window)
            self._writer.write(frames.frame(FrameKind.SETTINGS, Flag.ACK, 0))
        elif kind == FrameKind.PING and not flags & Flag.ACK:
            self._writer.write(frames.frame(FrameKind.PING, Flag.ACK, 0, payload))
        elif kind == FrameKind.WINDOW_UPDATE:
            self._windows[stream] += int.from_bytes(payload)
        elif kind == FrameKind.RST_STREAM or (kind == FrameKind.HEADERS and flags & Flag.END_STREAM):
            self._ended.add(stream)
        self._news.set()


def prefixed(message: Any) -> bytes:
    """As it travels."""
    data = message.SerializeToString()
    return b"\0" + len(data).to_bytes(4) + data


async def reads_of_one_large_value(address: str, until: float) -> Counter[str]:
    """300 times the same 8 MB value in one BatchGet."""
    seen: Counter[str] = Counter()
    async with grpc.aio.insecure_channel(address, options=_OPTIONS) as channel:
        cache: Any = CacheServiceStub(channel)
        await cache.Set(pb.SetRequest(key=LARGE_KEYS[0], value=LARGE))
        while time.monotonic() < until:
            seen.update([await _outcome(cache.BatchGet(pb.BatchGetRequest(keys=LARGE_KEYS[:1] * 300)))])
    return seen


async def unfinished_writes(address: str, until: float) -> Counter[str]:
    """One connection with Sets of 8 MB of which the last byte does not come."""
    raw = await Raw.open(address)
    request = prefixed(pb.SetRequest(key=LARGE_KEYS[0], value=LARGE))[:-1]
    sending = [asyncio.create_task(raw.send(raw.call("Set"), request)) for _ in range(UNFINISHED)]
    await asyncio.sleep(max(0.0, until - time.monotonic()))
    seen = Counter({"sent but for a byte": sum(task.done() for task in sending)})
    for task in sending:
        task.cancel()
    await raw.close()
    return seen


async def calls_without_requests(address: str, until: float) -> Counter[str]:
    """50 connections with 1,000 calls each, which have 15 KB of headers and get no request."""
    seen: Counter[str] = Counter()
    connections = [await Raw.open(address) for _ in range(5 * CHANNELS)]
    padding = encode_headers([("padding", "x" * 15_000)])
    for raw in connections * MAX_STREAMS:
        if time.monotonic() < until:
            raw.call("Get", padding)
            seen["calls"] += 1
            await asyncio.sleep(0)
    await asyncio.sleep(max(0.0, until - time.monotonic()))
    for raw in connections:
        await raw.close()
    return seen


async def unread_answers(address: str, until: float) -> Counter[str]:
    """150 Gets of an 8 MB value on one connection, which takes no more than 64 KiB of the answers."""
    async with grpc.aio.insecure_channel(address, options=_OPTIONS) as channel:
        cache: Any = CacheServiceStub(channel)
        await cache.Set(pb.SetRequest(key=LARGE_KEYS[0], value=LARGE))
    raw = await Raw.open(address)
    for _ in range(UNREAD):
        await raw.send(raw.call("Get"), prefixed(pb.GetRequest(key=LARGE_KEYS[0])), is_last=True)
    await asyncio.sleep(max(0.0, until - time.monotonic()))
    await raw.close()
    return Counter()


async def small_unread_batches(address: str, until: float) -> Counter[str]:
    """A stream of small batches whose answers are not taken."""
    batch = prefixed(
        driver_pb2.ExchangeRequest(batch_id=1, get=driver_pb2.GetColumns(keys=[SMALL_KEY], values_only=True))
    )
    async with grpc.aio.insecure_channel(address) as channel:
        cache: Any = CacheServiceStub(channel)
        await cache.Set(pb.SetRequest(key=SMALL_KEY, value=b"x"))
    raw = await Raw.open(address)
    stream = raw.call("Exchange")
    with suppress(TimeoutError):
        async with asyncio.timeout_at(asyncio.get_running_loop().time() + until - time.monotonic()):
            await raw.send(stream, batch * 35_000)
            await asyncio.Event().wait()
    await raw.close()
    return Counter()


async def bursts_of_small_batches(address: str, until: float) -> Counter[str]:
    """Ten connections with 240 KB of small batches each, again and again."""
    batch = prefixed(
        driver_pb2.ExchangeRequest(batch_id=1, get=driver_pb2.GetColumns(keys=[SMALL_KEY], values_only=True))
    )
    seen: Counter[str] = Counter()
    while time.monotonic() < until:
        connections = [await Raw.open(address) for _ in range(CHANNELS)]
        for raw in connections:
            await raw.send(raw.call("Exchange"), batch * (240_000 // len(batch)))
        await asyncio.sleep(2)
        for raw in connections:
            await raw.close()
        seen["bursts"] += 1
    return seen


async def large_message_of_small_batches(address: str, until: float) -> Counter[str]:
    """Exchange messages of 31 MiB, each of batches of one key."""
    batch = driver_pb2.ExchangeRequest(
        batch_id=1, get=driver_pb2.GetColumns(keys=["k" * 20], values_only=True)
    )
    message = driver_pb2.ExchangeRequest(batch_id=1, get=batch.get, more=[batch] * (31 * 1024 * 1024 // 33))
    data = prefixed(message)
    raw = await Raw.open(address)
    seen: Counter[str] = Counter()
    with suppress(TimeoutError):
        async with asyncio.timeout_at(asyncio.get_running_loop().time() + until - time.monotonic()):
            while raw.is_open:
                # The node ends the stream of such a message.
                await raw.send(raw.call("Exchange"), data)
                seen["messages"] += 1
                await asyncio.sleep(PAUSE_SECONDS)
    await raw.close()
    return seen


async def resets(address: str, until: float) -> Counter[str]:
    """Calls that are given up as soon as their request has been sent."""
    request = prefixed(pb.GetRequest(key=SMALL_KEY))
    seen: Counter[str] = Counter()
    raw = await Raw.open(address)
    with suppress(ConnectionError):
        while time.monotonic() < until and raw.is_open:
            stream = raw.call("Get")
            await raw.send(stream, request)
            raw.reset(stream)
            seen["reset"] += 1
            await asyncio.sleep(0)
    seen["connection ended by the node"] = int(time.monotonic() < until)
    await raw.close()
    return seen


async def large_writes(callers: int, address: str, until: float) -> Counter[str]:
    """Sets of 8 MB, so many at a time, to a few keys; who is refused comes again after a pause.

    The messages are serialised once and never copied. grpcio copies each one several times, refused or not,
    and that alone delays everything else on a small machine.
    """
    seen: Counter[str] = Counter()
    requests = [pb.SetRequest(key=key, value=LARGE).SerializeToString() for key in LARGE_KEYS]
    channels = [Channel(address, Connector(len(requests[0]))) for _ in range(CHANNELS)]

    async def caller(number: int) -> None:
        set_ = channels[number % CHANNELS].unary_unary(f"{_SERVICE}/Set", bytes, bytes)
        while time.monotonic() < until:
            try:
                await set_(requests[number % len(requests)], timeout=TIMEOUT_SECONDS)
                seen["OK"] += 1
            except CallFailed as failure:
                seen[_CODES[failure.status.code]] += 1
                await asyncio.sleep(PAUSE_SECONDS * 2)

    await asyncio.gather(*map(caller, range(callers)))
    await asyncio.gather(*(channel.close() for channel in channels))
    return seen


async def _outcome(call: Awaitable[Any]) -> str:
    try:
        await call
    except grpc.aio.AioRpcError as error:
        return error.code().name
    return "OK"


CALLERS: dict[str, Callable[[str, float], Awaitable[Counter[str]]]] = {
    "300 times an 8 MB value": reads_of_one_large_value,
    "unfinished writes": unfinished_writes,
    "50,000 calls without requests": calls_without_requests,
    "150 large answers unread": unread_answers,
    "30 writes of 8 MB": partial(large_writes, 30),
    "100 writes of 8 MB": partial(large_writes, 100),
    "300 writes of 8 MB": partial(large_writes, 300),
    "small batches unread": small_unread_batches,
    "ten connections with small batches": bursts_of_small_batches,
    "a message of 31 MiB": large_message_of_small_batches,
    "calls that are reset": resets,
    **REDIS_CALLERS,
    "ten times the load": partial(overload, 10, BATCHES),
    "ten times the load in single writes": partial(overload, 10, SINGLE),
}


def main() -> None:
    name, address, seconds = sys.argv[1:]
    seen = asyncio.run(CALLERS[name](address, time.monotonic() + float(seconds)))  # type: ignore[arg-type]
    print(json.dumps(seen))


if __name__ == "__main__":
    main()
