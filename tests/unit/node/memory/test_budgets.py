"""One application cannot take the shared memory of a node from another."""

import asyncio
import tracemalloc
from collections import Counter
from collections.abc import Callable
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.clock import ManualClock
from cacheservice.errors import Overloaded
from cacheservice.node.memory.budgets import UNRESTRICTED, Accounts, BudgetedTable, Budgets
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import (
    NEEDS_NO_PERMIT,
    TO_LOAD,
    AwaitedLoad,
    Delete,
    Get,
    Lease,
    NotStored,
    Release,
    Result,
    Set,
)
from cacheservice.node.pubsub.backlog import (
    Delivery,
    DeliveryMemory,
    DeliveryQueue,
    MessagePosition,
    SessionQueue,
)
from cacheservice.node.shard import events, merging, reading, writing
from cacheservice.node.shard.completions import as_retried
from cacheservice.node.shard.events import ChangeEvent, Events, Lost
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone
from cacheservice.node.tombstones.version_table import ROW_BYTES, VersionTable
from cacheservice.store import Store
from tests.simulation.transport import DirectTransport
from tests.unit.node.loading.leasing import lease_waits
from tests.waiting import until

LIMIT = 200_000
MANY = 1_500
"""Number of rows of any kind that exceeds LIMIT."""


@pytest.fixture
def budgets() -> Budgets:
    budgets = Budgets()
    budgets.accounts = Accounts({"shop:": "shop", "greedy:": "greedy"})
    return budgets


@pytest.fixture
def shard(budgets: Budgets, monkeypatch: pytest.MonkeyPatch) -> Shard:
    monkeypatch.setattr("cacheservice.node.memory.budgets.MAX_TABLE_BYTES", LIMIT)
    monkeypatch.setattr(events, "MAX_BACKLOG_BYTES", LIMIT)
    return Shard("n1", Store(1 << 16), ManualClock(), Namespaces(), Random(1), budgets=budgets)


def lease(shard: Shard, key: str) -> bytes:
    given = reading.get(shard, Get(key, lease=TO_LOAD)).lease
    assert isinstance(given, Lease)
    return given.token


def fail(shard: Shard, key: str) -> None:
    writing.apply(shard, Release(key, lease(shard, key), key[::-1]))


def invalidate(shard: Shard, pattern: str, kind: RangeKind = RangeKind.PREFIX) -> None:
    shard.add_range_tombstone(RangeTombstone(kind, pattern, shard.next_version()))


def test_the_longest_prefix_decides_the_account() -> None:
    accounts = Accounts({"a": "short", "ab:": "long"})
    assert list(map(accounts.of, ("a", "ab", "ab:1", "b"))) == ["short", "short", "long", UNRESTRICTED]


def test_each_application_leaves_room_for_the_next(budgets: Budgets) -> None:
    budget = budgets.add("things", 1_600)
    for account, room in (("first", 1_200), ("second", 300), (UNRESTRICTED, 100)):
        with pytest.raises(Overloaded, match="for things"):
            budget.take(account, room + 1)
        budget.take(account, room)


@given(st.lists(st.tuples(st.sampled_from("abc"), st.integers(0, 9), st.integers(0, 40), st.booleans())))
def test_a_table_evicts_only_from_accounts_above_an_equal_share(
    steps: list[tuple[str, int, int, bool]],
) -> None:
    """Also while prefixes move to other accounts."""
    budgets = Budgets()
    table: BudgetedTable[str, tuple[str, int]] = BudgetedTable(budgets, "things", 90)
    budget = budgets.by_resource["things"]
    for prefix, number, size, is_swapped in steps:
        budgets.accounts = Accounts(dict(zip("abc", "bca" if is_swapped else "abc", strict=True)))
        key = f"{prefix}{number}"
        if size:
            table.put(key, (budgets.accounts.of(key), size), key, size)
        else:
            table.remove(key)
        within = {key for key, (account, _) in table.rows.items() if budget.held[account] <= 30}
        table.trim()
        assert within <= table.rows.keys()
        assert budget.total == sum(size for _, size in table.rows.values()) <= 90


