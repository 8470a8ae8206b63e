"""A child process that generates load. It receives commands on one pipe, and sends results on another.

While it writes the entries, it sends Filling from time to time, then Ready. After GO, it sends an Interval
every second, the last of which is marked. It ends on STOP, or when a pipe is closed.
"""

import asyncio
import time
from collections import Counter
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
    DELETE,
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
    """Progress message to the parent: the number of entries that the initial fill has just processed."""

    entries: int


@dataclass(frozen=True, slots=True)
class Ready:
    """Message to the parent that the initial fill has ended, with the number of failed entries."""

    not_filled: int
    message: str
    """Error of the first entry that failed."""


def work(share: Share, commands: Connection, results: Connection) -> None:
    """Entry point of a load process: fills the cache, then generates its share of the load.

    Each pipe is one-way, because the event loop makes the one that it reads non-blocking. The other one has
    to block, so that results wait if the reader is busy.
    """
    # The process that reads the results may have ended.
    with suppress(BrokenPipeError), ThreadPoolExecutor(1, "results") as sender:
        uvloop.run(_Worker(share, commands, results, sender).run())


class _Worker:
    def __init__(
        self, share: Share, commands: Connection, results: Connection, sender: ThreadPoolExecutor
    ) -> None:
        self._share = share
        self._plan = share.plan
        self._commands = commands
        self._results = results
        self._sender = sender
        self._go = asyncio.Event()
        self._stopped = asyncio.Event()

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        loop.add_reader(self._commands.fileno(), self._receive_command)
        clock = SystemPacingClock()
        try:
            async with Client(
                self._plan.targets,
                routing=self._plan.routing,
                timeout=self._plan.timeout,
                tls=self._plan.tls,
            ) as client:
                runner = RequestRunner(
                    client,
                    clock,
                    _max_value_bytes(self._share),
                    get_or_load=self._plan.get_or_load,
                    load_seconds=self._plan.load_seconds,
                    updates=self._plan.updates,
                    invalidates=self._plan.invalidates,
                )
                await self._send(await self._fill(runner) if self._plan.fill else Ready(0, ""))
                await self._go.wait()
                await self._load(runner, clock)
        finally:
            loop.remove_reader(self._commands.fileno())
            clock.close()

    def _receive_command(self) -> None:
        try:
            command = self._commands.recv()
        except EOFError:
            command = STOP
            asyncio.get_running_loop().remove_reader(self._commands.fileno())
        if command == STOP:
            self._stopped.set()
        self._go.set()

    async def _send(self, message: Any) -> None:
        # In a thread, because the reader may be busy. Always in the same one, because a pipe takes one
        # message at a time.
        await asyncio.get_running_loop().run_in_executor(self._sender, self._results.send, message)

    async def _fill(self, runner: RequestRunner) -> Ready:
        not_filled, message = 0, ""
        parts = _parts(entries(self._share))

        async def write() -> None:
            nonlocal not_filled, message
            for part in parts:
                if self._stopped.is_set():
                    return
                problem = await self._write(runner, part)
                if problem:
                    not_filled += len(part)
                    message = message or problem
                await self._send(Filling(len(part)))

        await asyncio.gather(*(write() for _ in range(_FILLS_AT_A_TIME)))
        return Ready(not_filled, message)

    async def _write(self, runner: RequestRunner, part: dict[str, int]) -> str:
        """Writes part of the initial entries, with retries; returns the last error, or "" on success."""
        problem = ""
        for _ in range(_FILL_TRIES):
            try:
                await runner.fill(part, self._plan.ttl)
            except CacheServiceError as error:
                problem = f"{error.reason}: {error.message}"
            else:
                return ""
        return problem

    async def _load(self, runner: RequestRunner, clock: SystemPacingClock) -> None:
        meter = _Meter(runner, clock)  # First, so that no operation is due before the measured time.
        loop = self._loop(runner, clock)
        running = asyncio.create_task(loop.run())
        if self._plan.warm_up:
            await self._sleep(self._plan.warm_up)
            meter.take()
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

    def _loop(self, runner: RequestRunner, clock: SystemPacingClock) -> Loop:
        share, perform = self._share, runner.perform
        if self._plan.rate is None:
            return ClosedLoop(share.callers, operations(share), perform, clock)
        return OpenLoop(
            share.callers,
            share.interval,
            clock.now() + share.offset,
            operations(share),
            perform,
            clock,
            lambda seconds: runner.interval.record_start_delay(seconds),
        )

    async def _sleep(self, seconds: float) -> None:
        """Sleeps for `seconds`, or until the parent sends STOP."""
        with suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, seconds)):
                await self._stopped.wait()


