"""A write that its caller has given up must not take effect after a later one."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from cacheservice.errors import DeadlineExceeded
from cacheservice.rpc.channel import node_connector
from cacheservice.rpc.deadlines import clock_ms
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire import EXCHANGE, from_status
from tests.unit.client.nodes import (
    Connect,
    Play,
    address_of,
    connect_fixture,  # noqa: F401
    play_fixture,  # noqa: F401
    served,
)
from tests.unit.client.scripted import Answer
from tests.unit.server.serving import started
from tests.waiting import until


@pytest.mark.parametrize("transport", ["builtin", "grpcio"])
async def test_a_write_that_was_delayed_on_its_way_is_refused(
    stack: AsyncExitStack, connect: Connect, transport: str
) -> None:
    address = address_of(await started(stack, transport=transport))
    responses = asyncio.Queue[bytes]()
    call = await node_connector(1 << 20, None).open_pipeline(
        address, EXCHANGE, responses.put_nowait, lambda: None, 20
    )
    stack.push_async_callback(call.close)
    request = pb.ExchangeRequest(timeout_ms=60_000, set=pb.SetColumns(keys=["k"], values=[b"late"]))
    request.deadline_ms = call.clock.deadline_ms(asyncio.get_running_loop().time())
    assert 0 < request.deadline_ms <= clock_ms()
    call.stream.send(request.SerializeToString())
    response = pb.ExchangeResponse.FromString(await responses.get())
    assert isinstance(from_status(response.refused), DeadlineExceeded)
    assert await (await connect([address])).get("k") is None


async def test_a_cancelled_write_is_not_sent_with_its_batch(play: Play, connect: Connect) -> None:
    node, address = await play(served)
    cache = await connect([address])
    cancelled, wanted = (asyncio.create_task(cache.set(key, b"v")) for key in "ab")
    await asyncio.sleep(0)
    cancelled.cancel()
    await wanted
    assert [request.set.keys for request in node.requests] == [["b"]]


async def test_a_write_waits_for_a_cancelled_one_of_its_key(play: Play, connect: Connect) -> None:
    def respond_to_the_first_with_the_second(request: pb.ExchangeRequest) -> Answer:
        if len(node.requests) != 2:
            return served(request) if len(node.requests) > 2 else None
        return [pb.ExchangeResponse(batch_id=each.batch_id, set=served(each).set) for each in node.requests]

    node, address = await play(respond_to_the_first_with_the_second)
    cache = await connect([address])
    cancelled = asyncio.create_task(cache.set("a", b"old"))
    await until(lambda: node.requests)
    cancelled.cancel()
    await asyncio.gather(cache.set("a", b"new"), cache.set("b", b"other"))
    assert [request.set.values for request in node.requests] == [[b"old"], [b"other"], [b"new"]]