def test_tables_share_one_limit_and_the_largest_of_the_largest_account_pays(budgets: Budgets) -> None:
    budgets.memory.table_limit = 100
    tables: dict[str, BudgetedTable[str, None]] = {name: BudgetedTable(budgets, name) for name in "abc"}
    for name, account, count in (
        ("a", "shop", 4),
        ("b", "greedy", 1),
        ("a", "greedy", 9),
        ("c", "greedy", 9),
    ):
        for number in range(count):
            tables[name].put(f"{account}:{number}", None, f"{account}:", 10)
            tables[name].trim()
    held = [budgets.by_resource[name].held for name in "abc"]
    assert held == [{"shop": 40, "greedy": 20}, {"greedy": 10}, {"greedy": 30}]
    assert budgets.memory.tables == 100


def test_other_tables_do_not_displace_the_records_of_retries(shard: Shard) -> None:
    limit = shard.memory.table_limit = shard.memory.tables + 20_000
    for number in range(30):
        shard.completions.add(f"k{number}", 1, as_retried(b"i"), 1, shard.clock.now_ms())
    for number in range(200):
        shard.tombstones.add([str(number)], 1, shard.clock.now_ms())
    assert shard.memory.tables <= limit
    assert all(shard.completions.result(f"k{number}", 1) for number in range(30))
    shard.completions.admit_write("k0", shard.clock.now_ms())


def test_range_tombstones_that_a_restore_needs_displace_no_tombstones(shard: Shard) -> None:
    limit = shard.memory.table_limit = shard.memory.tables + 2_000
    shard.range_tombstones.retain()
    shard.tombstones.add(["k"], 1, shard.clock.now_ms())
    for number in range(100):
        invalidate(shard, str(number))
    assert (len(shard.tombstones), len(shard.range_tombstones)) == (1, 100)
    shard.range_tombstones.release()
    assert shard.memory.tables <= limit


@given(st.lists(st.tuples(st.sampled_from("abc"), st.integers(0, 3), st.integers(0, 3), st.integers(0, 5))))
def test_a_version_table_beside_a_dict(steps: list[tuple[str, int, int, int]]) -> None:
    table, now = VersionTable(Budgets(), "things", -5, 10), -5
    model: dict[str, tuple[int, int]] = {}
    for account, number, version, pause in steps:
        name, now = f"{account}{number}", now + pause
        assert not table.expire(now)
        model = {each: row for each, row in model.items() if now < row[1] + 10 and each != name}
        if version:
            table.put(name, version << 61, now, account)
            table.trim()
            model[name] = version << 61, now
        else:
            table.remove(name)
        assert {each: (table.version(each), table.time(each)) for each in table.names()} == model
        assert table.versions() == [(each, row[0]) for each, row in model.items()]
        assert table.budget.total == table.count * (ROW_BYTES + 2) == len(model) * (ROW_BYTES + 2)


def test_pages_have_the_range_tombstones_that_are_neither_replaced_nor_evicted(shard: Shard) -> None:
    table = shard.range_tombstones
    shard.budgets.by_resource["fences"].limit = 200 * ROW_BYTES
    for number in range(1_100):
        invalidate(shard, str(number if number % 3 else number % 7), RangeKind.TAG)
    after, until, paged = table.dropped_until + 1, table.added - 1, []
    expected = [each for each in table if after < table.serial(each) <= until]
    while after < until:
        page, after = table.page(after, until, 7)
        paged += page
    assert table.dropped_until > 0
    assert paged == expected != []


def test_a_batch_of_deletions_is_charged_to_the_account_of_each_key(shard: Shard) -> None:
    keys = ["shop:1", "shop:2", "greedy:1", "shop:1", "other"]
    writing.apply_plain(shard, [Delete(key) for key in keys])
    expected: Counter[str] = Counter()
    for key in set(keys):
        expected[shard.budgets.accounts.of(key)] += ROW_BYTES + len(key)
    assert len(expected) == 3
    assert shard.budgets.by_resource["tombstones"].held == expected
    writing.apply_plain(shard, [Delete(f"greedy:{number}") for number in range(MANY)])
    assert shard.memory.tables <= shard.memory.table_limit
    assert shard.knows("shop:1")


def test_a_deleted_value_stays_deleted_however_much_another_application_deletes(shard: Shard) -> None:
    _, late_copy = writing.apply(shard, Set("shop:1", b"old"))
    writing.apply(shard, Delete("shop:1"))
    for number in range(MANY):
        writing.apply(shard, Delete(f"greedy:{number}"))
    assert late_copy is not None
    merging.merge(shard, late_copy)
    assert len(shard.tombstones) < MANY
    assert not shard.holds("shop:1")


