"""scan, invalidate, flush, drain and what stats tells of them."""

import asyncio
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest
from typer.testing import CliRunner, Result

from cacheservice.cli.commands.entries import read_ahead_during
from cacheservice.cli.main import app
from cacheservice.client import Client, SyncClient
from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.driver.v1.driver_pb2 import GetRequest, SetRequest
from cacheservice.errors import FailedPrecondition
from cacheservice.testing import LocalCluster, NodeProcess, ProcessCluster, free_port, wait_until
from cacheservice.v1.cache_pb2 import ScanRequest
from tests.e2e.cli.nodes import local_cluster
from tests.e2e.processes import patient_cluster
from tests.stubs import cache_stub


def cli(*arguments: str) -> Result:
    return CliRunner().invoke(app, arguments)


def figures_of(*arguments: str) -> dict[str, dict[str, int]]:
    """What stats tells, by node."""
    nodes = json.loads(cli("stats", "--json", *arguments).stdout)["nodes"]
    return {node["node_id"]: node for node in nodes}


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """Two nodes, for tests that leave them as they were."""
    with local_cluster(2) as made:
        yield made


@pytest.fixture
def cache(cluster: LocalCluster) -> Iterator[SyncClient]:
    """A client of the two, empty nodes."""
    with SyncClient(cluster.addresses, timeout=10) as client:
        client.invalidate_prefix("cli:")
        yield client


@pytest.fixture
def target(cluster: LocalCluster) -> tuple[str, str]:
    return ("--target", cluster.addresses[0])


@pytest.fixture
def own_cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    """Two nodes, for a test that does them harm."""
    made = patient_cluster(tmp_path, 2)
    yield made
    made.kill()


@pytest.mark.skipif(sys.platform != "linux", reason="needs /dev/full")
def test_a_full_disk_under_the_output_is_a_plain_error(cache, target):
    cache.set_many({f"cli:{number}": b"" for number in range(1_000)})
    command = [sys.executable, "-m", "cacheservice", "scan", "cli:", *target]
    with Path("/dev/full").open("w") as full:
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, check=False)
    assert (done.returncode, done.stderr) == (1, "error: [Errno 28] No space left on device\n")


def test_scan_lists_entries_one_a_line(cache: SyncClient, target: tuple[str, str]) -> None:
    versions = [cache.set("cli:a", b"12345", ttl=3_600).version, cache.set("cli:b", b"").version]
    done = cli("scan", "cli:", *target)
    assert (done.exit_code, done.stderr) == (0, "")
    first, second = (line.split("\t") for line in sorted(done.stdout.splitlines()))
    assert (first[0], first[1], first[3]) == ("cli:a", "5", str(versions[0]))
    assert 3_000 < float(first[2]) <= 3_600
    assert second == ["cli:b", "0", "0", str(versions[1])]


def test_scan_pages_through_all_or_as_many_as_wanted(cache: SyncClient, target: tuple[str, str]) -> None:
    keys = [f"cli:{number:04}" for number in range(2_500)]
    cache.set_many(dict.fromkeys(keys, b"v"))
    lines = cli("scan", "cli:", *target).stdout.splitlines()
    assert sorted(line.split("\t")[0] for line in lines) == keys
    assert len(cli("scan", "cli:", "--limit", "1200", *target).stdout.splitlines()) == 1_200
    assert len(cli("scan", "cli:001", *target).stdout.splitlines()) == 10
    assert len(cli("scan", "--prefix", "cli:001", *target).stdout.splitlines()) == 10


