"""Scenarios in which a client must repeat a failed invalidation before later writes, or must not."""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
import pytest_asyncio

from cacheservice.errors import (
    CacheServiceError,
    InternalError,
    InvalidArgument,
    NotOnDisk,
    NotReady,
    Overloaded,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from cacheservice.testing import LocalCluster, ProcessCluster
from clients.conformance.adapter import Adapter, CallError, polling
from tests.certificates import NAME, Authority, settings_of
from tests.e2e.processes import settled, wait_settled
from tests.unit.client.invalidations import NAMESPACES, Coordinator

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]


async def eventually(client: Adapter, operation: str, **arguments: Any) -> Any:
    async for _ in polling():
        with suppress(CallError):
            return await client(operation, **arguments)
    raise AssertionError


@pytest_asyncio.fixture(loop_scope="module")
async def node(tmp_path: Path) -> AsyncIterator[Coordinator]:
    async with LocalCluster(namespaces=NAMESPACES, data_dir=tmp_path) as cluster:
        yield Coordinator(cluster)


@pytest_asyncio.fixture(loop_scope="module")
async def client(adapter: Adapter, node: Coordinator) -> AsyncIterator[Adapter]:
    async with adapter.opened(node.address, timeout_ms=500):
        await eventually(adapter, "set", key="cart:a", value=1)
        yield adapter


async def fail(client: Adapter, node: Coordinator, prefix: str = "cart:") -> None:
    """Makes a call that reaches the node, and fails."""
    calls = node.calls
    while node.calls == calls:
        with pytest.raises(CallError):
            await client("invalidate_prefix", prefix=prefix)


@pytest.mark.parametrize(
    "error",
    [NotReady("no majority", invalidation="refused"), Unauthenticated("expired"), PermissionDenied("no")],
)
async def test_writes_wait_until_a_repeat_succeeds(
    client: Adapter, node: Coordinator, error: CacheServiceError
) -> None:
    await fail(client, node)
    node.error = error
    with pytest.raises(CallError, match=r"DEADLINE_EXCEEDED.*must be repeated"):
        await client("set", key="later", value=1)
    assert await eventually(client, "get", key="cart:a") == 1
    node.error = None
    await eventually(client, "set", key="later", value=1)
    assert await eventually(client, "get", key="cart:a") is None


async def test_an_internal_error_leaves_the_outcome_unknown(client: Adapter, node: Coordinator) -> None:
    node.error = InternalError("failed midway")
    await fail(client, node)
    node.error = None
    await eventually(client, "set", key="later", value=1)
    assert await eventually(client, "get", key="cart:a") is None


async def test_writes_go_on_if_no_repeat_is_needed(client: Adapter, node: Coordinator) -> None:
    for prefix, outcome in ("cart:", "refused"), ("cart:", "applied"), ("plain:", ""), ("pl", ""):
        node.error = Overloaded("failed", invalidation=outcome) if outcome else Overloaded("failed")
        await fail(client, node, prefix)
        await eventually(client, "set", key="later", value=1)


@pytest.mark.parametrize(
    "error",
    [InvalidArgument("too long"), NotOnDisk("full", invalidation="applied")],
)
async def test_a_final_error_ends_a_repeat(
    client: Adapter, node: Coordinator, error: CacheServiceError
) -> None:
    await fail(client, node)
    node.error = error
    await eventually(client, "set", key="later", value=1)


async def test_a_retry_does_not_overtake_a_lost_attempt(client: Adapter, node: Coordinator) -> None:
    node.error = Unavailable("the connection broke")
    await fail(client, node)
    node.error = None
    await eventually(client, "set", key="later", value=1)
    (began, timeout), (retried, _) = node.attempts[:2]
    assert retried > began + timeout / 2  # The node has computed the timeout a little before `began`.


async def test_a_repeat_outlasts_the_timeout(client: Adapter, node: Coordinator) -> None:
    node.error, node.seconds = None, 1.1
    await fail(client, node, "ca")
    await eventually(client, "set", key="later", value=1)
    assert await eventually(client, "get", key="cart:a") is None


async def test_a_client_closes_during_a_repeat(client: Adapter, node: Coordinator) -> None:
    await fail(client, node)


