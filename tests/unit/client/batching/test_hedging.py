"""Hedged reads: when a second node is asked, and whose answer counts."""

from __future__ import annotations

import asyncio

import pytest

from cacheservice.client.batching import hedging as hedging_module
from cacheservice.client.batching.batch import HotReadBatch, ReadBatch
from cacheservice.client.batching.callers import MultiKeyCaller, SingleKeyCallers
from cacheservice.client.batching.hedging import (
    INITIAL_DELAY_SECONDS,
    MAX_HEDGE_RATIO,
    MAX_TOKENS,
    MIN_DELAY_SECONDS,
    RECOMPUTE_INTERVAL,
    WINDOW,
    Hedging,
    Race,
)
from cacheservice.errors import Unavailable
from cacheservice.v1 import cache_pb2 as pb
from tests.unit.client.leaving import TIMES
from tests.unit.client.nodes import (
    Connect,
    Play,
    connect_fixture,  # noqa: F401
    connected,
    hits,
    play_fixture,  # noqa: F401
    refusing,
)

WARM_UP = round(2 / MAX_HEDGE_RATIO)
"""Reads after which at least one may be hedged."""


def test_the_delay_is_what_most_responses_of_the_fastest_node_take() -> None:
    hedging = Hedging()
    assert hedging.delay() == INITIAL_DELAY_SECONDS
    for number in range(100):
        hedging.record("slow", 0.03 + number / 1e6)
    assert hedging.delay() == pytest.approx(0.03 + 91 / 1e6)
    for number in range(WINDOW):
        hedging.record("fast", 0.01 if number % 10 else 0.02)
    assert hedging.delay() == 0.02
    for _ in range(WINDOW):
        hedging.record("fast", 0.0001)
    assert hedging.delay() == MIN_DELAY_SECONDS
    hedging.retain(["slow"])
    assert hedging.delay() == pytest.approx(0.03 + 91 / 1e6)
    hedging.retain([])
    assert hedging.delay() == INITIAL_DELAY_SECONDS


def test_few_responses_are_not_enough() -> None:
    hedging = Hedging()
    for _ in range(RECOMPUTE_INTERVAL - 1):
        hedging.record("a", 0.01)
    assert hedging.delay() == INITIAL_DELAY_SECONDS


def test_few_of_all_batches_are_hedged() -> None:
    hedging = Hedging()
    assert not hedging.may_hedge
    taken = 0
    for _ in range(1_000):
        hedging.delay()
        if hedging.may_hedge:
            hedging.take()
            taken += 1
    assert 1_000 * MAX_HEDGE_RATIO - 1 <= taken <= 1_000 * MAX_HEDGE_RATIO
    for _ in range(1_000):
        hedging.delay()
    for _ in range(int(MAX_TOKENS)):
        assert hedging.may_hedge
        hedging.take()
    assert not hedging.may_hedge


def answer(*values: bytes) -> pb.ExchangeResponse:
    columns = pb.GetResultColumns(outcomes=[pb.GET_OUTCOME_HIT] * len(values), values=values)
    return pb.ExchangeResponse(get=columns)


async def test_the_first_response_counts_and_an_error_only_when_both_have_one() -> None:
    futures = [asyncio.get_running_loop().create_future() for _ in range(3)]
    first = ReadBatch(["a", "b", "c"], SingleKeyCallers([*futures]), TIMES)
    first.receiver = race = Race.of(first.receiver, 3, [0, 1])
    second = HotReadBatch(["a", "b"], race.select([0, 1]), TIMES)
    second.select([0]).fail(Unavailable("no"))
    second.select([1]).complete(answer(b"2"))
    assert [future.done() for future in futures] == [False, True, False]
    first.select([0, 1]).complete(answer(b"1", b"old"))
    assert not first.receiver.is_done
    assert second.receiver.is_done
    first.select([2]).fail(Unavailable("no"))
    assert [future.result() for future in futures[:2]] == [b"1", b"2"]
    assert isinstance(futures[2].exception(), Unavailable)
    assert first.receiver.is_done


async def test_a_caller_of_many_keys_gets_each_once() -> None:
    future = asyncio.get_running_loop().create_future()
    first = ReadBatch(["a", "b"], MultiKeyCaller(future, 2), TIMES)
    assert first.is_multi_key
    first.receiver = race = Race.of(first.receiver, 2, [0, 1])
    second = HotReadBatch(["b", "a"], race.select([1, 0]), TIMES)
    assert second.is_multi_key
    second.select([0]).complete(answer(b"2"))
    assert not future.done()
    first.complete(answer(b"1", b"late"))
    assert future.result() == {"a": b"1", "b": b"2"}
    second.fail(Unavailable("no"))


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """No answer is late because this machine is busy for a moment."""
    monkeypatch.setattr(hedging_module, "MIN_DELAY_SECONDS", 0.5)


@pytest.mark.slow
@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("many", [False, True], ids=["get", "get_many"])
async def test_a_slow_read_is_served_by_another_node(
    play: Play,
    connect: Connect,
    many: bool,
) -> None:
    slow, slow_address = await play(hits)
    good, good_address = await play(hits)
    cache = await connect([slow_address, good_address], timeout=600, hedged_reads=True)

    async def read(key: str) -> None:
        if many:
            assert await cache.get_many([key, "other"]) == {key: key.encode(), "other": b"other"}
        else:
            assert await cache.get(key) == key.encode()

    for number in range(WARM_UP):
        await read(str(number))
    assert not good.requests
    slow.script = lambda _: None
    await read("a")
    [request] = good.requests
    assert request.get.read_preference == pb.READ_PREFERENCE_NEAREST


@pytest.mark.slow
@pytest.mark.usefixtures("patient")
async def test_the_slow_response_counts_when_the_other_node_has_none(
    play: Play,
    connect: Connect,
) -> None:
    slow, slow_address = await play(hits)
    other, other_address = await play(refusing(Unavailable("no")))
    cache = await connect([slow_address, other_address], timeout=600, hedged_reads=True)
    for number in range(WARM_UP):
        await cache.get(str(number))
    slow.script = lambda _: None
    reading = asyncio.ensure_future(cache.get("a"))
    async with asyncio.timeout(20):
        while not other.requests:
            await asyncio.sleep(0.01)
    slow.script = lambda request: [_answer_to(each) for each in (request, slow.requests[-2])]
    other.script = lambda _: None
    await asyncio.wait_for(cache.get("b"), 20)
    assert await asyncio.wait_for(reading, 20) == b"a"


def _answer_to(request: pb.ExchangeRequest) -> pb.ExchangeResponse:
    response = hits(request)
    response.batch_id = request.batch_id
    return response


@pytest.mark.slow
async def test_without_a_choice_nothing_is_hedged(play: Play, connect: Connect) -> None:
    slow, slow_address = await play(hits)
    other, other_address = await play(hits)
    cache = await connected(await connect([slow_address, other_address], timeout=1))
    for number in range(WARM_UP):
        await cache.get(str(number))
    slow.script = lambda _: None
    assert await cache.get("a") == b"a"
    [request] = other.requests
    assert request.get.read_preference == pb.READ_PREFERENCE_UNSPECIFIED
