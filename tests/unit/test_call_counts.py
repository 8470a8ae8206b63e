"""A lone call costs as much as the code that it touches, so no layer may be added to its way unseen."""

import asyncio
import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from types import FrameType

import pytest

import cacheservice
from cacheservice import SyncClient
from cacheservice.client.sync import multiplexer
from cacheservice.rpc.builtin.pipelines import PipelinedCall
from tests.unit.client.lone import prepare_lone_call
from tests.unit.server.serving import address_of, started

PACKAGE = str(Path(cacheservice.__file__).parent)
MAX_GROWTH = 1.2


@contextmanager
def counting(first: Callable[..., object]) -> Iterator[list[int]]:
    """Counts this thread's calls of our functions, from each call of `first` to the next."""
    counts: list[int] = []
    calls = 0

    def profile(frame: FrameType, event: str, _: object) -> None:
        nonlocal calls
        code = frame.f_code
        if event != "call" or not code.co_filename.startswith(PACKAGE):
            return
        if code is first.__code__:
            if calls:
                counts.append(calls)
            calls = 1
        elif calls:
            calls += 1

    before = sys.getprofile()
    sys.setprofile(profile)
    try:
        yield counts
    finally:
        sys.setprofile(before)


@pytest.mark.skipif(
    not inspect.getfile(multiplexer).endswith(".py"), reason="compiled functions cannot be counted"
)
@pytest.mark.usefixtures("ignore_stalls", "patient_connections")
@pytest.mark.parametrize(
    ("method", "arguments", "in_the_client", "in_the_node"),
    [("get", ("k",), 80, 90), ("set", ("k", b"v"), 86, 167)],
    ids=["get", "set"],
)
async def test_a_lone_call_does_not_grow_by_a_fifth(
    stack: AsyncExitStack, method: str, arguments: tuple[object, ...], in_the_client: int, in_the_node: int
) -> None:
    """The cheapest of many calls counts, because timers, gossip and late responses only add to a call."""
    cache: SyncClient = SyncClient(address_of(await started(stack)), timeout=60)
    stack.push_async_callback(asyncio.to_thread, cache.close)
    await asyncio.to_thread(cache.set, "k", b"v")

    def repeat() -> list[int]:
        with counting(getattr(SyncClient, method)) as counts:
            for _ in range(20):
                getattr(cache, method)(*arguments)
        return counts

    client: list[int] = []
    node: list[int] = []
    for _ in range(50):
        await asyncio.to_thread(prepare_lone_call, cache)
        with counting(PipelinedCall.message_received) as counts:
            client += await asyncio.to_thread(repeat)
        node += counts
        if min(client) < MAX_GROWTH * in_the_client and min(node) < MAX_GROWTH * in_the_node:
            return
    pytest.fail(f"{method} takes {min(client)} calls in the client, and {min(node)} in the node")
