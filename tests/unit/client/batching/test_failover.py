"""What a client does when a node fails, hangs, leaves or comes back."""

import asyncio
import itertools
from contextlib import AsyncExitStack, closing, suppress
from typing import Any

import pytest

from cacheservice.client import Client
from cacheservice.client.aio import reconnect
from cacheservice.client.cluster.nodes import Nodes
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import (
    CacheServiceError,
    DeadlineExceeded,
    NoOwnerReachable,
    NotReady,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
)
from cacheservice.rpc.http2 import protocol
from cacheservice.server.app import NodeServer
from cacheservice.server.config import Settings
from cacheservice.testing.relay import Relay
from cacheservice.util.address import split_address
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.cluster_pb2 import (
    MEMBER_STATE_ALIVE,
    MEMBER_STATE_DEAD,
    MEMBER_STATE_LEAVING,
    MemberState,
)
from cacheservice.wire.status import to_status
from tests.unit.client.internals import fail_all_streams, router_of
from tests.unit.client.nodes import (
    Connect,
    Play,
    address_of,
    cluster,
    connect_fixture,  # noqa: F401
    connected,
    hits,
    play_fixture,  # noqa: F401
    refusing,
    routed_by,
    served,
    silence,
    timeout_for,
)
from tests.unit.client.scripted import Answer, Script, ScriptedNode, Teller
from tests.waiting import until


def cut(_: driver_pb2.ExchangeRequest) -> Answer:
    return Unavailable("cut")


@pytest.mark.parametrize(
    "script",
    [silence, cut, refusing(NotReady("not yet")), refusing(Unavailable("no"))],
    ids=["silence", "cut", "not ready", "unavailable"],
)
async def test_a_batch_without_a_response_fails_over(play: Play, connect: Connect, script: Script) -> None:
    bad, bad_address = await play(script)
    _, good_address = await play(hits)
    cache = await connected(await connect([bad_address, good_address], timeout=timeout_for(script)))
    assert await cache.get("a") == b"a"
    assert await cache.get_many(["b", "c"]) == {"b": b"b", "c": b"c"}
    assert bad.requests


async def test_behind_the_only_address_there_may_be_another_node(play: Play, connect: Connect) -> None:
    """As behind that of a Service, whose node here has just been killed."""
    has_cut = False

    def cut_once(request: driver_pb2.ExchangeRequest) -> Answer:
        nonlocal has_cut
        if has_cut:
            return hits(request)
        has_cut = True
        return cut(request)

    _, address = await play(cut_once)
    cache = await connect([address], routing="proxy")
    one, many = await asyncio.gather(cache.get("a"), cache.get_many(["b", "c"]))
    assert (one, many) == (b"a", {"b": b"b", "c": b"c"})


@pytest.mark.slow
async def test_a_node_that_hangs_delays_few_calls(play: Play, connect: Connect) -> None:
    bad, bad_address = await play(silence)
    _, good_address = await play(hits)
    cache = await connect([bad_address, good_address], timeout=2)
    for number in range(200):
        assert await cache.get(str(number)) == str(number).encode()
    assert len(bad.requests) < 5


@pytest.mark.parametrize(
    ("script", "kind"),
    [
        (silence, DeadlineExceeded),
        (cut, Unavailable),
        (refusing(NotReady("not yet")), NotReady),
        (refusing(Overloaded("too much", retry_after_ms="100")), Overloaded),
    ],
    ids=["silence", "cut", "not ready", "overloaded"],
)
async def test_a_batch_fails_if_no_node_responds(
    play: Play, connect: Connect, script: Script, kind: type[CacheServiceError]
) -> None:
    _, address = await play(script)
    cache = await connected(
        await connect([address], timeout=0.5 if kind in (DeadlineExceeded, Overloaded) else 10)
    )
    for call in (cache.get("a"), cache.get_many(["a", "b"])):
        with pytest.raises(kind):
            await call


async def test_an_overloaded_node_is_not_made_up_for_by_another(play: Play, connect: Connect) -> None:
    _, address = await play(refusing(Overloaded("too much", retry_after_ms="100")))
    other, other_address = await play(hits)
    cache = await connected(await connect([address, other_address], timeout=0.5))
    with pytest.raises(Overloaded) as caught:
        await cache.get("a")
    assert caught.value.metadata == {"retry_after_ms": "100"}
    assert not other.requests


