"""hotkeys and bigkeys, with nodes as processes."""

import json
from collections.abc import Iterator
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from cacheservice.cli.main import app
from cacheservice.client import SyncClient
from cacheservice.testing import wait_until
from tests.e2e.processes import patient_cluster


def cli(*arguments: str) -> Result:
    return CliRunner().invoke(app, arguments)


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, str]]:
    """Two nodes, of which each is the primary of keys that are read often."""
    cluster = patient_cluster(tmp_path_factory.mktemp("cli"), 2)
    with SyncClient(cluster.addresses, timeout=10) as cache:
        for _ in range(400):
            cache.get_many([f"k{number}" for number in range(200)])
    yield ("--target", cluster.nodes[0].address)
    assert cluster.stop() == [0, 0]


def test_the_hottest_keys_of_all_nodes_come_first(target: tuple[str, str]) -> None:
    found: dict[str, Any] = {}

    def are_from_both() -> bool:
        found.update(json.loads(cli("hotkeys", "--json", "--limit", "1000", *target).stdout))
        return {node for hot in found["keys"] for node in hot["nodes"]} == {"n1", "n2"}

    wait_until(are_from_both, "both nodes name keys")
    rates = [hot["operations_per_second"] for hot in found["keys"]]
    assert rates == sorted(rates, reverse=True)
    assert rates[-1] > 0
    assert [sum(hot["nodes"].values()) for hot in found["keys"]] == rates
    assert found["silent"] == {}


def test_hotkeys_prints_up_to_the_limit_with_the_reads_of_each_node(target: tuple[str, str]) -> None:
    done = cli("hotkeys", "--limit", "3", *target)
    assert (done.exit_code, done.stderr) == (0, "")
    header, *rows = done.stdout.splitlines()
    assert header.split() == ["key", "operations/s", "nodes"]
    assert len(rows) == 3
    for row in rows:
        key, rate, node, its_rate = row.split()
        assert key.startswith("k")
        assert node in ("n1", "n2")
        assert its_rate == rate


def test_hotkeys_lists_the_most_read_keys_of_the_last_hours(target: tuple[str, str]) -> None:
    found = json.loads(cli("hotkeys", "--hours", "24", "--json", "--limit", "10000", *target).stdout)
    reads = {hot["key"]: hot["reads"] for hot in found["keys"]}
    assert len(reads) == 200
    assert list(reads.values()) == sorted(reads.values(), reverse=True)
    assert 60_000 < sum(reads.values()) < 100_000
    assert {node for hot in found["keys"] for node in hot["nodes"]} == {"n1", "n2"}
    header, row = cli("hotkeys", "--hours", "1", "--limit", "1", *target).stdout.splitlines()
    assert header.split() == ["key", "reads", "nodes"]
    key, number, *_ = row.split()
    assert number == f"{reads[key]:,}"


def test_the_largest_values_come_first_with_the_nodes_that_hold_them(target: tuple[str, str]) -> None:
    with SyncClient(target[1], timeout=10) as cache:
        for number in range(5):
            assert cache.set(f"big{number}", bytes(1_000 * (1 + number))).replicas == 2
    found = json.loads(cli("bigkeys", "--json", "--limit", "2", *target).stdout)
    assert [(big["key"], big["bytes"]) for big in found["keys"]] == [("big4", 5_000), ("big3", 4_000)]
    assert [sorted(big["nodes"]) for big in found["keys"]] == [["n1", "n2"]] * 2
    header, *rows = cli("bigkeys", "--limit", "1", *target).stdout.splitlines()
    assert header.split() == ["key", "bytes", "elements", "nodes"]
    assert [row.split()[:2] for row in rows] == [["big4", "5,000"]]


def test_more_than_a_thousand_keys_need_hours() -> None:
    done = cli("hotkeys", "--limit", "1001")
    assert (done.exit_code, done.stderr) == (2, "error: --limit is above 1,000, which needs --hours\n")


@pytest.mark.parametrize("limit", ["0", "1001"])
@pytest.mark.parametrize("command", ["hotkeys", "bigkeys"])
def test_a_limit_out_of_bounds_is_refused(command: str, limit: str) -> None:
    assert cli(command, "--limit", limit).exit_code == 2
