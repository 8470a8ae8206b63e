"""The applications of benchmarks.demos.storms, as their users call them, and the simulated database."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import dataclass
from queue import SimpleQueue
from urllib.parse import urlencode

from redis.asyncio import BlockingConnectionPool, Redis, RedisError

from benchmarks.demos.storms_scenarios import Scenario
from cacheservice import Client, SyncClient
from cacheservice.errors import CacheServiceError

VALUE = b"x" * 100
TIMEOUT_SECONDS = 1
"""Of a call to Valkey; the default of our own client."""
JOB_THREADS = 32


class ErrorPage(Exception):
    """A site has not answered with 200."""


@dataclass(frozen=True)
class Request:
    client: int
    key: str
    """Empty for a query that needs no cache."""
    work: float
    load: Callable[[int], Awaitable[bytes]]
    """Does that work in the simulated database, on a connection of the given client."""
    is_of_job: bool = False


class SimulatedDatabase:
    """Sleeps as if the running queries shared its cores."""

    def __init__(self, scenario: Scenario) -> None:
        self._pools = [asyncio.Semaphore(scenario.connections) for _ in range(scenario.clients + 1)]
        """The last is that of a job."""
        self._cores, self._running = scenario.cores, 0

    async def query(self, client: int, work: float) -> None:
        async with self._pools[client]:
            self._running += 1
            try:
                while work > 0:
                    began, slowdown = time.monotonic(), max(1, self._running / self._cores)
                    await asyncio.sleep(min(0.05, max(0.001, work * slowdown)))
                    work -= (time.monotonic() - began) / slowdown
            finally:
                self._running -= 1


class CacheAside(Redis):
    """GET, and after a miss a query and SET. If the server does not respond, only the query."""

    async def get_or_load(self, key: str, loader: Callable[[str], Awaitable[bytes]], ttl: float) -> None:
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                value = await self.get(key)
        except TimeoutError, RedisError:
            await loader(key)
            return
        if value is None:
            value = await loader(key)
            with suppress(TimeoutError, RedisError):
                await asyncio.wait_for(self.set_many({key: value}, ttl), TIMEOUT_SECONDS)

    async def set_many(self, values: dict[str, bytes], ttl: float) -> None:
        for key, value in values.items():
            await self.set(key, value, px=round(1_000 * ttl))


class Tasks:
    """Serves each request in a task, which ends when its user leaves."""

    def __init__(self, scenario: Scenario, addresses: Sequence[str]) -> None:
        self._scenario, self._addresses = scenario, addresses

    async def open(self, stack: AsyncExitStack) -> None:
        self._caches = [
            await stack.enter_async_context(self._connect()) for _ in range(self._scenario.clients)
        ]
        self._writer = await stack.enter_async_context(self._connect(timeout=30))
        for cache in self._caches:
            with suppress(CacheServiceError):  # It only opens the connections.
                await asyncio.gather(*map(cache.get, "abcdefghijkl"))

    def _connect(self, **settings: float) -> Client | CacheAside:
        if self._addresses[0].startswith("redis://"):
            return CacheAside.from_pool(BlockingConnectionPool.from_url(self._addresses[0]))
        return Client(self._addresses, **settings)

    async def write(self, keys: list[str], ttl: float) -> None:
        await self._writer.set_many(dict.fromkeys(keys, VALUE), ttl)

    async def serve(self, request: Request) -> None:
        def load(_: str = "") -> Awaitable[bytes]:
            return request.load(request.client)

        cache, ttl = self._caches[request.client], self._scenario.ttl
        await (cache.get_or_load(request.key, load, ttl=ttl) if request.key else load())


class Threads(Tasks):
    """Serves requests in their order of arrival, each in any client's free thread, and always to the end."""

    async def open(self, stack: AsyncExitStack) -> None:
        clients, threads = range(self._scenario.clients), self._scenario.threads
        self._caches = [stack.enter_context(SyncClient(self._addresses)) for _ in (*clients, "job")]
        self._writer = await stack.enter_async_context(self._connect(timeout=30))
        self._loop, self._idle = asyncio.get_running_loop(), SimpleQueue()
        self._site, self._job = ThreadPoolExecutor(len(clients) * threads), ThreadPoolExecutor(JOB_THREADS)
        for pool in self._site, self._job:
            stack.push_async_callback(asyncio.to_thread, pool.shutdown, cancel_futures=True)
        for client in [*clients] * threads:
            self._idle.put(client)
        for cache in self._caches:
            with suppress(CacheServiceError):
                cache.get_many(list("abcdefghijkl"))

    async def serve(self, request: Request) -> None:
        pool = self._job if request.is_of_job else self._site
        if not await asyncio.shield(self._loop.run_in_executor(pool, self._succeeds, request)):
            raise ErrorPage

    def _succeeds(self, request: Request) -> bool:
        def load(_: str = "") -> bytes:
            return asyncio.run_coroutine_threadsafe(request.load(client), self._loop).result()

        client, ttl = -1 if request.is_of_job else self._idle.get(), self._scenario.ttl
        try:
            return bool(
                self._caches[client].get_or_load(request.key, load, ttl=ttl) if request.key else load()
            )
        except TimeoutError, CacheServiceError:
            return False
        finally:
            if not request.is_of_job:
                self._idle.put(client)


class Site:
    """Calls other processes by HTTP: `/write?key&ttl` and `/read?key&ttl&deadline&work&database`.

    Django has PostgreSQL do the `work`. Go and TypeScript fetch the URL `database`, which is served here.
    """

    def __init__(self, scenario: Scenario, addresses: Sequence[str]) -> None:
        self._scenario, self._addresses = scenario, addresses
        self._requests: list[Request] = []

    async def open(self, stack: AsyncExitStack) -> None:
        server = stack.enter_context(closing(await asyncio.start_server(self._query, "127.0.0.1", 0)))
        self._database = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        first = (self._get(number, "write", key=f"ready:{number}", ttl=1) for number in range(12))
        await asyncio.gather(*first, return_exceptions=True)

    async def write(self, keys: list[str], ttl: float) -> None:
        for key in keys:
            await self._get(0, "write", key=key, ttl=ttl)

    async def serve(self, request: Request) -> None:
        database = f"{self._database}/{len(self._requests)}"
        self._requests.append(request)
        times = {"ttl": self._scenario.ttl, "deadline": self._scenario.deadline, "work": request.work}
        await self._get(request.client, "read", key=request.key, database=database, **times)

    async def _get(self, client: int, path: str, **parameters: object) -> None:
        host, port = self._addresses[client % len(self._addresses)].split(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        with closing(writer):
            writer.write(f"GET /{path}?{urlencode(parameters)} HTTP/1.0\r\n\r\n".encode())
            if b" 200 " not in (status := (await reader.read())[:16]):
                raise ErrorPage(status)

    async def _query(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Runs a request's load, until the site closes the connection."""

        async def answer(request: Request) -> None:
            value = await request.load(request.client)
            writer.write(b"HTTP/1.0 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(value), value))

        # Python 3.11 logs an error for a handler that is cancelled, as the last ones are at the end.
        with closing(writer), suppress(ConnectionError, asyncio.CancelledError):
            if line := await reader.readline():
                query = asyncio.create_task(answer(self._requests[int(line.split()[1][1:])]))
                try:
                    await reader.read()
                finally:
                    query.cancel()
