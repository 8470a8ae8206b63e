"""A flat request has the result and the effect of the batch with its operation."""

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import grpc
import pytest
from google.protobuf.message import Message

from cacheservice.driver.v1 import driver_pb2
from cacheservice.driver.v1.driver_pb2_grpc import DriverServiceStub
from cacheservice.errors import InvalidArgument
from cacheservice.limits import MAX_BATCH, MAX_KEY_BYTES, MAX_MEMBER_BYTES, MAX_TTL_SECONDS
from cacheservice.testing import LocalCluster
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1 import collections_pb2 as collections
from cacheservice.wire import flat
from cacheservice.wire.flat import MAX_FLAT_BYTES
from cacheservice.wire.format import CHECKED_BYTES
from cacheservice.wire.status import from_status
from tests.stubs import cache_stub
from tests.unit.frontends.grpc.exchanges import exchange
from tests.unit.server.conftest import StartNode
from tests.unit.server.internals import permits_of
from tests.unit.server.serving import channel_to
from tests.unit.wire.flat_model import as_batch, as_batch_response

pytestmark = pytest.mark.usefixtures("transport")

DAY_MS = 86_400_000
TOO_LONG_MS = int(MAX_TTL_SECONDS * 1_000) + 1
LARGE = bytes(MAX_FLAT_BYTES)
MAX_VALUE_BYTES = 2 * MAX_FLAT_BYTES


def step(kind: Any, key: str = "k", **fields: Any) -> driver_pb2.FlatRequest:
    return driver_pb2.FlatRequest(kind=kind, key=key, **fields)


def rpc(request: Any) -> driver_pb2.FlatRequest:
    row = flat.RPC_BY_REQUEST[type(request)]
    return step(row.kind, request.key, first=row.number, value=request.SerializeToString())


def hash_get(name: str, key: str = "h") -> driver_pb2.FlatRequest:
    return step(flat.HASH_GET, key, value=name.encode())


def hash_set(*fields: tuple[str, bytes], key: str = "h", **numbers: int) -> driver_pb2.FlatRequest:
    request = collections.HashSetRequest(
        fields=[collections.HashField(name=name, value=value) for name, value in fields]
    )
    return step(flat.HASH_SET, key, value=request.SerializeToString(), **numbers)


