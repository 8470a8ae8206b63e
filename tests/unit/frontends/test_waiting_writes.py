"""Writes that wait for a near cache hold up no write of another namespace, however many they are."""

import asyncio
from contextlib import asynccontextmanager
from itertools import count

import grpc
import pytest

from cacheservice.driver.v1 import driver_pb2
from cacheservice.driver.v1.driver_pb2_grpc import DriverServiceStub
from cacheservice.errors import Overloaded
from cacheservice.node.operations import Get
from cacheservice.rpc.builtin.pipelines import MAX_IN_FLIGHT
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1 import collections_pb2
from cacheservice.v1.collections_pb2_grpc import CollectionServiceStub
from cacheservice.wire.status import from_status
from tests.stubs import cache_stub
from tests.unit.frontends.resp.clients import redis_cluster
from tests.unit.server.internals import redis_connections
from tests.waiting import until

HOUR_MS = 3_600_000
MANY = MAX_IN_FLIGHT + 6


def key_of(node, namespace):
    return next(key for n in count() if node.ownership.is_primary(key := f"{namespace}:{n}"))


@asynccontextmanager
async def standing_holder(node, keys):
    """Holds copies of the keys, and confirms no recall."""
    near_caches = node.near_caches
    holder = near_caches.open("", lambda _: None)
    await until(lambda: all(near_caches.read(holder, near_caches.renew(holder), Get(key)) for key in keys))
    holder.grant(node.now_ms(), 0, HOUR_MS)
    try:
        yield
    finally:
        holder.release()
        near_caches.close(holder)


@asynccontextmanager
async def exact_cluster(nodes, **settings):
    """Yields the cluster and a channel to its first node. All namespaces but `plain` have near caches."""
    namespaces = {"plain": {"near_cache": False}}
    async with (
        redis_cluster(nodes, near_cache=True, namespaces=namespaces, **settings) as cluster,
        grpc.aio.insecure_channel(cluster.addresses[0]) as channel,
    ):
        yield cluster, channel


def deletion(number, key):
    return driver_pb2.ExchangeRequest(batch_id=number, delete=driver_pb2.DeleteColumns(keys=[key]))


@pytest.mark.usefixtures("transport")
@pytest.mark.parametrize("nodes", [1, pytest.param(2, marks=pytest.mark.slow)])
async def test_waiting_batches_do_not_fill_a_stream(nodes):
    async with exact_cluster(nodes) as (cluster, channel):
        primary = cluster.node(f"n{nodes}")
        # A namespace each, so that no two share a message to the primary.
        held = [key_of(primary, f"held{n}") for n in range(MANY)]
        call = DriverServiceStub(channel).Exchange()
        async with standing_holder(primary, held):
            for number, key in enumerate([*held, key_of(primary, "plain"), key_of(primary, "other")]):
                await call.write(deletion(number, key))
            passed = [await call.read() for _ in range(2)]
            assert {each.batch_id for each in passed} == {MANY, MANY + 1}
        waited = [await call.read() for _ in held]
        assert all(each.delete.outcomes and not each.errors for each in [*passed, *waited])


async def test_waiting_writes_leave_room_in_max_in_flight():
    async with exact_cluster(1, max_in_flight=16) as (cluster, channel):
        call = DriverServiceStub(channel).Exchange()
        async with standing_holder(cluster.node("n1"), ["held:1", "other:1"]):
            for number, key in enumerate([*["held:1"] * 20, "other:1", "plain:1"]):
                await call.write(deletion(number, key))
            *refused, passed = [await call.read() for _ in range(15)]
            assert [each.batch_id for each in refused] == list(range(6, 20))
            assert all(isinstance(from_status(each.refused), Overloaded) for each in refused)
            assert (passed.batch_id, list(passed.delete.outcomes)) == (21, [pb.DELETE_OUTCOME_NOT_FOUND])
        assert {(await call.read()).batch_id for _ in range(7)} == {*range(6), 20}
        await call.write(deletion(22, "held:1"))
        assert (await call.read()).delete.outcomes


@pytest.mark.parametrize("command", ["SET {} 1", "MSET plain:2 1 {} 1", "INCR {}"])
async def test_redis_clients_whose_writes_arrive_together_do_not_share_a_wait(command):
    async with exact_cluster(1) as (cluster, _):
        waiting, passing = await cluster.connect(), await cluster.connect()
        assert [await waiting("CLIENT SETNAME waiting"), await passing("PING")] == [b"OK", b"PONG"]
        async with standing_holder(cluster.node("n1"), ["held:1"]):
            first, second = redis_connections(cluster.servers["n1"])
            first.data_received(f"{command.format('held:1')}\r\n".encode())
            second.data_received(f"{command.format('plain:1')}\r\n".encode())
            assert await passing.receive() in (b"OK", 1)
            assert first.is_busy
        assert await waiting.receive() in (b"OK", 1)


@pytest.mark.slow
async def test_waiting_pops_do_not_fill_the_queue_of_their_primary():
    async with exact_cluster(2) as (cluster, channel):
        primary, lists = cluster.node("n1"), CollectionServiceStub(channel)
        held, plain = key_of(primary, "held"), key_of(primary, "plain")
        await lists.ListPush(collections_pb2.ListPushRequest(key=plain, elements=[b"job"]))
        async with standing_holder(primary, [held]):
            waiting = [asyncio.ensure_future(cache_stub(channel).Delete(pb.DeleteRequest(key=held)))]
            await until(lambda: primary.near_caches.waits == 1)
            pop = collections_pb2.ListPopRequest(key=held)
            waiting += [asyncio.ensure_future(lists.ListPop(pop)) for _ in range(2)]
            await until(lambda: primary.near_caches.waits == 3)
            assert list((await lists.ListPop(collections_pb2.ListPopRequest(key=plain))).elements) == [b"job"]
            assert not any(each.done() for each in waiting)
        await asyncio.gather(*waiting)


@pytest.mark.slow
async def test_waiting_invalidations_do_not_hold_up_replication():
    async with exact_cluster(2) as (cluster, channel):
        writer, holding, cache = cluster.node("n1"), cluster.node("n2"), cache_stub(channel)
        held = [key_of(holding, f"held{n}") for n in range(MANY)]
        await asyncio.gather(*(cache.Set(pb.SetRequest(key=key, value=b"1")) for key in held))
        async with standing_holder(holding, held):
            requests = [pb.InvalidatePrefixRequest(prefix=key) for key in held]
            waiting = [asyncio.ensure_future(cache.InvalidatePrefix(each)) for each in requests]
            await until(lambda: holding.near_caches.waits >= MANY)
            assert (await cache.Set(pb.SetRequest(key=key_of(writer, "plain"), value=b"1"))).replicas == 2
            assert not any(each.done() for each in waiting)
        await asyncio.gather(*waiting)