@pytest.mark.parametrize("kind", [RangeKind.TAG, RangeKind.PREFIX])
def test_range_tombstones_of_one_application_neither_displace_others_nor_void_their_loads(
    shard: Shard, kind: RangeKind
) -> None:
    invalidate(shard, "shop:old", kind)
    tokens = {key: lease(shard, key) for key in ("shop:1", "greedy:0:1")}
    for number in range(MANY):
        invalidate(shard, f"greedy:{number}:", kind)
    assert shard.range_tombstones.above("shop:old", ["shop:old"])
    assert check(shard, "shop:1", tokens["shop:1"], ["shop:tag"]) is None
    assert not shard.range_tombstones.above("greedy:0:1", ["greedy:0:"])
    assert check(shard, "greedy:0:1", tokens["greedy:0:1"], ["greedy:0:"]) is NotStored.LEASE_VOID
    if kind is RangeKind.TAG:
        assert check(shard, "shop:1", tokens["shop:1"], ["greedy:0:"]) is NotStored.LEASE_VOID


def test_leases_and_failed_loads_outlast_those_of_another_application(shard: Shard) -> None:
    token = lease(shard, "shop:1")
    fail(shard, "shop:2")
    for number in range(MANY):
        lease(shard, f"greedy:{number}")
        fail(shard, f"greedy:failed:{number}")
    assert shard.loading.figures().held < MANY
    assert shard.loading._leases.is_held_with("shop:1", token)
    assert shard.loading._leases.pause_of("shop:2", True)
    assert shard.loading._leases.unstored("greedy:failed:0") is None


def check(shard: Shard, key: str, token: bytes, tags: list[str]) -> NotStored | None:
    return shard.loading.check(Set(key, b"", tags=tuple(tags), lease_token=token), shard.version(key))


def take(shard: Shard, key: str) -> bytes:
    granted = shard.loading._leases.take(key, TO_LOAD | NEEDS_NO_PERMIT, 1_000)
    assert isinstance(granted, Lease)
    return granted.token


def share(shard: Shard, key: str) -> None:
    token = take(shard, key)
    shard.loading._leases.share(key, token, AwaitedLoad.VALUE, key.encode(), True)
    shard.loading._leases.release(key, token)


FILLS: dict[str, Callable[[Shard, str], object]] = {
    "leases": lambda shard, key: shard.loading._leases.take(key, TO_LOAD | NEEDS_NO_PERMIT, 1_000),
    "unstored loads": lambda shard, key: reading.release(
        shard, Release(key, take(shard, key), key[::-1], tags=(key + "t",))
    ),
    "loaded values": share,
    "fences": invalidate,
    "completion records": lambda shard, key: shard.completions.add(key, 1 << 61, key[:20].encode(), 1, 0),
    "tombstones": lambda shard, key: shard.tombstones.add([key], shard.next_version(), shard.clock.now_ms()),
}