WHOLE_HASH = rpc(driver_pb2.HashGetRequest(key="h", for_copy=True))
HASHES = [
    hash_get("a"),
    hash_set(),
    *2 * [hash_set(("a", b"1"), ("\N{EURO SIGN}", b""), ("a", b"2"), ttl_ms=DAY_MS)],
    *map(hash_get, "ab\N{EURO SIGN}"),
    hash_set(("a", b"3"), ("b", b"4"), first=2 * DAY_MS, second=1, ttl_ms=3 * DAY_MS),
    WHOLE_HASH,
    hash_set(("b" * MAX_MEMBER_BYTES, b"5"), ttl_ms=4 * DAY_MS, third=1),
    WHOLE_HASH,
    *(
        each
        for key in "uvwxyz"
        for each in (hash_set(("a", b"1"), key=key), *[hash_get(name, key) for name in "ab"])
    ),
]
READS = [step(flat.GET), step(flat.GET_NEAREST)]
SUCCESSES = [
    *READS,
    step(flat.TOUCH, ttl_ms=DAY_MS),
    step(flat.DELETE),
    step(flat.SET, value=b"first", ttl_ms=DAY_MS, first=2 * DAY_MS),
    *READS,
    step(flat.GET_OR_LEASE),
    step(flat.SET_IF_ABSENT, value=b"second"),
    step(flat.TOUCH, ttl_ms=3 * DAY_MS),
    step(flat.TOUCH),
    step(flat.DELETE),
    step(flat.SET_IF_ABSENT, ttl_ms=DAY_MS, first=2 * DAY_MS),
    *READS,
    step(flat.SET, value=LARGE[1:]),
    *READS,
    step(flat.SET, "k" * MAX_KEY_BYTES, value=LARGE, ttl_ms=TOO_LONG_MS - 1),
    step(flat.INCREMENT, "n", first=1, third=1),
    step(flat.INCREMENT, "n", first=-5, second=2, ttl_ms=DAY_MS),
    step(flat.INCREMENT, "n", first=3, third=1),
    *2 * [step(flat.RATE_LIMIT, "r", first=1, second=3, third=2, ttl_ms=DAY_MS)],
    rpc(driver_pb2.SetRequest(key="k", value=b"tagged", tags=["t"], if_present=True)),
    rpc(driver_pb2.GetRequest(key="k")),
    rpc(pb.TouchRequest(key="k", ttl_seconds=DAY_MS / 1_000)),
    rpc(driver_pb2.DeleteRequest(key="k", if_version=1)),
    rpc(pb.IncrementRequest(key="n", delta=2)),
    rpc(pb.RateLimitRequest(key="other", limit=2, period_seconds=DAY_MS / 1_000)),
    rpc(driver_pb2.ReleaseLeaseRequest(key="k", lease_token=b"unknown")),
    rpc(driver_pb2.SetRequest(key="k", absent=True)),
    *READS,
    rpc(collections.ListPushRequest(key="list", elements=[b"a", b"b", b"c"])),
    rpc(driver_pb2.ListPopRequest(key="list")),
    rpc(driver_pb2.ListRangeRequest(key="list")),
    *HASHES,
]
IN_THE_FORM_OF_BATCHES = [
    *2 * [step(flat.GET_OR_LEASE)],
    step(flat.SET, value=LARGE),
    *READS,
    rpc(driver_pb2.GetRequest(key="k")),
    rpc(collections.ListPushRequest(key="list", elements=[b"a", LARGE])),
    rpc(driver_pb2.ListRangeRequest(key="list")),
    rpc(driver_pb2.ListPopRequest(key="list")),
    hash_set(("a", LARGE)),
    hash_get("a"),
]
ERRORS = [
    *(step(kind, key) for kind in range(flat.GET, flat.KEY_RPC) for key in ("", "\N{EURO SIGN}" * 1_025)),
    *(step(kind, ttl_ms=TOO_LONG_MS) for kind in (flat.SET, flat.SET_IF_ABSENT, flat.TOUCH, flat.INCREMENT)),
    *(step(kind, first=TOO_LONG_MS) for kind in (flat.SET, flat.SET_IF_ABSENT)),
    *(step(kind, value=bytes(MAX_VALUE_BYTES + 1)) for kind in (flat.SET, flat.SET_IF_ABSENT)),
    *(step(kind, deadline_ms=1) for kind in (flat.SET, flat.DELETE, flat.INCREMENT)),
    *(
        step(flat.RATE_LIMIT, first=limit, second=burst, third=cost, ttl_ms=period)
        for limit, burst, cost, period in [
            (0, 1, 1, 1),
            (1, 0, 0, 1),
            (1, 1, 2, 1),
            (1, 1, 1, 0),
            (1, 1, 1, TOO_LONG_MS),
        ]
    ),
    step(flat.INCREMENT, "n", first=2**63 - 1, second=1),
    step(flat.INCREMENT, "text", first=1),
    step(flat.RATE_LIMIT, "text", first=1, second=1, third=1, ttl_ms=1),
    rpc(driver_pb2.SetRequest(key="k", min_replicas=9)),
    rpc(driver_pb2.GetRequest(key="k", lease=driver_pb2.LeaseOptions(wait_ms=1))),
    rpc(collections.ListPushRequest(key="text", elements=[b"a"])),
    rpc(driver_pb2.ListRangeRequest(key="k", count=2**31)),
    *(hash_get("a", key) for key in ("", "text")),
    *(hash_set(("a", b""), key=key) for key in ("", "text")),
    *(hash_get("n" * size) for size in (0, MAX_MEMBER_BYTES + 1)),
    *(hash_set(("n" * size, b"")) for size in (0, MAX_MEMBER_BYTES + 1)),
    hash_set(*[("a", b"")] * (MAX_BATCH + 1)),
    hash_set(("a", b""), ttl_ms=TOO_LONG_MS),
    hash_set(("a", b""), first=TOO_LONG_MS),
    hash_set(("a", b""), third=1),
]


def comparable(message: Message) -> dict[str, Any]:
    """Returns the fields without what differs between nodes: versions, tokens, and times below an hour."""

    def plain(name: str, value: Any) -> Any:
        if isinstance(value, Message):
            return comparable(value)
        if name.startswith(("version", "ticket", "token", "ring_epoch", "clock_ms")):
            return bool(value)
        if name == "ttl_ms" and isinstance(value, int):
            return round(value / 3_600_000)
        return round(value / 3_600) if name.endswith("_seconds") else value

    fields = {
        field.name: [plain(field.name, each) for each in value]
        if field.is_repeated
        else plain(field.name, value)
        for field, value in message.ListFields()
    }
    return {name: value for name, value in fields.items() if value}


def outcome_of(response: driver_pb2.ExchangeResponse) -> object:
    """Returns the class of the error, or else the result."""
    if response.HasField("refused") or response.errors:
        return type(from_status(response.errors[0].status if response.errors else response.refused))
    return comparable(response)


