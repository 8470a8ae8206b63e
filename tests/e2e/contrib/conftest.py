from collections.abc import Iterator

import pytest

from cacheservice.testing.postgres import Postgres
from tests.e2e.follow.conftest import require_postgres
from tests.unit.contrib.conftest import _connections, node

__all__ = ["_connections", "node"]


@pytest.fixture(scope="package")
def postgres() -> Iterator[Postgres]:
    require_postgres()
    with Postgres() as started:
        yield started
