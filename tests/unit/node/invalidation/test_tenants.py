"""The removal of tenants: any number of them, and no more than an older node can hold."""

import asyncio
from dataclasses import replace
from random import Random

import pytest

from cacheservice.client.keys.tenants import Scope
from cacheservice.errors import ResourceExhausted
from cacheservice.key_filters import of_tenant, parse, sparing, tenant_in, with_shapes
from cacheservice.node.invalidation import older_nodes
from cacheservice.node.invalidation.older_nodes import TENANT_PROTOCOL
from cacheservice.node.loading.change_times import MAX_FILTERS, InvalidationTimes
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.operations import Set
from cacheservice.node.shard.events import may_cover
from cacheservice.node.tombstones.stored_form import from_stored, to_stored
from cacheservice.node.tombstones.tenant_index import TenantIndex
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone
from cacheservice.store import Entry, Store
from cacheservice.store.entry import pack
from tests.unit.node.nodes import TIMEOUT_MS, Cluster

pytestmark = pytest.mark.usefixtures("virtual_time")

PIECES = [":", ":", "@t=", "@t=a", "@t=ab", "@t=%3A", "a", "b", "@", "é"]
PATTERNS = [of_tenant(prefix, mark) for prefix in ("", "a", "a@t=a", "é") for mark in PIECES[3:6]]


def keys_of(tenant):
    return [Scope(tenant).key(key) for key in ("invoice:1", "invoice:2", "user:1", "motd")[: tenant % 5]]


async def filled(tenants):
    cluster = await Cluster(max_bytes=64 << 20).start()
    await cluster.execute("n1", *(Set(key, b"v") for each in range(tenants) for key in keys_of(each)))
    return cluster


async def remove(cluster, tenants, via=("n1", "n2", "n3")):
    async def one(tenant):
        invalidations = cluster.nodes[via[tenant % len(via)]].invalidations
        try:
            result = await invalidations.invalidate(RangeKind.PREFIX, Scope(tenant).everything(), TIMEOUT_MS)
        except ResourceExhausted as error:
            return error
        return result.removed

    return await asyncio.gather(*map(one, tenants))


def set_protocol(cluster, node_id, protocol):
    for node in cluster.nodes.values():
        node.set_view(replace(node.peers.view, protocols={node_id: protocol}))


@pytest.mark.parametrize("seed", range(3))
def test_the_index_covers_the_same_keys_as_the_filters(seed):
    random, index = Random(seed), TenantIndex()
    for pattern in PATTERNS:
        index.add(pattern, pattern)
    filters, covered = {each: parse(each) for each in PATTERNS}, 0
    for _ in range(3_000):
        key = "".join(random.choices(PIECES, k=random.randint(1, 6)))
        expected = {
            text for text, each in filters.items() if key.startswith(each.prefix) and each.has_shape(key)
        }
        assert set(index.covering(key)) == expected, key
        covered += bool(expected)
    assert covered


def test_only_the_exact_pattern_is_a_tenants():
    assert tenant_in(Scope("Zoë's {shop}").pattern("in")) == Scope("Zoë's {shop}").mark
    mixed = of_tenant("", "@t=a").replace("@t=a", "@t=b", 1)
    for other in ["", "@t=a", of_tenant("a:", "@t=a"), of_tenant("", "@t=a:b"), mixed, with_shapes("", [])]:
        assert not tenant_in(other)


@pytest.mark.parametrize("seed", range(2))
def test_a_store_finds_a_tenants_keys_through_splits_merges_and_reused_slots(seed):
    random, store, model, packed = Random(seed), Store(64 << 20), set(), pack(Entry(b"v", 1, 0))
    for size in (4_000, 300, 2_000):
        while len(model) != size:
            if len(model) > size:
                store.delete(model.pop())
                continue
            name = f"{random.choice(['n:', ''])}{random.randrange(10**6)}"
            key = Scope(random.randrange(20)).key(name) if random.random() < 0.7 else name
            store.set(key, packed)
            model.add(key)
        while store.maintain(0):
            pass
        scopes = [Scope(each) for each in random.sample(range(20), 3)]
        store.is_invalid = lambda key, _, scopes=scopes: any(each.owns(key) for each in scopes)
        model = {key for key in model if not store.is_invalid(key, packed)}
        list(store.sweep_tenants([each.mark for each in scopes]))
        store.is_invalid = None
        assert set(store) == model


