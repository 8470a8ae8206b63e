"""Which calls are kept as slow, and what nodes say that these have waited for."""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

import grpc
import pytest

from cacheservice.client import Client
from cacheservice.driver.v1 import driver_pb2
from cacheservice.key_filters import with_shapes
from cacheservice.peer.v1 import peer_pb2
from cacheservice.ring import Ring, RingMember
from cacheservice.rpc.server import PendingResponse
from cacheservice.server.app import NodeServer
from cacheservice.server.control.peer_exchange import PeerExchange
from cacheservice.server.telemetry.slow_calls import (
    MAX_KEPT,
    MINUTES,
    SlowCalls,
    describe_batch,
    describe_peer_request,
    first_key,
)
from cacheservice.telemetry.latency import LOAD, OWNERS, REPLICAS, CallWaits
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.admin_pb2 import SlowCall, StatsRequest
from cacheservice.v1.admin_pb2_grpc import AdminServiceStub
from cacheservice.v1.collections_pb2 import SetAddRequest
from tests.stubs import cache_stub, collection_stub
from tests.unit.rpc.handlers import builtin_of
from tests.unit.server.serving import address_of, settled, started
from tests.waiting import until

LATE = 0.2
"""Seconds by which what is slow in these tests is late."""
AT_LEAST = 0.9 * LATE
"""What a node must have measured of it, in spite of timers that are a bit early."""
RING = Ring([RingMember("n1"), RingMember("n2")])
OWN, OTHERS = (
    next(key for key in (f"user:{number}" for number in range(100)) if RING.owners(key, 1) == (node_id,))
    for node_id in ("n1", "n2")
)
"""Keys of the node that is asked, and of the other one."""


class Kept:
    """Slow calls at a time that only moves when it is told to."""

    def __init__(self) -> None:
        self.now = 1_000.0
        self.calls = SlowCalls(lambda: self.now)

    def add(self, seconds: float, reason: int = REPLICAS, key: str = "user:1", caller: str = "shop") -> None:
        waits = CallWaits(lambda: self.now)
        waits.begin(reason)
        self.now += seconds
        self.calls.add(lambda _: ("Method", key, caller), None, waits, 0, seconds)

    def seconds(self) -> list[float]:
        return [round(call.seconds, 3) for call in self.calls.slowest()]


def test_the_slowest_are_kept_for_each_reason() -> None:
    kept = Kept()
    for number in range(1, 50):
        kept.add(number / 100)
        kept.add(number / 10, LOAD)
    kept.add(0.05, OWNERS)
    loads, replicas = [4.9, 4.8, 4.7, 4.6, 4.5], [0.49, 0.48, 0.47, 0.46, 0.45]
    assert kept.seconds() == [*loads, *replicas, 0.05]


def test_long_steps_and_calls_do_not_displace_each_other() -> None:
    kept = Kept()
    for ms in range(1, 10):
        kept.add(1)
        kept.calls.add_step("expiry", ms * 1_000_000)
    assert kept.seconds() == [*[1] * MAX_KEPT, 0.009, 0.008, 0.007, 0.006, 0.005]
    assert sum(kept.calls.counts) == 9


def test_later_ones_are_known_when_those_that_were_slower_are_forgotten() -> None:
    kept = Kept()
    for _ in range(MAX_KEPT):
        kept.add(1)
    kept.now += 60
    kept.add(0.1)
    assert kept.seconds() == [1] * MAX_KEPT
    kept.now += (MINUTES - 1) * 60
    assert kept.seconds() == [0.1]
    kept.now += 60
    assert kept.seconds() == []


def test_a_slow_call_records_only_the_namespace_of_its_key() -> None:
    kept = Kept()
    for key in ("secret", "user:secret", f"{'secret' * 20}:1"):
        kept.add(1, key=key, caller="secret" * 20)
    assert sorted(call.namespace for call in kept.calls.slowest()) == ["", "*", "user"]
    assert "secret" not in str(kept.calls.slowest())


@pytest.mark.parametrize(
    "request_",
    [
        driver_pb2.GetRequest(key="a:1"),
        driver_pb2.BatchGetRequest(keys=["a:1", "b:1"]),
        driver_pb2.BatchSetRequest(
            requests=[driver_pb2.SetRequest(key="a:1"), driver_pb2.SetRequest(key="b:1")]
        ),
        pb.BatchDeleteRequest(keys=["a:1"]),
        driver_pb2.RenewLeasesRequest(leases=[driver_pb2.HeldLease(key="a:1")]),
        pb.InvalidatePrefixRequest(prefix="a:1"),
        pb.InvalidatePrefixRequest(prefix=with_shapes("a:1", [])),
        pb.ScanRequest(prefix="a:1"),
    ],
)
def test_a_key_is_found_in_all_requests_that_have_one(request_: Any) -> None:
    assert first_key(request_) == "a:1"
    assert first_key(type(request_)()) == ""


