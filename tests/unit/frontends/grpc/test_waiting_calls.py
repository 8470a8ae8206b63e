"""Calls that wait on one connection of a generated stub never keep out the call that ends their wait."""

import asyncio
from collections import Counter

import grpc
import pytest

from cacheservice.rpc.http2.connection import MAX_STREAMS
from cacheservice.testing import LocalCluster
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1 import cache_pb2_grpc, collections_pb2, collections_pb2_grpc, topics_pb2, topics_pb2_grpc

pytestmark = pytest.mark.slow

CALLERS = MAX_STREAMS + 300
SECONDS = 100


@pytest.fixture
async def channel(request):
    settings = {"lease_seconds": 3600, "max_memory": "256MiB", **getattr(request, "param", {})}
    async with (
        LocalCluster(1, **settings) as cluster,
        grpc.aio.insecure_channel(cluster.addresses[0], [("grpc.enable_http_proxy", 0)]) as opened,
    ):
        await opened.channel_ready()
        yield opened


async def stampede(channel, value, callers=CALLERS, awaits_refusal=False):
    """The loader's write comes last, behind all the callers that the channel has queued."""
    cache, request = cache_pb2_grpc.CacheServiceStub(channel), pb.GetOrLeaseRequest(key="product:1")
    token = (await cache.GetOrLease(request)).lease_token
    calls = [asyncio.ensure_future(cache.GetOrLease(request, timeout=SECONDS)) for _ in range(callers)]
    await asyncio.sleep(0)
    if awaits_refusal:
        await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
    await cache.Set(pb.SetRequest(key=request.key, lease_token=token, value=value), timeout=SECONDS)
    return await asyncio.gather(*calls, return_exceptions=True)


@pytest.mark.parametrize("channel", [{}, {"transport": "grpcio"}], indirect=True, ids=["builtin", "grpcio"])
async def test_more_callers_than_streams_share_one_load(channel):
    assert {each.value for each in await stampede(channel, b"row")} == {b"row"}


async def test_a_crowd_gets_a_value_whose_copies_exceed_the_buffers(channel):
    assert {len(each.value) for each in await stampede(channel, bytes(200_000))} == {200_000}


@pytest.mark.parametrize("channel", [{"max_buffer_memory": "16MiB"}], indirect=True, ids=["16MiB"])
async def test_callers_beyond_the_memory_are_refused_and_the_others_get_the_value(channel):
    ends = Counter(
        (each.code(), "calls are waiting" in each.details())
        if isinstance(each, grpc.RpcError)
        else each.value
        for each in await stampede(channel, b"row", 2 * CALLERS, awaits_refusal=True)
    )
    assert ends.keys() == {b"row", (grpc.StatusCode.RESOURCE_EXHAUSTED, True)}


async def test_more_blocking_pops_than_streams_get_their_elements(channel):
    lists, jobs = collections_pb2_grpc.CollectionServiceStub(channel), [b"%d" % n for n in range(CALLERS)]
    pop = collections_pb2.ListPopRequest(key="jobs", wait_seconds=SECONDS)
    pops = [lists.ListPop(pop, timeout=SECONDS) for _ in jobs]
    await asyncio.sleep(0)
    await lists.ListPush(collections_pb2.ListPushRequest(key="jobs", elements=jobs), timeout=SECONDS)
    assert sorted(each.elements[0] for each in await asyncio.gather(*pops)) == sorted(jobs)


async def test_more_subscribers_than_streams_get_a_message(channel):
    topics = topics_pb2_grpc.TopicServiceStub(channel)
    streams = [topics.Subscribe(topics_pb2.SubscribeRequest(topic="news")) for _ in range(CALLERS)]
    await asyncio.gather(*[each.read() for each in streams])
    sent = await topics.Publish(topics_pb2.PublishRequest(topic="news", value=b"hello"), timeout=SECONDS)
    assert sent.subscribers == CALLERS
    for each in streams:
        each.cancel()
