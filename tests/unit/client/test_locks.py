"""Locks against a real shard in virtual time, with lost responses; and through both clients."""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from cacheservice.client import Client, JsonCodec, Lock, SetResult, SyncClient, SyncLock, locks
from cacheservice.client.batching.operations import RpcOperation
from cacheservice.errors import (
    DeadlineExceeded,
    InvalidArgument,
    LockBusy,
    LockLost,
    LockUnavailable,
    OutcomeUnknown,
)
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import Delete, DeleteOutcome, Get, Operation
from cacheservice.node.shard import writing
from cacheservice.node.shard.shard import Shard
from cacheservice.server.codecs import decode
from cacheservice.store import Store
from cacheservice.testing import LocalCluster
from tests.simulation.virtual_time import LoopClock, run

TTL = 3


class Network:
    """Carries a lock's calls to a shard. Each of `faults` replaces the response of one executed call."""

    def __init__(self) -> None:
        policy = NamespacePolicy(ttl_jitter=0.9, stale_ms=600_000, max_ttl_ms=10_000)
        self.shard = Shard("n1", Store(1 << 20), LoopClock(), Namespaces(policy), Random(1))
        self.faults: list[type[Exception] | None] = []
        self.refusal: LockUnavailable | None = None
        self.delay: Callable[[], float] = lambda: 0.01
        self.lost = asyncio.Event()
        self.nodes = SimpleNamespace(is_closed=False)

    def lock(self, wait: float | None = 0, ttl: float = TTL) -> Lock:
        return Lock(cast(Any, self), "a", ttl, wait, self.lost.set)

    async def _call(self, operation: Operation) -> Any:
        await asyncio.sleep(self.delay())
        result, _ = writing.apply(self.shard, operation)
        await asyncio.sleep(self.delay())
        if self.faults and (fault := self.faults.pop(0)):
            raise fault("no response")
        return result

    async def change(self, operation: RpcOperation) -> SetResult:
        if self.refusal is not None:
            raise self.refusal.copy()
        result = await self._call(decode.set_(operation.request, decode.Bounds(operation.size, 1)))
        return SetResult(result.stored, result.version, 1)

    async def execute(self, operation: RpcOperation) -> Any:
        return await self._call(Get(operation.key))

    async def delete(self, key: str, *, if_version: int | None = None) -> bool:
        return (await self._call(Delete(key, if_version or 0))).outcome is DeleteOutcome.DELETED

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return asyncio.create_task(work)


