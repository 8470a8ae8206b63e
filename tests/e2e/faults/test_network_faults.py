"""Real processes whose packets get lost, or that are paused."""

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import grpc
import pytest

from cacheservice.client import Client
from cacheservice.errors import CacheServiceError, Unavailable
from cacheservice.testing import NodeProcess, wait_until
from cacheservice.testing.processes import DEADLINE_SECONDS
from cacheservice.v1.cache_pb2 import InvalidatePrefixRequest, InvalidatePrefixResponse
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from tests.e2e.load import all_owners_have
from tests.e2e.network import NodesOnHosts, require_privileges
from tests.e2e.processes import FAILOVER, read_via
from tests.effort import SOAK

TIMEOUT = 20.0
AGE_SECONDS = 2.5
"""Time between competing writes. An entry's age leaves out its time in transit, which is less than this."""
FAULT_SECONDS = 60 if SOAK else 35
"""Longer than it takes to declare a node dead on an unconfirmed suspicion."""

pytestmark = pytest.mark.network


@pytest.fixture
def nodes(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[NodesOnHosts]:
    """Five nodes; a test may be parametrized with another number, followed by flags."""
    require_privileges()
    nodes = NodesOnHosts(tmp_path, *getattr(request, "param", (5,)))
    yield nodes
    nodes.stop()


async def write(nodes: Sequence[NodeProcess], keys: Sequence[str], value: bytes) -> dict[str, bytes]:
    """Writes the keys by way of these nodes alone, and returns their new values."""
    async with Client([node.address for node in nodes], routing="proxy", timeout=TIMEOUT) as cache:
        await cache.set_many(values := dict.fromkeys(keys, value))
    return values


def keys_of(namespace: str) -> list[str]:
    return [f"{namespace}:{number}" for number in range(50)]


def values_via(node: NodeProcess, keys: Sequence[str]) -> dict[str, bytes | CacheServiceError]:
    return {key: each[1] if isinstance(each, tuple) else each for key, each in read_via(node, keys).items()}


def wait_agreed(nodes: Sequence[NodeProcess], keys: Sequence[str], expected: dict[str, bytes]) -> None:
    """Waits until every node serves just these values of the keys, and all their owners store them."""
    with suppress(TimeoutError):  # The assertion shows the difference.
        wait_until(lambda: all(values_via(node, keys) == expected for node in nodes), "all agree")
    for node in nodes:
        assert values_via(node, keys) == expected
    wait_until(lambda: all_owners_have(nodes, list(expected)), "all owners have every key")


def part(nodes: NodesOnHosts) -> None:
    """Parts nodes 1 and 2 from the others, and waits until the sides take each other for dead."""
    nodes.network.part({1, 2}, set(range(3, len(nodes.nodes) + 1)))
    one, other = {"n1", "n2"}, {node.node_id for node in nodes.nodes[2:]}
    wait_until(lambda: nodes.views() == [one] * 2 + [other] * len(other), "two clusters")


def invalidate_prefix(node: NodeProcess, prefix: str) -> InvalidatePrefixResponse:
    with grpc.insecure_channel(node.address) as channel:
        request = InvalidatePrefixRequest(prefix=prefix)
        return CacheServiceStub(channel).InvalidatePrefix(request, timeout=DEADLINE_SECONDS)


def stay_whole(nodes: NodesOnHosts, seconds: float) -> None:
    """Requires for so long that nobody is taken for dead by anybody."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        assert nodes.deaths() == []
        time.sleep(0.1)


@pytest.mark.soak
def test_a_node_behind_one_cut_link_stays_alive_through_the_others(nodes: NodesOnHosts) -> None:
    """For longer than a suspicion takes that nobody confirms."""
    nodes.network.deafen(1, 2)
    stay_whole(nodes, 35)
    nodes.network.heal()
    nodes.wait_converged()


@pytest.mark.soak
def test_a_process_that_stands_still_for_three_seconds_is_forgiven(nodes: NodesOnHosts) -> None:
    nodes.nodes[2].pause()
    stay_whole(nodes, 3)
    nodes.nodes[2].resume()
    stay_whole(nodes, 5)
    nodes.wait_converged()


@pytest.mark.soak
def test_a_process_that_stands_still_for_long_is_dead_and_comes_back(nodes: NodesOnHosts) -> None:
    stopped, *others = nodes.nodes[2], *nodes.nodes[:2], *nodes.nodes[3:]
    stopped.pause()
    started = time.monotonic()
    rest = {node.node_id for node in others}
    wait_until(lambda: all(node.in_ring() == rest for node in others), "the rest agree")
    time.sleep(max(0, started + FAULT_SECONDS - time.monotonic()))
    stopped.resume()
    nodes.wait_converged()
    assert "-> dead" not in stopped.log.read_text(), "it blames the others for the time it missed"


@pytest.mark.soak
def test_no_node_is_declared_dead_with_a_fifth_of_packets_lost(nodes: NodesOnHosts) -> None:
    nodes.network.lose(20)
    stay_whole(nodes, FAULT_SECONDS)
    nodes.network.heal()
    nodes.wait_converged()


@pytest.mark.timeout(240)
@pytest.mark.parametrize("nodes", [(4, *FAILOVER)], indirect=True)
async def test_equal_halves_both_serve_and_agree_afterwards(nodes: NodesOnHosts) -> None:
    one, other = nodes.nodes[:2], nodes.nodes[2:]
    one_last, other_last, removed = (keys_of(name) for name in ("one-last", "other-last", "removed"))
    await write(nodes.nodes, keys := one_last + other_last + removed, b"before")

    part(nodes)
    await write(one, other_last, b"earlier")
    await write(other, one_last + removed, b"earlier")
    await asyncio.sleep(AGE_SECONDS)
    expected = await write(one, one_last, b"later") | await write(other, other_last, b"later")
    assert set(invalidate_prefix(one[0], "removed:").unreachable) == {node.node_id for node in other}

    nodes.network.heal()
    nodes.wait_converged()
    wait_agreed(nodes.nodes, keys, expected)


@pytest.mark.parametrize("nodes", [(5, *FAILOVER)], indirect=True)
async def test_the_smaller_side_of_a_partition_refuses(nodes: NodesOnHosts) -> None:
    small, large = nodes.nodes[:2], nodes.nodes[2:]
    keys = keys_of("key")
    before = await write(nodes.nodes, keys, b"before")
    wait_agreed(nodes.nodes, keys, before)

    part(nodes)
    async with Client(small[0].address, routing="proxy", timeout=TIMEOUT / 4) as cache:
        refused = await asyncio.gather(cache.delete(keys[0]), cache.get(keys[1]), return_exceptions=True)
    assert all(isinstance(each, Unavailable) for each in refused), refused
    during = await write(large, keys, b"during")

    nodes.network.heal()
    nodes.wait_converged()
    wait_agreed(nodes.nodes, keys, during)
    await write(small, keys, b"again")