def test_requests_of_streams_are_described_with_what_they_ask_for() -> None:
    batch = driver_pb2.ExchangeRequest(set=driver_pb2.SetColumns(keys=["a:1", "b:1"]))
    assert describe_batch("shop", batch) == (
        "cacheservice.driver.v1.DriverService/Exchange set",
        "a:1",
        "shop",
    )
    assert describe_batch("", driver_pb2.ExchangeRequest())[1] == ""
    touch = driver_pb2.KeyOperation(touch=pb.TouchRequest(key="a:1"))
    single = driver_pb2.ExchangeRequest(operations=driver_pb2.KeyOperations(operations=[touch]))
    assert describe_batch("", single)[:2] == (
        "cacheservice.driver.v1.DriverService/Exchange operations",
        "a:1",
    )
    for nothing in (
        driver_pb2.KeyOperations(),
        driver_pb2.KeyOperations(operations=[driver_pb2.KeyOperation()]),
    ):
        assert describe_batch("", driver_pb2.ExchangeRequest(operations=nothing))[1] == ""
    request = peer_pb2.PeerServiceExchangeRequest
    header = peer_pb2.PeerHeader(caller="shop")
    operation = peer_pb2.Operation(get=driver_pb2.GetRequest(key="a:1"))
    for asked, kind in (
        (request(header=header, owned=peer_pb2.OwnedRequest(batch=batch)), "owned"),
        (request(header=header, forward=peer_pb2.ForwardRequest(operations=[operation])), "forward"),
    ):
        method = f"cacheservice.peer.v1.PeerService/Exchange {kind}"
        assert describe_peer_request(asked) == (method, "a:1", "shop")
    for forward in (peer_pb2.ForwardRequest(), peer_pb2.ForwardRequest(operations=[peer_pb2.Operation()])):
        assert describe_peer_request(request(forward=forward))[1] == ""
    assert describe_peer_request(request())[1] == ""


async def two_nodes(stack: AsyncExitStack) -> tuple[NodeServer, Any]:
    """The first one of two nodes, and a channel to it."""
    first = await started(stack, node_id="n1")
    await settled(first, await started(stack, node_id="n2", seeds=(address_of(first),)))
    options = (("grpc.primary_user_agent", "shop/1.0"),)
    channel = grpc.aio.insecure_channel(address_of(first), options=options)
    return first, await stack.enter_async_context(channel)


