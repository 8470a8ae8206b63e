"""Misses by cause: on one shard beside an exact model, and in clusters whose nodes come and go."""

import tracemalloc
from collections import Counter
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.errors import EntryTooLarge
from cacheservice.node.misses.causes import MissCauses
from cacheservice.node.misses.gaps import GAP_MS
from cacheservice.node.misses.removals import MAX_DETAIL, MAX_EXTRA, SAMPLE_MS, MissCause, Removals
from cacheservice.node.operations import Delete, Get, GetOutcome, Set
from cacheservice.node.regions.arrival import removal
from cacheservice.node.shard import reading
from cacheservice.node.shard.stats.traffic import CALLER
from cacheservice.node.tombstones.tombstones import RangeKind
from cacheservice.store import Store
from tests.unit.node.loading.leasing import Fixture
from tests.unit.node.nodes import TIMEOUT_MS, Cluster, key_owned_by


class Observed(Fixture):
    def __init__(self) -> None:
        super().__init__()
        self.causes = MissCauses(self.shard.store, self.clock)
        self.shard.observe(self.causes)

    def misses(self, key: str) -> bool:
        return reading.get(self.shard, Get(key)).outcome is GetOutcome.MISS

    def counted(self) -> dict[str, int]:
        counts = self.causes.by_namespace[""].by_cause
        return {cause.name: counts[cause] for cause in MissCause if counts[cause]}


@given(st.lists(st.tuples(st.integers(0, 200), st.integers(0, MAX_DETAIL), st.integers(0, MAX_EXTRA))))
def test_the_table_forgets_only_what_it_admits_to(puts: list[tuple[int, int, int]]) -> None:
    table, model = Removals(16), {}
    for at, (number, detail, extra) in enumerate(puts, 1 << 40):
        model[f"k{number}"] = row = (number % len(MissCause), at, detail, extra)
        table.put(f"k{number}", *row)
    for key, row in model.items():
        if (found := table.get(key)) is None:
            assert not table.is_sampled(key)
            assert row[1] <= table.forgotten_until(key)
        else:
            assert (found.cause, found.at, found.detail, found.extra) == row
    assert table.get("another") is None


@pytest.mark.parametrize("at", [-5, 1 << 50])
def test_any_clock_can_record_a_removal(at: int) -> None:
    table = Removals(16)
    table.put("k", MissCause.EVICTED, at)
    assert (found := table.get("k")) is not None
    assert found.cause == MissCause.EVICTED


