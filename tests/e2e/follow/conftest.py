import os
from collections.abc import Iterator

import pytest

from cacheservice import SyncClient
from cacheservice.testing import NodeProcess, wait_until
from cacheservice.testing.mysql import Mysql, program
from cacheservice.testing.postgres import Postgres, programs
from tests.e2e.processes import emptied_client


def require_postgres() -> None:
    try:
        programs()
    except FileNotFoundError as error:
        if "CI" not in os.environ:
            pytest.skip(str(error))


def require_mysql(kind: str) -> None:
    try:
        program(kind)
    except FileNotFoundError as error:
        if "CI" not in os.environ:
            pytest.skip(str(error))


@pytest.fixture(scope="package")
def server() -> Iterator[Postgres]:
    require_postgres()
    # A transaction that turns synchronous_commit on is streamed, but invisible until its wait is cancelled.
    with Postgres(synchronous_standby_names="absent", synchronous_commit="local") as started:
        yield started


@pytest.fixture
def database(server: Postgres) -> Iterator[Postgres]:
    server.sql(
        "CREATE TABLE users (id int PRIMARY KEY, org int); CREATE PUBLICATION cacheservice FOR TABLE users"
    )
    yield server
    wait_until(lambda: not server.sql("TABLE pg_replication_slots"), "all slots to be dropped")
    server.sql(
        "DROP PUBLICATION IF EXISTS cacheservice, other; DROP SCHEMA public CASCADE; CREATE SCHEMA public"
    )


@pytest.fixture(
    scope="module", params=["mysql-9", "mariadb", pytest.param("mysql-8.4", marks=pytest.mark.soak)]
)
def mysql_server(request: pytest.FixtureRequest) -> Iterator[Mysql]:
    require_mysql(request.param)
    with Mysql(request.param) as started:
        yield started


@pytest.fixture(scope="package")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    started = NodeProcess(tmp_path_factory.mktemp("follow"), "n1")
    started.wait_ready()
    yield started
    started.kill()


@pytest.fixture
def cache(node: NodeProcess) -> Iterator[SyncClient]:
    yield from emptied_client(node)
