import os
import secrets
import shlex
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest
import pytest_asyncio

from cacheservice import Client
from cacheservice.client.client import ClientHost
from cacheservice.client.values.values import STORED
from cacheservice.testing import LocalCluster
from clients.conformance.adapter import WAIT_SECONDS, Adapter, started
from clients.conformance.languages import BUILDERS, MAVEN_BUILDERS
from clients.conformance.stored import LEASE_MS

_CHOSEN = (each.partition("=") for each in os.environ.get("ADAPTERS", ",".join(BUILDERS)).split(","))
COMMANDS = {language: shlex.split(command) for language, _, command in _CHOSEN}
"""The command of each adapter to test; empty if it has to be built."""


@pytest.fixture(scope="session")
def commands() -> dict[str, list[str]]:
    builders = BUILDERS | MAVEN_BUILDERS
    return {language: command or builders[language]() for language, command in COMMANDS.items()}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def adapters(commands: dict[str, list[str]]) -> AsyncIterator[list[Adapter]]:
    """The adapters of all languages, without an open client."""
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(started(*each)) for each in commands.items()]


@pytest.fixture(params=COMMANDS)
def adapter(request: pytest.FixtureRequest, adapters: list[Adapter]) -> Adapter:
    """Runs the scenario once for each language."""
    return next(each for each in adapters if each.language == request.param)


@pytest.fixture
def key() -> str:
    """A key, prefix or tag that no other scenario uses."""
    return f"test:{secrets.token_hex(8)}"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster() -> AsyncIterator[LocalCluster]:
    namespaces = {
        "renewed": {"lease_seconds": LEASE_MS / 1_000},
        "settling": {"settle_seconds": 600},
        "slow": {"slow_failure_seconds": 0},
    }
    hour = dict.fromkeys(("lease_seconds", "retry_seconds", "slow_failure_seconds"), 3_600)
    async with LocalCluster(3, namespaces=namespaces, **hour) as cluster:
        yield cluster


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def raw(cluster: LocalCluster) -> AsyncIterator[Client]:
    """The runner's own client, which reads and writes the stored bytes."""
    async with Client(cluster.addresses, timeout=WAIT_SECONDS) as client:
        yield ClientHost(client).view(STORED)


@pytest_asyncio.fixture(loop_scope="module")
async def client(adapter: Adapter, cluster: LocalCluster) -> AsyncIterator[Adapter]:
    async with adapter.opened(cluster.addresses[0]):
        yield adapter


@pytest_asyncio.fixture(loop_scope="module")
async def clients(adapters: list[Adapter], cluster: LocalCluster) -> AsyncIterator[list[Adapter]]:
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(each.opened(cluster.addresses[0])) for each in adapters]
