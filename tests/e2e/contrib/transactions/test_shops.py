"""Ordinary applications, with their framework's defaults, get the hits that they get with Redis."""

import pytest

from tests.e2e.contrib.transactions.reports import report_of
from tests.e2e.importers.servers import RedisProcess

pytest.importorskip("django")
pytest.importorskip("fastapi")
pytest.importorskip("sqlalchemy")


@pytest.fixture(scope="module")
def redis_url(tmp_path_factory):
    server = RedisProcess(tmp_path_factory.mktemp("redis"), "redis-server")
    yield server.url
    server.stop()


@pytest.mark.parametrize("framework", ["django", "fastapi"])
@pytest.mark.parametrize("database", ["postgresql", "mysql-9"], indirect=True)
def test_a_shop_makes_hardly_more_queries_than_with_redis(node, redis_url, database, framework):
    url, _ = database
    report = report_of("shops", framework, node, redis_url, url)
    assert len(report["queries"]) == {"django": 6, "fastapi": 3}[framework]
    for kind, queries in report["queries"].items():
        assert 0 < sum(queries["ours"]) <= 1.1 * sum(queries["redis"]), (kind, queries)
    if url.startswith("postgres"):  # Its default is READ COMMITTED.
        shared = {"django": "get_or_set", "fastapi": "cached"}[framework]
        assert report["queries"][f"{shared}, write: none"]["ours"] == [1] * 4
        assert report["overtaken"] == [1] * 3, "queries after deletions amid open transactions"
