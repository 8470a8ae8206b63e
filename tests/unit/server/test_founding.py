"""A node with an empty folder does not begin journaled or strict keys anew while their holders are away."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from cacheservice import Client
from cacheservice.node.changes import Change
from cacheservice.node.cluster.transport import OfferKind
from cacheservice.persistence.inventory import unused_journaled_folders
from cacheservice.persistence.names import UnusableFiles
from cacheservice.server.config import Settings
from cacheservice.server.peers.seeds import Seeds
from cacheservice.store import Entry, pack
from cacheservice.testing import LocalCluster
from tests.unit.persistence.lives import life
from tests.unit.server.joins import NOBODY, joining, refused
from tests.unit.server.serving import address_of, started
from tests.waiting import until


@pytest.fixture
async def stack(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AsyncExitStack]:
    monkeypatch.setattr("cacheservice.server.lifecycle.joining._REFUSED_PAUSE_SECONDS", 0.01)
    async with AsyncExitStack() as stack:
        yield stack


@pytest.fixture
def durable(tmp_path: Path) -> dict[str, Any]:
    return {"data_dir": tmp_path, "journal": "write"}


@pytest.mark.parametrize("kind", ["journal", "strict"])
async def test_empty_nodes_wait_for_a_silent_seed(
    stack: AsyncExitStack, durable: dict[str, Any], kind: str
) -> None:
    kinds: dict[str, dict[str, Any]] = {
        "journal": durable,
        "strict": {"consistency": "strict"},
    }
    settings = kinds[kind]
    one, _ = await joining(stack, node_id="n1", seeds=[NOBODY], **settings)
    two, _ = await joining(stack, node_id="n2", seeds=[NOBODY, address_of(one)], **settings)
    assert f"waits for {NOBODY}," in await refused(one)
    assert "remove them from seeds" in await refused(two)


@pytest.mark.slow
async def test_a_node_that_starts_beside_a_silent_seed_is_a_minority_until_the_port_is_closed(
    stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.server.peers.gossip._SEND_TIMEOUT_SECONDS", 0.5)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        seeds = [NOBODY, f"127.0.0.1:{silent.getsockname()[1]}"]
        node = (await joining(stack, node_id="n1", seeds=seeds))[0]._node
        await until(node.ownership.is_serving)
        assert node.ownership.is_minority
        assert seeds[1] in node.agreement.seeds.silent
    await until(lambda: not node.ownership.is_minority)


@pytest.mark.parametrize("has_volumes", [False, True])
async def test_a_pod_waits_for_pod_0(stack: AsyncExitStack, tmp_path: Path, has_volumes: bool) -> None:
    data_dir = tmp_path if has_volumes else None
    one, _ = await joining(stack, node_id="pod-1", ordinal=1, data_dir=data_dir, join_timeout_seconds=600)
    assert "waits some seconds for pod-0," in await refused(one)
    await joining(stack, node_id="pod-0", ordinal=0, data_dir=data_dir, seeds=[address_of(one)])
    await until(one._node.ownership.is_serving)


async def test_a_pod_that_waits_for_the_initial_pods_names_unused_journals(
    stack: AsyncExitStack, durable: dict[str, Any]
) -> None:
    async with LocalCluster(**durable) as earlier, Client(earlier.addresses) as client:
        await client.set("k", b"v")
    pod, _ = await joining(stack, node_id="pod-0", ordinal=0, **durable)
    assert "no running node uses the journaled entries" in await refused(pod)


async def test_a_statefulset_whose_ordinals_start_above_0_founds_a_cluster(
    stack: AsyncExitStack, tmp_path: Path
) -> None:
    first, _ = await joining(stack, node_id="pod-5", ordinal=5, initial_pods="5,6", data_dir=tmp_path)
    await until(first._node.ownership.is_serving)


def test_the_initial_nodes_follow_from_the_name_of_a_pod(tmp_path: Path) -> None:
    def ids(node_id: str, ordinal: int, **others: Any) -> tuple[str, ...]:
        return Settings(node_id=node_id, ordinal=ordinal, data_dir=tmp_path, **others).initial_node_ids

    assert ids("a-2-12", 12) == ("a-2-0", "a-2-1", "a-2-2")
    assert ids("a-2-w3", 2, initial_pods="0") == ("a-0-w0",)
    assert ids("b.eu-w1", 7, initial_pods="a-5,b.eu") == ("a-5-w0", "b.eu-w0")
    assert Settings(node_id="a-2", ordinal=2).initial_node_ids == ("a-0", "a-1", "a-2")
    assert not Settings(node_id="a", ordinal=2).initial_node_ids
    with pytest.raises(ValueError, match="at least 1"):
        ids("a-2", 2, initial_pods="")
    with pytest.raises(ValueError, match="ends in -2"):
        Settings(node_id="a", ordinal=2, data_dir=tmp_path)


@pytest.mark.parametrize("settings", [{"seeds": [NOBODY]}, {"ordinal": 1}])
async def test_the_round_that_admits_a_node_checks_the_seeds_itself(
    stack: AsyncExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings: dict[str, Any]
) -> None:
    monkeypatch.setattr(
        "cacheservice.server.lifecycle.joining.reason_to_wait", lambda *_, **__: asyncio.sleep(0, "")
    )
    server, _ = await joining(stack, node_id="n-1", data_dir=tmp_path, journal="write", **settings)
    await until(lambda: bool(server._node.ring.members))
    assert not await server._node.proposer.review()
    assert not server._node.ownership.term


async def test_a_seed_may_respond_at_another_address_than_it_advertises(stack: AsyncExitStack) -> None:
    one = await started(stack, advertise=NOBODY)
    one._gossip._seeds = Seeds([], [address_of(one)], lambda _: None)
    one._gossip._seeds._notify()
    while await one._gossip.silent_seeds(["n1"], or_closed=True):
        pass  # The call may time out on a busy machine.
    assert await one._gossip.silent_seeds(["n2"], or_closed=True) == [address_of(one)]


def test_each_name_must_resolve_and_respond_in_one_ip_family() -> None:
    seeds = Seeds(["pods:1", "gone:1"], [], lambda _: None)
    seeds._found["pods:1"] = {"10.0.0.1:1", "10.0.0.2:1", "[fd00::1]:1", "[fd00::2]:1"}
    assert seeds.missing(["10.0.0.1:1"]) == ["10.0.0.2:1", "gone:1"]
    assert seeds.missing(["[fd00::1]:1", "[fd00::2]:1"]) == ["gone:1"]


@pytest.mark.slow
async def test_a_node_with_a_new_id_founds_no_cluster_but_may_join_one(
    stack: AsyncExitStack, durable: dict[str, Any]
) -> None:
    async with LocalCluster(**durable) as cluster:
        server = cluster.servers["n1"]
        await server._snapshots.write(server._node)
    with pytest.raises(UnusableFiles, match=r"n1\. Start with the earlier node_id"):
        await started(stack, "n2", **durable)
    running = await started(stack, "n3", skip_unusable_files=True, **durable)
    await started(stack, "n4", seeds=[NOBODY, address_of(running)], **durable)


async def test_folders_in_use_or_of_other_clusters_do_not_count(tmp_path: Path) -> None:
    cluster_id = Settings().cluster_id
    async with life(tmp_path, journal="second") as node:
        await node.set("key")
        assert unused_journaled_folders(tmp_path, cluster_id) == []
    assert unused_journaled_folders(tmp_path, cluster_id) == [tmp_path / "n1"]
    assert unused_journaled_folders(tmp_path, "other") == []


async def test_copied_files_replace_journaled_entries_but_a_later_cluster_does_not(
    stack: AsyncExitStack, caplog: pytest.LogCaptureFixture, durable: dict[str, Any]
) -> None:
    node = (await started(stack, **durable))._node
    await until(node.ownership.is_serving)
    founded, now = node.ownership.configuration.volatile.forks[0], node.now_ms()
    for key in ("copied", "written", "deleted"):
        node.shard.put(key, founded - 2, pack(Entry(b"old", founded - 2, now - 1)))
    offers = [
        Change.of("copied", Entry(b"new", founded - 1, now)),
        Change.of("written", Entry(b"new", founded + 1, now)),
        Change.of("deleted", Entry(b"", founded + 1, now, absent=True)),
        Change.of("added", Entry(b"new", founded + 1, now)),
    ]
    taken = node.reconciliation.apply(offers, OfferKind.FOREIGN, "other")
    assert [each.key for each in taken] == ["copied", "added"]
    assert "discarding 2 writes" in caplog.text


@pytest.mark.slow
async def test_a_folder_is_kept_out_of_a_cluster_that_was_founded_without_it(
    tmp_path: Path, durable: dict[str, Any]
) -> None:
    async with LocalCluster(**durable) as earlier, Client(earlier.addresses) as client:
        await client.set("k", b"earlier")
    async with LocalCluster(0, data_dir=tmp_path / "unmounted", journal="write") as later:
        async with Client([await later.add("n2"), await later.add("n3")]) as client:
            await client.set("k", b"later")
        with pytest.raises(UnusableFiles, match="founded separately"):
            await later.add("n1", **durable)
    async with LocalCluster(**durable) as earlier, Client(earlier.addresses) as client:
        assert await client.get("k") == b"earlier"
