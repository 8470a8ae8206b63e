"""One process of the readers of benchmarks.demos.restart, as a program of its own.

    python -m benchmarks.demos.restart_readers OPTIONS

OPTIONS are ReaderOptions as JSON. Prints a line once it is connected, takes the time of time.monotonic at
which to begin as a line of its input, and prints the number of hits, misses and failures in each window of
time as JSON. Open loop: reads are due at a fixed rate, whether those before them are done or not.

Each reader asks the cache, and if that has no value, for the value through get_or_load. While no node can be
reached, its read fails: an origin that dies at a tenth of the reads cannot stand in for the cache.

All processes append to one access log, in the format `keys` of docs/operations/load-testing.md.
"""

import asyncio
import json
import logging
import os
import sys
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import uvloop

from benchmarks.demos.restart_origin import OriginClient
from cacheservice import Client
from cacheservice.tools.loadgen.loops import OpenLoop, SystemPacingClock
from cacheservice.tools.loadgen.plan import LoadOperation, Plan, Share, operations

WINDOW_SECONDS = 0.5
PREFIX = "product:"
SOCKET = "ORIGIN_SOCKET"
"""Variable of the environment with the path of the origin's socket."""
MAX_IN_FLIGHT = 500
TIMEOUT_SECONDS = 1.0
"""Time that the cache has for an answer, and that a reader waits for its value to be loaded."""


@dataclass(frozen=True)
class ReaderOptions:
    """What the readers of one process do. Times in seconds."""

    addresses: list[str]
    keys: int
    alpha: float
    """Exponent of Zipf's law."""
    rate: float
    """Reads a second of all processes."""
    processes: int
    index: int
    """Of this process, from 0."""
    seconds: float
    log: str
    """Path of the access log."""
    logged_seconds: float
    """The log has the reads that are due so long from the beginning."""

    @property
    def share(self) -> Share:
        plan = Plan(
            tuple(self.addresses),
            MAX_IN_FLIGHT * self.processes,
            rate=self.rate,
            processes=self.processes,
            keys=self.keys,
            alpha=self.alpha,
            prefix=PREFIX,
        )
        return Share(plan, self.index)


async def load(key: str) -> bytes:
    """Asks the origin; also what `cacheservice warm` calls."""
    origin = await _opened()
    return await origin.query(int(key.removeprefix(PREFIX)))


@cache
def _opened() -> asyncio.Task[OriginClient]:
    async def open_it() -> OriginClient:
        origin = OriginClient()
        await origin.open(os.environ[SOCKET])
        return origin

    return asyncio.create_task(open_it())


class Answers:
    """Counts the reads by the window in which they were answered."""

    def __init__(self, begin: float, seconds: float) -> None:
        self.hits = [0] * -int(-seconds // WINDOW_SECONDS)
        self.misses = self.hits.copy()
        self.failed = self.hits.copy()
        self._begin = begin

    def add(self, kind: list[int], now: float) -> None:
        window = int((now - self._begin) / WINDOW_SECONDS)
        if window < len(kind):
            kind[window] += 1


class AccessLog:
    """A line for each read. Those of a window are written at once, so that processes do not mix theirs."""

    def __init__(self, path: Path, until: float) -> None:
        self._path = path
        self._until = until
        self._lines: list[str] = []

    def add(self, key: str, due: float) -> None:
        if due < self._until:
            self._lines.append(f"{key}\n")

    async def keep(self) -> None:
        """Writes the lines as they come; never returns."""
        while True:
            await asyncio.sleep(WINDOW_SECONDS)
            if self._lines:
                with self._path.open("ab", buffering=0) as file:
                    file.write("".join(self._lines).encode())
                self._lines.clear()


async def run(options: ReaderOptions) -> Answers:
    clock = SystemPacingClock()
    share = options.share
    async with Client(options.addresses, timeout=TIMEOUT_SECONDS) as client:
        await client.get_many([f"{PREFIX}{number}" for number in range(100)])
        print("ready", flush=True)
        begin = float(await asyncio.to_thread(sys.stdin.readline))
        answers = Answers(begin, options.seconds)
        log = AccessLog(Path(options.log), begin + options.logged_seconds)

        async def read(operation: LoadOperation, due: float) -> None:
            [key] = operation[1]
            log.add(key, due)
            if clock.now() - due > TIMEOUT_SECONDS:
                answers.add(answers.failed, clock.now())
                return
            try:
                if await client.get(key) is None:
                    kind = answers.misses
                    await client.get_or_load(key, load, wait=TIMEOUT_SECONDS)
                else:
                    kind = answers.hits
            except Exception:
                kind = answers.failed
                await asyncio.sleep(0)
            answers.add(kind, clock.now())

        loop = OpenLoop(
            share.callers,
            share.interval,
            begin + share.offset,
            operations(share),
            read,
            clock,
            lambda _: None,
        )
        logging_reads = asyncio.create_task(log.keep())
        running = asyncio.create_task(loop.run())
        await asyncio.sleep(begin + options.seconds - clock.now())
        loop.stop()
        await running
        logging_reads.cancel()
    clock.close()
    return answers


def main() -> None:
    # All that fails is counted.
    logging.disable()
    options = ReaderOptions(**json.loads(sys.argv[1]))
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        answers = runner.run(run(options))
    print(json.dumps([answers.hits, answers.misses, answers.failed]))


if __name__ == "__main__":
    main()
