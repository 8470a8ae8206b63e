"""Which keys are hot, over real connections."""

import grpc
import pytest

from cacheservice.errors import InvalidArgument
from cacheservice.v1 import cluster_pb2
from cacheservice.v1.admin_pb2 import HotKey, HotKeysRequest
from cacheservice.v1.admin_pb2_grpc import AdminServiceStub
from cacheservice.v1.cluster_pb2_grpc import ClusterServiceStub
from tests.grpcio import from_rpc_error
from tests.unit.frontends.grpc.exchanges import exchange, reads
from tests.unit.server.conftest import StartNode

pytestmark = pytest.mark.usefixtures("transport")


async def heat(channel: grpc.aio.Channel, key: str) -> None:
    await exchange(channel, *(reads(number, *[key] * 5_000) for number in range(4)))


async def topology(channel: grpc.aio.Channel) -> cluster_pb2.Topology:
    return (await ClusterServiceStub(channel).Describe(cluster_pb2.DescribeRequest())).topology


async def hot_keys(channel: grpc.aio.Channel, limit: int = 0) -> list[HotKey]:
    return list((await AdminServiceStub(channel).HotKeys(HotKeysRequest(limit=limit))).keys)


@pytest.mark.slow
async def test_the_keys_that_are_served_most_are_listed(start_node: StartNode) -> None:
    channel = await start_node()
    assert await hot_keys(channel) == []
    await exchange(channel, *(reads(number, *["a"] * 6_000, *["b"] * 3_000) for number in range(5)))
    response = await AdminServiceStub(channel).HotKeys(HotKeysRequest())
    assert [hot.key for hot in response.keys] == ["a", "b"]
    assert response.keys[0].operations_per_second > response.keys[1].operations_per_second > 0
    assert [hot.key for hot in await hot_keys(channel, 1)] == ["a"]


async def test_the_keys_that_were_read_most_in_an_hour_are_listed(start_node: StartNode) -> None:
    channel = await start_node()
    keys = [f"k{number}" for number in range(100)]
    await exchange(channel, reads(0, *keys, "k7"))
    admin = AdminServiceStub(channel)
    latest = (await admin.HotKeys(HotKeysRequest(hour=1))).keys
    assert {hot.key: hot.reads for hot in latest} == {**dict.fromkeys(keys, 1), "k7": 2}
    assert list((await admin.HotKeys(HotKeysRequest(hour=1, limit=1))).keys) == [HotKey(key="k7", reads=2)]
    assert not (await admin.HotKeys(HotKeysRequest(hour=2))).keys
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await admin.HotKeys(HotKeysRequest(hour=26))
    error = from_rpc_error(caught.value)
    assert error.metadata == {"field": "hour", "bound": "at most 25"}


@pytest.mark.slow
async def test_twenty_are_listed_by_default_and_a_thousand_at_most(start_node: StartNode) -> None:
    channel = await start_node()
    keys = [f"k{number}" for number in range(100)]
    await exchange(channel, *(reads(number, *keys * 100) for number in range(20)))
    assert len(await hot_keys(channel)) == 20
    assert len(await hot_keys(channel, 1_000)) == 100
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await hot_keys(channel, 1_001)
    error = from_rpc_error(caught.value)
    assert isinstance(error, InvalidArgument)
    assert error.metadata == {"field": "limit", "bound": "at most 1000"}
