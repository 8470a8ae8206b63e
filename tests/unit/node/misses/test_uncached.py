"""Clients' reports of calls that ran without the cache: on one shard, and in a cluster."""

import tracemalloc

from cacheservice.node.misses.causes import MissCauses
from cacheservice.node.misses.uncached import MAX_KEYS
from cacheservice.node.operations import (
    TO_LOAD,
    Get,
    Release,
    ReleaseResult,
    Set,
    SetResult,
    UncachedReason,
    UncachedReport,
)
from cacheservice.node.shard import reading, writing
from cacheservice.node.shard.stats.traffic import MAX_NAMESPACES, OTHERS
from tests.unit.node.loading.leasing import Fixture
from tests.unit.node.nodes import Cluster, key_owned_by

NO_TENANT, LOST_LEASE = UncachedReason.NO_TENANT, UncachedReason.LOST_LEASE


def report_of(key: str, reason: UncachedReason = NO_TENANT, calls: int = 1) -> Release:
    return Release(key, b"", uncached=UncachedReport(reason, calls))


class Reported(Fixture):
    def __init__(self) -> None:
        super().__init__()
        causes = MissCauses(self.shard.store, self.clock)
        self.shard.observe(causes)
        self.uncached = causes.uncached

    def report(self, key: str, reason: UncachedReason = NO_TENANT, calls: int = 1) -> ReleaseResult:
        return reading.release(self.shard, report_of(key, reason, calls))


def test_calls_are_counted_by_namespace_and_reason_and_a_key_keeps_its_last() -> None:
    node = Reported()
    node.report("user:1", NO_TENANT, 3)
    node.report("user:2")
    node.report("motd")
    node.clock.advance(5)
    node.report("user:1", LOST_LEASE)
    assert node.uncached.by_namespace == {"user": {NO_TENANT: 4, LOST_LEASE: 1}, "": {NO_TENANT: 1}}
    assert node.uncached.last_of("user:1") == (LOST_LEASE, node.clock.now_ms())
    assert node.uncached.last_of("user:3") is None


def test_a_report_ends_no_lease_and_returns_no_value() -> None:
    node = Reported()
    lease = reading.get(node.shard, Get("user:1", lease=TO_LOAD)).lease
    assert lease is not None
    assert node.report("user:1") == ReleaseResult(False)
    assert reading.get(node.shard, Get("user:1", lease=TO_LOAD)).lease is None
    result, _ = writing.apply(node.shard, Set("user:1", b"Ada", lease_token=lease.token))
    assert isinstance(result, SetResult)
    assert result.stored
    assert node.report("user:1") == ReleaseResult(False)


def test_a_busy_namespace_displaces_one_of_many_and_the_rest_count_together() -> None:
    node = Reported()
    for number in range(3 * MAX_NAMESPACES):
        node.report(f"{number}:1")
    node.report("n" * 65 + ":1")
    assert node.uncached.by_namespace[OTHERS] == {NO_TENANT: 2 * MAX_NAMESPACES + 1}
    for _ in range(50):
        node.report("busy:1")
    assert "busy" in node.uncached.by_namespace
    assert len(node.uncached.by_namespace) == MAX_NAMESPACES + 1


def test_the_latest_keys_are_remembered_in_little_memory_however_long_they_are() -> None:
    node, start = Reported(), "user:" + "k" * 3_000
    tracemalloc.start()
    for number in range(2 * MAX_KEYS):
        node.report(f"{start}{number}")
        if number % (MAX_KEYS // 2) == 0:
            node.report("user:often")
    size, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert size < 300 * MAX_KEYS
    keys = f"{start}0", f"{start}{2 * MAX_KEYS - 1}", "user:often"
    assert [node.uncached.last_of(key) is not None for key in keys] == [False, True, True]


async def test_only_the_primary_counts_a_report_whichever_node_gets_it(cluster: Cluster) -> None:
    key = key_owned_by("n1", "n2")
    for via in cluster.nodes:
        await cluster.execute(via, report_of(key), Get(key), report_of(key, calls=2))
    counts = {name: node.misses.uncached.by_namespace for name, node in cluster.nodes.items()}
    assert counts == {"n1": {"": {NO_TENANT: 12}}, "n2": {}, "n3": {}, "n4": {}}