async def compare(
    start_node: StartNode, steps: list[driver_pb2.FlatRequest], *, is_canonical: bool
) -> list[driver_pb2.ExchangeResponse]:
    """Sends the steps to one node, and their batches to another. Returns the responses of the first."""

    async def ask(call: Any, request: driver_pb2.ExchangeRequest) -> driver_pb2.ExchangeResponse:
        await call.write(request)
        response: driver_pb2.ExchangeResponse = await call.read()
        return response

    flats, batches = calls = [
        cache_stub(await start_node(max_value_bytes=MAX_VALUE_BYTES)).Exchange() for _ in range(2)
    ]
    for call in calls:
        await ask(call, as_batch(step(flat.SET, "text", value=b"text")))
    responses = []
    for number, each in enumerate(steps, 1):
        request = driver_pb2.FlatRequest(batch_id=number, request_id=number, timeout_ms=10_000)
        request.MergeFrom(each)
        if is_canonical:
            request = driver_pb2.ExchangeRequest.FromString(flat.request_from_proto(request).serialize()).flat
        response = await ask(flats, driver_pb2.ExchangeRequest(flat=request))
        responses.append(response)
        if response.HasField("flat"):
            response = as_batch_response(request, response.flat)
        expected = await ask(batches, as_batch(request))
        if request.kind == flat.HASH_GET and responses[-1].HasField("flat"):
            found = expected.operations.results[0].collection.hash_get
            found.size = found.version = 0  # The flat response has only the value.
        assert outcome_of(response) == outcome_of(expected), number
        lookup = as_batch(rpc(driver_pb2.GetRequest(key=request.key)))
        assert outcome_of(await ask(flats, lookup)) == outcome_of(await ask(batches, lookup)), number
    for call in calls:
        call.cancel()
    return responses


each_encoding = pytest.mark.parametrize("is_canonical", [True, False], ids=["all fields", "without zeros"])


@pytest.mark.slow
@each_encoding
async def test_a_success_is_a_flat_response(start_node: StartNode, is_canonical: bool) -> None:
    assert {each.kind for each in SUCCESSES} == set(driver_pb2.FlatKind.values()[1:])
    responses = await compare(start_node, SUCCESSES, is_canonical=is_canonical)
    assert all(response.HasField("flat") for response in responses)


@pytest.mark.slow
async def test_forwarded_and_strict_keys_give_the_same_results(stack: AsyncExitStack) -> None:
    async def start_cluster(**settings: Any) -> grpc.aio.Channel:
        namespaces = {"strict": {"consistency": "strict"}}
        cluster = await stack.enter_async_context(LocalCluster(3, namespaces=namespaces, **settings))
        channel = await channel_to(stack, cluster.servers["n1"])
        for key in keys:
            while isinstance(outcome_of(*await exchange(channel, as_batch(step(flat.GET, key)))), type):
                await asyncio.sleep(0.01)  # Strict keys are served once the nodes have agreed on a term.
        channels.append(channel)
        return channel

    channels: list[grpc.aio.Channel] = []
    keys = [f"strict:{number}" for number in range(6)]
    kinds = (flat.SET, flat.GET, flat.INCREMENT, flat.DELETE)
    strict = [step(kind, key, value=b"1") for key in keys for kind in kinds]
    responses = await compare(start_cluster, [*SUCCESSES, *strict], is_canonical=True)
    assert all(response.HasField("flat") for response in responses)
    for kind in (flat.INCREMENT, flat.SET):  # The write fails, because it has the id of the increment.
        request = step(kind, keys[0], request_id=10_000, timeout_ms=10_000)
        [response] = await exchange(channels[0], driver_pb2.ExchangeRequest(flat=request))
    assert (outcome_of(response), response.set.versions[:]) == (InvalidArgument, [0])


async def test_leases_and_large_results_have_the_form_of_batches(start_node: StartNode) -> None:
    responses = await compare(start_node, IN_THE_FORM_OF_BATCHES, is_canonical=True)
    forms = [response.WhichOneof("batch") for response in responses]
    assert forms[:5] == ["get", "get", "flat", "get", "get"]
    assert forms[5:] == ["operations", "flat", "operations", "operations", "flat", "operations"]


@pytest.mark.parametrize("added", [1, 200])
@pytest.mark.parametrize("is_flat_first", [True, False])
async def test_both_attempts_of_a_hash_set_have_one_result(
    start_node: StartNode, added: int, is_flat_first: bool
) -> None:
    write = hash_set(*[(str(name), b"") for name in range(added)], request_id=7, timeout_ms=10_000)
    attempts, channel = [driver_pb2.ExchangeRequest(flat=write), as_batch(write)], await start_node()
    for attempt in attempts if is_flat_first else attempts[::-1]:
        [response] = await exchange(channel, attempt)
        if response.HasField("flat"):
            response = as_batch_response(write, response.flat)
        assert response.operations.results[0].collection.hash_set.added == added


