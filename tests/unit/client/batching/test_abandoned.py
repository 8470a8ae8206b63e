"""A write that its caller has given up must not take effect after a later one."""

from __future__ import annotations

import asyncio
import re
from contextlib import AsyncExitStack

import pytest

from cacheservice.address import split_address
from cacheservice.errors import DeadlineExceeded, Unavailable
from cacheservice.rpc.channel import CallFailed, Channel, node_connector
from cacheservice.rpc.deadlines import clock_ms
from cacheservice.testing import LocalCluster
from cacheservice.testing.relay import Relay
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


@pytest.mark.parametrize("transport", ["builtin", "grpcio"])
async def test_a_unary_write_that_was_delayed_on_its_way_is_refused(
    stack: AsyncExitStack, connect: Connect, monkeypatch: pytest.MonkeyPatch, transport: str
) -> None:
    cache = await connect([address_of(await started(stack, transport=transport))])
    calls, send = [], Channel._call_unary

    async def recorded(channel: Channel, head: bytes, request: bytes, timeout: float | None) -> bytes:
        calls.append((channel, head, request, timeout))
        return await send(channel, head, request, timeout)

    monkeypatch.setattr(Channel, "_call_unary", recorded)
    await cache.invalidate_prefix("k")
    await cache.set("k", b"later")
    channel, head, request, timeout = calls[-1]
    expired = re.sub(rb"(?<==)\d+", lambda deadline: b"1".zfill(len(deadline[0])), head)
    with pytest.raises(CallFailed, match="not executed"):
        await send(channel, expired, request, timeout)
    assert await cache.get("k") == b"later"


@pytest.mark.parametrize("cuts", [1, 2], ids=["retried", "revoked"])
async def test_an_attempt_on_a_broken_connection_does_not_undo_a_later_write(
    stack: AsyncExitStack, connect: Connect, cuts: int
) -> None:
    cluster = await stack.enter_async_context(LocalCluster(2))
    relay = await Relay.start(split_address(cluster.addresses[0])[1], stack)
    cache = await connect([f"127.0.0.1:{relay.port}"], routing="proxy")
    relay.cuts, relay.cuts_at = cuts, b"abandoned"
    [result] = await asyncio.gather(cache.set("k", b"abandoned"), return_exceptions=True)
    assert isinstance(result, Unavailable) == (cuts == 2)
    await cache.set("k", b"later")
    first_attempt = relay.cut_data[0]
    while b"abandoned" not in first_attempt[: (end := 9 + int.from_bytes(first_attempt[:3]))]:
        first_attempt = first_attempt[end:]  # Skips other HTTP/2 frames.
    for address in cluster.addresses:
        responses = asyncio.Queue[bytes]()
        call = await node_connector(1 << 20, None).open_pipeline(
            address, EXCHANGE, responses.put_nowait, lambda: None, 20
        )
        stack.push_async_callback(call.close)
        call.stream.send(first_attempt[14:end])
        await responses.get()
        assert await cache.get("k") == b"later"
