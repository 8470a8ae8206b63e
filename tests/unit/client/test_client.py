"""The client against real servers in this process: direct and by proxy, in plaintext and over TLS."""

import asyncio
from contextlib import AsyncExitStack
from typing import Any
from unittest.mock import Mock, create_autospec

import grpc
import pytest

import cacheservice
from cacheservice import client
from cacheservice.client import Client, Outcome, SetResult, SyncClient
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.driver.v1.driver_pb2_grpc import DriverServiceServicer, add_DriverServiceServicer_to_server
from cacheservice.errors import (
    DeadlineExceeded,
    InvalidArgument,
    NotACounter,
    OutcomeUnknown,
    TooFewReplicas,
    Unavailable,
)
from cacheservice.limits import MAX_BATCH
from cacheservice.server.app import NodeServer
from cacheservice.server.config import Settings
from cacheservice.testing.local import TEST_SETTINGS
from cacheservice.wire.status import STATUS_DETAILS_KEY, to_status
from tests.unit.client.conftest import DIRECT, PROXY, Connect, Start, Way, in_ways
from tests.unit.frontends.faults import go_away_twice
from tests.waiting import until

pytest_generate_tests = in_ways(*DIRECT, *PROXY)


def test_the_package_exports_the_names_of_the_client() -> None:
    names = [
        "Client",
        "Codec",
        "JsonCodec",
        "MsgspecCodec",
        "NearCache",
        "PickleCodec",
        "ProtobufCodec",
        "PydanticCodec",
    ]
    names += ["SyncClient", "Tenants", "Tls", "TopicGap", "TopicMessage"]
    names += ["declare_read_only_functions", "recently_changed"]
    assert cacheservice.__all__ == names
    for name in names:
        assert getattr(cacheservice, name) is getattr(client, name)
    with pytest.raises(AttributeError, match="Cleint"):
        cacheservice.Cleint  # noqa: B018


@pytest.mark.parametrize("kind", [Client, SyncClient])
def test_an_application_can_replace_its_client_in_tests(kind: type[Any]) -> None:
    """There is no event loop yet where fixtures and patches are made."""
    assert create_autospec(kind("127.0.0.1:1")).get
    assert Mock(spec=kind("127.0.0.1:1")).get


async def test_another_servers_port_is_reported() -> None:
    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        await reader.read()
        writer.close()

    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        async with Client(f"127.0.0.1:{port}") as cache:
            with pytest.raises(Unavailable, match="the port of another server"):
                await cache.get("a")


async def test_get_returns_what_was_set_until_it_is_deleted(cache: Client) -> None:
    assert await cache.get("a") is None
    assert await cache.get("a", b"default") == b"default"
    stored = await cache.set("a", b"v", ttl=60)
    assert stored
    assert stored == SetResult(True, stored.version, 1)
    assert await cache.get("a", b"default") == b"v"
    assert await cache.delete("a")
    assert not await cache.delete("a")


async def test_an_empty_value_is_no_miss(cache: Client) -> None:
    await cache.set("a", b"")
    assert await cache.get("a", b"default") == b""
    assert await cache.get_many(["a", "b"]) == {"a": b""}


async def test_lookup_returns_the_outcome_and_metadata(cache: Client) -> None:
    missing = await cache.lookup("a")
    assert (missing.outcome, missing.found, missing.value, missing.version) == (Outcome.MISS, False, None, 0)
    stored = await cache.set("a", b"v", ttl=60, tags=["t"])
    found = await cache.lookup("a")
    assert (found.outcome, found.found, found.stale, found.value) == (Outcome.HIT, True, False, b"v")
    assert (found.version, found.served_by, found.hops) == (stored.version, "n1", 0)
    assert 30 < (found.ttl or 0) <= 60
    assert 0 <= found.age < 30


