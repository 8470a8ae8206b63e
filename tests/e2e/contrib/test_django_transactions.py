"""Django's cache never runs ahead of a transaction. Its settings are global, so it gets a process."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from cacheservice.testing.postgres import Postgres

pytest.importorskip("django")


def test_transactions_in_postgresql_and_sqlite(node: str, postgres: Postgres, tmp_path: Path) -> None:
    command = [
        sys.executable,
        "-m",
        "tests.e2e.contrib.django_transactions",
        node,
        postgres.url,
        str(tmp_path),
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=300)
    assert done.returncode == 0, done.stderr
