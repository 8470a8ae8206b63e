"""A caller that may not read learns nothing about a value, and one that may not write changes nothing.

The rpcs and the operations of batches come from the descriptors, so a new one fails until probes.py has it.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.json_format import MessageToDict
from google.protobuf.message_factory import GetMessageClass
from google.rpc import status_pb2

from cacheservice.driver.v1 import driver_pb2
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.node import operations as ops
from cacheservice.node.shard import writing
from cacheservice.server.app import NodeServer
from cacheservice.server.codecs import collections as codec
from cacheservice.util.certificates import Certificates, Tls
from cacheservice.v1 import collections_pb2 as typed
from cacheservice.wire import flat
from cacheservice.wire.status import from_status
from tests.certificates import NAME
from tests.grpcio import open_channel
from tests.unit.client.compressing import Compressing
from tests.unit.server.auth.access import Start, authority, hashed, identity, rules, start, write
from tests.unit.server.probes import (
    BOTH,
    CALLS,
    CLOSED,
    EXCHANGE,
    KEY,
    METHODS,
    READ,
    WRITE,
    K,
    Probe,
    flat_probe,
)
from tests.unit.server.serving import address_of

__all__ = ["authority", "identity", "rules", "start"]

RIGHTS = {
    "writer": 'write = ["a:"]\ninvalidate = ["a:"]',
    "reader": 'read = ["a:"]',
    "both": 'read = ["a:"]\nwrite = ["a:"]\ninvalidate = ["a:"]',
    "all": 'read = [""]',
}


def in_batches(probe: Probe) -> Iterator[Probe]:
    """Yields the same request as an operation of an Exchange batch and as a flat one, if it can be one."""
    request_type = METHODS[probe.rpc].input_type
    if (rpc := flat.RPC_BY_REQUEST.get(GetMessageClass(request_type))) is not None:
        value = rpc.request_type(**probe.fields).SerializeToString()
        yield flat_probe(
            rpc.kind, probe.needs, key=probe.fields.get("key", KEY), first=rpc.number, value=value
        )
    for holder in (pb.KeyOperation.DESCRIPTOR, driver_pb2.CollectionOperation.DESCRIPTOR):
        for field in holder.fields:
            if field.message_type == request_type:
                one = {field.name: probe.fields}
                operation = one if holder is pb.KeyOperation.DESCRIPTOR else {"collection": one}
                yield Probe(EXCHANGE, {"operations": {"operations": [operation]}}, probe.needs)


PROBES = [*CALLS, *(batched for probe in CALLS for batched in in_batches(probe))]


def secrets(word: str, number: int) -> list[ops.Operation]:
    """Returns writes of one secret of each kind. Those of all worlds have the same sizes."""
    digits = str(number).encode()
    return [
        ops.Set(KEY, digits, tags=("a:tag",)),
        ops.Set(KEY, word.encode()),
        ops.RateLimit(KEY, 9, 86_400_000, 9, cost=number),
        codec.decode(
            typed.SortedSetAddRequest(key=KEY, members=[typed.ScoredMember(member=word, score=number)])
        ),
        codec.decode(typed.HashSetRequest(key=KEY, fields=[typed.HashField(name=word, value=digits)])),
        codec.decode(typed.ListPushRequest(key=KEY, elements=[word.encode()])),
        codec.decode(typed.SetAddRequest(key=KEY, members=[word])),
    ]


WORLDS = (secrets("yes", 1), secrets("not", 2))
AFTERWARDS = Probe("CacheService/Set", {**K, "if_absent": True}, WRITE)
"""Tells whether the key has an entry, and its version: an operation could leak through either."""
TIMES = ("age_seconds", "age_ms", "moment_ms", "complete_ms", "clock_ms", "lease_ms", "keep_ms")


class Callers:
    """Makes calls in the names of the applications."""

    def __init__(self, server: NodeServer, channel: grpc.aio.Channel) -> None:
        self.server = server
        self.shard = server._node.shard
        self._channel = channel

    async def ask(self, caller: str, probe: Probe) -> Any:
        """Returns the first response or the error, as plain data."""
        method = METHODS[probe.rpc]
        request = GetMessageClass(method.input_type)(**probe.fields).SerializeToString()
        rpc: Any = self._channel.unary_stream(f"/{method.containing_service.full_name}/{method.name}")
        call = rpc(request, metadata=(("authorization", f"Bearer {caller}"),), timeout=60)
        try:
            response: Any = GetMessageClass(method.output_type).FromString(await call.read())
        except grpc.aio.AioRpcError as error:
            details = error.trailing_metadata()["grpc-status-details-bin"]
            found = from_status(status_pb2.Status.FromString(details))
            return {"reason": found.reason, "message": found.message, **found.metadata}
        finally:
            call.cancel()
        if (
            method.name == "Exchange"
            and response.HasField("flat")
            and (sent := probe.fields["flat"])["kind"] in (flat.KEY_RPC, flat.COLLECTION_RPC)
        ):
            rpcs = flat.KEY_RPCS if sent["kind"] == flat.KEY_RPC else flat.COLLECTION_RPCS
            response = rpcs[sent["first"]].parse_response(response.flat.value)
        return MessageToDict(response, preserving_proto_field_name=True)

    def plant(self, secret: ops.Operation | None) -> int:
        """Makes it the key's entry, or leaves the key without one. Returns the version."""
        writing.apply(self.shard, ops.Delete(KEY))
        if secret is not None:
            writing.apply(self.shard, secret)
        return self.shard.version(KEY)

    async def view(self, caller: str, probe: Probe, secret: ops.Operation) -> Any:
        """Returns all that the caller sees, without times, and with versions numbered as they appear."""
        versions = {"0": 0, str(self.plant(secret)): 1}
        before = self.shard.change(KEY)

        def comparable(name: str, data: Any) -> Any:
            if isinstance(data, dict):
                return {key: comparable(key, data[key]) for key in sorted(data) if key not in TIMES}
            if isinstance(data, list):
                return [comparable(name, each) for each in data]
            return versions.setdefault(data, len(versions)) if name.startswith("version") else data

        seen = [await self.ask(caller, probe)]
        if self.shard.change(KEY) != before:
            seen.append(await self.ask(caller, AFTERWARDS))
        return comparable("", seen)

    async def can_tell_apart(self, caller: str, probe: Probe) -> bool:
        for one, other in zip(*WORLDS, strict=True):
            if await self.view(caller, probe, one) != await self.view(caller, probe, other):
                return True
        return False