def simulated(story: Callable[[Network], Coroutine[Any, Any, None]]) -> Callable[..., None]:
    async def main() -> None:
        await story(Network())

    def test(monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(locks, "real_time", lambda: asyncio.get_running_loop().time())
        monkeypatch.setattr("cacheservice.util.backoff.random", Random(1))
        run(main())

    return test


@simulated
async def test_a_lock_outlives_its_ttl_despite_lost_responses(network: Network) -> None:
    network.faults = [OutcomeUnknown]
    async with network.lock() as lock:
        token = network.shard.version("a")
        network.faults = [DeadlineExceeded, OutcomeUnknown]
        await asyncio.sleep(10 * TTL)
        assert not await network.lock(wait=1).acquire()
        assert (lock.held, lock.token) == (True, token)
    assert not network.shard.holds("a")


@simulated
async def test_a_holder_that_is_cut_off_gives_up_before_the_node(network: Network) -> None:
    network.delay = lambda: 0.4
    assert await (first := network.lock()).acquire()
    network.delay = lambda: 1_000
    await network.lost.wait()
    assert (first.held, network.shard.holds("a")) == (False, True)
    network.delay = lambda: 0.01
    async with network.lock(wait=1) as second:
        assert second.token > first.token
        assert not await first.release()


@simulated
async def test_cancelled_calls_leave_no_lock(network: Network) -> None:
    lock = network.lock()
    for call, seconds in ((lock.acquire, 0.015), (lock.release, 0.005)):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(call(), seconds)
        await asyncio.sleep(0.1)
        assert await lock.acquire()


@simulated
async def test_a_release_is_repeated_only_until_the_lock_has_expired(network: Network) -> None:
    async with network.lock():
        network.faults = [DeadlineExceeded] * 100
    await asyncio.sleep(100 * TTL)
    assert 90 < len(network.faults) < 98


@simulated
async def test_errors_end_an_unlimited_wait(network: Network) -> None:
    with pytest.raises(InvalidArgument, match="maximum time to live"):
        await network.lock(None, ttl=11).acquire()
    network.faults = [DeadlineExceeded] * 1_000
    with pytest.raises(DeadlineExceeded):
        await network.lock(None).acquire()


@simulated
async def test_random_faults_never_give_two_holders(network: Network) -> None:
    random = Random(1)
    network.faults = random.choices([None, OutcomeUnknown, DeadlineExceeded], [8, 1, 1], k=2_000)
    network.delay = lambda: random.choices([0.01, 0.5, TTL], [20, 4, 1])[0]
    contenders = [network.lock(None) for _ in range(3)]
    tokens = [0]

    async def contend(lock: Lock) -> None:
        while len(tokens) < 30:
            with suppress(LockLost, OutcomeUnknown, DeadlineExceeded):
                async with lock:
                    assert [each for each in contenders if each.held] == [lock]
                    assert lock.token > tokens[-1]
                    tokens.append(lock.token)
                    await asyncio.sleep(2 * TTL)

    await asyncio.gather(*map(contend, contenders))
    assert network.lost.is_set()


@simulated
async def test_a_minority_lets_a_lock_run_out_and_fails_its_waiters(network: Network) -> None:
    lock = network.lock()
    assert await lock.acquire()
    network.refusal = LockUnavailable("no majority")
    await asyncio.sleep(TTL * 0.9)
    assert (lock.held, network.lost.is_set()) == (True, False)
    await asyncio.sleep(TTL * 0.1)
    assert (lock.held, network.lost.is_set()) == (False, True)
    with pytest.raises(LockUnavailable, match="no majority"):
        await network.lock(wait=None).acquire()


@simulated
async def test_a_caller_waits_for_a_lock_that_may_be_held(network: Network) -> None:
    network.refusal = LockUnavailable("may be held", retry_after_ms="1000")
    waiting = asyncio.create_task(network.lock(wait=None).acquire())
    await asyncio.sleep(2 * locks.MAX_OUTAGE_SECONDS)
    network.refusal = None
    assert await waiting


async def test_locks_are_forwarded_with_their_exact_ttl() -> None:
    async with (
        LocalCluster(2, ttl_jitter=0.9) as cluster,
        Client(cluster.addresses[0], routing="proxy", timeout=60) as cache,
    ):
        for name in "abcd":
            async with cache.lock(name, ttl=3_600) as lock:
                found = await cache.lookup(name)
                assert (found.version, round((found.ttl or 0) + found.age)) == (lock.token, 3_600)
        with pytest.raises(LockLost):
            async with cache.lock("a"):
                await cache.set("a", b"another holder")
        assert await cache.get("a") == b"another holder"


def test_a_blocking_lock_excludes_others_and_reports_its_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks.Claim, "renewal_pause", lambda _: 0.001)
    lost = threading.Event()
    with LocalCluster() as cluster, SyncClient(cluster.addresses, timeout=60, codec=JsonCodec()) as cache:
        with cache.lock("a", 3_600, on_lost=lost.set) as lock:
            with pytest.raises(LockBusy), cache.lock("a", wait=0.01):
                pass
            with pytest.raises(RuntimeError, match="not reentrant"):
                lock.acquire()
        assert not lost.is_set()
        assert lock.acquire()
        cache.delete("a")
        assert lost.wait(60)
        with pytest.raises(LockLost):
            lock.check()
        assert not lock.release()


@pytest.mark.parametrize("method", ["__exit__", "release", "_end_claim"])
def test_an_interrupted_release_ends_the_renewals(monkeypatch: pytest.MonkeyPatch, method: str) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(locks.Claim, "renewal_pause", lambda _: 0.001)
    monkeypatch.setattr("cacheservice.client.loading.upkeep.IDLE_SECONDS", 0)
    monkeypatch.setattr(SyncLock, method, interrupt)
    with LocalCluster() as cluster, SyncClient(cluster.addresses, timeout=60) as cache:
        before = set(threading.enumerate())
        with suppress(KeyboardInterrupt), cache.lock("a", 3_600) as lock:
            (renewer,) = (new for new in set(threading.enumerate()) - before if new.name == "cacheservice")
        if method == "__exit__":
            del lock
        renewer.join(60)
        assert not renewer.is_alive()


def test_a_lock_acquired_without_a_block_needs_no_reference(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks.Claim, "renewal_pause", lambda _: 0.001)
    lost = threading.Event()
    with LocalCluster() as cluster, SyncClient(cluster.addresses, timeout=60) as cache:
        cache.lock("a", 3_600, on_lost=lost.set).acquire()
        cache.delete("a")
        assert lost.wait(60)


def test_a_lock_is_refused_while_no_thread_can_renew_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks.Claim, "renewal_pause", lambda _: 0.001)
    lost = threading.Event()
    with LocalCluster() as cluster, SyncClient(cluster.addresses, timeout=60) as cache:
        with monkeypatch.context() as patch:
            patch.setattr("cacheservice.client.sync.background.try_start_thread", lambda *_, **__: None)
            with pytest.raises(RuntimeError, match="refused to start the thread"):
                cache.lock("a", 3_600).acquire()
        assert cache.lock("a", 3_600, wait=0, on_lost=lost.set).acquire()
        cache.delete("a")
        assert lost.wait(60)
