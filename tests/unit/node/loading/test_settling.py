from collections.abc import Callable
from dataclasses import replace

import pytest

from cacheservice.key_filters import Field, with_shapes
from cacheservice.node.changes import Change
from cacheservice.node.loading.change_times import LONG_AGO, MAX_FILTERS, MAX_TERMS, ChangeTimes
from cacheservice.node.namespaces import NamespacePolicy
from cacheservice.node.operations import Delete, GetOutcome, Increment, NotStored, Renew, Set, Touch
from cacheservice.node.shard import merging, reading
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone
from cacheservice.server.config import Settings
from cacheservice.store import Entry
from tests.unit.node.loading.leasing import Fixture

SETTLE_MS, HOUR_MS = 1_000, 3_600_000
POLICY = NamespacePolicy(
    settle_ms=SETTLE_MS, default_ttl_ms=HOUR_MS, stale_ms=HOUR_MS, stale_if_error_ms=HOUR_MS
)
Step = Callable[[Fixture], object]
CHANGES: dict[str, Step] = {
    "delete": lambda node: node.do(Delete("a")),
    "replicated": lambda node: merging.merge(node.shard, Change("a", node.shard.next_version(), None)),
    "tag": lambda node: node.shard.add_range_tombstone(
        RangeTombstone(RangeKind.TAG, "t", node.shard.next_version())
    ),
    "prefix": lambda node: node.shard.add_range_tombstone(
        RangeTombstone(RangeKind.PREFIX, "", node.shard.next_version())
    ),
    "gap": lambda node: node.shard.loading._settling.term_began(lambda _: True, has_gap=True),
}
FILLS: dict[str, Step] = {
    "leased": lambda node: node.set(tags=("t",), lease_token=node.token()),
    "plain": lambda node: node.set(tags=("t",)),
    "negative": lambda node: node.set(b"", tags=("t",), absent=True, ttl_ms=HOUR_MS),
    "touched": lambda node: (node.set(tags=("t",)), node.do(Touch("a"))),
    "counted": lambda node: (node.set(b"1", tags=("t",)), node.do(Increment("a")), node.do(Touch("a"))),
}


def settled(policy: NamespacePolicy = POLICY) -> Fixture:
    node = Fixture(policy)
    node.clock.advance(SETTLE_MS)
    return node


def window_end(node: Fixture, key: str = "a") -> int | None:
    return node.shard.loading._settling.window_end(key, (), node.clock.now_ms())


@pytest.mark.parametrize("fill", FILLS)
@pytest.mark.parametrize("change", CHANGES)
def test_nothing_from_within_a_window_outlives_it(change: str, fill: str) -> None:
    node = settled()
    CHANGES[change](node)
    for left_ms in (600, 200):
        node.shard.store.drop("a")  # The marker outlives the tombstone and the first entry.
        node.clock.advance(400)
        node.clock.jump_wall(HOUR_MS)
        FILLS[fill](node)
        assert node.read().ttl_ms == left_ms
    node.clock.advance(200)
    assert node.shard.store.peek("a", node.clock.now_ms()) is None
    FILLS[fill](node)
    assert node.read().ttl_ms == HOUR_MS


@pytest.mark.parametrize("change", CHANGES)
def test_the_beginning_of_a_load_counts(change: str) -> None:
    node = settled()
    CHANGES[change](node)
    node.clock.advance(SETTLE_MS - 1)
    token = node.token()
    node.clock.advance(1)
    node.do(Renew("a", token))
    node.clock.advance(POLICY.lease_ms)
    later = node.token()
    assert node.set(lease_token=token, tags=("t",)).reason is NotStored.LEASE_VOID
    assert node.set(lease_token=later, tags=("t",)).stored


def test_a_filter_opens_only_the_windows_of_its_keys_until_it_is_forgotten() -> None:
    node = settled()
    for number in range(MAX_FILTERS + 1):
        assert window_end(node, "u0:1:cart") is None
        pattern = with_shapes(f"u{number}:", [[Field(["integer"], [], "")]])
        node.shard.add_range_tombstone(RangeTombstone(RangeKind.PREFIX, pattern, node.shard.next_version()))
        assert window_end(node, "u0:1") == node.clock.now_ms() + SETTLE_MS


def test_the_beginning_of_an_implicit_load_counts() -> None:
    node = settled(replace(POLICY, load_wait_ms=500))
    node.do(Delete("a"))
    node.token()
    node.clock.advance(2 * SETTLE_MS)
    node.do(Set("a", b"old"))
    assert node.read().outcome is GetOutcome.MISS


def test_an_overtaken_deletion_opens_the_window() -> None:
    node = settled()
    merging.merge_many(node.shard, [Change.of("a", Entry(b"v", 2, 0)), Change("a", 1, None)])
    assert window_end(node)


def test_only_the_loader_of_a_changed_key_is_told() -> None:
    node = settled()
    node.do(Delete("a"))
    leases = reading.get_many(node.shard, ["a", "b"], lease=True).leases
    assert [lease.recently_changed for lease in leases.values()] == [True, False]


def test_locks_and_older_entries_keep_their_time_to_live() -> None:
    node = settled()
    node.set()
    CHANGES["gap"](node)
    node.do(Touch("a"))
    assert node.read().ttl_ms == HOUR_MS
    node.set(ttl_ms=HOUR_MS, exact_ttl=True)
    assert node.read().ttl_ms == HOUR_MS


def test_a_new_term_unsettles_only_the_keys_that_are_new_here() -> None:
    node = settled()
    node.shard.loading._settling.term_began(lambda key: key == "a", has_gap=True)
    node.clock.advance(SETTLE_MS)
    node.shard.loading._settling.term_began(lambda _: True, has_gap=False)
    assert not window_end(node, "a")
    for _ in range(2 * MAX_TERMS):
        assert window_end(node, "b")
        node.shard.loading._settling.term_began(lambda _: True, has_gap=False)


def test_a_busy_table_errs_rarely_and_only_towards_later() -> None:
    times = ChangeTimes()
    for number in range(20_000):
        times.record(f"user:{number}", number)
    assert all(times.latest(f"user:{number}") >= number for number in range(0, 20_000, 7))
    assert sum(times.latest(f"other:{number}") > LONG_AGO for number in range(20_000)) < 300


def test_strict_namespaces_are_refused() -> None:
    with pytest.raises(ValueError, match=r"namespaces\.a\.settle_seconds = 1 contradicts"):
        Settings.model_validate(
            {"namespaces": {"a": {"consistency": "strict", "share": 0.1, "settle_seconds": 1}}}
        )