class _Meter:
    """Cuts a runner's measurements into intervals, and adds their wall and CPU time."""

    def __init__(self, runner: RequestRunner, clock: SystemPacingClock) -> None:
        self._runner = runner
        self._clock = clock
        self._begin()

    def take(self) -> Interval:
        done = self._runner.interval
        done.seconds = self._clock.now() - self._started
        done.processor_seconds = time.process_time() - self._processor_seconds
        self._begin()
        return done

    def _begin(self) -> None:
        self._runner.interval = Interval()
        self._started = self._clock.now()
        self._processor_seconds = time.process_time()


def _max_value_bytes(share: Share) -> int:
    trace = share.plan.trace
    logged_size = max(trace.sizes, default=0) if trace is not None else 0
    return min(MAX_VALUE_BYTES, max(logged_size, share.plan.sizes[1]))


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


class RequestRunner:
    """Executes load operations with a client, and records their results in `interval`.

    The caller may replace `interval` at any time; an operation's latency, misses and error stay together.
    """

    def __init__(
        self,
        client: Client,
        clock: PacingClock,
        max_bytes: int,
        *,
        get_or_load: bool = False,
        load_seconds: float = 0.0,
        updates: float = 0.0,
        invalidates: bool = True,
    ) -> None:
        self.interval = Interval()
        self._client = client
        self._clock = clock
        self._is_plain = not get_or_load
        self._load_seconds = load_seconds
        self._updates = updates
        self._invalidates = invalidates
        self._random = Random(0)
        self._revisions = Counter[str]()
        """How often each row of the simulated database has changed."""
        # Random content, so that compression cannot make it smaller.
        self._content = Random(0).randbytes(max_bytes)

    async def perform(self, operation: LoadOperation, since: float) -> None:
        """Performs the operation, and measures its latency from `since`. Does not raise if it fails."""
        kind, keys, size, ttl = operation
        try:
            if kind == GET:
                if self._is_plain and len(keys) == 1:
                    # Inlined, because single gets dominate most workloads.
                    misses = 1 if await self._client.get(keys[0]) is None else 0
                else:
                    misses = await self._get(keys, size, ttl)
                if misses:
                    self.interval.misses += misses
            elif kind == SET:
                await self._set(keys, size, ttl)
            elif kind == DELETE:
                await (self._client.delete(keys[0]) if len(keys) == 1 else self._client.delete_many(keys))
            else:
                raise ValueError(f"unknown kind of operation: {kind}")
        except CacheServiceError as error:
            self.interval.record_latency(kind, self._clock.now() - since)
            self.interval.record_error(kind, error)
            # Operations that fail at once must not keep the other callers from running.
            await asyncio.sleep(0)
        else:
            self.interval.record_latency(kind, self._clock.now() - since)

    async def fill(self, sizes: Mapping[str, int], ttl: float) -> None:
        """Writes a value of the given size for each key, unmeasured. Raises CacheServiceError."""
        await self._client.set_many({key: self._content[:size] for key, size in sizes.items()}, ttl or None)

    async def _set(self, keys: list[str], size: int, ttl: float) -> None:
        value = self._content[:size]
        if len(keys) == 1:
            await self._client.set(keys[0], value, ttl or None)
        else:
            await self._client.set_many(dict.fromkeys(keys, value), ttl or None)

    async def _get(self, keys: list[str], size: int, ttl: float) -> int:
        """Reads the keys, and returns the number of misses."""
        if self._is_plain:
            found = await self._client.get_many(keys)
            return sum(key not in found for key in keys)
        return await self._load(keys, size, ttl)

    async def _load(self, keys: list[str], size: int, ttl: float) -> int:
        loaded: set[str] = set()
        if self._updates and self._random.random() < self._updates:
            self._revisions.update(keys)
            if self._invalidates:
                await self._client.delete_many(keys)

        async def load(missing: list[str]) -> Mapping[str, bytes]:
            loaded.update(missing)
            self.interval.loads += 1
            if self._load_seconds:
                await asyncio.sleep(self._load_seconds)
            return {key: (b"%d" % self._revisions[key] + self._content[:size])[:size] for key in missing}

        async def load_one(key: str) -> bytes:
            return (await load([key]))[key]

        if len(keys) == 1:
            await self._client.get_or_load(keys[0], load_one, ttl=ttl or None)
        else:
            await self._client.get_or_load_many(keys, load, ttl=ttl or None)
        return sum(key in loaded for key in keys)