def test_scan_prints_a_page_although_the_next_one_fails(
    cache: SyncClient, target: tuple[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    cache.set_many({f"cli:{number}": b"v" for number in range(2_500)})
    scan_page, first = Client.scan_page, list[str]()

    async def spoil_second(client: Client, request: ScanRequest) -> Any:
        page = await scan_page(client, request)
        first.extend(entry.key for entry in page.entries)
        page.next_page_token = "no token"
        return page

    monkeypatch.setattr(Client, "scan_page", spoil_second)
    done = cli("scan", "cli:", *target)
    assert [line.split("\t")[0] for line in done.stdout.splitlines()] == first != []
    assert done.exit_code == 1
    assert "page_token" in done.stderr


async def test_a_page_that_is_read_ahead_has_come_before_anything_is_printed(
    cache: SyncClient, cluster: LocalCluster
) -> None:
    await asyncio.to_thread(cache.set_many, {f"cli:{number}": b"v" for number in range(2_500)})
    async with Client(cluster.addresses, timeout=10) as client:
        pages = client.scan("cli:")
        first = await pages.raw_page()
        texts, ahead = await read_ahead_during(iter("ab"), pages)
        assert texts == ["a", "b"]
        second = ahead.result()
    assert second
    assert {entry.key for entry in first}.isdisjoint(entry.key for entry in second)


def test_scan_prints_values_as_text_or_json(cache: SyncClient, target: tuple[str, str]) -> None:
    cache.set("cli:binary", b"\xff\x00", tags=["t"])
    cache.set("cli:lines\n", b"one\ntwo")
    cache.set("cli:ключ", "значение".encode())
    lines = cli("scan", "cli:", "--values", *target).stdout.splitlines()
    assert sorted((line.split("\t")[0], line.split("\t")[4]) for line in lines) == [
        ('"cli:lines\\n"', '"one\\ntwo"'),
        ("cli:binary", r'"\xff\x00"'),
        ("cli:ключ", "значение"),
    ]
    rows = [
        json.loads(line) for line in cli("scan", "cli:", "--values", "--json", *target).stdout.splitlines()
    ]
    found = {row["key"]: row for row in rows}
    assert found["cli:binary"]["value_base64"] == "/wA="
    assert found["cli:binary"]["tags"] == ["t"]
    assert found["cli:lines\n"]["value"] == "one\ntwo"
    assert found["cli:ключ"]["bytes"] == found["cli:ключ"]["held_bytes"] == 16
    assert isinstance(found["cli:ключ"]["version"], str)


def test_invalidate_by_tag_and_by_prefix(cache: SyncClient, target: tuple[str, str]) -> None:
    for number in range(4):
        cache.set(f"cli:{number}", b"v", tags=["odd"] if number % 2 else [])
    done = cli("invalidate", "--tag", "odd", *target)
    assert (done.exit_code, done.stdout, done.stderr) == (0, "removed 2 entries\n", "")
    assert cli("invalidate", "--prefix", "cli:2", *target).stdout == "removed 1 entry\n"
    done = cli("invalidate", "--prefix", "cli:", "--json", *target)
    assert json.loads(done.stdout) == {"removed": 1, "unreachable": []}


def test_flush_removes_everything_if_the_cluster_is_named(cache: SyncClient, target: tuple[str, str]) -> None:
    cache.set_many({"cli:a": b"v", "other": b"v"})
    refused = cli("flush", "--cluster-id", "another", *target)
    assert (refused.exit_code, refused.stdout) == (1, "")
    assert "CLUSTER_ID_MISMATCH" in refused.stderr
    assert cache.get("other") == b"v"
    done = cli("flush", "--cluster-id", "cacheservice", *target)
    assert (done.exit_code, done.stdout, done.stderr) == (0, "removed all entries (at least 2)\n", "")
    assert cache.get("other") is None


def test_flush_says_what_it_has_spared(tmp_path: Path) -> None:
    namespaces = {"cart": {"journal": "write"}, "jobs": {"policy": "noeviction", "share": 0.1}}
    keys, flush = ["cart:1", "jobs:1", "page:1", "cart"], ("flush", "--cluster-id", "cacheservice")
    with (
        LocalCluster(data_dir=tmp_path, namespaces=namespaces) as cluster,
        SyncClient(cluster.addresses, timeout=30) as cache,
    ):
        target = ("--target", cluster.addresses[0])
        cache.set_many(dict.fromkeys(keys, b"v"))
        assert cli(*flush, *target).stdout.splitlines() == [
            "spared the journaled, strict and noeviction namespaces: cart, jobs",
            "removed all other entries (at least 2)",
        ]
        report = json.loads(cli(*flush, "--over", "1s", "--json", *target).stdout)
        assert report == {"removed": 0, "unreachable": [], "spared": ["cart", "jobs"]}
        cache.set("page:1", b"v")
        assert cache.flush_all().removed == 1
        assert list(cache.get_many(keys)) == ["cart:1", "jobs:1"]
        assert cache.flush_all(all_namespaces=True).removed == 2


def test_flush_says_that_it_has_spared_the_keys_without_a_configured_namespace() -> None:
    with LocalCluster(policy="noeviction", namespaces={"page": {"policy": "lru", "share": 0.2}}) as cluster:
        done = cli("flush", "--cluster-id", "cacheservice", "--target", cluster.addresses[0])
    assert done.stdout.splitlines() == [
        "spared all keys outside the configured namespaces: the node's settings protect them",
        "removed all other entries (at least 0)",
    ]


def test_flush_fails_if_it_would_spare_everything() -> None:
    flush = ("flush", "--cluster-id", "cacheservice", "--over", "1s")
    with LocalCluster(policy="noeviction") as cluster, SyncClient(cluster.addresses, timeout=30) as cache:
        cache.set("job", b"v")
        refused = cli(*flush, "--target", cluster.addresses[0])
        assert (refused.exit_code, refused.stdout) == (1, "")
        assert "--all-namespaces" in refused.stderr
        with pytest.raises(FailedPrecondition, match="nothing was removed"):
            cache.flush_all()
        assert cache.set("job", b"w", if_present=True).stored


def test_flush_warns_of_the_reads_before_the_confirmation(cache: SyncClient, target: tuple[str, str]) -> None:
    cache.set("cli:a", b"v")
    with ThreadPoolExecutor() as pool:
        flushing = pool.submit(cli, "flush", *target)
        while not flushing.done():
            assert cache.get("cli:a") == b"v"
    done = flushing.result()
    assert done.exit_code == 2
    assert re.match(
        r"warning: the cache answers [\d,]+ reads? a second.*--over 10m.\nerror: nothing", done.stderr
    )


def test_gradual_flushes_show_in_stats(tmp_path: Path) -> None:
    namespaces = {"cart": {"journal": "write"}}
    with (
        ProcessCluster(1, data_dir=tmp_path, namespaces=namespaces) as cluster,
        SyncClient(cluster.addresses, timeout=30) as cache,
    ):
        target, keys = ("--target", cluster.addresses[0]), [f"cli:{number}" for number in range(50)]
        cache.set_many(dict.fromkeys([*keys, "cart:1"], b"v"))
        done = cli("flush", "--cluster-id", "cacheservice", "--over", "1h", "--all-namespaces", *target)
        assert (done.exit_code, done.stderr) == (0, "")
        assert done.stdout.splitlines() == [
            "the entries will be removed over the next 1h",
            "removed 1 entry at once (journaled or strict)",
        ]
        assert cli("invalidate", "--tag", "t", "--over", "10m", *target).exit_code == 0
        [figures] = figures_of(*target).values()
        assert figures["flushes"] == 2
        assert 600 < figures["flush_remaining_seconds"] <= 3_600
        assert len(cache.get_many(keys)) > len(keys) / 2
        cache.flush_all(over=1)
        wait_until(lambda: not cache.get_many(keys), "the end of the flush")


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (["invalidate"], 2, "either --tag or --prefix"),
        (["invalidate", "--tag", "t", "--prefix", "p"], 2, "either --tag or --prefix"),
        (["invalidate", "--prefix", ""], 1, "prefix must be"),
        (["invalidate", "--tag", "x" * 200], 1, "tag must be"),
        (["flush"], 2, "--cluster-id"),
        (["flush", "--cluster-id", "cacheservice", "--over", "2h"], 2, "'--over': must be from 1s to 1h"),
        (["scan", "--limit", "0"], 2, "--limit"),
        (["scan", "a", "--prefix", "b"], 2, "--prefix"),
        (["scan", "x" * 4_000], 1, "prefix must be"),
        (["drain", "--deadline", "-1"], 2, "'--deadline': must be from 0s"),
        (["drain", "--target", "127.0.0.1:1,127.0.0.1:2"], 2, "drain is for one node"),
        (["drain", "--target", "127.0.0.1:1"], 1, "UNAVAILABLE"),
    ],
)
def test_wrong_usage_is_explained_on_stderr(
    target: tuple[str, str], arguments: list[str], code: int, words: str
) -> None:
    done = cli(*arguments, *(() if "--target" in arguments else target))
    assert (done.exit_code, done.stdout) == (code, "")
    assert words in done.stderr


