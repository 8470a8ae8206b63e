"""Operations on one key keep their order when a full window divides their batch."""

import asyncio

import pytest

from cacheservice.driver.v1 import driver_pb2
from cacheservice.node.operations import CollectionWritten, Get, GetResult, Increment, Set, SetResult, Touch
from cacheservice.node.replication.window import BUFFER_PART
from cacheservice.server.codecs.collections import decode
from cacheservice.v1 import collections_pb2 as pb
from tests.unit.node.nodes import Cluster, keys_owned_by

pytestmark = pytest.mark.usefixtures("virtual_time")

KEY, COUNTER = keys_owned_by("n1", "n2")[:2]


@pytest.mark.parametrize("via", ["n1", "n3"])
@pytest.mark.parametrize(("delay_ms", "cut_off"), [(950, []), (300, ["n1"])])
async def test_the_rest_of_a_batch_follows_a_part_that_is_repeated(
    via: str, delay_ms: int, cut_off: list[str]
) -> None:
    cluster = await Cluster(buffer_bytes=BUFFER_PART).start()
    cluster.delays_ms["replicate"] = delay_ms
    batch = asyncio.create_task(cluster.execute(via, Set(KEY, b"1"), Increment(COUNTER), Set(KEY, b"2")))
    await cluster.until(lambda: cluster.holders(KEY))
    cluster.cut_off.update(cut_off)
    asyncio.get_running_loop().call_later(delay_ms / 1_000, cluster.cut_off.clear)
    assert isinstance((await batch)[-1], SetResult)
    assert await cluster.values(via, [KEY]) == [b"2"]


async def test_a_batch_with_a_pop_leaves_nothing_for_later_batches_to_overtake() -> None:
    cluster = await Cluster(buffer_bytes=BUFFER_PART).start()
    pushes = [decode(pb.ListPushRequest(key=KEY, elements=[b"x"])) for _ in range(2)]
    results = await cluster.execute("n1", *pushes, decode(driver_pb2.ListPopRequest(key=KEY)))
    assert [type(each) for each in results] == [CollectionWritten] * 3


async def test_a_read_in_pieces_waits_for_a_write_that_is_ahead_of_its_snapshot() -> None:
    cluster = await Cluster(buffer_bytes=BUFFER_PART).start()
    keys = [f"{{{KEY}}}{number}" for number in range(2)]
    await cluster.execute("n1", *[Set(key, bytes(1_000)) for key in keys])
    cluster.response_ms, cluster.delays_ms["replicate"] = 50, 800
    reads = asyncio.create_task(cluster.execute("n3", *map(Get, keys)))
    await cluster.until(lambda: [each.name for each in cluster.requests].count("forward") == len(keys))
    await asyncio.gather(cluster.one("n1", Increment(COUNTER)), cluster.one("n3", Touch(keys[0])))
    assert [isinstance(each, GetResult) and each.value for each in await reads] == [bytes(1_000)] * 2
