"""top: what it makes of the nodes' reports, and how it runs with nodes as processes."""

import asyncio
import io
from collections.abc import Iterator, Mapping
from contextlib import aclosing
from typing import Any

import pytest
from rich.console import Console
from typer.testing import CliRunner, Result

from cacheservice.cli.commands.top import ClusterReport, page, reports
from cacheservice.cli.connecting import AllNodes
from cacheservice.cli.main import app
from cacheservice.client import Client, SyncClient
from cacheservice.client.cluster.placement import ring_of
from cacheservice.testing import ProcessCluster
from cacheservice.v1.admin_pb2 import (
    HotKey,
    HotKeysResponse,
    MemoryEstimate,
    NamespaceUsage,
    SlowCall,
    StatsResponse,
    StorePart,
    TimeSpent,
)
from cacheservice.v1.cluster_pb2 import (
    MEMBER_PHASE_SERVING,
    MEMBER_STATE_ALIVE,
    MEMBER_STATE_DEAD,
    Member,
    Topology,
)
from tests.e2e.processes import patient_cluster

MIB = 1024 * 1024


def told(node_id: str, uptime: float, reads: int, **others: Any) -> StatsResponse:
    """A node's answer; half of its reads are hits, of the namespace "user", and save 0.1 s each."""
    hits = reads // 2
    user = NamespaceUsage(
        namespace="user", entries=7, hits=hits, misses=reads - hits, saved_seconds=hits / 10
    )
    return StatsResponse(
        node_id=node_id,
        uptime_seconds=uptime,
        hits=hits,
        misses=reads - hits,
        bytes=64 * MIB,
        max_bytes=256 * MIB,
        namespaces=[user],
        **others,
    )


def report(at: float, *answers: StatsResponse, failures: Mapping[str, str] | None = None) -> ClusterReport:
    failures = failures or {}
    serving: dict[str, Any] = {"state": MEMBER_STATE_ALIVE, "phase": MEMBER_PHASE_SERVING, "weight": 1}
    members = [Member(node_id=answer.node_id, **serving) for answer in answers]
    members += [Member(node_id=node_id, state=MEMBER_STATE_DEAD) for node_id in failures]
    hot = {
        answer.node_id: HotKeysResponse(keys=[HotKey(key="k", operations_per_second=3)]) for answer in answers
    }
    topology = Topology(cluster_id="shop", members=members, virtual_nodes=1_000, replication_factor=2)
    return ClusterReport(at, topology, {answer.node_id: answer for answer in answers}, hot, failures)


def lines(now: ClusterReport, before: ClusterReport | None = None) -> dict[str, list[str]]:
    """The lines shown, by their first word."""
    return {line.split()[0]: line.split()[1:] for line in text(now, before).splitlines() if line.strip()}


def text(now: ClusterReport, before: ClusterReport | None = None, width: int = 200) -> str:
    output = io.StringIO()
    Console(file=output, width=width).print(page(now, before, limit=10))
    return output.getvalue()


def test_the_first_report_has_averages_since_the_start() -> None:
    now = report(1_000, told("n1", 10, 1_000, sets=500), told("n2", 20, 1_000))
    shown = lines(now)
    one, two = (f"{share:.1%}" for share in ring_of(now.topology).shares().values())
    assert shown["n1"] == ["alive", "64", "25%", "0", "100", "50.0%", "-", "-", "50", "0", one, "0"]
    assert shown["n2"] == ["alive", "64", "25%", "0", "50", "50.0%", "-", "-", "0", "0", two, "0"]
    assert shown["user"] == ["14", "0", "150", "50.0%", "7.5"]
    assert shown["k"] == ["6"]
    assert shown["shop"][:1] == ["at"]


def test_later_ones_have_what_has_happened_in_between() -> None:
    before = report(1_000, told("n1", 10, 1_000), told("n2", 10, 1_000))
    # The second node was started anew a second ago.
    shown = lines(report(1_002, told("n1", 12, 1_400), told("n2", 1, 30)), before)
    assert shown["n1"][4] == "200"
    assert shown["n2"][4] == "30"
    assert shown["user"][2:] == ["230", "50.0%", "11.5"]


def test_top_shows_the_gain_of_more_memory_and_silent_nodes() -> None:
    estimates = [MemoryEstimate(factor=0.5, hit_ratio=0.3), MemoryEstimate(factor=2, hit_ratio=0.625)]
    part = StorePart(hits=50, misses=50, estimates=estimates)
    shown = lines(report(1_000, told("n1", 10, 100, parts=[part]), failures={"n2": "it is dead"}))
    assert shown["n1"][6:8] == ["-20.0%", "+12.5%"]
    # Of the two lines that begin with its name, this is the later one.
    assert shown["n2"] == ["did", "not", "respond:", "it", "is", "dead"]


