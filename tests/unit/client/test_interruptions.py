"""A pop, a wait for a message or a scan that is interrupted loses nothing."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from cacheservice import Client, SyncClient, TopicMessage
from cacheservice.client.sync.background import ThreadCall
from cacheservice.client.sync.commands import BlockingCommands
from cacheservice.driver.v1.driver_pb2 import GetRequest, LeaseOptions
from cacheservice.errors import DeadlineExceeded, InvalidArgument
from tests.unit.client.conftest import Connect
from tests.unit.client.internals import cut_subscription, has_batch_in_flight


class Alarm(BaseException):
    """Raised in a waiting thread, as by a signal handler."""


@contextmanager
def interrupted(*, after_the_answer: bool) -> Iterator[None]:
    """Interrupts the next wait of a SyncClient."""

    def interrupting(wait: Callable[..., object]) -> Callable[..., None]:
        def interrupt(*arguments: object) -> None:
            patch.undo()
            if after_the_answer:
                wait(*arguments)
            raise Alarm

        return interrupt

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ThreadCall, "result", interrupting(ThreadCall.result))
        patch.setattr(BlockingCommands, "run_shielded", interrupting(BlockingCommands.run_shielded))
        with pytest.raises(Alarm):
            yield


@pytest.mark.parametrize("at_front", [False, True])
async def test_a_pop_may_be_cancelled_at_any_moment(cache: Client, at_front: bool) -> None:
    jobs = cache.list("jobs")
    await jobs.push(b"1", b"2", b"3")
    for turns in range(10_000):
        pop = asyncio.create_task(jobs.pop(2, at_front=at_front))
        for _ in range(turns):
            await asyncio.sleep(0)
        if not pop.cancel():
            break
        await asyncio.wait([pop])
        assert await jobs.range() == [b"1", b"2", b"3"]
    assert pop.result().elements == ([b"1", b"2"] if at_front else [b"3", b"2"])


async def test_closing_waits_until_an_emptied_list_is_restored(
    cache: Client, address: str, connect: Connect
) -> None:
    first = await cache.list("jobs").push(b"1", ttl=60, tags=["t"])
    consumer = await connect(address)
    pop = asyncio.create_task(consumer.list("jobs").pop())
    while not has_batch_in_flight(consumer, "jobs"):
        await asyncio.sleep(0)
    pop.cancel()
    await asyncio.wait([pop])
    await consumer.close()
    [entry] = [entry async for entry in cache.scan("jobs")]
    assert entry.version > first.version
    assert 0 < (entry.ttl or 0) <= 60
    assert entry.tags == ("t",)
    assert await cache.list("jobs").range() == [b"1"]


@pytest.mark.parametrize("after_the_answer", [False, True])
async def test_an_interrupted_thread_loses_nothing(address: str, after_the_answer: bool) -> None:
    def work() -> None:
        with SyncClient(address, timeout=20) as cache, cache.subscribe("news", timeout=20) as messages:
            jobs = cache.list("jobs")
            jobs.push(b"1", b"2")
            with interrupted(after_the_answer=after_the_answer):
                jobs.pop()
            assert jobs.pop(5).elements == [b"2", b"1"]

            with pytest.raises(DeadlineExceeded, match="no message arrived"):
                messages.receive(0)
            if after_the_answer:
                cache.publish("news", b"1")
            with interrupted(after_the_answer=after_the_answer):
                next(messages)
            if not after_the_answer:
                cache.publish("news", b"1")
            cache.publish("news", b"2")
            assert [next(messages), next(messages)] == [TopicMessage(b"1"), TopicMessage(b"2")]

    await asyncio.to_thread(work)


async def test_an_interrupted_miss_releases_its_lease(address: str, cache: Client) -> None:
    def load(_: str) -> bytes:
        raise Alarm

    def work() -> None:
        with SyncClient(address, timeout=20) as blocking, pytest.raises(Alarm):
            blocking.get_or_load("a", load)

    await asyncio.to_thread(work)
    read = await cache.nodes.at(address).driver.Get(GetRequest(key="a", lease=LeaseOptions()))
    assert read.lease_token


async def test_a_subscription_goes_on_after_a_timeout(cache: Client) -> None:
    async with cache.subscribe("news", timeout=0.001) as messages:
        with pytest.raises(DeadlineExceeded, match="no message arrived in the topic 'news'"):
            await anext(messages)
        with pytest.raises(InvalidArgument, match="timeout must be 0 or more"):
            await messages.receive(-1)
        await cache.publish("news", b"1")
        assert await messages.receive(20) == TopicMessage(b"1")
    assert await messages.receive() is None


async def test_a_subscription_reconnects_while_it_is_only_polled(cache: Client) -> None:
    async with cache.subscribe("news", timeout=0) as messages, asyncio.timeout(20):
        cut_subscription(messages)
        while True:
            await cache.publish("news", b"1")
            try:
                assert await messages.receive() is not None
            except DeadlineExceeded:
                continue
            break


async def test_an_interrupted_scan_goes_on(cache: Client) -> None:
    await cache.set_many(dict.fromkeys("abc", b""))
    scan = cache.scan()
    entries = aiter(scan)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await anext(entries)
    first = await anext(entries)
    assert sorted([first.key, *[entry.key async for entry in scan]]) == ["a", "b", "c"]