@each_encoding
async def test_errors_are_those_of_batches(start_node: StartNode, is_canonical: bool) -> None:
    responses = await compare(start_node, ERRORS, is_canonical=is_canonical)
    assert all(isinstance(outcome_of(response), type) for response in responses)


async def test_what_no_batch_can_express_is_refused(start_node: StartNode) -> None:
    get = rpc(driver_pb2.GetRequest(key="k"))
    invalid = [
        ("kind", step(0)),
        ("kind", step(99)),
        ("stale_ms", step(flat.SET, first=-1)),
        ("ttl_ms", step(flat.TOUCH, ttl_ms=2**64 - 1)),
        ("if_present", step(flat.INCREMENT, third=2)),
        ("limit", step(flat.RATE_LIMIT, first=2**32, second=1, ttl_ms=1)),
        ("burst", step(flat.RATE_LIMIT, first=1, second=2**32, ttl_ms=1)),
        ("cost", step(flat.RATE_LIMIT, first=1, second=1, third=-1, ttl_ms=1)),
        ("first", step(flat.KEY_RPC, first=driver_pb2.KeyOperation.RENEW_FIELD_NUMBER)),
        ("first", step(flat.COLLECTION_RPC, first=-1)),
        ("request", step(flat.KEY_RPC, first=get.first, value=b"\xff")),
        ("key", step(flat.KEY_RPC, "another", first=get.first, value=get.value)),
        ("value", rpc(collections.ListPushRequest(key="k", elements=[bytes(CHECKED_BYTES)]))),
        ("names", step(flat.HASH_GET, value=b"\xff")),
        ("fields", step(flat.HASH_SET, value=flat.write_fields([(b"\xff", b"")]))),
        ("value", step(flat.HASH_SET, value=collections.HashSetRequest(key="other").SerializeToString())),
        ("value", hash_set(("a", bytes(CHECKED_BYTES)))),
        ("field_ttl_ms", hash_set(first=-1)),
        ("if_absent", hash_set(second=2)),
        ("renews", hash_set(third=-1)),
    ]
    responses = await exchange(
        await start_node(), *(driver_pb2.ExchangeRequest(flat=each) for _, each in invalid)
    )
    errors = [from_status(response.refused) for response in responses]
    assert {type(error) for error in errors} == {InvalidArgument}
    assert [error.metadata["field"] for error in errors] == [field for field, _ in invalid]


@pytest.mark.parametrize("kind", [flat.SET, flat.INCREMENT])
async def test_a_first_attempt_that_arrives_after_its_retry_changes_nothing(
    start_node: StartNode, kind: int
) -> None:
    first = step(kind, value=b"1", first=1, batch_id=3, request_id=7, timeout_ms=10_000)
    retry, later = as_batch(first), as_batch(step(flat.SET, value=b"100", batch_id=2))
    retry.batch_id, retry.attempt.retry_window_seconds = 1, 0.001
    read = as_batch(step(flat.GET, batch_id=4))
    channel = await start_node()
    for request in (retry, later, driver_pb2.ExchangeRequest(flat=first), read):
        [response] = await exchange(channel, request)
    assert response.get.values == [b"100"]


async def test_a_miss_with_a_lease_is_flat_for_a_client_that_asks(start_node: StartNode) -> None:
    channel = await start_node()
    request = driver_pb2.ExchangeRequest(flat=step(flat.GET_OR_LEASE, "k", first=1))
    [loader], [waiter] = await exchange(channel, request), await exchange(channel, request)
    assert (loader.flat.outcome, loader.flat.first) == (pb.GET_OUTCOME_MISS, 10_000)
    assert loader.flat.version == waiter.get.tickets[0].ticket
    stored = await DriverServiceStub(channel).Set(
        driver_pb2.SetRequest(key="k", lease_token=loader.flat.value)
    )
    assert stored.outcome == pb.SET_OUTCOME_STORED


async def test_a_flat_rpc_takes_a_permit_in_its_clients_name_as_a_batch_does():
    async with (
        LocalCluster(1, max_concurrent_loads=4) as cluster,
        grpc.aio.insecure_channel(cluster.addresses[0]) as channel,
    ):
        alone, batched = (rpc(driver_pb2.GetRequest(key=key, lease={})) for key in "ab")
        await exchange(channel, driver_pb2.ExchangeRequest(flat=alone), as_batch(batched))
        first, second = permits_of(cluster.servers["n1"], "a")
        assert first.client == second.client != 0