@pytest.fixture
def slow(monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    """Lets nodes answer each other's requests of one kind late."""

    def of_kind(kind: str) -> None:
        begin: Any = PeerExchange.begin

        def late(self: PeerExchange, request: Any, *more: Any) -> Any:
            if not describe_peer_request(request)[0].endswith(f" {kind}"):
                return begin(self, request, *more)
            return PendingResponse(
                asyncio.create_task(asyncio.sleep(LATE)), partial(begin, self, request, *more)
            )

        monkeypatch.setattr(PeerExchange, "begin", late)

    return of_kind


async def told(
    channel: grpc.aio.Channel, method: str, service: str = "driver.v1.DriverService"
) -> list[SlowCall]:
    """What the node says of slow calls of that method by the shop. Any other call may be late, too."""
    stats = await AdminServiceStub(channel).Stats(StatsRequest())
    ours = (f"cacheservice.{service}/{method}", "user", "shop")
    calls = [call for call in stats.slow_calls if (call.method, call.namespace, call.caller) == ours]
    for call in calls:
        assert call.seconds == pytest.approx(sum(part.seconds for part in call.spent))
    return calls


def spent(calls: list[SlowCall], reason: str) -> float:
    """The most that one of these calls has spent on that, in seconds."""
    return max((part.seconds for call in calls for part in call.spent if part.reason == reason), default=0)


@pytest.mark.slow
async def test_a_write_waits_for_a_slow_replica(stack: AsyncExitStack, slow: Callable[[str], None]) -> None:
    slow("replicate")
    _, channel = await two_nodes(stack)
    cache = cache_stub(channel)
    await cache.Set(driver_pb2.SetRequest(key=OWN, value=b"v"))
    assert spent(await told(channel, "Set"), "replicas") >= AT_LEAST
    call = cache.Exchange()
    await call.write(
        driver_pb2.ExchangeRequest(batch_id=1, set=driver_pb2.SetColumns(keys=[OWN], values=[b"v"]))
    )
    await call.read()
    assert spent(await told(channel, "Exchange set"), "replicas") >= AT_LEAST


@pytest.mark.parametrize(("kind", "method"), [("forward", "Get"), ("owned", "Exchange get")])
async def test_a_forwarded_read_waits_for_the_owner(
    stack: AsyncExitStack, slow: Callable[[str], None], kind: str, method: str
) -> None:
    slow(kind)
    _, channel = await two_nodes(stack)
    cache = cache_stub(channel)
    if method == "Get":
        await cache.Get(
            driver_pb2.GetRequest(key=OTHERS, in_loader=True)
        )  # `slow` does not delay flat messages.
    else:
        call = cache.Exchange()
        await call.write(driver_pb2.ExchangeRequest(batch_id=1, get=driver_pb2.GetColumns(keys=[OTHERS])))
        await call.read()
    assert spent(await told(channel, method), "owners") >= AT_LEAST


async def test_slow_calls_keep_their_own_trace_ids(
    stack: AsyncExitStack, slow: Callable[[str], None]
) -> None:
    slow("forward")
    _, channel = await two_nodes(stack)
    traces, request = ["a" * 32, "", "b" * 32], driver_pb2.GetRequest(key=OTHERS, in_loader=True)
    headers = [(("traceparent", f"00-{trace}-{7:016}-00"),) if trace else () for trace in traces]
    await asyncio.gather(*[cache_stub(channel).Get(request, metadata=each) for each in headers])
    assert sorted(call.trace_id for call in await told(channel, "Get")) == sorted(traces)


async def test_a_batch_waits_until_those_before_it_are_answered(
    stack: AsyncExitStack, slow: Callable[[str], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    at_work = MAX_KEPT - 1  # So the last batch is kept, even if all others were slower.
    monkeypatch.setattr("cacheservice.rpc.builtin.pipelines.MAX_IN_FLIGHT", at_work)
    slow("owned")
    _, channel = await two_nodes(stack)
    cache = cache_stub(channel)
    call = cache.Exchange()
    last = driver_pb2.ExchangeRequest(batch_id=at_work, delete=driver_pb2.DeleteColumns(keys=[OWN]))
    first, *others = (
        driver_pb2.ExchangeRequest(batch_id=number, get=driver_pb2.GetColumns(keys=[OTHERS]))
        for number in range(at_work)
    )
    first.more.extend([*others, last])
    await call.write(first)
    while (await call.read()).batch_id != at_work:
        pass
    assert spent(await told(channel, "Exchange delete"), "queue") >= AT_LEAST


async def test_a_call_for_a_collection_has_its_reason(
    stack: AsyncExitStack, slow: Callable[[str], None]
) -> None:
    slow("replicate")
    node, channel = await two_nodes(stack)
    collections = collection_stub(channel)
    await collections.SetAdd(SetAddRequest(key=OWN, members=["a"]))
    assert spent(await told(channel, "SetAdd", "v1.CollectionService"), "replicas") > 0
    assert any(node._telemetry.slow_calls.counts)


async def test_a_unary_call_waits_for_its_turn(
    stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.server.app.START_SECONDS", 600.0)
    node, channel = await two_nodes(stack)
    cache = cache_stub(channel)
    node._server.hold(600)
    call = cache.Get(driver_pb2.GetRequest(key=OWN))
    await until(lambda: builtin_of(node)._methods._queue._queues)
    await asyncio.sleep(LATE)
    node._server.release()
    await call
    assert spent(await told(channel, "Get"), "queue") >= AT_LEAST


@pytest.mark.slow
async def test_a_reader_waits_for_what_another_one_loads(stack: AsyncExitStack) -> None:
    node, channel = await two_nodes(stack)

    async def load(_: str) -> bytes:
        await until(lambda: node._node.waiting.callers)
        await asyncio.sleep(LATE)
        return b"v"

    for method in ("Get", "Exchange get"):
        cache = cache_stub(channel)
        await cache.Delete(driver_pb2.DeleteRequest(key=OWN))
        lease = driver_pb2.LeaseOptions(wait_ms=20_000)
        async with Client(address_of(node), timeout=20) as client:
            loading = asyncio.create_task(client.get_or_load(OWN, load))
            await until(lambda: node._node.shard.loading.figures().held)
            if method == "Get":
                await cache.Get(driver_pb2.GetRequest(key=OWN, lease=lease))
            else:
                call = cache.Exchange()
                columns = driver_pb2.GetColumns(keys=[OWN], lease=lease)
                await call.write(driver_pb2.ExchangeRequest(batch_id=1, timeout_ms=20_000, get=columns))
                await call.read()
            await loading
        assert spent(await told(channel, method), "load") >= AT_LEAST