async def test_single_keys_that_found_no_owner_are_asked_for_elsewhere(play: Play, connect: Connect) -> None:
    def half(request: driver_pb2.ExchangeRequest) -> driver_pb2.ExchangeResponse:
        response = hits(request)
        for row in range(0, len(request.get.keys), 2):
            response.errors.add(index=row, status=to_status(NoOwnerReachable("lost")))
        return response

    _, address = await play(half)
    other, other_address = await play(hits)
    cache = await connect([address, other_address])
    keys = [str(number) for number in range(9)]
    assert await cache.get_many(keys) == {key: key.encode() for key in keys}
    assert [list(request.get.keys) for request in other.requests] == [keys[::2]]
    assert await asyncio.gather(*map(cache.get, keys)) == [key.encode() for key in keys]


@pytest.mark.slow
async def test_a_node_that_stops_in_the_midst_of_batches_fails_nobody(
    stack: AsyncExitStack, connect: Connect
) -> None:
    servers = await cluster(stack, 3)
    cache = await connect([address_of(server) for server in servers], timeout=10)
    await routed_by(cache, 3)
    stopped = asyncio.Event()

    async def caller(number: int) -> None:
        rounds = 0
        while not stopped.is_set() or rounds < 5:
            key = f"k{number}-{rounds % 10}"
            await cache.set(key, b"v")
            assert await cache.get(key) == b"v"
            rounds += stopped.is_set()

    callers = [asyncio.create_task(caller(number)) for number in range(50)]
    await asyncio.sleep(0)
    await servers[2].stop()
    stopped.set()
    await asyncio.gather(*callers)


async def test_a_node_that_comes_back_is_found_again(stack: AsyncExitStack, connect: Connect) -> None:
    [server] = await cluster(stack, 1)
    address = address_of(server)
    cache = await connect([address], timeout=10)
    await cache.set("a", b"1")
    await server.stop()
    again = NodeServer(Settings(node_id="n0", listen=address, drain_seconds=0))
    await again.start()
    await again.join()
    stack.push_async_callback(again.stop)
    async with asyncio.timeout(20):
        while True:
            try:
                assert await cache.get("a") is None
                break
            except Unavailable:
                await asyncio.sleep(0.01)


def leasing(_: driver_pb2.ExchangeRequest) -> driver_pb2.ExchangeResponse:
    """Has nothing, and lets the caller load it."""
    response = driver_pb2.ExchangeResponse()
    response.get.outcomes.append(pb.GET_OUTCOME_MISS)
    response.get.values.append(b"")
    response.get.leases.add(index=0, token=b"late")
    return response


@pytest.mark.slow
async def test_a_lease_that_comes_when_another_node_has_responded_is_released(
    play: Play, connect: Connect
) -> None:
    late, late_address = await play(leasing)
    late.may_answer.clear()
    good, good_address = await play(hits)
    cache = await connected(await connect([late_address, good_address], timeout=1))

    async def load(key: str) -> bytes:
        raise AssertionError(key)

    assert await cache.get_or_load("a", load) == b"a"
    late.may_answer.set()
    async with asyncio.timeout(20):
        while [*late.released, *good.released] != [("a", b"late")]:
            await asyncio.sleep(0.01)


def keys_written(node: ScriptedNode) -> list[str]:
    return [key for request in node.requests for key in request.set.keys]


class WriteUnderWay:
    """A write that a node is at work on, which the ring then loses to another node."""

    def __init__(self, teller: Teller, stays: ScriptedNode, goes: ScriptedNode, addresses: list[str]) -> None:
        self.stays, self.goes = stays, goes
        self._teller = teller
        self.addresses = addresses

    async def begin(self, cache: Client) -> asyncio.Task[Any]:
        """Writes the first key that the one which goes is asked for."""
        await routed_by(cache, 2)
        self.goes.may_answer.clear()
        keys = map(str, itertools.count())
        async with asyncio.timeout(20):
            while True:
                call = asyncio.create_task(cache.set(next(keys), b"v"))
                while not (call.done() or keys_written(self.goes)):
                    await asyncio.sleep(0.001)
                if not call.done():
                    return call

    def loses(self, state: MemberState.ValueType) -> None:
        stays, goes = self.addresses
        self._teller.tell({stays: MEMBER_STATE_ALIVE, goes: state})

    async def leaves(self, cache: Client) -> None:
        """Returns when the client knows that the node leaves."""
        self.loses(MEMBER_STATE_LEAVING)
        async with asyncio.timeout(20):
            while len(cache.nodes.addresses) > 1:
                await asyncio.sleep(0.001)

    async def let_go(self) -> None:
        """Returns when nobody has a stream to the node that goes."""
        async with asyncio.timeout(20):
            while self.goes.streams:
                await asyncio.sleep(0.001)

    def asked_for_elsewhere(self) -> bool:
        [key] = keys_written(self.goes)
        return key in keys_written(self.stays)


