import json
import subprocess
import sys
from pathlib import Path

import pytest

from cacheservice.testing.postgres import Postgres

pytest.importorskip("django")
pytest.importorskip("fastapi")
pytest.importorskip("sqlalchemy")


@pytest.mark.parametrize(
    "kind", ["django", "callers-session", pytest.param("own-session", marks=pytest.mark.soak)]
)
def test_no_request_reads_a_wrong_price(node: str, postgres: Postgres, kind: str) -> None:
    command = [
        sys.executable,
        str(Path(__file__).with_name("shop_under_load.py")),
        kind,
        node,
        postgres.url,
        "240",
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=300)
    assert done.returncode == 0, done.stderr
    counts = json.loads(done.stdout)
    assert (counts["reads"], counts["wrong"]) == (240, 0), counts
    assert counts["queries"] < counts["reads"]
