"""A node in this process, and a client of it, which reaches it in one of several ways."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from typing import Any, NamedTuple

import pytest

from cacheservice.client import Client
from cacheservice.util.certificates import Tls
from tests.certificates import Authority, settings_of
from tests.steady_time import SteadyTime
from tests.unit.server.serving import address_of, started

Start = Callable[..., Awaitable[str]]
Connect = Callable[..., Awaitable[Client]]


class Way(NamedTuple):
    """Client options and node settings for one combination of routing and TLS."""

    options: dict[str, Any]
    settings: dict[str, Any]


@pytest.fixture(autouse=True)
def _ignore_stalls(ignore_stalls: None) -> None:
    """Applies `ignore_stalls` to every test."""


@pytest.fixture(autouse=True)
def _no_stalls(steady_time: SteadyTime, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps a stall of this process from expiring timeouts, leases, TTLs and near cache entries."""
    monkeypatch.setattr("cacheservice.clock.monotonic_ns", lambda: int(steady_time.now() * 1e9))
    monkeypatch.setattr("cacheservice.rpc.deadlines.monotonic", steady_time.now)
    monkeypatch.setattr("cacheservice.client.near_cache.tracked.watch.LIVE_SECONDS", 3_600)
    monkeypatch.setattr("cacheservice.client.near_cache.holder.MAX_WAIT_SECONDS", 3_600)
    monkeypatch.setattr("cacheservice.node.near_cache.near_caches.LEASE_MS", 3_600_000)
    monkeypatch.setattr("cacheservice.server.tracking.feed.SILENCE_MS", 3_600_000)


@pytest.fixture(scope="session")
def tls_of_nodes(tmp_path_factory: pytest.TempPathFactory) -> Tls:
    return Authority().issue(tmp_path_factory.mktemp("tls") / "nodes")


@pytest.fixture
def way(request: pytest.FixtureRequest) -> Way:
    """Direct and in plaintext, unless the module has its tests run `in_ways` of its own."""
    routing, transport = getattr(request, "param", DIRECT[0])
    if transport == "plaintext":
        return Way({"routing": routing}, {})
    tls: Tls = request.getfixturevalue("tls_of_nodes")
    return Way({"routing": routing, "tls": tls}, settings_of(tls))


DIRECT = [("direct", "plaintext"), ("direct", "TLS")]
PROXY = [("proxy", "plaintext"), ("proxy", "TLS")]


def in_ways(*ways: tuple[str, str]) -> Callable[[pytest.Metafunc], None]:
    """To be a module's pytest_generate_tests: runs those tests in each way that have none of their own."""

    def generate(metafunc: pytest.Metafunc) -> None:
        marks = metafunc.definition.iter_markers("parametrize")
        if "way" in metafunc.fixturenames and not any(mark.args[0] == "way" for mark in marks):
            slow = [pytest.param(way, marks=pytest.mark.slow) for way in ways[1:]]
            metafunc.parametrize("way", [ways[0], *slow], indirect=True, ids=" over ".join)

    return generate


@pytest.fixture
def start(stack: AsyncExitStack, way: Way) -> Start:
    """Starts a node and gives its address."""

    async def start_node(**settings: Any) -> str:
        return address_of(await started(stack, **{**way.settings, **settings}))

    return start_node


@pytest.fixture
async def address(start: Start) -> str:
    """The address of a new node."""
    return await start()


@pytest.fixture
def connect(stack: AsyncExitStack, way: Way) -> Connect:
    async def open_client(targets: str | Sequence[str], **options: Any) -> Client:
        chosen = {"timeout": 60, **way.options, **options}
        return await stack.enter_async_context(Client(targets, **chosen))

    return open_client


@pytest.fixture
async def cache(address: str, connect: Connect) -> Client:
    return await connect(address)
