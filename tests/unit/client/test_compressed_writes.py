"""Clients compress what they write, with dictionaries that come on the same stream."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextlib import AsyncExitStack
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from cacheservice import Client, SyncClient
from cacheservice.client.cluster.dictionaries import WriteDictionaries
from cacheservice.compressed import MAX_DICTIONARIES, MAX_EXPANDED_BYTES, MAX_PRESSED_BYTES
from cacheservice.errors import InvalidArgument, Overloaded
from cacheservice.frontends.grpc.compressed_writes import CompressedWrites
from cacheservice.frontends.grpc.exchange import Exchange
from cacheservice.frontends.grpc.exchange_caller import ExchangeCaller
from cacheservice.node.deferred import Deferred
from cacheservice.node.operations import Get, Set
from cacheservice.node.shard.columns import Writes
from cacheservice.rpc.http2.memory_budget import COPIES, ConnectionBudget, MemoryBudget
from cacheservice.rpc.requests import Admission, LargeMessage
from cacheservice.server.codecs import columns as codec
from cacheservice.server.codecs.decode import Bounds
from cacheservice.server.config import Settings
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire import from_status
from tests.unit.client.conftest import Connect
from tests.unit.client.test_dictionaries import Compressing, node_fixture, relay_fixture, through, value  # noqa: F401
from tests.unit.frontends.grpc.test_exchange import exchange, writes
from tests.unit.node.shard.test_compression import Fixture, record
from tests.unit.rpc.relay import Relay
from tests.unit.server.serving import address_of, channel_to, started, two_settled
from tests.waiting import until

pytestmark = pytest.mark.usefixtures("patient_connections")


async def share_on_the_wire(cache: Client, relay: Relay, entries: dict[str, bytes]) -> float:
    """Writes the entries; returns the size of what the client has sent relative to that of their values."""
    before = relay.asked_bytes
    await cache.set_many(entries)
    share = (relay.asked_bytes - before) / sum(map(len, entries.values()))
    assert await cache.get_many(entries) == entries
    return share


async def test_values_travel_compressed_and_are_held_as_they_came(
    node: Compressing, relay: Relay, connect: Connect
) -> None:
    entries, cache = (
        node.fill() | node.fill("b:", "place"),
        await through(relay, connect, compress_writes=True),
    )
    node.stop_learning()
    assert await share_on_the_wire(cache, relay, entries) > 1
    for key in ("a:0", "b:0"):
        node.dictionary_of(key)._compressor = None
    assert await share_on_the_wire(cache, relay, entries) < 0.4
    before = relay.asked_bytes
    await cache.set("a:new", value(99))
    assert relay.asked_bytes - before < len(value(99)) / 2
    assert await cache.get("a:new") == value(99)
    assert all(node.dictionary_of(key)._compressor is None for key in ("a:new", "b:0"))


async def test_without_the_option_they_travel_as_they_are(
    node: Compressing, relay: Relay, connect: Connect
) -> None:
    entries, cache = node.fill(), await through(relay, connect)
    for _ in range(2):
        assert await share_on_the_wire(cache, relay, entries) > 1


async def test_a_write_needs_no_second_attempt_after_its_dictionary_was_dropped(
    node: Compressing, relay: Relay, connect: Connect
) -> None:
    entries, cache = node.fill(), await through(relay, connect, compress_writes=True)
    await cache.set_many(entries)
    node.forget(entries)
    animals = node.fill(kind="animal")
    node.stop_learning()
    assert await share_on_the_wire(cache, relay, entries) < 0.4
    assert await share_on_the_wire(cache, relay, animals) < 0.4


async def test_a_new_stream_begins_without_dictionaries(
    node: Compressing, relay: Relay, connect: Connect
) -> None:
    entries, cache = node.fill(), await through(relay, connect, compress_writes=True)
    node.stop_learning()
    await cache.set_many(entries)
    relay.cuts, relay.cuts_at = 1, b"a:17"
    await cache.set_many(entries)
    assert not relay.cuts
    assert await share_on_the_wire(cache, relay, entries) < 0.4


@pytest.mark.parametrize("routing", ["direct", "proxy"])
async def test_values_of_any_kind_reach_all_owners(
    stack: AsyncExitStack, connect: Connect, routing: str
) -> None:
    nodes = list(map(Compressing, await two_settled(stack, compression="dictionary")))
    entries = nodes[0].fill() | nodes[1].fill()
    entries |= {
        "a:empty": b"",
        "a:random": Random(1).randbytes(500),
        "a:large": value(1) * 100,
        "bare": value(1),
    }
    entries |= {f"a:long{number}": value(number) * 25 for number in range(200)}
    cache = await connect(nodes[0].address, routing=routing, compress_writes=True, timeout=60)
    for mark in (b"1", b"2", b"3"):
        entries = {key: each and each + mark for key, each in entries.items()}
        await cache.set_many(entries)
    for owner in nodes:
        assert {key: owner.shard.get(Get(key)).value for key in entries} == entries


async def test_a_node_without_compression_takes_them_as_they_are(stack: AsyncExitStack) -> None:
    address = address_of(await started(stack))

    def write() -> None:
        with SyncClient(address, timeout=60, compress_writes=True) as cache:
            for number in range(2):
                cache.set("a:1", value(number))
                assert cache.get("a:1") == value(number)

    await asyncio.to_thread(write)


async def test_a_compressed_value_is_never_stored_as_if_it_had_been_written(stack: AsyncExitStack) -> None:
    for compression in ("off", "dictionary"):
        server = await started(stack, compression=compression)
        request = writes(1, {"a:1": b"compressed"}, compressed=pb.CompressedValues(positions=[0]))
        [answer] = await exchange(await channel_to(stack, server), request)
        assert isinstance(from_status(answer.refused), InvalidArgument)
        assert not len(server._node.shard.store)


def test_the_option_tells_what_it_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "zstandard", None)
    with pytest.raises(ValueError, match="compress_writes needs the package zstandard"):
        Client("127.0.0.1:1", compress_writes=True)


class BothEnds:
    """Of a stream, on which what the node sends arrives only when the test says so."""

    def __init__(self, may_read: Callable[[str], bool] = lambda _: True) -> None:
        self.at = Fixture()
        self.at.write("a", range(20))
        self.on_their_way: list[bytes] = []
        self.node = CompressedWrites(self.at.compression, self.on_their_way.append, may_read)
        self.client = WriteDictionaries()

    def deliver(self) -> None:
        while self.on_their_way:
            self.client.take(pb.ExchangeResponse.FromString(self.on_their_way.pop(0)).write_dictionary)

    def columns(self, *values: bytes) -> pb.SetColumns:
        columns = pb.SetColumns(keys=["a:1"] * len(values), values=values)
        self.client.compress(columns, list(columns.keys), list(values))
        return columns

    def take(self, columns: pb.SetColumns) -> codec.Entries:
        return codec.entries(columns, Bounds(MAX_PRESSED_BYTES, 1), None, self.node.expand)

    def write(self, written: bytes) -> bool:
        """Returns whether the value was compressed."""
        entries = self.take(self.columns(written))
        assert entries.values == [written]
        return bool(entries.compressed)


@pytest.fixture
def ends() -> BothEnds:
    ends = BothEnds()
    ends.write(record(1))
    ends.deliver()
    return ends


def test_a_client_may_use_a_dictionary_until_the_next_has_arrived_however_many_follow(ends: BothEnds) -> None:
    ranks = set()
    for kind in ("animal", "vegetable", "mineral"):
        ends.at.write("a", range(500), kind * 3)
        ranks |= {each.rank for each in ends.at.compression.in_use()}
        assert ends.write(record(1))
    assert len(ranks) == 3
    assert len(ends.on_their_way) == 1
    for _ in range(2):
        ends.deliver()
        ends.write(record(1))
    assert ends.columns(record(1)).compressed.dictionaries[0].id == max(ranks)[1]


def test_a_client_stops_when_the_node_has_given_up_its_dictionary(ends: BothEnds) -> None:
    random = Random(1)
    for number in range(200):
        ends.at.shard.apply(Set(f"a:{number}", random.randbytes(300)))
    assert ends.write(record(1))
    ends.deliver()
    assert not ends.write(record(1))
    assert not ends.on_their_way


def test_a_dictionary_is_of_no_use_to_a_caller_that_may_not_read_its_namespace(ends: BothEnds) -> None:
    """It could have excerpts copied into a value of its own."""
    limited = BothEnds(lambda prefix: prefix != "a:")
    assert not limited.write(record(1))
    assert not limited.on_their_way
    with pytest.raises(InvalidArgument, match=r"compressed\.dictionaries"):
        limited.take(ends.columns(record(1)))


@pytest.mark.parametrize(
    "spoil",
    [lambda data: data[:2], lambda data: data[:-1], lambda data: data + b"!"],
    ids=["size", "cut", "more"],
)
def test_a_value_that_not_every_reader_could_expand_is_refused(
    ends: BothEnds, spoil: Callable[[bytes], bytes]
) -> None:
    columns = ends.columns(record(1))
    columns.values[0] = spoil(columns.values[0])
    with pytest.raises(InvalidArgument, match=r"values\[0\]"):
        ends.take(columns)


@pytest.mark.parametrize("position", [0, 1])
def test_each_position_is_that_of_another_value(ends: BothEnds, position: int) -> None:
    columns = ends.columns(record(1))
    columns.compressed.positions.append(position)
    with pytest.raises(InvalidArgument, match=r"compressed\.positions"):
        ends.take(columns)


def test_a_small_message_does_not_grow_without_limit(ends: BothEnds) -> None:
    fitting = MAX_EXPANDED_BYTES // MAX_PRESSED_BYTES
    values = [bytes(MAX_PRESSED_BYTES)] * (fitting + 1)
    columns = ends.columns(*values)
    assert len(columns.compressed.positions) == fitting
    assert ends.take(columns).values == values
    columns.values[-1] = columns.values[0]
    columns.compressed.positions.append(fitting)
    with pytest.raises(InvalidArgument, match="bytes in all"):
        ends.take(columns)


def test_values_without_a_dictionary_leave_the_limit_to_the_others(ends: BothEnds) -> None:
    others = MAX_EXPANDED_BYTES // MAX_PRESSED_BYTES
    keys, values = ["b:1"] * others + ["a:1"], [bytes(MAX_PRESSED_BYTES)] * (others + 1)
    columns = pb.SetColumns(keys=keys, values=values)
    ends.client.compress(columns, keys, values)
    assert columns.compressed.positions == [others]


def test_a_batch_names_no_more_dictionaries_than_there_can_be(ends: BothEnds) -> None:
    columns = ends.columns(record(1))
    columns.compressed.dictionaries.extend([pb.Dictionary()] * MAX_DICTIONARIES)
    with pytest.raises(InvalidArgument, match=r"compressed\.dictionaries"):
        ends.take(columns)


def replicating(
    ends: BothEnds, replicated: asyncio.Future[Writes]
) -> tuple[Exchange, ExchangeCaller, MemoryBudget]:
    """A node whose writes wait for `replicated`."""
    waiting: Any = SimpleNamespace(set=lambda *_: Deferred(replicated))
    admission, buffers = Admission(100), MemoryBudget(of_one=COPIES * MAX_EXPANDED_BYTES)
    admission.is_open = True
    batches = Exchange(waiting, admission, Settings(), Bounds(MAX_PRESSED_BYTES, 2), lambda: 1, buffers)
    caller = ExchangeCaller()
    caller.writes, caller.share = ends.node, ConnectionBudget(buffers, is_bounded=True)
    return batches, caller, buffers


async def test_values_that_came_as_they_were_written_count_only_with_their_message(ends: BothEnds) -> None:
    batches, caller, buffers = replicating(ends, asyncio.get_running_loop().create_future())
    values = [bytes(MAX_PRESSED_BYTES)] * (3 * MAX_EXPANDED_BYTES // MAX_PRESSED_BYTES)
    request = pb.ExchangeRequest(set=ends.columns(*values))
    assert caller.share is not None
    LargeMessage(caller.share, request.ByteSize())
    assert not isinstance(batches.begin(request, caller), bytes)
    assert buffers.used == COPIES * (request.ByteSize() + MAX_EXPANDED_BYTES)


async def test_expanded_values_count_for_their_connection_until_replicas_have_answered(
    ends: BothEnds,
) -> None:
    replicated: asyncio.Future[Writes] = asyncio.get_running_loop().create_future()
    batches, caller, buffers = replicating(ends, replicated)
    values = [bytes(MAX_PRESSED_BYTES)] * (MAX_EXPANDED_BYTES // MAX_PRESSED_BYTES)
    request = pb.ExchangeRequest(set=ends.columns(*values))
    assert request.ByteSize() < MAX_EXPANDED_BYTES / 100
    *_, last = [batches.begin(request, caller) for _ in range(5)]
    assert isinstance(last, bytes)
    assert isinstance(from_status(pb.ExchangeResponse.FromString(last).refused), Overloaded)
    assert buffers.used == 3 * COPIES * MAX_EXPANDED_BYTES
    replicated.set_result(Writes([], [], {}))
    await until(lambda: not buffers.used)
