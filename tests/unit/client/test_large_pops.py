"""A node removes elements of a list only if the response that has them can be sent."""

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import grpc
import pytest

from cacheservice import Client, SyncClient
from cacheservice.driver.v1 import driver_pb2
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.driver.v1.driver_pb2_grpc import DriverServiceStub
from cacheservice.errors import AnswerTooLarge, InvalidArgument, TooFewReplicas
from cacheservice.rpc.http2 import connection
from cacheservice.v1 import collections_pb2 as typed
from cacheservice.wire.pop_ids import LARGE_RESULT_BYTES
from cacheservice.wire.status import from_status
from tests.stubs import cache_stub, collection_stub
from tests.unit.server.internals import awaited_bytes
from tests.unit.server.reports import key_on, ring_at
from tests.unit.server.serving import address_of, channel_to, started, two_settled

ELEMENT_BYTES = 400_000
LIMITS: dict[str, Any] = {"max_value_bytes": 500_000, "max_message_bytes": 1_500_000, "replication_factor": 1}
ELEMENTS = {f"queue:{number}": bytes([number]) * ELEMENT_BYTES for number in range(60)}


async def filled(stack: AsyncExitStack, address: str, **options: Any) -> Client:
    cache = await stack.enter_async_context(Client(address, timeout=30, **options))
    for key, element in ELEMENTS.items():
        await cache.list(key).push(element)
    return cache


@pytest.mark.slow
@pytest.mark.parametrize("routing", ["proxy", "direct"])
async def test_concurrent_pops_that_exceed_a_message_all_get_their_elements(routing: str) -> None:
    async with AsyncExitStack() as stack:
        first, _ = await two_settled(stack, **LIMITS)
        cache = await filled(stack, address_of(first), routing=routing)
        popped = await asyncio.gather(*(cache.list(key).pop() for key in ELEMENTS))
        assert [each.elements for each in popped] == [[element] for element in ELEMENTS.values()]


@pytest.mark.slow
@pytest.mark.parametrize("tag", ["", "{a}", "{b}", "{c}"])
async def test_a_batch_leaves_the_elements_that_do_not_fit_into_its_response(tag: str) -> None:
    """With a hash tag, one node owns all keys: the called one, or the other."""
    async with AsyncExitStack() as stack:
        first, _ = await two_settled(stack, **LIMITS)
        cache = await stack.enter_async_context(Client(address_of(first), timeout=30))
        keys = [f"{tag}queue:{number}" for number in range(12)]
        request = pb.ExchangeRequest()
        for key in keys:
            await cache.list(key).push(bytes(ELEMENT_BYTES))
            add = request.operations.operations.add
            add().collection.list_range.CopyFrom(driver_pb2.ListRangeRequest(key=key))
            add().collection.list_pop.CopyFrom(driver_pb2.ListPopRequest(key=key))
        stub = cache_stub(await channel_to(stack, first))
        [response] = [each async for each in stub.Exchange(iter([request]))]

        assert response.ByteSize() <= LIMITS["max_message_bytes"]
        assert {type(from_status(error.status)) for error in response.errors} == {AnswerTooLarge}
        popped = [len(result.collection.list_pop.elements) for result in response.operations.results[1::2]]
        assert any(popped)
        assert [await cache.list(key).size() for key in keys] == [1 - count for count in popped]