async def test_a_stale_entry_is_served_and_marked(cache: Client) -> None:
    await cache.set("a", b"v", ttl=0.001, stale=60)
    found = await cache.lookup("a")
    while not found.stale:
        found = await cache.lookup("a")
    assert (found.outcome, found.value) == (Outcome.STALE, b"v")
    assert await cache.get("a") == b"v"


async def test_a_conditional_set_stores_only_if_its_condition_holds(cache: Client) -> None:
    assert not await cache.set("a", b"1", if_present=True)
    first = await cache.set("a", b"2", if_absent=True)
    assert not await cache.set("a", b"3", if_absent=True)
    assert not await cache.set("a", b"4", if_version=first.version + 1)
    assert await cache.set("a", b"5", if_version=first.version)
    assert await cache.get("a") == b"5"
    with pytest.raises(ValueError, match="only one"):
        await cache.set("a", b"", if_absent=True, if_present=True)


@pytest.mark.slow
async def test_batch_calls_skip_missing_keys(cache: Client) -> None:
    values = {f"k{number}": str(number).encode() for number in range(MAX_BATCH + 1)}
    await cache.set_many(values, ttl=60)
    assert await cache.get_many([*values, "missing", "k1"]) == values
    assert await cache.delete_many(["k1", "k2", "missing"]) == 2
    assert await cache.get_many([]) == {}


@pytest.mark.slow
async def test_many_large_values_go_in_several_messages(cache: Client) -> None:
    values = {f"k{number}": bytes(3 * 1024 * 1024) for number in range(20)}
    await cache.set_many(values)
    assert await cache.get_many(values) == values


async def test_errors_of_single_keys_in_many(cache: Client) -> None:
    too_large = bytes(8 * 1024 * 1024 + 1)
    with pytest.raises(InvalidArgument, match="value must be at most 8388608 bytes"):
        await cache.set_many({"a": b"1", "large": too_large, "b": b"3"})
    assert await cache.get_many(["a", "large", "b"]) == {"a": b"1", "b": b"3"}
    with pytest.raises(InvalidArgument, match="value must be at most 8388608 bytes"):
        await cache.set("large", too_large)


async def test_a_batch_with_an_invalid_key_sends_nothing(cache: Client) -> None:
    await cache.set("a", b"1")
    for call in (cache.get_many([""]), cache.delete_many(["a", ""]), cache.set_many({"a": b"2", "": b"3"})):
        with pytest.raises(InvalidArgument, match="key must be"):
            await call
    assert await cache.get("a") == b"1"


async def test_touch_sets_a_ttl_and_incr_counts(cache: Client) -> None:
    assert not await cache.touch("a", 60)
    await cache.set("a", b"v")
    assert await cache.touch("a", 60)
    assert ((await cache.lookup("a")).ttl or 0) > 0
    assert await cache.incr("c") == 1
    assert await cache.incr("c", 5) == 6
    assert await cache.incr("d", -1, initial=10, ttl=60) == 9
    assert ((await cache.lookup("d")).ttl or 0) > 30
    with pytest.raises(NotACounter):
        await cache.incr("a")


async def test_a_target_that_is_down_is_passed_over(start: Start, connect: Connect) -> None:
    cache = await connect(["127.0.0.1:1", await start(), "127.0.0.1:2"])
    for number in range(10):
        assert await cache.set(f"k{number}", b"v")
        assert await cache.incr("c") == number + 1


@pytest.mark.slow
@pytest.mark.parametrize("way", DIRECT, indirect=True, ids=" over ".join)
async def test_other_nodes_are_learnt_and_take_over(start: Start, connect: Connect, way: Way) -> None:
    first = NodeServer(Settings(**TEST_SETTINGS, **way.settings))
    address = await first.start()
    await first.join()
    await start(node_id="n2", seeds=(address,))
    cache = await connect(address)
    served_by = set()
    for number in range(100):
        await cache.set(f"k{number}", b"v")
        served_by.add((await cache.lookup(f"k{number}")).served_by)
    assert served_by == {"n1", "n2"}
    await first.stop()
    for number in range(100):
        assert await cache.get(f"k{number}") == b"v"