def test_keys_that_never_return_do_not_shrink_the_sample_for_ever() -> None:
    table = Removals(16)
    for number in range(1_000):
        table.put(f"k{number}", MissCause.EVICTED, 1 + number * SAMPLE_MS // 10)
    assert all(table.is_sampled(f"k{number}") for number in range(100))


def test_the_sample_grows_back_after_a_burst_and_never_lacks_a_removal() -> None:
    table = Removals(16)
    keys = [f"k{number}" for number in range(100)]
    for number in range(1_000):
        table.put(f"burst{number}", MissCause.EVICTED, 1)
    assert sum(map(table.is_sampled, keys)) < 20
    for number, key in enumerate(keys[:40]):
        table.put(key, MissCause.EVICTED, 2 + number * SAMPLE_MS // 10)
        assert all(map(table.get, filter(table.is_sampled, keys[max(0, number - 9) : number])))
    assert all(map(table.is_sampled, keys))


@pytest.mark.parametrize("kept_ms", [0, 60_000], ids=["removed", "kept"])
def test_an_expiry_is_known_with_its_time(kept_ms: int) -> None:
    node = Observed()
    node.set(ttl_ms=1_000, stale_if_error_ms=kept_ms)
    expires = node.clock.now_ms() + 1_000
    node.clock.advance(5_000)
    assert node.causes.explain("a")[:2] == (MissCause.EXPIRED, expires)
    assert node.misses("a")
    assert node.misses("a")
    assert node.counted() == {"EXPIRED": 2}
    assert node.causes.explain("a")[:2] == (MissCause.EXPIRED, expires)
    assert node.causes.by_namespace[""].compared == 0


def test_an_entry_that_is_evicted_after_its_expiry_has_expired() -> None:
    node = Observed()
    node.set(bytes(600_000), ttl_ms=10)
    node.clock.advance(10)
    node.shard.store.peek("a", node.clock.now_ms())  # Tells the store the time.
    node.do(Set("b", bytes(600_000)))
    assert node.shard.store.parts[""].stats.evictions == 1
    assert node.causes.explain("a").cause is MissCause.EXPIRED


def test_expired_values_are_compared_with_the_one_before() -> None:
    node = Observed()
    for value in (b"1", b"1", b"1", b"2"):
        node.set(value, ttl_ms=1_000)
        node.clock.advance(3_000)
        assert node.misses("a")
    counts = node.causes.by_namespace[""]
    assert (counts.compared, counts.unchanged, counts.avoidable) == (3, 2, 3)


def test_a_longer_life_would_not_have_helped_against_a_deletion() -> None:
    node = Observed()
    node.set(ttl_ms=1_000)
    node.clock.advance(2_500)
    while node.shard.store.maintain(node.clock.now_ms()):
        pass
    node.do(Delete("a"))
    assert node.misses("a")
    assert node.counted() == {"EXPIRED": 1}
    assert node.causes.by_namespace[""].avoidable == 0


def test_other_causes_on_one_node() -> None:
    node = Observed()
    for key in ("deleted", "region"):
        node.do(Set(key, b"v"))
    node.do(Delete("deleted"))
    node.do(Delete("never"))
    removal(node.shard, "region", node.clock.now_ms())
    with pytest.raises(EntryTooLarge):
        node.do(Set("large", bytes(2 << 20)))
    assert all(map(node.misses, ("deleted", "never", "region", "large")))
    assert node.counted() == {"DELETED": 1, "NOT_SEEN": 1, "INVALIDATED_REGION": 1, "TOO_LARGE": 1}


@pytest.mark.slow
def test_shares_are_right_when_most_removals_are_forgotten() -> None:
    """The sample depends on Python's hashes. With so small a table, its standard error is about one point."""
    node, random = Observed(), Random(1)
    node.causes.removals = Removals(8_192)
    fates: dict[str, str] = {}
    exact = Counter[str]()
    for _ in range(60_000):
        node.clock.advance(2)
        key = f"k{int(40_000 * random.random() ** 2)}" if random.random() < 0.9 else "never stored"
        if node.misses(key):
            exact[fates.get(key, "NOT_SEEN")] += 1
            if key != "never stored":
                node.do(Set(key, bytes(1_000)))
                fates[key] = "EVICTED"
                if random.random() < 0.3:
                    node.do(Delete(key))
                    fates[key] = "DELETED"
    counted = Counter(node.counted())
    assert not all(map(node.causes.removals.is_sampled, fates))
    counted["NOT_SEEN"] += counted.pop("UNKNOWN", 0)  # The key that is never stored, if it is not sampled.
    for cause in exact:
        assert counted[cause] / exact.total() == pytest.approx(exact[cause] / exact.total(), abs=0.06)


@pytest.mark.parametrize("max_bytes", [64 << 20, 256 << 20, 1 << 30])
def test_the_table_takes_under_one_percent(max_bytes: int) -> None:
    store, clock = Store(max_bytes), Fixture().clock
    tracemalloc.start()
    try:
        causes = MissCauses(store, clock)
        assert max_bytes / 500 < tracemalloc.get_traced_memory()[0] < max_bytes / 100
        del causes
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("kind", "pattern", "caller", "cause"),
    [
        (RangeKind.TAG, "red", "shop", MissCause.INVALIDATED_TAG),
        (RangeKind.PREFIX, "k", "", MissCause.INVALIDATED_PREFIX),
        (RangeKind.TAG, "red", "cacheservice-follow", MissCause.INVALIDATED_FOLLOWER),
    ],
)
async def test_an_invalidation_is_named(
    cluster: Cluster, kind: RangeKind, pattern: str, caller: str, cause: MissCause
) -> None:
    await cluster.write("n1", "k", b"v", tags=("red",))
    CALLER.set(caller)
    await cluster.nodes["n1"].invalidations.invalidate(kind, [pattern], TIMEOUT_MS, 0)
    found = cluster.nodes[cluster.nodes["n1"].ownership.primary_of("k")].misses.explain("k")
    assert (found.cause, found.pattern, found.caller) == (cause, pattern, caller)


async def test_a_gradual_flush_is_an_invalidation(cluster: Cluster) -> None:
    keys = [f"k{number}" for number in range(20)]
    await cluster.execute("n1", *(Set(key, b"v") for key in keys))
    await cluster.nodes["n1"].invalidations.invalidate(RangeKind.PREFIX, ["k"], TIMEOUT_MS, 5_000)
    await cluster.until(lambda: not any(len(node.shard.store) for node in cluster.nodes.values()))
    primaries = [cluster.nodes[cluster.nodes["n1"].ownership.primary_of(key)] for key in keys]
    causes = {node.misses.explain(key).cause for node, key in zip(primaries, keys, strict=True)}
    assert causes == {MissCause.INVALIDATED_PREFIX}


async def test_flushes_with_one_version_are_told_apart(cluster: Cluster) -> None:
    keys = [f"{prefix}{number}" for prefix in "ab" for number in range(20)]
    await cluster.execute("n1", *(Set(key, b"v") for key in keys))
    await cluster.nodes["n1"].invalidations.invalidate(RangeKind.PREFIX, ["a", "b"], TIMEOUT_MS, 5_000)
    await cluster.until(lambda: not any(len(node.shard.store) for node in cluster.nodes.values()))
    for key in keys:
        assert (
            cluster.nodes[cluster.nodes["n1"].ownership.primary_of(key)].misses.explain(key).pattern == key[0]
        )


async def test_a_replica_that_takes_over_knows_of_a_deletion(cluster: Cluster) -> None:
    key = key_owned_by("n1", "n2")
    await cluster.write("n1", key, b"v")
    await cluster.one("n1", Delete(key))
    cluster.crash("n1")
    cluster.gossip()
    await cluster.settle()
    assert cluster.nodes["n2"].misses.explain(key).cause is MissCause.DELETED


async def test_entries_are_lost_only_with_all_their_holders(cluster: Cluster) -> None:
    lost, kept, never = key_owned_by("n1", "n2"), key_owned_by("n1", "n3"), key_owned_by("n3", "n2")
    misses = cluster.nodes["n3"].misses
    assert misses.explain(never).cause is MissCause.NOT_SEEN
    await cluster.execute("n1", Set(lost, b"v"), Set(kept, b"v"))
    for name in ("n1", "n2"):
        cluster.crash(name)
    cluster.gossip()
    await cluster.settle()
    assert await cluster.values("n3", [lost, kept, never]) == [None, b"v", None]
    assert [misses.explain(key).cause for key in (lost, never)] == [MissCause.LOST, MissCause.UNKNOWN]
    assert sum(counts.by_cause[MissCause.LOST] for counts in misses.by_namespace.values()) == 1
    later = cluster.nodes["n3"].now_ms() + GAP_MS
    assert not misses.gaps.lost_at(lost, later)
    assert not misses.gaps.has_taken_over(later)
    for name in ("n1", "n2"):
        cluster.add(name)
    await cluster.settle()
    restarted = cluster.nodes["n1"].misses
    assert restarted.explain(lost).cause is MissCause.LOST
    assert not restarted.gaps.lost_at(kept, cluster.nodes["n1"].now_ms())