@pytest.mark.usefixtures("no_deaths")
def test_a_node_that_cannot_be_reached_is_named_on_stderr(own_cluster: ProcessCluster) -> None:
    victim, first = own_cluster.nodes
    target = ("--target", first.address)
    with SyncClient(first.address, timeout=10) as cache:
        cache.set_many({f"cli:{number}": b"v" for number in range(20)})
    victim.kill()
    listed = cli("scan", "cli:", *target)
    assert (listed.exit_code, listed.stderr) == (0, "")
    assert len(listed.stdout.splitlines()) == 20
    done = cli("invalidate", "--prefix", "cli:1", *target)
    assert done.exit_code == 1
    assert done.stdout.startswith("removed ")
    assert done.stderr == "n1 could not be reached; it will be notified when it is back\n"
    flushed = cli("flush", "--cluster-id", "cacheservice", "--json", *target)
    assert flushed.exit_code == 1
    assert json.loads(flushed.stdout)["unreachable"] == ["n1"]
    assert "n1 could not be reached" in flushed.stderr


def test_drain_reports_what_became_of_the_entries(own_cluster: ProcessCluster) -> None:
    first, leaving = own_cluster.nodes
    with SyncClient(own_cluster.addresses, timeout=10) as cache:
        cache.set_many({f"cli:{number}": b"v" for number in range(50)})
        done = cli("drain", "--deadline", "20", "--target", leaving.address)
        assert done.exit_code == 0, done.stderr
        assert done.stdout.startswith("handed off ")
        assert done.stdout.endswith(" entries, left 0 behind\n")
        repeated = cli("drain", "--json", "--target", leaving.address)
        assert repeated.exit_code == 0, repeated.stderr
        again = json.loads(repeated.stdout)
        assert (
            done.stdout == f"handed off {again['handed_off']} entries, left {again['left_behind']} behind\n"
        )
        wait_until(lambda: first.alive() == {"n1"}, "n2 has left")
        assert len(cache.get_many([f"cli:{number}" for number in range(50)])) == 50


