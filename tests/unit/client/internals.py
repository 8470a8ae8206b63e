"""The faults, clocks and leak checks that no public interface of a client offers.

Prefer constructor arguments, a relay, or a scripted node.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from math import inf
from typing import Any

import pytest

from cacheservice.client import Client, SyncClient
from cacheservice.client.batching.router import Router
from cacheservice.client.client import ClientHost
from cacheservice.client.cluster.topology import TopologyWatch
from cacheservice.client.loading.error_kinds import OUTAGE
from cacheservice.client.loading.load import CachingOptions
from cacheservice.client.loading.write_behind import WriteBehind
from cacheservice.client.locks import Lock
from cacheservice.client.sync import forking
from cacheservice.client.sync.multiplexer import Multiplexer
from cacheservice.client.sync.nodes import BlockingNodes
from cacheservice.client.topics import Subscription
from cacheservice.errors import Overloaded, Unavailable
from cacheservice.v1.cluster_pb2 import Topology


def router_of(cache: Client) -> Router:
    return cache._router()


def load_backend_of(cache: Client[Any] | SyncClient[Any]) -> Any:
    """Returns the object through which loads reach the cache, for a test to delay or fail its methods."""
    return cache._read_through.loads.backend


def avoid_node(cache: Client, key: str, address: str) -> None:
    """Sends batched and unary calls to other nodes than the one at `address`, which now serves the key."""
    cache._router().stream(key).avoid(600)
    cache.nodes._penalized_until[address] = inf


def fail_all_streams(cache: Client) -> None:
    router = cache._router()
    router.stream("any")
    for stream in router._streams.values():
        stream.wake()
        stream.failed(Unavailable("the connection was lost"))


def add_unreachable_node(cache: SyncClient) -> None:
    cache._commands.nodes.addresses = [*cache._commands.nodes.addresses, "127.0.0.1:1"]


def cut_subscription(messages: Subscription[Any]) -> None:
    messages._call.cancel()


@contextmanager
def paused_for_fork() -> Iterator[None]:
    """Runs the hooks of a parent process around the block, without forking."""
    forking._before_fork()
    try:
        yield
    finally:
        forking._after_fork_in_parent()


def claim_without_loading(cache: SyncClient, key: str) -> Any:
    return cache._load(cache._read_through.claim(key, cache._values))


async def begin_load(cache: Client, key: str) -> Any:
    [load] = (await cache._loading().claim(key, cache._values)).due
    return load


async def end_load(cache: Client, load: Any, *, fails: bool) -> None:
    if fails:
        await cache._loading().fail([load], OSError(), OUTAGE, cache._values, ())
    else:
        await cache._loading().complete(load, b"v", CachingOptions())


async def renew_now(cache: Client, lock: Lock) -> None:
    assert lock._claim is not None
    await lock._claim.renew(ClientHost(cache))


async def refresh_now(watch: TopologyWatch, address: str) -> None:
    await watch._refresh(address, epoch=1)


async def offer_topology(watch: TopologyWatch, topology: Topology) -> None:
    await watch._offer(topology)


def apply_topology(nodes: BlockingNodes, topology: Topology) -> None:
    nodes._apply(topology, "")


def check_streams_now(cache: Client) -> None:
    router = cache._router()
    router._check(router.driver.time())


def expire_lost_invalidations(cache: Client) -> None:
    cache._inspect(lambda router: router.abandoned.calls.clear())
    for invalidation in cache._failed_invalidations._failed:
        invalidation.live_until = 0


def has_lost_invalidations(cache: SyncClient) -> bool:
    return any(each.live_until for each in cache._commands._failed_invalidations._failed)


def held_writes(cache: Client) -> int:
    return len(cache._router()._held)


def has_batch_in_flight(cache: Client, key: str) -> bool:
    return bool(cache._router().stream(key)._in_flight)


def open_streams(cache: Client) -> list[object]:
    return [each for each in cache._router()._streams.values() if each.is_open]


def is_circuit_open(cache: Client) -> bool:
    return cache._read_through.loads.circuit.is_open


def load_waiters(cache: Client, key: str) -> int:
    return len(cache._read_through.loads.running(key)[0].wakers)


def is_verifier_blocked_or_done(queue: WriteBehind) -> bool:
    return len(queue._verifying.turns) > 1 or not queue._verifier or queue._verifier.done()


def background_threads(cache: SyncClient[Any]) -> set[object]:
    assert cache._background is not None
    return set(cache._background._threads)


def has_background_connected(cache: SyncClient[Any]) -> bool:
    return cache._background is not None and cache._background.client.nodes.has_connected


def peek_copy(cache: SyncClient, key: str) -> object:
    """Returns what the near cache would serve in the calling thread, or None. Never waits."""
    return cache._peek(key)


def set_clock_ahead(copies: Any, seconds: float) -> None:
    copies.now = lambda: time.monotonic() + seconds


def remembered_changes(copies: Any) -> set[str]:
    return set(copies._recent_changes)


def cached_requests(copies: Any, key: str) -> list[bytes]:
    return list(copies.find(key).responses)


def refuse_urgent_writes(cache: Client, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Refuses the fills and releases that would have to be answered soon, and two of the others."""
    execute, refusals, accepted = cache._execute_many, [1, 2], list[Any]()

    async def busy(operations: Sequence[Any], extra_seconds: float) -> list[Any]:
        if not extra_seconds or (refusals and refusals.pop()):
            return [Overloaded("busy")] * len(operations)
        accepted.extend(await execute(operations, extra_seconds))
        return accepted[-len(operations) :]

    monkeypatch.setattr(cache, "_execute_many", busy)
    return accepted


def multiplexer_of(cache: SyncClient) -> Multiplexer:
    return cache._multiplexers.current()


def attempt_lifetimes(multiplexer: Multiplexer) -> list[float]:
    """Returns the seconds for which each batch in flight may be executed."""
    return [batch.expires_at - batch.sent_at for batch in list(multiplexer._sent.values())]


def decode_with(django_cache: Any, data: bytes) -> object:
    """Decodes without a read, so that a signal can only arrive in the serializer."""
    from cacheservice.contrib.django import values as django_values
    from cacheservice.contrib.shared import pickles

    return django_cache._values.decode("k", pickles.sign(django_values._secrets()[0], "k", data), None)


def renewed_loads(cache: Client[Any]) -> dict[Any, None]:
    return cache._loading().loads._upkeep.leased