@pytest.mark.parametrize("way", DIRECT, indirect=True, ids=" over ".join)
async def test_calls_of_their_own_learn_the_other_nodes_too(start: Start, connect: Connect, way: Way) -> None:
    first = NodeServer(Settings(**TEST_SETTINGS, **way.settings))
    address = await first.start()
    await first.join()
    await start(node_id="n2", seeds=(address,))
    cache = await connect(address)
    assert await cache.incr("c") == 1
    async with asyncio.timeout(20):
        while len(cache.nodes.addresses) < 2:
            await asyncio.sleep(0.01)
    await first.stop()
    assert await cache.touch("c", 60)
    assert (await cache.lookup("c")).value == b"1"


@pytest.mark.slow
async def test_keys_of_two_nodes_are_reached_through_one(start: Start, connect: Connect) -> None:
    address = await start(node_id="n1")
    await start(node_id="n2", seeds=(address,))
    cache = await connect(address)
    served_by = set()
    for number in range(100):
        await cache.set(f"k{number}", b"v")
        served_by.add((await cache.lookup(f"k{number}")).served_by)
    assert served_by == {"n1", "n2"}
    assert await cache.get_many([f"k{number}" for number in range(100)]) == {
        f"k{number}": b"v" for number in range(100)
    }


async def test_a_request_refused_by_a_stopping_node_fails_over(
    address: str, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Through a proxy that is the same address. Here the node refuses the first call of two connections."""
    refusing = go_away_twice(monkeypatch)
    cache = await connect(address)
    assert await cache.incr("a") == 1
    assert len(refusing) == 2


async def test_a_refused_connection_raises_unavailable_with_a_known_outcome(connect: Connect) -> None:
    cache = await connect("127.0.0.1:1")
    with pytest.raises(Unavailable, match="Connection refused"):
        await cache.get("a")
    with pytest.raises(Unavailable, match="Connection refused") as caught:
        await cache.incr("a")
    assert not isinstance(caught.value, OutcomeUnknown)


@pytest.fixture
def unary_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sends lookups and writes with options as unary calls, like those with large values."""
    monkeypatch.setattr("cacheservice.client.commands.MAX_ON_STREAM", -1)


class Silent(DriverServiceServicer):
    """Takes calls, and never answers them."""

    calls = 0

    async def Get(self, request: pb.GetRequest, context: Any) -> pb.GetResponse:  # noqa: N802
        self.calls += 1
        await context.abort(grpc.StatusCode.DEADLINE_EXCEEDED, "silence")
        raise AssertionError

    async def Set(self, request: pb.SetRequest, context: Any) -> pb.SetResponse:  # noqa: N802
        self.calls += 1
        await context.abort(grpc.StatusCode.UNAVAILABLE, "silence")
        raise AssertionError


async def serve(stack: AsyncExitStack, servicer: Silent) -> tuple[Silent, str]:
    server = grpc.aio.server()
    add_DriverServiceServicer_to_server(servicer, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    stack.push_async_callback(server.stop, 0)
    return servicer, f"127.0.0.1:{port}"


@pytest.fixture
async def silent(stack: AsyncExitStack) -> tuple[Silent, str]:
    return await serve(stack, Silent())  # type: ignore[abstract]


@pytest.mark.usefixtures("unary_calls")
async def test_a_write_that_may_have_been_done_is_retried_until_the_client_closes(
    silent: tuple[Silent, str],
) -> None:
    servicer, address = silent
    async with Client([address], timeout=60) as cache:
        with pytest.raises(DeadlineExceeded):
            await cache.lookup("c")
        assert servicer.calls == 1
        replacing = asyncio.create_task(cache.set("c", b"1", if_version=1))
        await until(lambda: servicer.calls > 3)
    with pytest.raises(OutcomeUnknown):
        await replacing


@pytest.mark.usefixtures("unary_calls")
async def test_closing_the_client_ends_calls_in_flight_with_an_error(stack: AsyncExitStack) -> None:
    started = asyncio.Event()

    class Slow(Silent):
        async def Get(self, request: pb.GetRequest, context: Any) -> pb.GetResponse:  # noqa: N802
            started.set()
            await asyncio.Event().wait()
            raise AssertionError

    _, address = await serve(stack, Slow())  # type: ignore[abstract]
    cache = Client(address, timeout=60)
    reading = asyncio.create_task(cache.lookup("a"))
    await started.wait()
    await cache.close()
    with pytest.raises(Unavailable, match="the client was closed"):
        await reading


async def test_arguments_of_another_type_raise_type_error(cache: Client) -> None:
    wrong: Any
    for wrong in (None, "text", 5, bytearray(b"v")):
        with pytest.raises(TypeError, match="must be bytes"):
            await cache.set("k", wrong)
    for wrong in (None, b"k", 5):
        with pytest.raises(TypeError, match="must be str"):
            await cache.get(wrong)
    wrong = 1.5
    with pytest.raises(TypeError, match="must be int"):
        await cache.incr("k", wrong)
    assert await cache.get("k") is None


async def test_arguments_beyond_what_the_wire_can_carry(cache: Client) -> None:
    for call in (
        cache.get("\udcff"),
        cache.incr("k", 2**63),
        cache.incr("k", initial=-(2**63) - 1),
        cache.set("k", b"", if_version=-1),
        cache.set("k", b"", min_replicas=2**32),
    ):
        with pytest.raises(InvalidArgument):
            await call


async def test_members_that_cannot_be_called_do_not_displace_the_target(
    stack: AsyncExitStack, connect: Connect, way: Way
) -> None:
    """As behind a port-forward: the node tells an address that is of no use here."""
    settings = {"listen": "127.0.0.1:0", "advertise": "127.0.0.1:1", "drain_seconds": 0, **way.settings}
    server = NodeServer(Settings(**settings))
    await server.start()
    await server.join()
    stack.push_async_callback(server.stop)
    cache = await connect(f"127.0.0.1:{server.port}")
    for number in range(20):
        assert await cache.set(f"k{number}", b"v")
        assert await cache.incr("c") == number + 1


async def test_a_write_that_needs_more_nodes_than_there_are_is_not_made(cache: Client) -> None:
    await cache.set("k", b"v")
    with pytest.raises(TooFewReplicas):
        await cache.set("k", b"w", min_replicas=2)
    assert await cache.get("k") == b"v"


@pytest.mark.usefixtures("unary_calls")
async def test_a_conditional_write_that_was_done_on_too_few_nodes_is_not_done_again(
    stack: AsyncExitStack,
) -> None:
    answer = to_status(TooFewReplicas("'k' was written, but is only on 1 of 2 nodes"))

    class Alone(Silent):
        async def Set(self, request: pb.SetRequest, context: Any) -> pb.SetResponse:  # noqa: N802
            self.calls += 1
            details = ((STATUS_DETAILS_KEY, answer.SerializeToString()),)
            await context.abort(grpc.StatusCode.UNAVAILABLE, answer.message, details)
            raise AssertionError

    nodes = [await serve(stack, Alone()) for _ in range(2)]  # type: ignore[abstract]
    async with Client([address for _, address in nodes], routing="proxy", timeout=20) as cache:
        with pytest.raises(TooFewReplicas):
            await cache.set("k", b"v", if_absent=True, min_replicas=2)
    assert sum(servicer.calls for servicer, _ in nodes) == 1


@pytest.mark.parametrize("target", ["", "localhost", "a:b", "a:1,b", "host:99999"])
def test_targets_are_checked(target: str) -> None:
    with pytest.raises(ValueError, match="HOST:PORT"):
        Client(target)


def test_a_client_needs_a_target() -> None:
    with pytest.raises(ValueError, match="at least one"):
        Client([])