def test_a_drain_that_leaves_the_only_copies_behind_says_so(own_cluster: ProcessCluster) -> None:
    first, last = own_cluster.nodes
    assert first.stop() == 0
    with SyncClient(last.address, timeout=10) as cache:
        cache.set("cli:only", b"v")
    done = cli("drain", "--target", last.address)
    assert (done.exit_code, done.stdout.partition(", ")[2]) == (1, "left 1 behind\n")


@pytest.mark.usefixtures("no_deaths")
def test_a_result_that_lacks_a_node_is_no_success(own_cluster: ProcessCluster) -> None:
    """A scan lacks nothing: it waits until a replica has taken over."""
    first, hung = own_cluster.nodes
    own_cluster.add("n3")  # One of two nodes would lose its lease, and refuse the scan.
    own_cluster.wait_converged()
    with SyncClient(first.address, timeout=10) as cache:
        cache.set_many({f"cli:{number}": b"v" for number in range(20)})
    hung.pause()
    listed = cli("scan", "--target", first.address)
    assert (listed.exit_code, len(listed.stdout.splitlines())) == (0, 20)
    for command in (["stats"], ["stats", "--json"], ["hotkeys", "--json"]):
        done = cli(*command, "--target", first.address)
        assert (done.exit_code, done.stderr[:2]) == (1, "n2"), command


def test_stats_report_what_moves(cache: SyncClient, target: tuple[str, str]) -> None:
    cache.set("cli:a", b"v")
    for node in figures_of(*target).values():
        assert {"handed_off", "let_go", "left_to_hand_off", "too_far_ahead"} <= node.keys()
        assert (node["left_to_hand_off"], node["too_far_ahead"]) == (0, 0)
    assert "left_to_hand_off" not in cli("stats", *target).stdout
    assert "left_to_hand_off" in cli("stats", "--counters", *target).stdout


@pytest.fixture
def unused_cluster() -> Iterator[LocalCluster]:
    with local_cluster(2) as made:
        yield made


