"""A primary that is deposed or lacks members."""

import asyncio

import pytest

from cacheservice.clock import ManualClock
from cacheservice.errors import FailedPrecondition, NotReady, OutcomeUnknown, TooFewMembers
from cacheservice.node.cluster.peers import RequestBudget
from cacheservice.node.cluster.timeouts import READ_LEASE_MS
from cacheservice.node.operations import Delete, Get, Increment, RateLimit, Set
from tests.unit.node.nodes import Cluster, key_owned_by

pytestmark = pytest.mark.usefixtures("virtual_time")


KEY = key_owned_by("n2", "n3")


async def test_a_deposed_primary_acknowledges_nothing(cluster: Cluster) -> None:
    await cluster.write("n2", KEY, b"1")
    await cluster.exclude("n2")
    await cluster.write("n3", KEY, b"5")
    assert cluster.nodes["n2"].ownership.is_serving()
    results = await cluster.execute("n2", Set(KEY, b"2", if_absent=True), Increment(KEY), Set(KEY, b"3"))
    assert [type(each) for each in results] == [NotReady, OutcomeUnknown, NotReady]
    assert isinstance(await cluster.one("n2", Get(KEY)), NotReady)
    await cluster.heal()
    assert await cluster.values("n2", [KEY]) == [b"5"]


@pytest.mark.parametrize("old", [b"text", b"9223372036854775807"])
async def test_a_deposed_primary_reports_no_error_about_its_old_value(cluster: Cluster, old: bytes) -> None:
    await cluster.write("n2", KEY, old)
    assert isinstance(await cluster.one("n2", Increment(KEY)), FailedPrecondition)
    await cluster.exclude("n2")
    await cluster.one("n3", Delete(KEY))
    results = await cluster.execute("n2", Increment(KEY), RateLimit(KEY, 1, 1_000, 1))
    assert [type(each) for each in results] == [NotReady, NotReady]


async def test_a_lone_node_needs_no_heartbeats() -> None:
    alone = await Cluster().start("n1")
    await asyncio.sleep(3 * READ_LEASE_MS / 1_000)
    assert (await alone.write("n1", KEY, b"v")).stored


async def test_with_too_few_members_nothing_is_served() -> None:
    cluster = await Cluster(min_members=4).start()
    await cluster.write("n2", KEY, b"v")
    cluster.crash("n4")
    cluster.gossip()
    assert cluster.nodes["n2"].primary.get_many([KEY]) is None
    reads = Get(KEY), Get(KEY, nearest=True)
    for result in await cluster.execute("n2", Set(KEY, b"w"), Delete(KEY), Increment(KEY), *reads):
        assert isinstance(result, TooFewMembers)
        assert result.metadata == {"members": "3", "min_members": "4"}


def test_an_attempt_has_half_of_the_time_that_is_left() -> None:
    clock = ManualClock()
    call = RequestBudget(clock, clock.now_ms() + 1_000, 0)
    assert (call.attempt_ms(400), call.attempt_ms(900)) == (400, 500)
    large = RequestBudget(clock, clock.now_ms() + 9_000, 0)
    assert [large.attempt_ms(400, size) for size in (999_999, 3 << 20, 8 << 20)] == [400, 3_400, 4_500]
    clock.advance(900)
    assert call.attempt_ms(400) == 50
    clock.advance(200)
    assert call.attempt_ms(400) == 1
