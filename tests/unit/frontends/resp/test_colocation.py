"""Colocated databases, through the ports of real servers."""

from typing import Any

import pytest

from cacheservice.cli.commands.stats import colocated_usage
from cacheservice.cli.commands.status import status_of_targets
from cacheservice.client import Client
from cacheservice.server.config import Settings
from cacheservice.v1.admin_pb2 import NamespaceUsage, StatsResponse
from tests.unit.frontends.resp.clients import redis_cluster

COLOCATED = {"colocate": True}
COUNT_ALL = ["MULTI", *[f"INCR n{number}" for number in range(20)], "EXEC"]


async def test_any_keys_of_a_colocated_database_work_together_through_any_node() -> None:
    async with redis_cluster(2, namespaces={"@db0": COLOCATED, "@db1": COLOCATED}) as cluster:
        for database in (0, 1):
            for count, node_id in enumerate(("n1", "n2"), 1):
                redis = await cluster.connect(node_id)
                assert (await redis.pipeline(f"SELECT {database}", "WATCH a:w", *COUNT_ALL))[-1] == [
                    count
                ] * 20
                replies = await redis.pipeline(
                    "SADD a:{x} 1 2", "SADD b:{y} 2", "SINTER a:{x} b:{y}", "DBSIZE"
                )
                assert replies[2:] == [[b"2"], 22]
        refusal = (await redis.pipeline("SELECT 2", *COUNT_ALL))[-1]
        assert refusal.startswith("CROSSSLOT")
        assert 'colocate = true in [namespaces."@db2"]' in refusal
        assert (
            "overrides their hash tag"
            in (await redis.pipeline("WATCH {x}", "SELECT 1", "MULTI", "INCR {x}", "EXEC"))[-1]
        )

        async with Client(cluster.addresses) as cache:
            assert len(await cache.unsorted_set("a:{x}").intersection("b:{y}")) == 1
            assert len([entry async for entry in cache.scan()]) == 44
            topology = await cache.nodes.topology()
        usage = [
            NamespaceUsage(namespace=name, entries=1, bytes=10, hits=1) for name in ("", "a", "@db1", "@db2")
        ]
        found = [StatsResponse(node_id=name, max_bytes=100, namespaces=usage) for name in ("n1", "n2")]
        assert [(each.namespace, *each.row()[3:]) for each in colocated_usage(topology, found)] == [
            ("@db0", "2", "20", "20%", "50%"),
            ("@db1", "1", "10", "10%", "25%"),
        ]


async def test_the_placement_colocates_every_database_that_does_not_differ() -> None:
    namespaces = {"@db1": {"colocate": False}}
    async with redis_cluster(2, redis_placement="colocated", namespaces=namespaces) as cluster:
        redis = await cluster.connect()
        for number in (0, *range(2, 16)):
            replies = await redis.pipeline(f"SELECT {number}", "MSETNX a 1 b 2", "DBSIZE")
            assert replies == [b"OK", 1, 2]
        assert (await redis.pipeline("SELECT 1", "MSETNX a 1 b 2"))[1].startswith("CROSSSLOT")
        async with Client(cluster.addresses, timeout=20) as cache:
            assert len([entry async for entry in cache.scan()]) == 30


async def test_a_pipeline_takes_effect_in_order_across_colocated_keys() -> None:
    async with redis_cluster(namespaces={"jobs": COLOCATED}) as cluster:
        redis = await cluster.connect()
        commands = ["RPUSH jobs:a 1", "SET jobs:b 1", "RPUSH jobs:c 1", "INCR jobs:d", "RPUSH jobs:c 2"]
        await redis.pipeline(*commands, "SET jobs:e 1", "SET jobs:f 1", "INCR jobs:g")
        versions = await cluster.versions()
        assert "".join(sorted("abcdefg", key=lambda name: versions[f"jobs:{name}"])) == "abdcefg"


async def test_mset_writes_all_colocated_keys_or_none() -> None:
    async with redis_cluster(max_memory="1MiB", namespaces={"jobs": COLOCATED}) as cluster:
        redis = await cluster.connect()
        assert (await redis(["MSET", "jobs:a", "1", "jobs:b", "x" * 2_000_000])).startswith(("ERR", "OOM"))
        assert await redis.pipeline("EXISTS jobs:a", "MSET jobs:a 1 b 2", "DEL jobs:a b") == [0, b"OK", 2]


