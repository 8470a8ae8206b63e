from collections.abc import Iterator
from pathlib import Path

import pytest

from cacheservice import SyncClient
from cacheservice.testing import NodeProcess
from tests.e2e.importers.servers import RedisProcess
from tests.e2e.processes import emptied_client


@pytest.fixture
def cache(node: NodeProcess) -> Iterator[SyncClient]:
    """A client of the `node` fixture, which each test module defines with its own settings."""
    yield from emptied_client(node)


@pytest.fixture(params=["redis-server", "valkey-server"])
def server(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[RedisProcess]:
    made = RedisProcess(tmp_path, request.param)
    yield made
    made.stop()
