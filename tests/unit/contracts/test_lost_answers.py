"""Writes of collections that a node has made, but whose answers were lost with the connection to it."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, closing, suppress
from typing import Any

import pytest

from cacheservice.client import Client
from cacheservice.util.address import split_address
from tests.steady_time import SteadyTime
from tests.unit.contracts.clients import Clients
from tests.unit.server.serving import address_of, two_settled


class Relay:
    """Passes on bytes between clients and a node, but keeps the answers while it `holds` them."""

    def __init__(self, node: str) -> None:
        self._node = split_address(node)
        self._open: set[asyncio.StreamWriter] = set()
        self.holds = False

    async def connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            from_node, to_node = await asyncio.open_connection(*self._node)
            self._open |= {writer, to_node}
            with closing(to_node):
                await asyncio.gather(
                    self._pass_on(reader, to_node, lambda: False),
                    self._pass_on(from_node, writer, lambda: self.holds),
                )

    async def _pass_on(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, holds: Callable[[], bool]
    ) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(65_536):
                if not holds():
                    writer.write(data)
        writer.close()
        self._open.discard(writer)

    def cut(self) -> None:
        """Loses the answers that it has kept, and all connections."""
        self.holds = False
        for writer in list(self._open):
            writer.transport.abort()


class Lossy:
    """A cluster of two nodes, which hold each entry both, behind relays."""

    def __init__(self, relays: list[Relay], targets: list[str], clients: Clients, there: Client[Any]) -> None:
        self.targets = targets
        self._relays = relays
        self.clients = clients
        self.there = there
        """A client that reaches the nodes themselves."""

    async def losing_the_answer(self, call: Awaitable[Any], is_done: Callable[[], Awaitable[bool]]) -> Any:
        """Loses the connections when the first attempt at the call has taken place."""
        for relay in self._relays:
            relay.holds = True
        calling = asyncio.ensure_future(call)
        while not await is_done():
            await asyncio.sleep(0.001)
        for relay in self._relays:
            relay.cut()
        return await calling


@pytest.fixture(autouse=True)
def _no_stalls(ignore_stalls: None, steady_time: SteadyTime) -> None:
    """If the process stalls, no timeout ends, and no node asks others before it answers."""


@pytest.fixture(params=["Client", "SyncClient"])
async def lossy(request: pytest.FixtureRequest) -> AsyncIterator[Lossy]:
    async with AsyncExitStack() as stack:
        first, second = map(address_of, await two_settled(stack))
        relays, targets = [], []
        for node in (first, second):
            relay = Relay(node)
            server = await asyncio.start_server(relay.connected, "127.0.0.1", 0)
            stack.callback(server.close)
            stack.callback(relay.cut)
            relays.append(relay)
            targets.append(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
        there = await stack.enter_async_context(Client(first, timeout=20))
        yield Lossy(relays, targets, Clients(request.param, stack, *targets), there)


async def test_a_push_is_neither_lost_nor_doubled(lossy: Lossy) -> None:
    make = await lossy.clients.open(routing="proxy", codec=None)
    jobs, there = make("list", "jobs"), lossy.there.list("jobs")
    await jobs.push(b"a")

    async def is_done() -> bool:
        return await there.size() == 3

    pushed = await lossy.losing_the_answer(jobs.push(b"b", b"c"), is_done)
    assert (pushed.done, pushed.size) == (True, 3)
    assert await there.range() == [b"a", b"b", b"c"]


async def test_an_addition_is_neither_lost_nor_doubled(lossy: Lossy) -> None:
    make = await lossy.clients.open(routing="proxy", codec=None)
    board, there = make("sorted_set", "board"), lossy.there.sorted_set("board")
    await board.incr("ada")

    async def is_done() -> bool:
        return await there.scores("ada") == {"ada": 3}

    assert (await lossy.losing_the_answer(board.incr("ada", 2), is_done)).value == 3
    assert await there.scores("ada") == {"ada": 3}


async def test_a_condition_that_held_is_not_taken_for_a_conflict(lossy: Lossy) -> None:
    make = await lossy.clients.open(routing="proxy", codec=None)
    session, there = make("hash", "session"), lossy.there.hash("session")
    first = await session.set({"a": b"1"})

    async def is_done() -> bool:
        return await there.size() == 2

    call = session.set({"b": b"2"}, if_version=first.version)
    assert await lossy.losing_the_answer(call, is_done)


@pytest.mark.slow
async def test_elements_that_were_lost_on_their_way_are_sent_again(lossy: Lossy) -> None:
    """And no others are taken in their place."""
    make = await lossy.clients.open(routing="proxy", codec=None)
    jobs, there = make("list", "jobs"), lossy.there.list("jobs")
    await jobs.push(b"a", b"b", b"c")

    async def is_done() -> bool:
        return await there.size() == 2

    assert (await lossy.losing_the_answer(jobs.pop(), is_done)).elements == [b"c"]
    assert await there.range() == [b"a", b"b"]


@pytest.mark.parametrize("lossy", ["Client"], indirect=True)
async def test_many_pushes_at_a_time_are_neither_lost_nor_doubled(lossy: Lossy) -> None:
    make = await lossy.clients.open(routing="proxy", codec=None)
    jobs, there = make("list", "jobs"), lossy.there.list("jobs")
    names = [b"%d" % number for number in range(17)]
    await jobs.push(b"first")

    async def is_done() -> bool:
        return await there.size() == 1 + len(names)

    await lossy.losing_the_answer(asyncio.gather(*(jobs.push(name) for name in names)), is_done)
    assert sorted(await there.range()) == sorted([b"first", *names])


@pytest.mark.parametrize("lossy", ["Client"], indirect=True)
async def test_the_last_element_is_sent_again_although_the_list_is_gone(lossy: Lossy) -> None:
    make = await lossy.clients.open(routing="proxy", codec=None)
    jobs, there = make("list", "jobs"), lossy.there.list("jobs")
    await jobs.push(b"a")

    async def is_done() -> bool:
        return await there.size() == 0

    assert (await lossy.losing_the_answer(jobs.pop(), is_done)).elements == [b"a"]


@pytest.mark.parametrize("lossy", ["Client"], indirect=True)
@pytest.mark.parametrize("max_on_stream", [1_000, 0], ids=["batched", "unary"])
async def test_counters_and_conditions_get_their_original_results(
    lossy: Lossy, monkeypatch: pytest.MonkeyPatch, max_on_stream: int
) -> None:
    async with Client(lossy.targets[0], timeout=20, routing="proxy") as cache:
        await cache.incr("n")
        monkeypatch.setattr("cacheservice.client.commands.MAX_ON_STREAM", max_on_stream)
        await cache.set("connected", b"yes", tags=["t"])

        async def is_done() -> bool:
            return await lossy.there.get_many(["n", "lock"]) == {"n": b"3", "lock": b"mine"}

        lock = cache.set("lock", b"mine", if_absent=True, tags=["t"])
        calls = asyncio.gather(cache.incr("n"), cache.incr("n"), lock)
        second, third, locked = await lossy.losing_the_answer(calls, is_done)
        assert ({second, third}, locked.stored) == ({2, 3}, True)
        assert await is_done()