@pytest.mark.parametrize(
    ("namespaces", "error"),
    [
        ({"@db0": {"colocate": True, "share": 0.1}}, "can have only colocate"),
        ({"@db0": COLOCATED, "lock": {"consistency": "strict"}}, "contradicts namespaces.lock"),
        ({f"n{number}": COLOCATED for number in range(33)}, "at most 32"),
    ],
)
def test_impossible_settings_are_refused(namespaces: Any, error: str) -> None:
    with pytest.raises(ValueError, match=error):
        Settings(namespaces=namespaces)


def test_the_port_needs_a_placement_which_a_database_can_override() -> None:
    with pytest.raises(ValueError, match='needs redis_placement: choose "colocated" if'):
        Settings(redis_listen="127.0.0.1:0")
    namespaces: Any = {"@db1": {"colocate": False}, "@db2": {"share": 0.1}, "@db3": COLOCATED, "user": {}}
    assert Settings(redis_placement="spread", namespaces=namespaces).colocated == ("@db3",)
    colocated = Settings(redis_placement="colocated", namespaces=namespaces).colocated
    assert set(colocated) == {f"@db{number}" for number in (0, *range(2, 16))}


def test_a_placement_that_contradicts_a_namespace_is_named_with_the_way_out() -> None:
    namespaces: Any = {"lock": {"consistency": "strict"}}
    with pytest.raises(
        ValueError, match=r"redis_placement = 'colocated' contradicts .* Set namespaces\.@db0"
    ):
        Settings(redis_placement="colocated", namespaces=namespaces)
    Settings(redis_placement="colocated", namespaces=namespaces | {"@db0": {"colocate": False}})


async def test_the_status_tells_which_database_has_lost_entries_without_a_time_to_live(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("cacheservice.node.cluster.availability.DEBOUNCE_MS", 0)
    namespaces = {"@db1": COLOCATED, "@db3": COLOCATED}
    async with redis_cluster(1, max_memory="4MiB", namespaces=namespaces) as cluster:
        redis = await cluster.connect("n1")
        await redis.pipeline("SET spread 1", "SELECT 3", f"RPUSH jobs {'x' * 100_000}")
        for number in range(25):  # These exceed the share of what is evicted last.
            await redis(f"SET result:{number} {'x' * 100_000}")
        await redis("SELECT 1")
        for number in range(60):
            await redis(f"SETEX chart:{number} 3600 {'x' * 100_000}")
        assert (await redis.pipeline("SELECT 3", "LLEN jobs"))[-1] == 0
        status = await status_of_targets(cluster.addresses)
    assert status.warnings[0].reason.startswith(
        "the namespace @db3: entries without a time to live were evicted"
    )


async def test_a_refused_namespace_is_loading_only_if_its_pipeline_may_be_resent() -> None:
    strict = {"consistency": "strict"}  # One node is too few for these.
    namespaces = {"q": COLOCATED | strict, "spread": strict}
    async with redis_cluster(namespaces=namespaces, default_timeout_seconds=0.1) as cluster:
        redis = await cluster.connect()

        async def codes(*commands: str) -> list[str]:
            replies = await redis.pipeline(*commands)
            return [each.decode() if isinstance(each, bytes) else str(each).split()[0] for each in replies]

        assert await redis("INCR n") == 1
        assert (await redis("RPUSH q:a 1")).startswith("LOADING 'q:a' is unavailable: ")
        for command in "GET q:a", "SET q:a 1", "BRPOP q:a q:b 1", "MSET q:a 1 q:b 2":
            assert await codes(command) == ["LOADING"]
        assert await codes("MULTI", "INCR q:a", "EXEC") == ["OK", "QUEUED", "LOADING"]
        assert await codes("GET x", "INCR q:a", "INCR q:a") == ["None", "ERR", "LOADING"]

        assert await codes("INCR spread:a") == await codes("MSET x 1 q:a 1") == ["ERR"]
        assert await codes("INCR n", "INCR q:a") == ["2", "ERR"]
        assert await codes("INCR q:a", "INCR n") == ["ERR", "3"]
        assert await codes("INCR n", "PING", "BRPOP q:a 1") == ["4", "PONG", "ERR"]
        assert await codes("PUBLISH c m", "INCR q:a") == ["0", "ERR"]
        assert await codes("BRPOP q:a 1", "INCR n") == ["ERR", "5"]
