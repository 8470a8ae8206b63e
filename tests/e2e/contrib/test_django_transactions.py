"""Django's cache never runs ahead of a transaction. Its settings are global, so it gets a process."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cacheservice.testing import NodeProcess
from cacheservice.testing.mysql import Mysql
from cacheservice.testing.postgres import Postgres
from tests.documents import ROOT
from tests.e2e.follow.conftest import require_mysql

pytest.importorskip("django")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder = tmp_path_factory.mktemp("node")
    settings = folder / "node.toml"
    settings.write_text(
        "[namespaces.single]\nmax_concurrent_loads = 1\nlease_seconds = 600\n"
        '[namespaces.retained]\npolicy = "noeviction"\nshare = 0.1\n'
    )
    process = NodeProcess(folder, "n1", "--config", str(settings))
    yield process.address
    assert process.stop() == 0


def run(node: str, url: str, folder: Path, *tests: str) -> None:
    command = [sys.executable, "-m", "tests.e2e.contrib.django_transactions", node, url, str(folder), *tests]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=300, cwd=ROOT)
    assert done.returncode == 0, done.stderr


def test_transactions_in_postgresql_and_sqlite(node: str, postgres: Postgres, tmp_path: Path) -> None:
    run(node, postgres.url, tmp_path)


@pytest.mark.parametrize("kind", ["mariadb", pytest.param("mysql-9", marks=pytest.mark.soak)])
def test_transactions_in_mysql(node: str, kind: str, tmp_path: Path) -> None:
    require_mysql(kind)
    with Mysql(kind) as server:
        run(node, server.url, tmp_path, "ServerTests")
