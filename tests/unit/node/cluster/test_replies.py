"""A reply calls back at once only for a result that nobody awaits, and always in its caller's context."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context

import pytest

from cacheservice.node.cluster.replies import PendingReply
from cacheservice.node.shard.stats.traffic import CALLER


@pytest.mark.parametrize("is_awaited", [False, True])
async def test_the_callback_runs_once_in_the_context_that_set_it(is_awaited: bool) -> None:
    reply, seen = PendingReply[int](), []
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
    reply = PendingReply[int]()
    seen: list[PendingReply[int]] = []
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