async def test_concurrent_removals_count_exactly_share_their_calls_and_leave_room_for_a_flush():
    cluster = await filled(700)
    cluster.requests.clear()
    assert await remove(cluster, range(600)) == [len(keys_of(each)) for each in range(600)]
    assert sum(each.name == "invalidate" for each in cluster.requests) < 60
    left = [key for each in range(600, 700) for key in keys_of(each)]
    assert {key for node in cluster.nodes.values() for key in node.shard.store} == set(left)
    flushed = await cluster.nodes["n1"].invalidations.invalidate(RangeKind.PREFIX, sparing(), TIMEOUT_MS)
    assert flushed.removed == len(left)


async def test_listeners_hear_of_a_tenants_keys_and_not_of_an_empty_cache():
    cluster, heard, removed = await filled(5), [], set()

    class Listener:
        def invalidated(self, tombstone):
            heard.append(tombstone)

    for node in cluster.nodes.values():
        node.shard.changes.listeners.append(Listener())
        node.shard.changes.on_removal.append(removed.add)
    await remove(cluster, [4])
    assert removed == set(keys_of(4))
    assert {each.pattern for each in heard} == {Scope(4).everything()}
    assert may_cover(heard[0], ("invoice:",))


def test_the_removal_of_many_tenants_outdates_no_other_tenants_load():
    times = InvalidationTimes(1 << 15, Namespaces())
    for tenant in range(2 * MAX_FILTERS):
        times.record(RangeTombstone(RangeKind.PREFIX, Scope(tenant).everything(), 1), 100)
    assert [times.latest(key, (), 0) for key in keys_of(4)] == [100] * 4
    assert max(times.latest(key, (), 0) for key in (Scope("other").key("user:1"), "user:1")) < 0


@pytest.mark.parametrize("kind", list(RangeKind))
def test_files_give_back_each_range_tombstone(kind):
    for pattern in [*PATTERNS, "user:", sparing()]:
        tombstone = RangeTombstone(kind, pattern, 7)
        assert from_stored(to_stored(tombstone)) == tombstone


async def test_beside_an_older_node_concurrent_coordinators_stay_within_its_limit(monkeypatch):
    monkeypatch.setattr(older_nodes, "MAX_TENANTS", 10)
    cluster = await filled(30)
    set_protocol(cluster, "n4", TENANT_PROTOCOL - 1)
    assert await remove(cluster, range(6)) == [0, 1, 2, 3, 4, 0]
    results = await remove(cluster, range(6, 30))
    held = cluster.nodes["n4"].shard.range_tombstones
    assert len(held) == 6 + sum(isinstance(each, int) for each in results) <= 10
    assert "the version of n4 can remove at most 10 tenants" in str(results[-1])
    set_protocol(cluster, "n4", TENANT_PROTOCOL)
    await remove(cluster, range(30))
    assert len(held) == 30


@pytest.mark.parametrize(("removals", "fetched", "is_compared"), [(10, 10, False), (30, 8, True)])
async def test_an_older_node_that_returns_gets_the_latest_and_keeps_no_removed_entry(
    monkeypatch, removals, fetched, is_compared
):
    monkeypatch.setattr(older_nodes, "MAX_TENANTS", 10)
    cluster = await filled(40)
    await cluster.exclude("n4")
    for tenant in range(removals):
        await remove(cluster, [tenant], via=["n1"])
    gossip = cluster.gossip
    monkeypatch.setattr(
        cluster, "gossip", lambda: (gossip(), set_protocol(cluster, "n4", TENANT_PROTOCOL - 1))
    )
    before = cluster.nodes["n1"].ownership.configuration.handoff
    await cluster.heal()
    old = cluster.nodes["n4"].shard
    assert {each.pattern for each in old.range_tombstones} == {
        Scope(each).everything() for each in range(removals - fetched, removals)
    }
    left = {key for each in range(removals, 40) for key in keys_of(each)}
    assert {key for node in cluster.nodes.values() for key in node.shard.store} == left
    assert (cluster.nodes["n1"].ownership.configuration.handoff > before) == is_compared
