"""The origin of benchmarks.demos.restart: a server with a limited number of workers.

    python -m benchmarks.demos.restart_origin SOCKET WORKERS MAX_QUEUED DOWN_SECONDS

prints a line once it serves at the unix socket, and when its input ends, as JSON, the times of
time.monotonic at which queries came. Each query keeps a worker busy for 10 ms. What comes while all are busy
waits in a queue. When that is full, the origin breaks down, and refuses everything for DOWN_SECONDS.
"""

import asyncio
import json
import sys
import time
from array import array
from itertools import count, cycle

import uvloop

QUERY_SECONDS = 0.01
CONNECTIONS = 4
"""Of each reader process; queries share them."""


class Refused(Exception):
    """The origin's queue is full."""


class Origin:
    """The server, at work within `serve`."""

    def __init__(self, workers: int, max_queued: int, down_seconds: float) -> None:
        self.arrivals = array("d")
        self._workers = workers
        self._down_seconds = down_seconds
        self._is_down_until = 0.0
        self._queue: asyncio.Queue[tuple[int, int, asyncio.StreamWriter]] = asyncio.Queue(max_queued)

    async def serve(self, path: str) -> None:
        """Answers until standard input ends."""
        workers = [asyncio.create_task(self._work()) for _ in range(self._workers)]
        server = await asyncio.start_unix_server(self._accept, path)
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)
        server.close()
        for worker in workers:
            worker.cancel()
        await asyncio.wait(workers)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while line := await reader.readline():
            self.arrivals.append(time.monotonic())
            number, product = map(int, line.split())
            if time.monotonic() < self._is_down_until:
                _refuse(number, writer)
                continue
            try:
                self._queue.put_nowait((number, product, writer))
            except asyncio.QueueFull:
                _refuse(number, writer)
                self._break_down()
        writer.close()

    def _break_down(self) -> None:
        self._is_down_until = time.monotonic() + self._down_seconds
        while not self._queue.empty():
            number, _, writer = self._queue.get_nowait()
            _refuse(number, writer)

    async def _work(self) -> None:
        while True:
            number, product, writer = await self._queue.get()
            await asyncio.sleep(QUERY_SECONDS)
            writer.write(f"{number} the reviews of product {product}\n".encode())


def _refuse(number: int, writer: asyncio.StreamWriter) -> None:
    writer.write(f"{number}\n".encode())


class OriginClient:
    """Queries an origin over a few connections."""

    def __init__(self) -> None:
        self._waiting: dict[int, asyncio.Future[bytes]] = {}
        self._numbers = count()
        self._readers: list[asyncio.Task[None]] = []
        self._writers: list[asyncio.StreamWriter] = []

    async def open(self, path: str) -> None:
        for _ in range(CONNECTIONS):
            reader, writer = await asyncio.open_unix_connection(path)
            self._writers.append(writer)
            self._readers.append(asyncio.create_task(self._receive(reader)))
        self._turns = cycle(self._writers)

    async def query(self, product: int) -> bytes:
        """A summary of the product's reviews. Refused when too many wait already."""
        number = next(self._numbers)
        future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._waiting[number] = future
        next(self._turns).write(f"{number} {product}\n".encode())
        return await future

    async def _receive(self, reader: asyncio.StreamReader) -> None:
        while line := await reader.readline():
            number, _, answer = line.rstrip().partition(b" ")
            future = self._waiting.pop(int(number))
            if future.done():
                continue
            if answer:
                future.set_result(answer)
            else:
                future.set_exception(Refused())


def main() -> None:
    path, *numbers = sys.argv[1:]
    origin = Origin(*map(int, numbers))
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(origin.serve(path))
    print(json.dumps(origin.arrivals.tolist()))


if __name__ == "__main__":
    main()
