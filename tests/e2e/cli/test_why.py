"""why, and the causes of misses in stats, through every node of a cluster."""

import asyncio
import json
from collections.abc import Iterator
from contextlib import suppress

import pytest
from typer.testing import CliRunner

from cacheservice.cli.main import app
from cacheservice.client import SyncClient
from cacheservice.errors import InvalidArgument
from cacheservice.explain.uncached import REASONS
from cacheservice.testing import LocalCluster, wait_until
from tests.unit.server.uncached import report_of, send


def cli(*arguments: str) -> str:
    result = CliRunner().invoke(app, arguments)
    assert result.exit_code == 0, result.output
    return result.stdout


@pytest.fixture(scope="module")
def addresses() -> Iterator[list[str]]:
    with LocalCluster(3, max_value_bytes=1_000, namespaces={"user": {"max_ttl_seconds": 600}}) as cluster:
        yield cluster.addresses


def states(key: str, addresses: list[str]) -> set[str]:
    """Returns the first line of the answer through each node, without its times."""
    lines = [cli("why", key, "--target", address).splitlines()[0] for address in addresses]
    return {", ".join(part for part in line[11:].split(", ") if not part.endswith(" ago")) for line in lines}


def test_an_entry_is_described_without_its_value(addresses: list[str]) -> None:
    with SyncClient(addresses, timeout=10) as cache:
        version = cache.set("user:1", b"secret", tags=["org:7"]).version
        cache.hash("user:2").set({"name": b"Ada"})
        cache.rate_limit("logins:ada", 5, 3_600)
    lines = dict(
        line.split(maxsplit=1) for line in cli("why", "user:1", "--target", addresses[0]).splitlines()
    )
    assert (lines["state"], lines["size"], lines["tags"]) == ("cached value", "6 bytes", "'org:7'")
    assert lines["version"] == str(version)
    assert lines["rules"] == "consistency = default, max_ttl_seconds = 600, policy = lru"
    assert len(lines["owners"].split(", ")) == 2
    assert states("user:2", addresses) == {"cached hash"}
    assert states("logins:ada", addresses) == {"rate limit"}


def test_every_node_tells_why_a_key_went(addresses: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_SERVICE_NAME", "shop")
    tagged = [f"gone:tagged{number}" for number in range(12)]
    with SyncClient(addresses, timeout=10) as cache:
        for key in (*tagged, "gone:deleted"):
            cache.set(key, b"v", tags=["red"])
        cache.set("gone:expired", b"v", ttl=0.001)
        cache.delete("gone:deleted")
        cache.invalidate_tag("red")
        wait_until(lambda: states("gone:expired", addresses) == {"missing; expired"}, "it has expired")
        assert states("gone:deleted", addresses) == {"missing; deleted, by 'shop'"}
        for key in tagged:
            assert states(key, addresses[:1]) == {"missing; invalidated by tag 'red', by 'shop'"}
        cache.get_many([*tagged, "gone:deleted", "gone:expired"])
    assert "86 % invalidated by tag, 7 % " in cli("stats", "--target", addresses[0])
    nodes = json.loads(cli("stats", "--json", "--target", addresses[0]))["nodes"]
    assert (
        sum(each["misses"] for node in nodes for row in node["namespaces"] for each in row["miss_causes"])
        == 14
    )


def test_the_primary_learns_of_a_value_that_another_node_has_refused(addresses: list[str]) -> None:
    for number, address in enumerate(addresses):
        key = f"large:{{one}}{number}"
        with SyncClient(address, routing="proxy", timeout=10) as cache, suppress(InvalidArgument):
            cache.set(key, bytes(1_001))
        wait_until(lambda key=key: states(key, addresses) == {"missing; too large to store"}, "it is known")  # type: ignore[misc]


def test_why_and_stats_name_the_reason_of_uncached_calls(addresses: list[str]) -> None:
    name, (text, remedy) = "[red]\x1b[2J", REASONS["transaction"]
    for address in addresses:
        asyncio.run(send(address, report_of(f"{name}:1", "transaction", 400)))
    for address in addresses:
        lines = dict(
            each.split(maxsplit=1) for each in cli("why", f"{name}:1", "--target", address).splitlines()
        )
        assert (lines["uncached"].rpartition(", ")[0], lines["remedy"]) == (text, remedy)
    assert (
        json.loads(cli("why", f"{name}:1", "--json", "--target", address))["uncached"]["reason"]
        == "transaction"
    )
    printed = cli("stats", "--target", address)
    assert f"{json.dumps(name)} 1,200 {text} {remedy}" in " ".join(printed.split())
    assert "\x1b" not in printed
    listed = json.loads(cli("stats", "--json", "--target", address))["uncached"]
    assert [each for each in listed if each["namespace"] == name] == [
        {"namespace": name, "reason": "transaction", "calls": 1_200, "text": text, "remedy": remedy}
    ]
