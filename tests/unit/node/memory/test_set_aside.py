"""Uploads, pins and entries that cannot be evicted are in their application's account, and in the store's."""

import tracemalloc
from collections import Counter
from contextlib import suppress
from random import Random

import pytest

from cacheservice.clock import ManualClock
from cacheservice.errors import EntryTooLarge, NamespaceFull, Overloaded, ResourceExhausted
from cacheservice.node.collections.encoding import LIST
from cacheservice.node.collections.large import Large
from cacheservice.node.collections.staging import STAGED_MS
from cacheservice.node.collections.tree import encode_row
from cacheservice.node.export.pins import EXPIRY_MS, MAX_PINS, Pins
from cacheservice.node.memory.budgets import Accounts
from cacheservice.node.memory.quotas import Quota, Quotas
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import Delete, Set, Upload
from cacheservice.node.shard import uploads, writing
from cacheservice.node.shard.shard import Shard
from cacheservice.node.transactions import execution
from cacheservice.resp.transaction import build
from cacheservice.store import Entry, PartitionedStore, Store, pack
from cacheservice.tools.importers.packing import packed_list

SIZE = 1 << 20
QUOTA = 200_000


class Site:
    """A shard with a cache and with `jobs`, which never evicts. Only `blog` has a quota."""

    def __init__(self, cache_bytes: int = SIZE) -> None:
        self.clock, self.cache, self.jobs = ManualClock(), Store(cache_bytes), Store(SIZE)
        store = PartitionedStore(self.cache, {"jobs": self.jobs})
        namespaces = Namespaces(by_name={"jobs": NamespacePolicy(is_noeviction=True)})
        self.shard = shard = Shard("n1", store, self.clock, namespaces, Random(1))
        shard.budgets.accounts = Accounts({}, ["blog", "shop"])
        quota = Quota("blog", ("blog:", "jobs:blog:"), QUOTA)
        self.quotas = Quotas(store, self.clock, lambda: [quota], Counter(), shard.quota_usage)
        self.pins = Pins(store, self.clock, shard.budgets, shard.quota_usage)

    def fill(self, prefix: str, count: int) -> None:
        for number in range(count):
            writing.apply(self.shard, Set(f"{prefix}{number}", bytes(10_000)))

    def count(self, prefix: str) -> int:
        return sum(key.startswith(prefix) for key in self.shard.store)

    def upload_until_refused(self, account: str, prefix: str) -> None:
        with suppress(ResourceExhausted):
            for number in range(1_000):
                self.shard.staging.put_upload(f"{prefix}{number}", "0", "1", list_of(10), account)

    def put(self, key: str, large: Large) -> bytes:
        entry = large.attached_to(pack(Entry(large.summary(), 1, 0, collection=True)))
        self.shard.store.set(key, entry)
        return entry


def list_of(kilobytes: int) -> Large:
    return Large(LIST).edited([(0, 0, encode_row(b"", bytes(1_000)) * kilobytes)], []).committed()


def test_uploads_displace_only_entries_of_their_own_quota() -> None:
    site = Site()
    site.fill("shop:", 60)
    site.fill("blog:", 15)
    site.upload_until_refused("blog", "blog:list")
    list(site.quotas.enforce())
    assert QUOTA * 0.9 < site.shard.staging.bytes <= QUOTA
    assert site.count("shop:") == 60
    assert site.count("blog:") <= 1
    site.clock.advance(STAGED_MS)
    site.shard.staging.expire()
    assert site.shard.staging.bytes == site.shard.quota_usage.set_aside["blog"] == 0
    assert site.shard.budgets.by_resource["uploads"].total == 0


@pytest.mark.parametrize("prefix", ["", "jobs:"])
def test_uploads_without_a_quota_leave_room_for_the_writes_of_others(prefix: str) -> None:
    site = Site()
    site.upload_until_refused("shop", f"{prefix}list")
    site.fill(f"{prefix}other", 15)
    assert site.count(f"{prefix}other") == 15


def test_uploads_neither_borrow_nor_use_the_room_for_handoffs() -> None:
    site = Site()
    site.fill("jobs:", 50)
    site.upload_until_refused("", "jobs:list")
    assert site.count("jobs:") == 50
    assert SIZE * 0.7 < site.jobs.bytes <= SIZE * 0.75


@pytest.mark.parametrize("name", ["k", "\N{TEAPOT}" + "k" * 1_000], ids=["short", "wide"])
def test_tiny_uploads_count_at_their_true_size(name: str) -> None:
    site, [piece] = Site(), packed_list([b"x"])
    tracemalloc.start()
    for number in range(150):
        uploads.stage(site.shard, f"{name}{number}", Upload(bytes(16), 0, False, 0), piece)
    used = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    assert 0.5 < used / site.cache.bytes < 1.1


