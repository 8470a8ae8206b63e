"""A call of several steps that is given up must not undo a later write."""

import asyncio
import threading
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from typing import Any

import pytest

from cacheservice.client import Client, SyncClient
from cacheservice.testing.relay import Relay
from cacheservice.util.address import split_address
from tests.unit.client.batching.delays import cancel_in_flight
from tests.unit.client.internals import begin_load, end_load, load_backend_of
from tests.unit.client.nodes import Connect, address_of, connect_fixture  # noqa: F401
from tests.unit.server.serving import started


@pytest.mark.parametrize("later", ["k", "other"])
async def test_a_cancelled_write_through_ends_before_a_later_write(
    stack: AsyncExitStack, connect: Connect, later: str
) -> None:
    address = address_of(await started(stack))
    relay = await Relay.start(split_address(address)[1], stack)
    cache, other = await connect([f"127.0.0.1:{relay.port}"], routing="proxy"), await connect([address])
    await cancel_in_flight(relay, cache.write_through("k", b"abandoned", lambda *_: other.set("k", b"old")))
    writing = asyncio.create_task(cache.set(later, b"later"))
    relay.release()
    await writing
    assert await other.get_many(["k", "other"]) == {later: b"later"}
    await cache.close()
    assert await other.get_many(["k", "other"]) == {later: b"later"}


@pytest.mark.parametrize("later", ["k", "other"])
async def test_an_interrupted_write_through_ends_before_a_later_write(
    stack: AsyncExitStack, connect: Connect, monkeypatch: pytest.MonkeyPatch, later: str
) -> None:
    address = address_of(await started(stack))

    def interrupt(_: object) -> Any:
        raise KeyboardInterrupt

    def work() -> None:
        with SyncClient(address, timeout=60) as cache:

            def commit(key: str, _: bytes) -> None:
                cache.set(key, b"old")
                monkeypatch.setattr(load_backend_of(cache), "_outcome", interrupt)

            with pytest.raises(KeyboardInterrupt):
                cache.write_through("k", b"abandoned", commit)
            cache.set(later, b"later")

    await asyncio.to_thread(work)
    assert await (await connect([address])).get_many(["k", "other"]) == {later: b"later"}


async def give_up(cache: SyncClient, work: Callable[[Client], Any]) -> None:
    """Cancels an `acall` before the background thread has begun it."""
    may_go_on = threading.Event()

    async def block(_: Client) -> None:
        may_go_on.wait()

    blocking, call = (asyncio.create_task(cache.acall(each)) for each in (block, work))
    await asyncio.sleep(0)
    call.cancel()
    with suppress(asyncio.CancelledError):
        await call
    may_go_on.set()
    await blocking


async def test_a_cancelled_acall_makes_no_further_write(stack: AsyncExitStack, connect: Connect) -> None:
    address, written = address_of(await started(stack)), asyncio.Event()
    cache = SyncClient(address, timeout=60)

    async def abandoned(client: Client) -> None:
        await written.wait()
        await client.set("k", b"abandoned")

    async def later(client: Client) -> None:
        await client.set("k", b"later")
        written.set()

    await give_up(cache, abandoned)
    await cache.acall(later)
    await asyncio.to_thread(cache.close)
    assert await (await connect([address])).get("k") == b"later"


@pytest.mark.parametrize("fails", [False, True])
async def test_no_caller_waits_for_a_load_whose_last_step_is_cancelled(
    stack: AsyncExitStack, fails: bool
) -> None:
    cache = SyncClient(address_of(await started(stack)), timeout=60)
    stack.push_async_callback(asyncio.to_thread, cache.close)
    load = await cache.acall(lambda client: begin_load(client, "k"))
    await give_up(cache, lambda client: end_load(client, load, fails=fails))
    assert await asyncio.to_thread(cache.get_or_load, "k", lambda _: b"v", wait=20) == b"v"


async def test_an_interrupted_thread_leaves_no_value_waiting_for_a_full_queue(
    stack: AsyncExitStack, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    address, may_save = address_of(await started(stack)), threading.Event()

    def interrupt(*_: object) -> None:
        monkeypatch.undo()
        raise KeyboardInterrupt

    def work() -> None:
        with SyncClient(address, timeout=60) as cache:
            behind = cache.write_behind(lambda _: may_save.wait(), max_pending=1, max_batch=1)
            behind.set("first", b"v")
            monkeypatch.setattr("cacheservice.client.sync.write_behind.wait_in_thread", interrupt)
            with pytest.raises(KeyboardInterrupt):
                behind.set("k", b"abandoned")
            cache.set("k", b"later")
            may_save.set()
            behind.set("last", b"v")

    await asyncio.to_thread(work)
    assert await (await connect([address])).get("k") == b"later"