@pytest.fixture
async def callers(start: Start, identity: Callable[[str], Tls], rules: Path) -> AsyncIterator[Callers]:
    sections = (
        f'[applications.{name}]\ntokens = ["{hashed(name)}"]\n{some}' for name, some in RIGHTS.items()
    )
    await asyncio.to_thread(write, rules, "\n".join([f'[nodes]\ncertificates = ["{NAME}"]', *sections]))
    server = await start(compression="dictionary")
    options: Any = [("grpc.ssl_target_name_override", NAME)]
    async with open_channel(
        address_of(server), options, Certificates(identity("token any")).current()
    ) as channel:
        yield Callers(server, channel)


def test_every_rpc_and_every_operation_is_classified() -> None:
    assert {probe.rpc for probe in CALLS} == {rpc for rpc in METHODS if not rpc.startswith(CLOSED)}
    batches = [probe.fields for probe in PROBES if probe.rpc == EXCHANGE]
    kinds = pb.ExchangeRequest.DESCRIPTOR.oneofs_by_name["batch"].fields
    assert {kind for batch in batches for kind in batch} == {field.name for field in kinds}
    assert {batch["flat"]["kind"] for batch in batches if "flat" in batch} == set(pb.FlatKind.values()) - {0}
    operations = [batch["operations"]["operations"][0] for batch in batches if "operations" in batch]
    assert {kind for each in operations for kind in each} == set(pb.KeyOperation.DESCRIPTOR.fields_by_name)
    of_collections = {kind for each in operations for kind in each.get("collection", ())}
    assert of_collections == set(driver_pb2.CollectionOperation.DESCRIPTOR.fields_by_name)


@pytest.mark.slow
async def test_calls_are_refused_exactly_where_a_right_is_missing(callers: Callers) -> None:
    closed = [Probe(rpc, {}, {"operate"}) for rpc in METHODS if rpc.startswith(CLOSED)]
    for caller, rights in (("writer", WRITE), ("reader", READ), ("both", BOTH)):
        for probe in (*PROBES, *closed):
            callers.server._access.refused.clear()
            await callers.ask(caller, probe)
            assert bool(callers.server._access.refused) == (not probe.needs <= rights), (caller, probe)


@pytest.mark.slow
async def test_a_writer_gets_the_same_responses_whatever_the_value(callers: Callers) -> None:
    assert [probe for probe in PROBES if await callers.can_tell_apart("writer", probe)] == []


@pytest.mark.slow
async def test_the_probes_find_the_value_with_the_right_to_read(callers: Callers) -> None:
    """So the test above can fail, and no operation asks for that right without need."""
    needless = [
        probe.rpc
        for probe in CALLS
        if "read" in probe.needs and not await callers.can_tell_apart("both", probe)
    ]
    # Only readers get leases, and the first response of a stream has no event yet.
    assert needless == [
        EXCHANGE,
        "DriverService/RenewLeases",
        "CacheService/Watch",
        "TopicService/Subscribe",
        "DriverService/Watch",
    ]


@pytest.mark.slow
async def test_a_reader_changes_nothing_and_makes_nobody_wait(callers: Callers) -> None:
    shard = callers.shard
    for secret in (None, *WORLDS[0]):
        callers.plant(secret)
        before = shard.change(KEY)
        for probe in PROBES:
            await callers.ask("reader", probe)
            assert shard.change(KEY) == before, probe
            assert shard.loading.figures().held == len(shard.range_tombstones) == 0, probe
    assert not callers.server._pubsub.topics.primary.published


async def test_only_a_reader_of_all_keys_learns_how_well_a_value_compresses(callers: Callers) -> None:
    Compressing(callers.server).fill()
    get = Probe("DriverService/Get", {"key": "a:1"}, READ)
    for probe in (get, *in_batches(get), Probe("DriverService/BatchGet", {"keys": ["a:1"]}, READ)):
        assert "held_bytes" in str(await callers.ask("all", probe))
        assert "held_bytes" not in str(await callers.ask("reader", probe))
    scan = Probe("DriverService/Scan", {"prefix": "a:"}, READ)
    for caller in ("all", "reader"):
        entries = (await callers.ask(caller, scan))["entries"]
        assert {entry["held_bytes"] == entry["value_bytes"] for entry in entries} == {caller == "reader"}