def test_small_writes_are_refused_exactly_at_the_quota() -> None:
    site = Site()
    list(site.quotas.enforce())
    with suppress(NamespaceFull):
        for number in range(1_000):
            writing.apply(site.shard, Set(f"jobs:blog:{number // 2}", bytes(700)))
    assert QUOTA - 1_000 < site.jobs.bytes <= QUOTA


@pytest.mark.parametrize(("prefix", "left"), [("blog:", 19), ("jobs:blog:", 28)])
def test_a_quota_rises_while_nodes_are_missing(prefix: str, left: int) -> None:
    site = Site()
    site.shard.quota_usage.scale(1.5)
    list(site.quotas.enforce())
    with pytest.raises(ResourceExhausted):
        writing.apply(site.shard, Set(prefix, bytes(QUOTA)))
    site.fill(prefix, 28)
    list(site.quotas.enforce())
    assert site.count(prefix) == 28
    site.shard.quota_usage.scale(1)
    for _ in range(20):
        list(site.quotas.enforce())
    assert site.count(prefix) == left


def test_a_value_must_fit_beside_what_cannot_be_evicted() -> None:
    site = Site()
    site.fill("jobs:blog:", 10)
    list(site.quotas.enforce())
    with pytest.raises(EntryTooLarge):
        writing.apply(site.shard, Set("blog:report", bytes(QUOTA // 2)))
    push = build([[b"RPUSH", b"blog:list", *[bytes(QUOTA // 1_000)] * 500]], 2, 0)
    execution.execute(site.shard, site.clock, push, SIZE)
    assert not site.shard.holds("blog:list")
    site.shard.memory.withhold(SIZE)
    with pytest.raises(EntryTooLarge):
        writing.apply(site.shard, Set("shop:report", bytes(site.cache.limit + 70_000)))


def test_new_entries_do_not_pay_for_a_lowered_quota() -> None:
    site = Site()
    site.fill("blog:old", 60)
    for step, _ in enumerate(site.quotas.enforce()):
        site.fill("blog:new", 0 if step else 3)
    assert site.count("blog:new") == 3
    site.fill("blog:later", 60)
    assert site.cache.bytes < 1.35 * QUOTA


def test_a_quota_refuses_writes_where_it_cannot_evict() -> None:
    site = Site()
    site.fill("blog:", 10)
    site.fill("jobs:blog:", 21)
    list(site.quotas.enforce())
    assert (site.count("blog:"), site.count("jobs:")) == (0, 21)
    with pytest.raises(NamespaceFull, match="max_memory in the access file"):
        site.fill("jobs:blog:new", 1)
    site.fill("jobs:blog:", 1)
    site.fill("jobs:shop:", 1)
    for number in range(3):
        writing.apply(site.shard, Delete(f"jobs:blog:{number}"))
    list(site.quotas.enforce())
    site.fill("jobs:blog:new", 1)


@pytest.mark.parametrize("key", ["list", "jobs:list"])
async def test_a_pin_costs_the_cache_what_has_changed(key: str) -> None:
    site, large = Site(), list_of(300)
    site.fill("full:", 110)
    site.pins.put("blog", b"id", key, site.put(key, large))

    def cost() -> int:
        for _ in range(10):
            site.pins.update()
            site.cache.maintain(0)
        return site.shard.quota_usage.set_aside.get("blog", 0)

    assert cost() == 0
    site.put(key, large.edited([(0, 1, b"")], []).committed())
    assert 0 < cost() < 5_000
    site.put(key, list_of(300))
    assert cost() == large.memory
    site.shard.store.delete(key)
    assert cost() == large.memory
    assert site.jobs.bytes == 0
    assert large.memory + 10_000 * len(site.cache) < site.cache.bytes <= site.cache.limit
    site.clock.advance(EXPIRY_MS)
    assert cost() == site.shard.budgets.by_resource["pinned collections"].total == 0


async def test_without_a_cache_that_could_pay_a_pin_takes_the_room_of_its_own_namespace() -> None:
    site, large = Site(cache_bytes=10_000), list_of(300)
    site.pins.put("", b"id", "jobs:list", site.put("jobs:list", large))
    site.jobs.delete("jobs:list")
    site.pins.update()
    assert (site.jobs.bytes, site.cache.bytes) == (large.memory, 0)


@pytest.mark.parametrize(
    ("account", "kilobytes", "most"), [("blog", 60, 2), ("shop", 60, 5), ("shop", 1, MAX_PINS)]
)
async def test_an_application_takes_no_pins_from_the_operator(
    account: str, kilobytes: int, most: int
) -> None:
    site = Site()
    entry = site.put("list", list_of(kilobytes))
    for number in range(most):
        site.pins.put(account, b"%d" % number, "list", entry)
    with pytest.raises(Overloaded):
        site.pins.put(account, b"more", "list", entry)
    for number in range(3):
        site.pins.put("", b"%d" % number, "list", entry)
