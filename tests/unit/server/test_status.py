"""The rpc Status, the gauges and the log of real nodes."""

import asyncio
import errno
import logging
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any
from unittest.mock import patch

import grpc
import pytest

from cacheservice.node.cluster import availability
from cacheservice.persistence.files import DataFolder
from cacheservice.server.app import NodeServer
from cacheservice.server.config import Settings
from cacheservice.server.diagnostics import status
from cacheservice.testing import LocalCluster, free_port
from cacheservice.v1 import admin_pb2 as pb
from cacheservice.v1.admin_pb2_grpc import AdminServiceStub
from tests.documents import runbook_entries
from tests.unit.server.serving import channel_to, started, two_settled
from tests.unit.server.telemetry.fetching import fetch
from tests.waiting import until


@pytest.fixture(autouse=True)
def _logs_at_once(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(status, "HEARTBEAT_MS", 1)
    caplog.set_level(logging.INFO, status.__name__)


def logged(caplog: pytest.LogCaptureFixture, words: str) -> list[str]:
    lines = [record.getMessage() for record in caplog.records if record.name == status.__name__]
    return [line for line in lines if words in line]


async def status_of(stack: AsyncExitStack, server: NodeServer) -> pb.StatusResponse:
    response: pb.StatusResponse = await AdminServiceStub(await channel_to(stack, server)).Status(
        pb.StatusRequest()
    )
    return response


async def test_a_node_says_what_it_waits_for_at_its_start(stack: AsyncExitStack, tmp_path: Path) -> None:
    seed = f"127.0.0.1:{free_port()}"
    given: dict[str, Any] = {"listen": "127.0.0.1:0", "http_listen": "127.0.0.1:0", "journal": "write"}
    server = NodeServer(
        Settings(node_id="n1", seeds=(seed,), data_dir=tmp_path, join_timeout_seconds=0, **given)
    )
    await server.start()
    stack.push_async_callback(server.stop)
    stack.callback(asyncio.create_task(server.join()).cancel)
    await until(lambda: bool(server._health.reason))
    found = await status_of(stack, server)
    [keys] = found.keys
    assert (found.is_starting, list(found.other_seeds)) == (True, [seed])
    assert (keys.kind, keys.served) == ("journaled", pb.SERVED_NONE)
    assert keys.problem.reason.startswith("n1 is starting: ")
    assert seed in keys.problem.reason
    assert "seeds" in keys.problem.action
    metrics = (await fetch(server.http_port, "/metrics")).text
    assert 'cacheservice_keys_unavailable{cacheservice_guarantee="durable"} 1' in metrics
    assert "cacheservice_node_serving 0" in metrics


@pytest.mark.slow
async def test_an_outage_and_its_end_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    async with LocalCluster(2, namespaces={"cart": {"consistency": "strict"}}) as cluster:
        await until(lambda: len(logged(caplog, "the cluster has 2")) >= 2)
        line = "strict keys are not served: strict namespaces need 3 failure domains, and the cluster has 2"
        assert logged(caplog, "the cluster has 2")[0] == f"{line}. To do: add nodes on other machines"
        await cluster.add("n3")
        await until(lambda: len(logged(caplog, "strict keys are served again")) >= 2)


@pytest.mark.slow
@pytest.mark.parametrize("given", [{"seeds": ("127.0.0.1:1",)}, {"replication_factor": 2}])
async def test_a_node_that_stays_alone_logs_missing_replicas_unless_it_is_meant_to(
    stack: AsyncExitStack,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    given: dict[str, Any],
) -> None:
    monkeypatch.setattr(status, "START_MS", 0)
    standalone = await started(stack)
    await started(stack, join_timeout_seconds=0, **given)
    await until(lambda: bool(logged(caplog, "1 copy")))
    assert logged(caplog, "1 copy") == [
        "each entry has 1 copy, but replication_factor is 2: the ring has 1 node. "
        "To do: add nodes, or see why one does not start"
    ]
    causes = [each.cause for each in (await status_of(stack, standalone)).warnings]
    assert causes == ["entries-have-too-few-copies", "fewer-than-three-nodes"]


async def test_nodes_in_one_failure_domain_count_as_one(stack: AsyncExitStack) -> None:
    first, _ = await two_settled(stack, failure_domain="rack")
    for warning in (found := await status_of(stack, first)).warnings:
        assert "the nodes are in 1 failure domain (shared: 'rack')" in warning.reason
    assert len(found.warnings) == 2


async def test_a_drained_node_says_so(stack: AsyncExitStack) -> None:
    _, second = await two_settled(stack)
    await second.drain(20)
    assert "n2 has left the cluster" in [each.reason for each in (await status_of(stack, second)).warnings]


async def test_a_node_that_serves_says_why_it_is_not_ready(
    stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(availability, "DEBOUNCE_MS", 0)
    monkeypatch.setattr(NodeServer, "_pending_handoffs", lambda _: "n2 may have entries for this node")
    given: dict[str, Any] = {"listen": "127.0.0.1:0", "http_listen": "127.0.0.1:0"}
    server = NodeServer(Settings(node_id="n1", **given))
    await server.start()
    stack.push_async_callback(server.stop)
    await server.join()
    await until(lambda: server.has_stable_ring(1))
    reasons = [each.reason for each in (await status_of(stack, server)).warnings]
    assert "n1 is not ready yet: n2 may have entries for this node" in reasons


async def _file_warnings(stack: AsyncExitStack, server: NodeServer) -> dict[str, str]:
    warnings = (await status_of(stack, server)).warnings
    found = {each.cause: each.reason for each in warnings if "snapshot" in each.action}
    assert found.keys() <= runbook_entries().keys()
    return found


async def test_a_node_says_that_its_snapshot_has_failed(stack: AsyncExitStack, tmp_path: Path) -> None:
    server = await started(stack, data_dir=tmp_path)
    admin = AdminServiceStub(await channel_to(stack, server))
    full = OSError(errno.ENOSPC, "No space left")
    with patch.object(DataFolder, "begin", side_effect=full), pytest.raises(grpc.aio.AioRpcError):
        await admin.Snapshot(pb.SnapshotRequest())
    assert await _file_warnings(stack, server) == {
        "snapshots-fail-or-are-old": "n1 could not write its last snapshot: No space left"
    }
    await admin.Snapshot(pb.SnapshotRequest())
    assert not await _file_warnings(stack, server)


async def test_a_node_names_a_snapshot_that_it_keeps_until_that_is_deleted(
    stack: AsyncExitStack, tmp_path: Path
) -> None:
    kept = tmp_path / "n1" / "copy.snapshot"
    kept.parent.mkdir()
    kept.touch()
    server = await started(stack, data_dir=tmp_path, http_listen="127.0.0.1:0")
    assert str(kept) in (await _file_warnings(stack, server))["a-node-warns-about-its-files"]
    assert "cacheservice_snapshot_kept 1" in (await fetch(server.http_port, "/metrics")).text
    kept.unlink()
    await AdminServiceStub(await channel_to(stack, server)).Snapshot(pb.SnapshotRequest())
    assert not await _file_warnings(stack, server)
