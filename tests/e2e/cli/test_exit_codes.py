"""The exit codes in docs/guides/command-line.md. Incomplete results are tested with each command."""

import re
from collections.abc import Awaitable, Callable, Iterator
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from cacheservice.cli.main import app
from cacheservice.testing import LocalCluster
from cacheservice.v1.admin_pb2 import BigKeysResponse
from tests.documents import ROOT
from tests.e2e.cli.nodes import local_cluster
from tests.e2e.command_table import COMMANDS


@pytest.fixture(scope="module")
def target() -> Iterator[tuple[str, str]]:
    with local_cluster(1) as cluster:
        yield ("--target", cluster.addresses[0])


def test_the_table_has_all_commands() -> None:
    _, _, table = (ROOT / "docs/guides/command-line.md").read_text().partition("## Exit codes\n")
    cells = re.findall(r"^\| (`.+?) \|", table.partition("\n## ")[0], re.MULTILINE)
    assert {name.split()[0] for cell in cells for name in re.findall(r"`([^`]+)`", cell)} == set(COMMANDS)


@pytest.mark.parametrize(
    "command",
    [
        ["get", "missing"],
        ["inspect", "missing"],
        ["why", "missing"],
        ["delete", "missing"],
        ["touch", "missing", "9"],
        ["set", "missing", "v", "--if-present"],
        ["status"],
        ["members"],
        ["ring"],
        ["scan"],
        ["stats"],
        ["hotkeys"],
        ["bigkeys"],
        ["sql", "FROM entries"],
        ["invalidate", "--prefix", "none"],
        ["flush", "--cluster-id", "cacheservice"],
    ],
    ids=" ".join,
)
def test_a_miss_is_a_result_too(target: tuple[str, str], command: list[str]) -> None:
    assert CliRunner().invoke(app, [*command, *target]).exit_code == 0


@pytest.mark.parametrize(
    "command",
    [
        *(["get", "k"], ["set", "k", "v"], ["delete", "k"], ["touch", "k", "9"], ["incr", "k"]),
        *(
            ["status"],
            ["ping"],
            ["inspect", "k"],
            ["why", "k"],
            ["members"],
            ["members", "--watch"],
            ["ring"],
            ["scan"],
            ["stats"],
            ["hotkeys"],
            ["bigkeys"],
            ["watch"],
            ["top"],
        ),
        *(["invalidate", "--tag", "t"], ["flush", "--cluster-id", "c"], ["drain"], ["snapshot"], ["bench"]),
        ["sql", "FROM entries"],
        ["import", "redis://127.0.0.1:1"],
    ],
    ids=" ".join,
)
def test_without_a_node_there_is_none(command: list[str]) -> None:
    done = CliRunner().invoke(app, [*command, "--target", "127.0.0.1:1"])
    assert (done.exit_code, done.stdout) == (1, "")
    assert "UNAVAILABLE" in done.stderr


def test_nodes_that_refuse_give_their_reason_once() -> None:
    with local_cluster(2) as cluster:
        done = CliRunner().invoke(app, ["snapshot", "--target", cluster.addresses[0]])
    assert (done.exit_code, done.stdout) == (1, "")
    assert done.stderr.startswith("error: the request failed on all nodes: ")
    assert done.stderr.count("it has no data_dir") == 1


def test_only_absent_nodes_can_be_forgotten() -> None:
    with LocalCluster() as cluster:
        absent, member = (
            CliRunner().invoke(app, ["forget", node_id, "--target", cluster.addresses[0]])
            for node_id in ("n2", "n1")
        )
    assert (absent.exit_code, absent.stdout) == (0, "no keys are waiting for missing nodes\n")
    assert member.exit_code == 1
    assert "cannot be forgotten: n1" in member.stderr


def test_bigkeys_leaves_a_busy_node_the_time_for_twenty_million_entries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    timeouts: list[float] = []

    async def big_keys(_: object, *, timeout: float) -> BigKeysResponse:
        timeouts.append(timeout)
        return BigKeysResponse()

    async def query(_: str, ask: Callable[[object], Awaitable[object]]) -> object:
        return {"n1": await ask(SimpleNamespace(BigKeys=big_keys))}, {}

    monkeypatch.setattr("cacheservice.cli.commands.key_reports.query_all_nodes", query)
    assert CliRunner().invoke(app, ["bigkeys"]).exit_code == 0
    assert min(timeouts) > 20 * 12