@pytest.fixture
async def in_flight(play: Play) -> WriteUnderWay:
    teller = Teller()
    stays, address = await play(served, teller)
    goes, other = await play(served)
    teller.tell(dict.fromkeys((address, other), MEMBER_STATE_ALIVE))
    return WriteUnderWay(teller, stays, goes, [address, other])


async def test_a_request_in_flight_at_a_leaving_node_is_not_sent_to_another(
    in_flight: WriteUnderWay, connect: Connect
) -> None:
    """It would be done twice, and the second time after later writes of the key."""
    cache = await connect(in_flight.addresses[:1], timeout=20)
    call = await in_flight.begin(cache)
    await in_flight.leaves(cache)
    assert (await cache.set("another", b"v")).replicas == 1
    assert not call.done()
    in_flight.goes.may_answer.set()
    assert (await call).replicas == 1
    assert not in_flight.asked_for_elsewhere()
    await in_flight.let_go()


@pytest.mark.parametrize(
    ("state", "targets", "timeout"),
    [(MEMBER_STATE_DEAD, 1, 60), (MEMBER_STATE_DEAD, 2, 60), (MEMBER_STATE_LEAVING, 1, 2)],
    ids=["dead", "dead target", "leaving"],
)
async def test_batches_of_a_departed_node_fail_over(
    in_flight: WriteUnderWay, connect: Connect, state: MemberState.ValueType, targets: int, timeout: float
) -> None:
    """At once when it is dead, and else in time."""
    cache = await connect(in_flight.addresses[:targets], timeout=timeout)
    call = await in_flight.begin(cache)
    in_flight.loses(state)
    async with asyncio.timeout(20):
        assert (await call).replicas == 1
    assert in_flight.asked_for_elsewhere()


async def test_a_client_that_is_closed_waits_for_no_node_that_leaves(
    in_flight: WriteUnderWay, connect: Connect
) -> None:
    cache = await connect(in_flight.addresses[:1], timeout=60)
    call = await in_flight.begin(cache)
    await in_flight.leaves(cache)
    async with asyncio.timeout(20):
        await cache.close()
        with pytest.raises(Unavailable, match="the client was closed"):
            await call
    in_flight.goes.may_answer.set()
    await in_flight.let_go()