@pytest.mark.parametrize("padding", ["", "x" * 1_000, "😀" + "x" * 1_000], ids=["short", "long", "wide"])
@pytest.mark.parametrize("resource", FILLS)
def test_the_memory_is_about_that_of_the_budget(shard: Shard, resource: str, padding: str) -> None:
    tracemalloc.start()
    for number in range(MANY // 5 if padding else MANY):
        FILLS[resource](shard, f"greedy:{number}:{padding}")
    taken, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert 0.4 * LIMIT < taken < 1.5 * LIMIT  # Tuples from the free lists are not traced.


async def test_one_application_leaves_room_for_others_to_wait(shard: Shard, budgets: Budgets) -> None:
    async def never(_reads: list[Get], _timeout_ms: int) -> list[Result]:
        raise AssertionError(await asyncio.Event().wait())

    waits = lease_waits(shard, DirectTransport(), never)
    keys = [*(f"greedy:{number}" for number in range(8)), "shop:1"]
    tasks = [asyncio.create_task(waits.wait(Get(key, lease=TO_LOAD), 60_000, 60_000)) for key in keys]
    await until(lambda: waits.waiting)
    assert [task.done() for task in tasks] == [False] * 6 + [True] * 2 + [False]
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert not budgets.by_resource["lease waiters"].total
    assert not budgets.by_resource["awaited keys"].total


def test_slow_watchers_lose_only_their_own_events(shard: Shard, budgets: Budgets) -> None:
    source = Events("n1", shard, ManualClock(), lambda: 1)
    slow = [source.backlog(lambda: None, "greedy") for _ in range(20)]
    for number in range(MANY):
        slow[number % 20].add(source.alive()._replace(event=ChangeEvent(None, "x" * 1_000, number)))
    assert budgets.by_resource["watch events"].total <= LIMIT * 3 // 4
    shop = source.backlog(lambda: None, "shop")
    with source.watched(["shop:"], shop, "shop"):
        for number in range(20):
            writing.apply(shard, Delete(f"shop:{number}"))
    assert [type(news.event) for news, _ in iter(shop.take, None)] == [ChangeEvent] * 20
    assert type(next(iter(slow[0].take, None))[0].event) is Lost
    for backlog in slow:
        backlog.clear()
    assert not budgets.by_resource["watch events"].total


def test_an_event_for_many_watchers_is_charged_once(shard: Shard, budgets: Budgets) -> None:
    source = Events("n1", shard, ManualClock(), lambda: 1)
    backlogs, news = [source.backlog(lambda: None, "shop") for _ in range(100)], source.alive()
    for backlog in backlogs:
        backlog.add(news)
    for backlog in backlogs[1:]:
        backlog.take()
    assert budgets.by_resource["watch events"].total == events.NOTIFICATION_BYTES + events.REFERENCE_BYTES


def test_long_prefixes_and_relays_take_more_room(shard: Shard, budgets: Budgets) -> None:
    source = Events("n1", shard, ManualClock(), lambda: 1)
    with source.watched(["x" * 1_000] * 100, source.backlog(lambda: None), "greedy", relays=2):
        assert budgets.by_resource["watchers"].held["greedy"] > 3 * 100 * 1_000


def message(topic: str, number: int, size: int = 1_000) -> Delivery:
    return Delivery(topic, MessagePosition(1, number), bytes(size))


def test_slow_subscribers_lose_only_their_own_messages(budgets: Budgets) -> None:
    memory = DeliveryMemory(budgets, LIMIT)
    slow = [DeliveryQueue(lambda: None, memory, "greedy") for _ in range(100)]
    for number in range(MANY):
        slow[number % 100].add(message("greedy:1", number))
    shop = DeliveryQueue(lambda: None, memory, "shop")
    shop.add(message("shop:1", 1, 10_000))
    assert shop.take(LIMIT) == [message("shop:1", 1, 10_000)]


def test_a_flood_for_another_node_neither_drops_nor_delays_other_messages(budgets: Budgets) -> None:
    queue = SessionQueue(lambda: None, DeliveryMemory(budgets, LIMIT))
    for number in range(MANY):
        queue.add(message("shop:1" if number == 500 else "greedy:1", number))
    assert message("shop:1", 500) in queue.take(1, 1) + queue.take(1, 1)


def test_messages_keep_their_order_when_their_topic_changes_its_account(budgets: Budgets) -> None:
    queue = SessionQueue(lambda: None, DeliveryMemory(budgets, LIMIT))
    for number in range(4):
        queue.add(message("shop:1", number))
        budgets.accounts = Accounts({"shop:": f"account {number}"})
        queue.add(message("shop:1", number))
    numbers = [queue.take(1, 1)[0].position.sequence for _ in range(8)]
    assert numbers == sorted(numbers)


@pytest.mark.parametrize("account", [UNRESTRICTED, "blog"])
@pytest.mark.parametrize(("evicts", "limit"), [(True, 80 << 20), (False, 20 << 20)])
def test_all_kinds_of_held_state_share_one_limit(account: str, evicts: bool, limit: int) -> None:
    namespaces = Namespaces(NamespacePolicy(is_noeviction=not evicts))
    budgets = Shard("n1", Store(240 << 20), ManualClock(), namespaces, Random(1)).budgets
    kinds = [budgets.add_held(f"kind {number}", 64 << 20) for number in range(5)]
    for kind in kinds:
        kind.take(account, kind.room(account))
    assert limit * 0.7 < budgets.memory.held < limit
    assert all(kind.room("shop") > (limit // 8 if account else 0) for kind in kinds[1:])


def test_a_restore_that_has_missed_a_write_does_not_go_on_once_there_is_room() -> None:
    shard = Shard("n1", Store(1 << 20), ManualClock(), Namespaces(), Random(1))
    other = shard.budgets.add_held("other", 64 << 20)
    shard.tombstones.retain(0)
    other.charge(UNRESTRICTED, other.limit)
    shard.tombstones.written("a", 5)
    shard.tombstones.written("b", 5)
    other.resize(0)
    assert not shard.tombstones.has_retained_all