def test_stats_report_what_the_cache_has_saved(unused_cluster: LocalCluster) -> None:
    """For the whole cluster, whichever node has the key. Nodes that had a load count only a sample."""
    target = "--target", unused_cluster.addresses[0]
    with grpc.insecure_channel(target[1], [("grpc.primary_user_agent", "billing")]) as channel:
        stub = cache_stub(channel)
        stub.Set(SetRequest(key="slow:k", value=b"v", load_seconds=90), timeout=10)
        for _ in range(3):
            stub.Get(GetRequest(key="slow:k"), timeout=10)
    with SyncClient(target[1], timeout=10) as cache:
        assert cache.get("slow:missing") is None
    told = [each for node in figures_of(*target).values() for each in node["namespaces"]]  # type: ignore[attr-defined]
    slow = [each for each in told if each["namespace"] == "slow"]
    assert [sum(each[name] for each in slow) for name in ("hits", "misses", "saved_seconds")] == [3, 1, 270]
    printed = cli("stats", *target).stdout
    assert printed.splitlines()[:2] == [
        "hit ratio:           75.0% of 4 reads since the nodes started",
        "database time saved: 4m30s",
    ]
    assert "at 2x memory" in printed
    assert ["billing", "3", "0", "100.0%", "4m30s"] in map(str.split, printed.splitlines())
    line = next(line for line in printed.splitlines() if line.startswith("slow "))
    assert line.split()[1] == "2"
    assert line.split()[-2:] == ["75.0%", "4m30s"]


def test_tables_do_not_pass_escape_sequences_of_keys_to_the_terminal(
    cache: SyncClient, target: tuple[str, str]
) -> None:
    key = "\x1b]0;title\x07\x9b31m\nnext:1"
    cache.set(key, b"v")
    printed = cli("stats", *target).stdout
    cache.delete(key)
    assert r"\u001b]0;title\u0007\u009b31m\nnext" in printed
    assert not {"\x1b", "\x07", "\x9b"} & set(printed)


def test_members_and_ring_see_the_same_cluster(target: tuple[str, str]) -> None:
    members = json.loads(cli("members", "--json", *target).stdout)
    ring = json.loads(cli("ring", "--json", *target).stdout)
    assert members["ring_epoch"] == ring["ring_epoch"]
    assert [each["node_id"] for each in members["members"]] == [each["node_id"] for each in ring["nodes"]]


def test_commands_work_through_a_port_forward(tmp_path: Path) -> None:
    """The node tells an address that is of no use here."""
    forwarded = f"127.0.0.1:{free_port()}"
    node = NodeProcess(tmp_path, "n1", "--advertise", "127.0.0.1:1", listen=forwarded)
    try:
        wait_until(lambda: "ready node=" in node.log.read_text(), "the node to be ready")
        for command in ("stats", "hotkeys", "bigkeys", "scan"):
            assert cli(command, "--target", forwarded).exit_code == 0, command
    finally:
        node.stop()


def test_one_forwarded_port_is_enough_for_all_nodes(
    cluster: LocalCluster, cache: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The nodes reach each other at their addresses, and the commands do not."""
    cache.set("big:1", bytes(50_000))
    forwarded = ("--target", cluster.addresses[0].replace("127.0.0.1", "localhost"))
    dialled = []

    def from_outside(address: str, *others: Any) -> NodeStubs:
        dialled.append(address)
        return NodeStubs("127.0.0.1:1" if address in cluster.addresses else address, *others)

    with monkeypatch.context() as patch:
        patch.setattr("cacheservice.client.cluster.nodes.NodeStubs", from_outside)
        assert figures_of(*forwarded).keys() == {"n1", "n2"}
        assert cluster.addresses[1] in dialled
        assert json.loads(cli("hotkeys", "--json", *forwarded).stdout)["silent"] == {}
        big = json.loads(cli("bigkeys", "--json", *forwarded).stdout)["keys"][0]
        assert (big["key"], sorted(big["nodes"])) == ("big:1", ["n1", "n2"])
        assert cli("top", "--count", "2", "--interval", "0.5", *forwarded).stdout.count(": 2 nodes;") == 2
    cache.delete("big:1")