@pytest.mark.skipif(
    connection.__file__.endswith(".so"), reason="methods of compiled classes cannot be replaced"
)
async def test_a_node_without_memory_for_the_response_refuses_a_pop_before_it_removes_anything(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with AsyncExitStack() as stack:
        stub = collection_stub(await channel_to(stack, await started(stack)))
        await stub.ListPush(typed.ListPushRequest(key="queue", elements=[b"job"]))
        has_room = iter([False, True])
        monkeypatch.setattr(connection.Stream, "has_room_for", lambda *_: next(has_room, False))

        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await stub.ListPop(driver_pb2.ListPopRequest(key="queue"))
        assert refused.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        # The memory runs out while this pop is in progress.
        assert (await stub.ListPop(driver_pb2.ListPopRequest(key="queue"))).elements == [b"job"]


@pytest.mark.slow
async def test_many_small_pops_through_another_node_are_executed_in_one_batch_and_in_order() -> None:
    async with AsyncExitStack() as stack:
        first, second = await two_settled(stack, replication_factor=1)
        key = await key_on(second, "n2")
        jobs = [str(number).encode() for number in range(200)]
        channel = await channel_to(stack, first)
        await collection_stub(channel).ListPush(typed.ListPushRequest(key=key, elements=jobs))
        request = pb.ExchangeRequest()
        for _ in jobs:
            pop = driver_pb2.ListPopRequest(key=key, at_front=True)
            request.operations.operations.add().collection.list_pop.CopyFrom(pop)
        [response] = [each async for each in DriverServiceStub(channel).Exchange(iter([request]))]
        popped = [list(result.collection.list_pop.elements) for result in response.operations.results]
        assert popped == [[job] for job in jobs]


MEGABYTE = 1_000_000


async def default_channel(stack: AsyncExitStack, route: str) -> tuple[grpc.aio.Channel, Client]:
    """Returns a channel with gRPC's default limits, and a client. `route` holds for the hash tag {a}."""
    nodes = await two_settled(stack, replication_factor=1, max_memory="256MiB")
    is_first = (await ring_at(nodes[0])).owners("{a}", 1) == ("n1",)
    address = address_of(nodes[0] if is_first == (route == "local") else nodes[1])
    channel = await stack.enter_async_context(grpc.aio.insecure_channel(address))
    return channel, await stack.enter_async_context(Client(address, timeout=30))


@pytest.mark.slow
@pytest.mark.parametrize("route", ["local", "forwarded"])
async def test_a_default_stub_pops_only_the_elements_that_it_can_receive(route: str) -> None:
    async with AsyncExitStack() as stack:
        channel, cache = await default_channel(stack, route)
        stub, queue = collection_stub(channel), cache.list("{a}")
        for at_front, expected in ((True, [0, 1, 2]), (False, [4, 3, 2])):
            await queue.push(*(bytes([number]) * 300_000 for number in range(5)))
            popped = await stub.ListPop(driver_pb2.ListPopRequest(key="{a}", count=5, at_front=at_front))
            assert [element[0] for element in popped.elements] == expected
            assert popped.has_more
            for has_more in (True, False):
                rest = await stub.ListPop(driver_pb2.ListPopRequest(key="{a}", count=5, max_bytes=599_999))
                assert (len(rest.elements), rest.has_more) == (1, has_more)


@pytest.mark.slow
@pytest.mark.parametrize("route", ["local", "forwarded"])
async def test_a_batch_with_large_elements_loses_none_in_its_retries(route: str) -> None:
    async with AsyncExitStack() as stack:
        channel, cache = await default_channel(stack, route)
        queues = [cache.list(f"{{a}}{number}") for number in range(3)]
        for queue in queues:
            await queue.push(bytes(3 * MEGABYTE))

        async def popped_by_batch(rows: list[int]) -> list[int]:
            request = pb.ExchangeRequest()
            for row in rows:
                pop = request.operations.operations.add().collection.list_pop
                pop.key, pop.options.attempt.request_id = queues[row].key, 1 + row
            [response] = [each async for each in DriverServiceStub(channel).Exchange(iter([request]))]
            assert all(isinstance(from_status(each.status), AnswerTooLarge) for each in response.errors)
            return [len(each.collection.list_pop.elements) for each in response.operations.results]

        assert await popped_by_batch([0, 1, 2]) == [1, 0, 0]
        assert [await queue.size() for queue in queues] == [0, 1, 1]
        # The recorded result of the first pop is as large as a new one.
        assert await popped_by_batch([1, 0]) == [1, 0]
        assert await popped_by_batch([0]) == [1]


@pytest.mark.slow
async def test_pops_of_a_long_list_share_a_batch() -> None:
    async with AsyncExitStack() as stack:
        channel, cache = await default_channel(stack, "local")
        await cache.list("{a}").push(*[bytes(1_000)] * 5_000)
        request = pb.ExchangeRequest()
        for _ in range(100):
            request.operations.operations.add().collection.list_pop.key = "{a}"
        [response] = [each async for each in DriverServiceStub(channel).Exchange(iter([request]))]
        assert not response.errors


@pytest.mark.slow
async def test_concurrent_pops_of_large_elements_through_a_proxy_get_them_all() -> None:
    async with AsyncExitStack() as stack:
        limits = {"max_value_bytes": 3 * MEGABYTE, "max_message_bytes": 5 * MEGABYTE, "max_memory": "256MiB"}
        first, _ = await two_settled(stack, replication_factor=1, **limits)
        cache = await stack.enter_async_context(Client(address_of(first), timeout=30, routing="proxy"))
        queues = [cache.list(f"queue:{number}") for number in range(8)]
        for queue in queues:
            await queue.push(bytes(3 * MEGABYTE))
        popped = await asyncio.gather(*(queue.pop() for queue in queues))
        assert [list(map(len, each.elements)) for each in popped] == [[3 * MEGABYTE]] * len(queues)


@pytest.mark.slow
@pytest.mark.parametrize("route", ["local", "forwarded"])
async def test_an_element_too_large_for_a_default_stub_stays_in_the_list(route: str) -> None:
    async with AsyncExitStack() as stack:
        channel, cache = await default_channel(stack, route)
        await cache.list("{a}").push(bytes(5 * MEGABYTE))
        with pytest.raises(grpc.aio.AioRpcError, match="max_bytes must be at least 5000000"):
            await collection_stub(channel).ListPop(driver_pb2.ListPopRequest(key="{a}"))
        assert list(map(len, (await cache.list("{a}").pop()).elements)) == [5 * MEGABYTE]


@pytest.mark.slow
@pytest.mark.parametrize("route", ["local", "forwarded"])
@pytest.mark.parametrize("others", ["pops", "value", "member values"])
async def test_a_default_stub_can_receive_a_batch_with_popped_elements(route: str, others: str) -> None:
    async with AsyncExitStack() as stack:
        channel, cache = await default_channel(stack, route)
        keys = [f"{{a}}{number}" for number in range(6 if others == "pops" else 1)]
        request = pb.ExchangeRequest()
        add = request.operations.operations.add
        for key in keys:
            await cache.list(key).push(bytes(MEGABYTE if others == "pops" else 1))
            add().collection.list_pop.key = key
        await cache.set("{a}large", bytes(5 * MEGABYTE))
        if others == "value":
            add().get.key = "{a}large"
        elif others == "member values":
            await cache.sorted_set("{a}feed").add({"large": 1})
            feed = driver_pb2.SortedSetRangeRequest(key="{a}feed", values_under="{a}")
            add().collection.sorted_set_range.CopyFrom(feed)
        [response] = [each async for each in DriverServiceStub(channel).Exchange(iter([request]))]

        assert {type(from_status(error.status)) for error in response.errors} == {AnswerTooLarge}
        popped = [len(each.collection.list_pop.elements) for each in response.operations.results[: len(keys)]]
        assert any(popped)
        assert [await cache.list(key).size() for key in keys] == [1 - count for count in popped]


@pytest.mark.parametrize("at_front", [True, False])
@pytest.mark.parametrize("cancel_order", [(0, 1, 2), (2, 0, 1)])
async def test_cancelled_pops_leave_the_list_in_order(at_front: bool, cancel_order: tuple[int, ...]) -> None:
    async with AsyncExitStack() as stack:
        cache = await stack.enter_async_context(Client(address_of(await started(stack)), timeout=30))
        queue = cache.list("queue")
        await queue.push(b"a", b"b", b"c", b"d")
        pops = [asyncio.create_task(queue.pop(at_front=at_front)) for _ in cancel_order]
        await asyncio.sleep(0)
        for index in cancel_order:
            pops[index].cancel()
        await asyncio.wait(pops)
        assert await queue.range() == [b"a", b"b", b"c", b"d"]


@pytest.mark.slow
async def test_long_errors_leave_room_for_popped_elements() -> None:
    async with AsyncExitStack() as stack:
        server = await started(stack)
        cache = await stack.enter_async_context(Client(address_of(server), timeout=30))
        channel = await stack.enter_async_context(grpc.aio.insecure_channel(address_of(server)))
        request = pb.ExchangeRequest()
        add = request.operations.operations.add
        for key in "abcd":
            await cache.list(key).push(bytes(850_000))
            add().collection.list_pop.key = key
        for _ in range(996):  # Error messages escape each of these characters with ten.
            add().set.CopyFrom(pb.SetRequest(key="\U000e0001" * 70, min_replicas=2))
        [response] = [each async for each in DriverServiceStub(channel).Exchange(iter([request]))]
        assert sum(len(each.collection.list_pop.elements) for each in response.operations.results) == 4
        assert {type(from_status(error.status)) for error in response.errors} == {TooFewReplicas}


def pop_batch(max_bytes: int = 0) -> pb.ExchangeRequest:
    request = pb.ExchangeRequest(batch_id=1)
    pop = driver_pb2.ListPopRequest(key="{a}", max_bytes=max_bytes)
    request.operations.operations.add().collection.list_pop.CopyFrom(pop)
    return request


@pytest.mark.slow
@pytest.mark.parametrize("route", ["local", "forwarded"])
async def test_other_batches_do_not_break_a_default_stubs_stream_with_pops(route: str) -> None:
    async with AsyncExitStack() as stack:
        channel, cache = await default_channel(stack, route)
        await cache.list("{a}").push(b"job")
        await cache.set("{a}large", bytes(5 * MEGABYTE))
        request = pop_batch()
        request.more.add(batch_id=2).get.keys.append("{a}large")
        request.more.add(batch_id=3).operations.operations.add().get.key = "{a}large"
        found = {each.batch_id: each async for each in DriverServiceStub(channel).Exchange(iter([request]))}

        assert found[1].operations.results[0].collection.list_pop.elements == [b"job"]
        assert isinstance(from_status(found[2].refused), AnswerTooLarge)
        assert isinstance(from_status(found[3].errors[0].status), AnswerTooLarge)


async def test_a_pop_is_refused_after_a_response_that_may_have_broken_its_stream() -> None:
    async with AsyncExitStack() as stack:
        server = await started(stack)
        cache = await stack.enter_async_context(Client(address_of(server), timeout=30))
        await cache.list("{a}").push(b"job")
        await cache.set("large", bytes(MEGABYTE))
        channel = grpc.aio.insecure_channel(address_of(server), [("grpc.max_receive_message_length", -1)])
        stub = cache_stub(await stack.enter_async_context(channel))
        read = pb.ExchangeRequest(get=pb.GetColumns(keys=["large"] * 5))
        batches = [read, pop_batch(), pop_batch(5 * MEGABYTE), read]
        before, refused, popped, after = [each async for each in stub.Exchange(iter(batches))]

        assert isinstance(from_status(refused.refused), InvalidArgument)
        assert popped.operations.results[0].collection.list_pop.elements == [b"job"]
        assert [sum(map(len, each.get.values)) for each in (before, after)] == [5 * MEGABYTE] * 2


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, 8_000, 200_000])
@pytest.mark.parametrize("is_blocking", [False, True])
async def test_the_holders_drop_the_results_that_have_reached_the_client(size, is_blocking):
    def pop_all(address):
        with SyncClient(address, timeout=30) as cache:
            return [cache.list("jobs").pop() for _ in range(40)]

    async with AsyncExitStack() as stack:
        servers = await two_settled(stack)
        cache = await stack.enter_async_context(Client(address_of(servers[0]), timeout=30))
        await cache.list("jobs").push(*[bytes(size)] * 40)
        if is_blocking:
            popped = await asyncio.to_thread(pop_all, address_of(servers[0]))
        else:
            popped = [await cache.list("jobs").pop() for _ in range(40)]
        assert [each.elements for each in popped] == [[bytes(size)]] * 40
        for server in servers:
            # The last small result stays, also on a stream that the client used before it knew the ring.
            assert (0 < awaited_bytes(server) <= 2 * (size + 1_000)) == (size < LARGE_RESULT_BYTES)
            assert awaited_bytes(server) < 2 * LARGE_RESULT_BYTES


@pytest.mark.slow
async def test_concurrent_large_pops_wait_for_room_in_the_records():
    async with AsyncExitStack() as stack:
        servers = await two_settled(stack, max_memory=64 << 20)
        cache = await stack.enter_async_context(Client(address_of(servers[0]), timeout=30))
        jobs = [bytes([number]) * 100_000 for number in range(100)]
        for job in jobs:
            await cache.list("jobs").push(job)
        popped = await asyncio.gather(*(cache.list("jobs").pop() for _ in jobs))
        assert sorted(job for each in popped for job in each.elements) == jobs
        assert [awaited_bytes(server) for server in servers] == [0, 0]
