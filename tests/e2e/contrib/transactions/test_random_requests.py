"""Random concurrent requests get no wrong row, and their connections no statement of ours."""

from random import randrange

import pytest

from tests.e2e.contrib.transactions.reports import report_of
from tests.effort import SOAK

DATABASES = ["postgresql", "mysql-9", "sqlite", pytest.param("mariadb", marks=pytest.mark.soak)]
SEEDS = 240 if SOAK else 12


@pytest.mark.parametrize("framework", ["django", "sqlalchemy"])
@pytest.mark.parametrize("database", DATABASES, indirect=True)
def test_the_cache_follows_transactions_and_leaves_them_alone(node, database, framework):
    pytest.importorskip(framework)
    url, log = database
    report = report_of("random_requests", framework, node, url, log, randrange(10**9) if SOAK else 0, SEEDS)
    if report["faults"]:
        pytest.fail("\n\n".join(report["faults"]), pytrace=False)
    expected = {"hit", "statement compared", "waited for another's load", "stored at a snapshot"}
    expected |= set() if url.startswith("sqlite") else {"stored at read committed"}
    for cache, events in report["events"].items():
        assert expected <= events.keys(), cache
    assert any("stored by a writer's commit" in events for events in report["events"].values())