async def pass_on(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
    with closing(target), suppress(ConnectionError):
        while data := await source.read(65_536):
            target.write(data)


@pytest.mark.slow
async def test_all_nodes_are_found_again_at_other_addresses(stack: AsyncExitStack, connect: Connect) -> None:
    """By way of the only address that stays, like that of a Kubernetes Service."""
    old, new = await cluster(stack, 2), await cluster(stack, 2)
    behind = old[0]

    async def balance(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there, back = await asyncio.open_connection("127.0.0.1", behind.port)
        await asyncio.gather(pass_on(reader, back), pass_on(there, writer))

    async with await asyncio.start_server(balance, "127.0.0.1", 0) as service:
        cache = await connect(f"127.0.0.1:{service.sockets[0].getsockname()[1]}", timeout=20)
        await routed_by(cache, 3)
        behind = new[0]
        for server in reversed(old):
            await server.stop()
        assert await cache.incr("n") == 1
        assert await cache.get("n") == b"1"
        await until(lambda: set(cache.nodes.addresses) > set(map(address_of, new)))
        await cache.close()


@pytest.mark.parametrize("call", ["batch", "unary"])
async def test_one_address_is_tried_again_within_the_timeout(
    address: str, connect: Connect, call: str
) -> None:
    """As behind a load balancer whose first choice is a node that has just gone."""
    host, port = split_address(address)
    callers: list[asyncio.StreamWriter] = []

    async def balance(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        callers.append(writer)
        if len(callers) == 1:
            writer.close()
            return
        there, back = await asyncio.open_connection(host, port)
        await asyncio.gather(pass_on(reader, back), pass_on(there, writer))

    async with await asyncio.start_server(balance, "127.0.0.1", 0) as balancer:
        cache = await connect(
            f"127.0.0.1:{balancer.sockets[0].getsockname()[1]}", timeout=60, routing="proxy"
        )
        if call == "batch":
            assert await cache.get("a", b"none") == b"none"
        else:
            assert (await cache.nodes.topology()).members
        assert len(callers) == 2
        await cache.close()


async def until_answered(cache: Client) -> None:
    async with asyncio.timeout(60):
        while True:
            with suppress(DeadlineExceeded, Overloaded, Unavailable):
                await cache.get("a")
                return


@pytest.mark.slow
async def test_a_connection_that_swallows_everything_is_replaced(
    address: str, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As one that a firewall has forgotten. Without keepalive only late answers tell."""
    monkeypatch.setattr(protocol, "KEEPALIVE_SECONDS", 3_600)
    host, port = split_address(address)
    opened: list[int] = []
    swallowing: set[int] = set()

    async def pass_on(number: int, source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        with closing(target), suppress(ConnectionError):
            while data := await source.read(65_536):
                if number not in swallowing:
                    target.write(data)

    async def firewall(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        number = len(opened)
        opened.append(number)
        there, back = await asyncio.open_connection(host, port)
        await asyncio.gather(pass_on(number, reader, back), pass_on(number, there, writer))

    async with await asyncio.start_server(firewall, "127.0.0.1", 0) as server:
        cache = await connect(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", timeout=0.5, routing="proxy")
        await until_answered(cache)
        swallowing.update(opened)
        await until_answered(cache)
        await cache.close()


@pytest.mark.slow
async def test_idle_connections_are_checked_when_another_one_is_silent(
    stack: AsyncExitStack, address: str, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise each of them would cost an increment, which cannot be repeated elsewhere."""
    monkeypatch.setattr(protocol, "KEEPALIVE_SECONDS", 3_600)
    relays = [await Relay.start(split_address(address)[1], stack) for _ in range(3)]
    cache = await connect([f"127.0.0.1:{relay.port}" for relay in relays], timeout=1, routing="proxy")
    await connected(cache)
    for relay in relays:
        relay.swallows, relay.connections = True, 0
    with pytest.raises(OutcomeUnknown):
        await cache.incr("n")
    await until(lambda: all(relay.connections for relay in relays))


async def test_silent_connections_cost_one_unary_call_together(
    stack: AsyncExitStack, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protocol, "KEEPALIVE_SECONDS", 3_600)
    relays = [await Relay.start(split_address(address)[1], stack) for _ in range(3)]
    monkeypatch.setattr("cacheservice.rpc.http2.channel.CONNECT_SECONDS", 60)
    nodes = Nodes([f"127.0.0.1:{relay.port}" for relay in relays], timeout=60)
    stack.push_async_callback(nodes.close)
    connections = [await nodes.at(target).connect(60) for target in nodes.targets]
    for relay in relays:
        relay.swallows = True
    with pytest.raises(OutcomeUnknown):
        await nodes.call(
            lambda node, _: node.driver.Get(driver_pb2.GetRequest(key="k"), timeout=0.01), idempotent=False
        )
    assert all(connection and not connection.accepts_calls for connection in connections)


async def test_requests_for_a_silent_node_go_to_the_first_node_that_is_back(
    stack: AsyncExitStack, address: str, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reconnect, "CONNECT_SECONDS", 3_600)
    silent = await Relay.start(split_address(address)[1], stack)
    silent.swallows = True
    cache = await connect([f"127.0.0.1:{silent.port}", address], timeout=3_600, routing="proxy")
    fail_all_streams(cache)
    async with asyncio.timeout(30):
        assert await cache.incr("n") == 1


async def test_a_node_that_is_slow_to_connect_gets_the_whole_timeout(address: str, connect: Connect) -> None:
    cache = await connect(address, timeout=3_600)
    stream = router_of(cache).stream("n")
    call = asyncio.ensure_future(cache.incr("n"))
    await asyncio.sleep(0)
    for _ in range(5):
        stream.failed(DeadlineExceeded("failed to connect"), maybe_executed=False)
    assert await call == 1


async def test_another_cluster_at_a_members_address_gets_no_call(
    stack: AsyncExitStack, connect: Connect
) -> None:
    [ours], [theirs] = await cluster(stack, 1, cluster_id="shop"), await cluster(stack, 1, cluster_id="blog")
    other = await connect([address_of(theirs)])
    await other.set("k", b"of the blog")
    cache = await connect([address_of(ours)], routing="proxy")
    cache.nodes.set_members([address_of(theirs), address_of(ours)], "shop")
    assert await cache.get("k") is None
    await cache.set("k", b"of the shop")
    for _ in range(2):
        await cache.invalidate_prefix("k")
    assert await other.get("k") == b"of the blog"
