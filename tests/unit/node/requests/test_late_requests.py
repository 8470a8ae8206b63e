"""A request must not take effect after its deadline, or after a node has reported its failure."""

import asyncio
from typing import Any

import pytest

from cacheservice.errors import CacheServiceError, DeadlineExceeded, NotACounter, NotReady
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.operations import Increment, Revoke, RevokeResult, Set, SetResult
from cacheservice.node.tasks import resolve
from cacheservice.node.tombstones.tombstones import RangeKind
from tests.unit.node.nodes import Cluster, key_owned_by


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("path", ["single", "batch"])
async def test_a_write_fails_only_after_its_forwarded_attempt_has_expired(
    monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    cluster = await Cluster(forward_timeout_ms=20_000, min_members=2).start()
    coordinator, key = cluster.nodes["n1"].coordinator, key_owned_by("n2", "n3")
    expiries: list[int] = []

    async def disconnect(node_id: str, *_: Any, timeout_ms: int, **__: Any) -> None:
        monkeypatch.undo()
        for other in sorted(cluster.nodes.keys() - {"n1"}):
            cluster.crash(other)
        expiries.append(cluster.clock.now_ms() + timeout_ms)
        raise PeerUnreachable(node_id, "the connection was lost", maybe_executed=True)

    monkeypatch.setattr(coordinator._transport, "forward", disconnect)
    write = Set(key, b"v")
    write.request_id = 1
    results = await resolve(coordinator.execute([write] * (1 if path == "single" else 2), 60_000))
    assert isinstance(results[0], CacheServiceError)
    assert expiries[0] <= cluster.clock.now_ms() < expiries[0] + 1_000


@pytest.mark.parametrize("path", ["single", "batch"])
@pytest.mark.parametrize("delayed_at", ["entry", "hop"])
@pytest.mark.parametrize("restarts", [True, False])
async def test_an_overtaken_attempt_is_refused_after_the_record_of_its_retry_is_lost(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, path: str, delayed_at: str, restarts: bool
) -> None:
    node, key = cluster.nodes["n1"], key_owned_by("n2", "n3")
    first, retry, later = Set(key, b"old"), Set(key, b"old"), Set(key, b"new")
    first.request_id = retry.request_id = 7
    first.timeout_ms = retry.retry_window_ms = 60_000
    deadline = cluster.clock.now_ms() + first.timeout_ms

    async def overtake() -> None:
        assert isinstance(await cluster.one("n2", retry), SetResult)
        await asyncio.sleep(0.01)
        cluster.crash("n2")
        cluster.crash("n3")
        for name in ("n2", "n3") if restarts else ():
            cluster.add(name)
        cluster.gossip()
        await cluster.settle()
        assert isinstance(await cluster.one("n1", later), SetResult)

    async def delay(*arguments: Any, **options: Any) -> Any:
        monkeypatch.undo()
        await overtake()
        return await node.coordinator._transport.forward(*arguments, **options)

    if delayed_at == "entry":
        await overtake()
    else:
        monkeypatch.setattr(node.coordinator._transport, "forward", delay)
    left_ms = deadline - cluster.clock.now_ms()
    result, *_ = await resolve(node.coordinator.execute([first] * (1 + (path == "batch")), left_ms))
    assert await cluster.values("n1", [key]) == [b"new"]
    assert isinstance(result, NotReady)
    assert "resend" in result.metadata


async def test_an_invalidation_that_stalls_past_its_deadline_removes_nothing(cluster: Cluster) -> None:
    stalled = cluster.nodes["n1"].invalidations.invalidate(RangeKind.PREFIX, "k", 1_000)
    await asyncio.sleep(1.1)
    await cluster.write("n2", "k", b"later")
    with pytest.raises(DeadlineExceeded):
        await stalled
    assert await cluster.values("n2", ["k"]) == [b"later"]


@pytest.mark.parametrize("fails_over", [False, True])
async def test_an_overtaken_attempt_gets_the_error_of_its_retry(cluster: Cluster, fails_over: bool) -> None:
    key = key_owned_by("n2", "n3")
    first, retry, revocation = Increment(key), Increment(key), Revoke(key, 7)
    first.request_id = retry.request_id = 7
    retry.retry_window_ms = 1
    await cluster.write("n2", key, b"text")
    error = await cluster.one("n2", retry)
    assert isinstance(error, NotACounter)
    await cluster.write("n2", key, b"5")
    if fails_over:
        await cluster.exclude("n2")
    late = await cluster.one("n3", first)
    assert isinstance(late, NotACounter)
    assert (late.message, late.metadata) == (error.message, error.metadata)
    assert isinstance(await cluster.one("n3", revocation), RevokeResult)
    assert await cluster.values("n3", [key]) == [b"5"]
