"""Several clusters as regions, with links that have a delay and can be cut."""

import asyncio
from collections.abc import Coroutine, Sequence
from contextlib import AsyncExitStack, ExitStack, suppress
from itertools import permutations
from pathlib import Path
from threading import Thread
from typing import Any, Self

from cacheservice.testing.processes import ProcessCluster
from cacheservice.testing.relay import Relay, Streams
from cacheservice.util.address import split_address


class _Link(Relay):
    """A round-robin TCP balancer, through which one region calls the nodes of another."""

    cluster: ProcessCluster | None = None
    is_cut = False

    async def _connect(self) -> Streams:
        addresses = [] if self.is_cut or self.cluster is None else self.cluster.listen_addresses
        for turn in range(self.connections, self.connections + len(addresses)):
            with suppress(ConnectionError):
                return await asyncio.open_connection(*split_address(addresses[turn % len(addresses)]))
        raise ConnectionRefusedError


class ProcessRegions:
    """Runs a ProcessCluster of `nodes` nodes for each name, with all the others as its peer regions.

        with ProcessRegions(["eu", "us"], delay=0.08, namespaces={"user": {"regions": "copy"}}) as regions:
            regions.cut("eu", "us")
            regions["eu"]["n1"].kill()
            regions.heal()

    Regions reach each other through TCP balancers, which run in a thread of this process and delay all data
    by `delay` seconds in each direction. `settings` apply to all nodes. Each region logs to a subfolder of
    `folder`. All methods block. Leaving the `with` block kills the nodes; without one, call `kill`.
    """

    def __init__(
        self,
        names: Sequence[str],
        nodes: int = 1,
        *,
        delay: float = 0.0,
        folder: Path | str | None = None,
        **settings: Any,
    ) -> None:
        self._size = nodes
        self._folder = folder
        self._settings = settings
        self._clusters: dict[str, ProcessCluster] = {}
        self._links: dict[tuple[str, str], _Link] = {}
        """By calling and called region."""
        self._cleanup = ExitStack()
        try:
            self._start_loop()
            listeners = AsyncExitStack()
            self._cleanup.callback(self._run, listeners.aclose())
            self._run(self._open_links(names, delay, listeners))
            for name in names:
                self._start(name)
        except BaseException:
            self.kill()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def __getitem__(self, name: str) -> ProcessCluster:
        """Returns the region's cluster. Raises KeyError for an unknown name."""
        return self._clusters[name]

    def replace(self, name: str) -> ProcessCluster:
        """Kills the region's nodes, and returns the new, empty cluster that takes their place."""
        self[name].kill()
        return self._start(name)

    def cut(self, one: str, other: str) -> None:
        """Closes all connections between two regions, also new ones, until `heal`."""
        for link in self._links[one, other], self._links[other, one]:
            link.is_cut = True
            self._run(link.disconnect())

    def heal(self) -> None:
        """Ends all cuts."""
        for link in self._links.values():
            link.is_cut = False

    def kill(self) -> None:
        """Kills all nodes, and closes the links."""
        self._cleanup.close()

    def _start(self, name: str) -> ProcessCluster:
        peers = {to: link.port for (caller, to), link in self._links.items() if caller == name}
        cluster = self._clusters[name] = ProcessCluster(
            self._size,
            folder=None if self._folder is None else Path(self._folder, name),
            region=name,
            regions={peer: {"address": f"127.0.0.1:{port}"} for peer, port in peers.items()},
            **{"cluster_id": name, **self._settings},
        )
        self._cleanup.enter_context(cluster)
        for peer in peers:
            self._links[peer, name].cluster = cluster
        return cluster

    async def _open_links(self, names: Sequence[str], delay: float, listeners: AsyncExitStack) -> None:
        for caller, to in permutations(names, 2):
            link = self._links[caller, to] = await _Link.start(0, listeners)
            link.delay = delay

    def _start_loop(self) -> None:
        runner, stopped = asyncio.Runner(loop_factory=asyncio.new_event_loop), asyncio.Event()
        self._loop = runner.get_loop()

        def serve() -> None:
            with runner:
                runner.run(stopped.wait())

        thread = Thread(target=serve, name="ProcessRegions", daemon=True)
        thread.start()
        self._cleanup.callback(thread.join)
        self._cleanup.callback(self._loop.call_soon_threadsafe, stopped.set)

    def _run(self, work: Coroutine[Any, Any, None]) -> None:
        asyncio.run_coroutine_threadsafe(work, self._loop).result()
