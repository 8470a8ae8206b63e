"""A cluster whose nodes run in the test's own process."""

import asyncio
from collections.abc import Mapping
from concurrent.futures import Future
from contextlib import AsyncExitStack
from threading import Thread
from typing import Any, Literal, Self

from pydantic import BaseModel
from pydantic_settings import BaseSettings, PydanticBaseSettingsSource, TomlConfigSettingsSource

from cacheservice.server.app import NodeServer
from cacheservice.server.config import Settings

TEST_SETTINGS: Mapping[str, Any] = {
    "node_id": "n1",
    "listen": "127.0.0.1:0",
    "drain_seconds": 0,
    "restart_seconds": 0,
    "default_timeout_seconds": 60,
    "forward_timeout_seconds": 20,
    "replication_timeout_seconds": 20,
}
"""Defaults for local nodes: a free port, a quick shutdown, and timeouts long enough for a busy machine."""
_START_SECONDS = 60.0
_POLL_SECONDS = 0.002


class _IsolatedSettings(Settings):
    """Settings that ignore the environment, where CACHESERVICE_SEEDS could name a production cluster."""

    redis_placement: Literal["colocated", "spread"] | None = "spread"

    def __init__(self, **values: Any) -> None:
        if values.get("config"):
            super().__init__(**values)
        else:
            # Preparing the sources would take longer than the validation.
            BaseModel.__init__(self, **values)

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        *_args: Any,
        **_kwargs: Any,
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        return init_settings, TomlConfigSettingsSource(settings_cls, init_settings().get("config"))


class LocalCluster:
    """Runs real nodes, named n1, n2 and so on, in this process and on free loopback ports.

        with LocalCluster() as cluster, SyncClient(cluster.addresses) as cache:
            cache.set("greeting", b"hello")

    `with` runs the nodes in a background thread, where they can serve any client. `async with` runs them on
    the current event loop, so blocking clients must then be called from another thread.

    `settings` apply to all nodes, by their names in docs/reference/settings.md, such as `max_memory="16MiB"`.
    `redis_placement` is "spread" by default, and CACHESERVICE_* variables are ignored. Entering the block
    raises ValueError for invalid settings, and TimeoutError if a node is not ready within a minute.
    """

    def __init__(self, nodes: int = 1, **settings: Any) -> None:
        self.servers: dict[str, NodeServer] = {}
        """The running nodes by id. NodeServer is internal, and may change between releases."""
        self._size = nodes
        self._settings = {**TEST_SETTINGS, **settings}
        self._addresses: dict[str, str] = {}
        self._loop: asyncio.AbstractEventLoop | None = None

    @property
    def addresses(self) -> list[str]:
        """HOST:PORT of each running node, in the order in which the nodes were started."""
        return list(self._addresses.values())

    @property
    def redis_urls(self) -> list[str]:
        """redis://127.0.0.1:PORT of each running node. Needs the setting `redis_listen="127.0.0.1:0"`."""
        return [f"redis://127.0.0.1:{each.redis_port}" for each in self.servers.values() if each.redis_port]

    async def add(self, node_id: str, **settings: Any) -> str:
        """Starts another node, and returns its address once it has received its share of the entries.

        `settings` override those of the cluster. Only available inside `async with`. Raises ValueError if a
        node with this id is running.
        """
        self._check_loop()
        if node_id in self.servers:
            raise ValueError(f"node {node_id!r} is already running")
        chosen = {"seeds": tuple(self.addresses), **self._settings, **settings, "node_id": node_id}
        server = NodeServer(_IsolatedSettings(**chosen))
        address = await server.start()
        self.servers[node_id], self._addresses[node_id] = server, address
        async with asyncio.timeout(_START_SECONDS):
            await server.join()
            await server.until_ready()
        return address

    async def remove(self, node_id: str) -> None:
        """Stops a node. It hands its entries over only if the setting `drain_seconds` is above 0.

        Only available inside `async with`. Raises KeyError if no node with this id is running.
        """
        self._check_loop()
        del self._addresses[node_id]
        await self.servers.pop(node_id).stop()

    async def wait_converged(self) -> None:
        """Waits until all nodes agree on the ring after `add` or `remove`; TimeoutError after a minute."""
        self._check_loop()
        async with asyncio.timeout(_START_SECONDS):
            while not all(server.has_stable_ring(len(self.servers)) for server in self.servers.values()):  # noqa: ASYNC110
                await asyncio.sleep(_POLL_SECONDS)

    async def __aenter__(self) -> Self:
        self._check_stopped()
        self._loop = asyncio.get_running_loop()
        async with AsyncExitStack() as on_failure:
            on_failure.push_async_exit(self)
            for number in range(1, self._size + 1):
                await self.add(f"n{number}")
            await self.wait_converged()
            on_failure.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            # All at once, so that no node takes over keys or warns of missing replicas.
            for outcome in await asyncio.gather(*map(self.remove, self.servers), return_exceptions=True):
                if outcome is not None:
                    raise outcome
        finally:
            self._loop = None

    def __enter__(self) -> Self:
        self._check_stopped()
        ready: Future[None] = Future()
        self._stop_requested: Future[None] = Future()
        self._stop_error: BaseException | None = None
        self._thread = Thread(target=self._run_in_thread, args=(ready,), name="LocalCluster", daemon=True)
        self._thread.start()
        try:
            ready.result()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._stop_requested.set_result(None)
        self._thread.join()
        if self._stop_error is not None:
            raise self._stop_error

    def _run_in_thread(self, ready: Future[None]) -> None:
        async def serve() -> None:
            async with self:
                ready.set_result(None)
                await asyncio.wrap_future(self._stop_requested)

        try:
            asyncio.run(serve())
        except BaseException as error:
            if ready.done():
                self._stop_error = error
            else:
                ready.set_exception(error)

    def _check_stopped(self) -> None:
        if self._loop is not None:
            raise RuntimeError("this LocalCluster is already running")

    def _check_loop(self) -> None:
        if asyncio.get_running_loop() is not self._loop:
            raise RuntimeError("this method is only available inside `async with LocalCluster()`")