def grant(folder: Path, token: bytes = b"shop") -> Path:
    """Writes an access file that lets the token invalidate only the prefix "cart:a"."""
    (draft := folder / "draft").write_text(
        f'nodes.certificates = ["{NAME}"]\n[applications.shop]\nread = [""]\nwrite = [""]\n'
        f'invalidate = ["cart:a"]\ntokens = ["sha256:{hashlib.sha256(token).hexdigest()}"]'
    )
    return draft.replace(folder / "access.toml")


@pytest_asyncio.fixture(loop_scope="module")
async def guarded(
    adapter: Adapter, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[LocalCluster]:
    """A node with an access file. The adapter has a client of it, which knows the node's clock."""
    monkeypatch.setattr("cacheservice.server.auth.reload.RELOAD_SECONDS", 0.01)
    tls = Authority().issue(tmp_path / "node")
    settings: dict[str, Any] = {
        "access_file": grant(tmp_path),
        "tls_client_auth": "optional",
        **settings_of(tls),
    }
    async with (
        LocalCluster(namespaces=NAMESPACES, data_dir=tmp_path / "data", **settings) as cluster,
        adapter.opened(*cluster.addresses, ca_file=str(tls.ca), token="shop", timeout_ms=1_000),
    ):
        await eventually(adapter, "invalidate_prefix", prefix="cart:a")
        await eventually(adapter, "set", key="cart:a", value=1)
        yield cluster


@pytest.mark.usefixtures("guarded")
async def test_a_lost_denial_does_not_block_a_client_without_the_right(
    adapter: Adapter, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as loss:
        loss.setattr("cacheservice.server.auth.principals.Permission.error", lambda *_: Unavailable("lost"))
        with pytest.raises(CallError):
            await adapter("invalidate_prefix", prefix="cart:")
    await eventually(adapter, "set", key="later", value=1)
    with pytest.raises(CallError, match="PERMISSION_DENIED"):
        await adapter("invalidate_prefix", prefix="cart:")


async def test_a_revocation_midway_leaves_the_outcome_unknown(
    adapter: Adapter, guarded: LocalCluster, tmp_path: Path
) -> None:
    node = Coordinator(guarded)
    node.seconds = 2
    call = adapter("invalidate_prefix", prefix="cart:a")
    async for _ in polling():
        if node.calls:
            break
    grant(tmp_path, b"another")
    with pytest.raises(CallError):
        await call
    node.error, node.seconds = None, 0
    grant(tmp_path)
    await eventually(adapter, "set", key="later", value=1)
    assert await eventually(adapter, "get", key="cart:a") is None


@pytest.fixture(
    scope="module", params=["consistency=strict", pytest.param("journal=write", marks=pytest.mark.soak)]
)
def five(request: pytest.FixtureRequest) -> Iterator[ProcessCluster]:
    with TemporaryDirectory() as folder:
        module = "clients.conformance.stalling_node"
        with settled(ProcessCluster(5, f"--{request.param}", module=module, data_dir=folder)) as cluster:
            yield cluster


async def test_a_stalled_coordinator_removes_nothing_after_a_later_write(
    adapter: Adapter, five: ProcessCluster, key: str
) -> None:
    with TemporaryDirectory() as folder:
        trigger = Path(folder, "tag.stall")
        tag, old, new = str(trigger), f"{key}:old", f"{key}:new"
        await asyncio.to_thread(trigger.touch)
        async with adapter.opened(*five.addresses, timeout_ms=4_000) as client:
            await eventually(client, "set", key=old, value=1, tags=[tag])
            call = client("invalidate_tag", tag=tag)
            async for _ in polling():
                if not await asyncio.to_thread(trigger.exists):
                    break
            await client("cancel", call=call.id)
            with suppress(CallError):
                await call
            await eventually(client, "set", key=new, value=2, tags=[tag])
            before = [await eventually(client, "get", key=each) for each in (old, new)]
            for process in five.nodes:
                process.resume()
            await asyncio.to_thread(wait_settled, five.nodes)
            after = [await eventually(client, "get", key=each) for each in (old, new)]
            assert before == after == [None, 2]