def test_a_narrow_terminal_has_all_figures_in_full() -> None:
    spent = [TimeSpent(reason=reason, seconds=1) for reason in ("replicas", "event loop", "queue")]
    slow = SlowCall(method="cacheservice.driver.v1.DriverService/Exchange operations", seconds=3, spent=spent)
    now = report(1_000, told("cacheservice-0", 10, 1_000_000, entries=1_234_567, slow_calls=[slow]))
    wide, narrow = (text(now, width=width).partition("\n")[2] for width in (200, 80))
    assert set(wide.split()) <= set(narrow.split())


def test_top_lists_calling_services() -> None:
    callers = [{"caller": "web", "hits": 30, "misses": 10, "saved_seconds": 5}]
    assert lines(report(1_000, told("n1", 10, 100, callers=callers)))["web"] == ["4", "75.0%", "0.5"]


def test_top_lists_the_slowest_call_for_each_reason() -> None:
    def slow(name: str, reason: str, seconds: float) -> SlowCall:
        method = f"cacheservice.v1.{name}"
        parts = [TimeSpent(reason=reason, seconds=seconds), TimeSpent(reason="queue", seconds=0.002)]
        return SlowCall(method=method, seconds=seconds + 0.002, seconds_ago=9, spent=parts)

    first = told("n1", 10, 100, slow_calls=[slow("A/Set", "load", 2), slow("A/Get", "replicas", 0.5)])
    second = told("n2", 10, 100, slow_calls=[slow("A/Touch", "replicas", 1.5), slow("A/Scan", "load", 1)])
    shown = lines(report(1_000, first, second))
    assert shown["A/Set"] == ["n1", "(none)", "(unknown)", "2,002", "9", "load", "2,000,", "queue", "2"]
    assert shown["A/Touch"][0] == "n2"
    assert not {"A/Get", "A/Scan"} & set(shown)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    made = patient_cluster(tmp_path_factory.mktemp("cli"), 2)
    yield made
    made.stop()


async def test_each_response_is_that_of_its_node(cluster: ProcessCluster) -> None:
    seen = 0
    async with (
        asyncio.timeout(20),
        aclosing(reports([cluster.nodes[0].address], interval=0.01, limit=1)) as told,
    ):
        async for now in told:
            assert {name: answer.node_id for name, answer in now.stats.items()} == {"n1": "n1", "n2": "n2"}
            seen += 1
            if seen == 4:
                break


async def test_big_keys_appear_once_they_are_found(cluster: ProcessCluster) -> None:
    async with Client(cluster.nodes[0].address, timeout=20) as cache:
        await cache.set("large:1", bytes(500))
    async with aclosing(reports([cluster.nodes[0].address], interval=0.01, limit=1)) as told:
        while not (now := await anext(told)).big:
            pass
    assert lines(now)["large:1"] == ["500"]


def cli(*arguments: str) -> Result:
    return CliRunner().invoke(app, arguments)


def test_top_ends_if_no_node_reports_at_first(
    cluster: ProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As for an application, which may ask for the members, but not for their statistics."""

    async def refused(*_: object) -> tuple[dict[str, Any], dict[str, str]]:
        return {}, dict.fromkeys(("n1", "n2"), "only operators may call this")

    monkeypatch.setattr(AllNodes, "ask", refused)
    done = cli("top", "--count", "1", "--target", cluster.nodes[0].address)
    assert (done.exit_code, done.stdout) == (1, "")
    assert done.stderr == "error: the request failed on all nodes: only operators may call this\n"


def test_top_continues_without_a_node_that_hangs(cluster: ProcessCluster) -> None:
    first, second = cluster.nodes
    target = ("--target", first.address)
    with SyncClient(first.address, timeout=10) as cache:
        cache.set("user:1", b"v")
        for _ in range(100):  # After a single read, it would be listed for only seven seconds.
            assert cache.get("user:1") == b"v"
    done = cli("top", "--count", "2", "--interval", "0.5", *target)
    assert (done.exit_code, done.stderr) == (0, "")
    for node_id in ("n1", "n2"):
        assert sum(line.startswith(f"{node_id} ") for line in done.stdout.splitlines()) == 2
    assert "user:1 " in done.stdout
    second.pause()
    done = cli("top", "--count", "1", *target)
    second.resume()
    assert done.exit_code == 0
    assert "n2 did not respond: " in done.stdout
