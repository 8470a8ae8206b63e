"""An eager future calls back at once only for a result that nobody awaits, and in each caller's context."""

import asyncio
from collections.abc import Callable
from contextvars import Context
from functools import partial

import pytest

from cacheservice.node.shard.stats.traffic import CALLER
from cacheservice.util.eager_future import EagerFuture


@pytest.mark.parametrize("is_awaited", [False, True])
async def test_the_callback_runs_once_in_the_context_that_set_it(is_awaited: bool) -> None:
    reply, seen = EagerFuture[int](), []
    CALLER.set("shop")
    reply.when_done(lambda done: seen.append((done.result(), CALLER.get())))
    if is_awaited:
        assert not Context().run(lambda: reply.future).done()
    Context().run(reply.deliver, 7)
    assert (reply.done(), len(seen)) == (True, 0 if is_awaited else 1)
    assert await reply == 7
    await asyncio.sleep(0)
    assert seen == [(7, "shop")]


@pytest.mark.parametrize("fails_first", [False, True])
async def test_an_error_reaches_the_callback_in_a_later_turn(fails_first: bool) -> None:
    reply = EagerFuture[int]()
    seen: list[EagerFuture[int]] = []
    steps: list[Callable[[], None]] = [
        lambda: reply.when_done(seen.append),
        lambda: reply.future.set_exception(TimeoutError()),
    ]
    for step in reversed(steps) if fails_first else steps:
        step()
    assert not seen
    await asyncio.sleep(0)
    with pytest.raises(TimeoutError):
        seen[0].result()


@pytest.mark.parametrize("is_awaited_after", [0, 1, 2, 3])
async def test_callbacks_keep_their_order_whenever_the_future_is_awaited(is_awaited_after: int) -> None:
    work, seen = EagerFuture[int](), list[int]()
    for number in range(3):
        if number == is_awaited_after:
            assert not work.future.done()
        work.when_done(partial(lambda number, _: seen.append(number), number))
    work.deliver(7)
    work.when_done(lambda _: seen.append(3))
    assert 3 not in seen
    await asyncio.sleep(0)
    assert seen == [0, 1, 2, 3]


async def test_a_callback_that_fails_is_reported_and_harms_neither_the_others_nor_the_deliverer() -> None:
    work, seen, errors = EagerFuture[int](), list[int](), list[object]()
    asyncio.get_running_loop().set_exception_handler(lambda _, report: errors.append(report["exception"]))
    work.when_done(lambda done: 1 // done.result())
    work.when_done(lambda done: seen.append(done.result()))
    work.deliver(0)
    assert ([type(each) for each in errors], seen) == ([ZeroDivisionError], [0])
