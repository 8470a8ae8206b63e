"""One process that generates load. It gets orders through one pipe, and sends results through another.

While it writes the entries, it sends Filling from time to time, then Ready. After GO, it sends an Interval
every second, the last of which is marked. It ends on STOP, or when a pipe is closed.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from random import Random
from typing import Any

import uvloop

from cacheservice.client import Client
from cacheservice.errors import CacheServiceError
from cacheservice.tools.loadgen.loops import ClosedLoop, Loop, OpenLoop, PacingClock, SystemPacingClock
from cacheservice.tools.loadgen.plan import (
    GET,
    MAX_VALUE_BYTES,
    SET,
    LoadOperation,
    Share,
    entries,
    operations,
)
from cacheservice.tools.loadgen.report import Interval

GO, STOP = "go", "stop"
INTERVAL_SECONDS = 1.0

_FILL_KEYS = 1_000
_FILL_BYTES = 512 * 1024
_FILLS_AT_A_TIME = 4
_FILL_TRIES = 3


@dataclass(frozen=True, slots=True)
class Filling:
    """Reports how many more entries were written."""

    entries: int


@dataclass(frozen=True, slots=True)
class Ready:
    """Reports that the entries are written, except those that failed."""

    not_filled: int
    message: str
    """Error of the first entry that failed."""


def work(share: Share, orders: Connection, results: Connection) -> None:
    """Runs the process.

    Each pipe is one-way, because the event loop makes the one that it reads non-blocking. The other one has
    to block, so that results wait if the reader is busy.
    """
    # The process that reads the results may have ended.
    with suppress(BrokenPipeError), ThreadPoolExecutor(1, "results") as sender:
        uvloop.run(_Worker(share, orders, results, sender).run())


class _Worker:
    def __init__(
        self, share: Share, orders: Connection, results: Connection, sender: ThreadPoolExecutor
    ) -> None:
        self._share = share
        self._plan = share.plan
        self._orders = orders
        self._results = results
        self._sender = sender
        self._go = asyncio.Event()
        self._stopped = asyncio.Event()

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        loop.add_reader(self._orders.fileno(), self._take_order)
        clock = SystemPacingClock()
        try:
            async with Client(
                self._plan.targets,
                routing=self._plan.routing,
                timeout=self._plan.timeout,
                tls=self._plan.tls,
            ) as client:
                performer = Performer(
                    client, clock, _most_bytes(self._share), get_or_load=self._plan.get_or_load
                )
                await self._send(await self._fill(performer) if self._plan.fill else Ready(0, ""))
                await self._go.wait()
                await self._load(performer, clock)
        finally:
            loop.remove_reader(self._orders.fileno())
            clock.close()

    def _take_order(self) -> None:
        try:
            order = self._orders.recv()
        except EOFError:
            order = STOP
            asyncio.get_running_loop().remove_reader(self._orders.fileno())
        if order == STOP:
            self._stopped.set()
        self._go.set()

    async def _send(self, message: Any) -> None:
        # In a thread, because the reader may be busy. Always in the same one, because a pipe takes one
        # message at a time.
        await asyncio.get_running_loop().run_in_executor(self._sender, self._results.send, message)

    async def _fill(self, performer: Performer) -> Ready:
        not_filled, message = 0, ""
        parts = _parts(entries(self._share))

        async def write() -> None:
            nonlocal not_filled, message
            for part in parts:
                if self._stopped.is_set():
                    return
                problem = await self._write(performer, part)
                if problem:
                    not_filled += len(part)
                    message = message or problem
                await self._send(Filling(len(part)))

        await asyncio.gather(*(write() for _ in range(_FILLS_AT_A_TIME)))
        return Ready(not_filled, message)

    async def _write(self, performer: Performer, part: dict[str, int]) -> str:
        """Writes the entries, with retries; returns the last error, or an empty string if it worked."""
        problem = ""
        for _ in range(_FILL_TRIES):
            try:
                await performer.fill(part, self._plan.ttl)
            except CacheServiceError as error:
                problem = f"{error.reason}: {error.message}"
            else:
                return ""
        return problem

    async def _load(self, performer: Performer, clock: SystemPacingClock) -> None:
        loop = self._loop(performer, clock)
        running = asyncio.create_task(loop.run())
        await self._sleep(self._plan.warm_up)
        meter = _Meter(performer, clock)
        ends = clock.now() + self._plan.seconds
        while not self._stopped.is_set():
            left = ends - clock.now()
            await self._sleep(min(left, INTERVAL_SECONDS))
            if left <= INTERVAL_SECONDS:
                break
            await self._send(meter.take())
        loop.stop()
        not_started = loop.not_started()
        await running
        last = meter.take()
        last.is_last = True
        last.not_started = not_started
        await self._send(last)

    def _loop(self, performer: Performer, clock: SystemPacingClock) -> Loop:
        share, perform = self._share, performer.perform
        if self._plan.rate is None:
            return ClosedLoop(share.callers, operations(share), perform, clock)
        return OpenLoop(
            share.callers,
            share.interval,
            clock.now() + share.offset,
            operations(share),
            perform,
            clock,
            lambda seconds: performer.interval.began_late(seconds),
        )

    async def _sleep(self, seconds: float) -> None:
        """Sleeps for that time, or until the process is told to stop."""
        with suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, seconds)):
                await self._stopped.wait()


class _Meter:
    """Takes the measurements since the last time."""

    def __init__(self, performer: Performer, clock: SystemPacingClock) -> None:
        self._performer = performer
        self._clock = clock
        self._begin()

    def take(self) -> Interval:
        done = self._performer.interval
        done.seconds = self._clock.now() - self._started
        done.processor_seconds = time.process_time() - self._processor_seconds
        self._begin()
        return done

    def _begin(self) -> None:
        self._performer.interval = Interval()
        self._started = self._clock.now()
        self._processor_seconds = time.process_time()


def _most_bytes(share: Share) -> int:
    trace = share.plan.trace
    told = max(trace.sizes, default=0) if trace is not None else 0
    return min(MAX_VALUE_BYTES, max(told, share.plan.sizes[1]))


def _parts(rows: Iterator[tuple[str, int]]) -> Iterator[dict[str, int]]:
    """Splits keys and sizes into parts of at most _FILL_KEYS keys and about _FILL_BYTES bytes."""
    part: dict[str, int] = {}
    size = 0
    for key, bytes_of_value in rows:
        part[key] = bytes_of_value
        size += bytes_of_value
        if len(part) == _FILL_KEYS or size >= _FILL_BYTES:
            yield part
            part, size = {}, 0
    if part:
        yield part


class Performer:
    """Performs operations on values of up to `max_bytes`, and records them in `interval`.

    The caller may replace `interval` at any time. The latency, misses and error of an operation are always in
    the same one.
    """

    def __init__(
        self, client: Client, clock: PacingClock, max_bytes: int, *, get_or_load: bool = False
    ) -> None:
        self.interval = Interval()
        self._client = client
        self._clock = clock
        self._is_plain = not get_or_load
        # Random content, so that compression cannot make it smaller.
        self._content = Random(0).randbytes(max_bytes)

    async def perform(self, operation: LoadOperation, since: float) -> None:
        """Performs the operation, and measures its latency from `since`. Does not raise if it fails."""
        kind, keys, size, ttl = operation
        try:
            if kind == GET:
                if self._is_plain and len(keys) == 1:
                    # Avoids one more call, because most loads mainly consist of these.
                    misses = 1 if await self._client.get(keys[0]) is None else 0
                else:
                    misses = await self._get(keys, size, ttl)
                if misses:
                    self.interval.misses += misses
            elif kind == SET:
                await self._set(keys, size, ttl)
            elif len(keys) == 1:
                await self._client.delete(keys[0])
            else:
                await self._client.delete_many(keys)
        except CacheServiceError as error:
            self.interval.took(kind, self._clock.now() - since)
            self.interval.failed_with(kind, error)
            # Operations that fail at once must not keep the other callers from running.
            await asyncio.sleep(0)
        else:
            self.interval.took(kind, self._clock.now() - since)

    async def fill(self, sizes: Mapping[str, int], ttl: float) -> None:
        """Writes values of these sizes, without recording anything. Raises what the client raises."""
        await self._client.set_many({key: self._content[:size] for key, size in sizes.items()}, ttl)

    async def _set(self, keys: list[str], size: int, ttl: float) -> None:
        value = self._content[:size]
        if len(keys) == 1:
            await self._client.set(keys[0], value, ttl)
        else:
            await self._client.set_many(dict.fromkeys(keys, value), ttl)

    async def _get(self, keys: list[str], size: int, ttl: float) -> int:
        """Returns the number of keys without a value."""
        if self._is_plain:
            found = await self._client.get_many(keys)
            return sum(key not in found for key in keys)
        return await self._load(keys, size, ttl)

    async def _load(self, keys: list[str], size: int, ttl: float) -> int:
        loaded: set[str] = set()

        async def load(missing: list[str]) -> Mapping[str, bytes]:
            loaded.update(missing)
            return dict.fromkeys(missing, self._content[:size])

        async def load_one(key: str) -> bytes:
            loaded.add(key)
            return self._content[:size]

        if len(keys) == 1:
            await self._client.get_or_load(keys[0], load_one, ttl=ttl)
        else:
            await self._client.get_or_load_many(keys, load, ttl=ttl)
        return sum(key in loaded for key in keys)
