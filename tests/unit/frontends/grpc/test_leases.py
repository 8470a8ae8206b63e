"""Leases over real connections, to the owner itself and through a node that is none."""

import asyncio
import re
from contextlib import AsyncExitStack
from typing import Any

import grpc
import pytest

from cacheservice.clock import ManualClock
from cacheservice.driver.v1 import driver_pb2
from cacheservice.driver.v1.driver_pb2 import SetMembersRequest
from cacheservice.errors import CacheServiceError, InvalidArgument
from cacheservice.explain.key import describe_key
from cacheservice.explain.namespaces import CAUSES
from cacheservice.node.loading import lease_waits
from cacheservice.ring import Ring, RingMember
from cacheservice.server.config import NamespaceSettings
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1 import explain_pb2
from cacheservice.v1.admin_pb2 import StatsRequest
from cacheservice.v1.admin_pb2_grpc import AdminServiceStub
from cacheservice.v1.collections_pb2 import SetAddRequest
from tests.grpcio import from_rpc_error
from tests.stubs import cache_stub, collection_stub
from tests.unit.frontends.grpc.exchanges import exchange
from tests.unit.server.conftest import StartNode
from tests.unit.server.internals import set_lease_clock
from tests.unit.server.serving import channel_to, two_settled

pytestmark = pytest.mark.usefixtures("transport")

RING = Ring([RingMember("n1"), RingMember("n2")])
KEY = next(key for key in map(str, range(1_000)) if RING.owners(key, 1) == ("n1",))
OTHER = next(key for key in map(str, range(1_000)) if RING.owners(key, 1) == ("n2",))
WAIT = driver_pb2.LeaseOptions(wait_ms=20_000)


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


async def two_nodes(
    stack: AsyncExitStack, clock: ManualClock, **settings: Any
) -> dict[str, grpc.aio.Channel]:
    """Two nodes which keep one copy of each entry. Leases and the pauses between loads go by `clock`."""
    first, second = await two_settled(stack, replication_factor=1, retry_seconds=60, **settings)
    for server in (first, second):
        set_lease_clock(server, clock)
    return {"n1": await channel_to(stack, first), "n2": await channel_to(stack, second)}


@pytest.fixture(params=["n1", "n2"], ids=["by the owner", "forwarded"])
async def channel(
    stack: AsyncExitStack, clock: ManualClock, request: pytest.FixtureRequest
) -> grpc.aio.Channel:
    """To the node of that name, of two."""
    return (await two_nodes(stack, clock))[request.param]


@pytest.fixture
def cache(channel: grpc.aio.Channel) -> Any:
    return cache_stub(channel)


async def refusal(call: Any) -> CacheServiceError:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return from_rpc_error(caught.value)


async def leased(
    cache: Any, key: str = KEY, wait: driver_pb2.LeaseOptions | None = None
) -> driver_pb2.GetResponse:
    response: driver_pb2.GetResponse = await cache.Get(
        driver_pb2.GetRequest(key=key, lease=wait or driver_pb2.LeaseOptions())
    )
    return response


async def test_one_caller_loads_and_all_waiters_get_the_value(cache: Any) -> None:
    first = await leased(cache)
    assert (first.outcome, first.lease_ms, first.served_by) == (pb.GET_OUTCOME_MISS, 10_000, "n1")
    assert len(first.lease_token) == 16
    at_once = await leased(cache)
    assert (at_once.outcome, at_once.lease_token) == (pb.GET_OUTCOME_MISS, b"")
    waiting = [asyncio.create_task(leased(cache, wait=WAIT)) for _ in range(50)]
    # By the leases' clock the load would have taken years, and be due for an early refresh.
    fill = driver_pb2.SetRequest(key=KEY, value=b"v", lease_token=first.lease_token, load_seconds=0.001)
    assert (await cache.Set(fill)).outcome == pb.SET_OUTCOME_STORED
    found = await asyncio.gather(*waiting)
    assert {(read.outcome, read.value, read.lease_token) for read in found} == {
        (pb.GET_OUTCOME_HIT, b"v", b"")
    }


async def test_stats_tell_of_loads(start_node: StartNode) -> None:
    channel = await start_node(retry_seconds=60)
    cache = cache_stub(channel)
    for key in ("filled", "void", "failed"):
        token = (await leased(cache, key)).lease_token
        if key == "failed":
            await cache.ReleaseLease(driver_pb2.ReleaseLeaseRequest(key=key, lease_token=token, error="down"))
            continue
        if key == "void":
            await cache.Delete(driver_pb2.DeleteRequest(key=key))
        await cache.Set(driver_pb2.SetRequest(key=key, value=b"v", lease_token=token))
    await leased(cache, "held")
    waiting = asyncio.create_task(leased(cache, "held", WAIT))
    admin = AdminServiceStub(channel)
    async with asyncio.timeout(10):
        while not (stats := await admin.Stats(StatsRequest())).waiting:
            await asyncio.sleep(0.01)
    told = (stats.leases_granted, stats.early_refreshes, stats.fills_refused, stats.loads_failed)
    assert told == (4, 0, 1, 1)
    assert stats.waiting == 1
    await cache.Set(driver_pb2.SetRequest(key="held", value=b"v"))
    assert (await waiting).value == b"v"


@pytest.mark.parametrize("name", ["n1", "n2"], ids=["by the owner", "forwarded"])
async def test_a_waiter_without_a_turn_to_load_is_answered_before_its_deadline(
    stack: AsyncExitStack, clock: ManualClock, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # This is all the time that the owner has for the last read of a wait.
    monkeypatch.setattr("cacheservice.node.loading.lease_waits.MARGIN_MS", 20_000)
    nodes = await two_nodes(stack, clock, max_loads_per_second=4)
    cache = cache_stub(nodes[name])
    assert (await leased(cache)).lease_token
    more = [f"{{{KEY}}}{number}" for number in range(3)]
    first = asyncio.create_task(leased(cache, more[0], WAIT))
    async with asyncio.timeout(20):
        while not (await AdminServiceStub(nodes["n1"]).Stats(StatsRequest())).loads_delayed:
            await asyncio.sleep(0.01)
    clock.advance(1_000)
    assert (await first).lease_token
    told = await leased(cache, more[1], driver_pb2.LeaseOptions(wait_ms=1))
    assert (told.outcome, told.lease_token, told.load_failure.may_wait) == (pb.GET_OUTCOME_MISS, b"", True)
    copied = await leased(cache, more[2], driver_pb2.LeaseOptions(spares_origin=True))
    assert copied.lease_token
    assert (await AdminServiceStub(nodes["n1"]).Stats(StatsRequest())).loads_delayed == 2


async def test_a_refused_fill_says_why(cache: Any) -> None:
    token = (await leased(cache)).lease_token
    await cache.Delete(driver_pb2.DeleteRequest(key=KEY))
    void = await cache.Set(driver_pb2.SetRequest(key=KEY, value=b"v", lease_token=token))
    assert (void.outcome, void.reason) == (pb.SET_OUTCOME_NOT_STORED, driver_pb2.NOT_STORED_REASON_LEASE_VOID)
    unknown = await cache.Set(driver_pb2.SetRequest(key=KEY, value=b"v", lease_token=b"?"))
    assert unknown.reason == driver_pb2.NOT_STORED_REASON_LEASE_UNKNOWN
    condition = await cache.Set(driver_pb2.SetRequest(key=KEY, value=b"v", if_present=True))
    assert condition.reason == driver_pb2.NOT_STORED_REASON_CONDITION


async def test_waiters_are_told_of_a_second_slow_failure(cache: Any, clock: ManualClock) -> None:
    token = (await leased(cache)).lease_token
    waiting = asyncio.create_task(leased(cache, wait=WAIT))
    clock.advance(500)
    release = driver_pb2.ReleaseLeaseRequest(
        key=KEY, lease_token=token, error="down", tags=["t"], error_kind=pb.ERROR_KIND_OUTAGE
    )
    assert (await cache.ReleaseLease(release)).outcome == pb.RELEASE_LEASE_OUTCOME_RELEASED
    assert (await cache.ReleaseLease(release)).outcome == pb.RELEASE_LEASE_OUTCOME_UNKNOWN
    release.lease_token, release.error = (await waiting).lease_token, "still down"
    waiting = asyncio.create_task(leased(cache, wait=WAIT))
    clock.advance(500)
    await cache.ReleaseLease(release)
    assert (await waiting).load_failure == driver_pb2.LoadFailure(error="still down", retry_after_ms=60_000)
    await cache.InvalidateTag(pb.InvalidateTagRequest(tag="t"))
    assert (await leased(cache)).lease_token


async def test_tickets_bring_what_a_load_has_decided(channel: grpc.aio.Channel, cache: Any) -> None:
    keys = [f"{{{KEY}}}{number}" for number in range(5)]
    get = driver_pb2.GetColumns(keys=keys, lease=driver_pb2.LeaseOptions())
    [first] = await exchange(channel, driver_pb2.ExchangeRequest(batch_id=1, get=get))
    tokens = []
    for key in keys:
        await cache.Delete(driver_pb2.DeleteRequest(key=key))
        tokens.append((await leased(cache, key)).lease_token)
        await cache.Delete(driver_pb2.DeleteRequest(key=key))
    tickets = [each.ticket for each in first.get.tickets]
    waiting = cache.BatchGet(driver_pb2.BatchGetRequest(keys=keys, lease=WAIT, tickets=tickets))
    await cache.Set(driver_pb2.SetRequest(key=keys[0], value=b"v", lease_token=tokens[0]))
    await cache.Set(driver_pb2.SetRequest(key=keys[1], absent=True, lease_token=tokens[1]))
    await cache.ReleaseLease(
        driver_pb2.ReleaseLeaseRequest(key=keys[2], lease_token=tokens[2], not_cacheable="no")
    )
    await cache.ReleaseLease(driver_pb2.ReleaseLeaseRequest(key=keys[3], lease_token=tokens[3], error="404"))
    fill = SetAddRequest(key=keys[4], members=["m"])
    fill.options.lease_token = tokens[4]
    await collection_stub(channel).SetAdd(fill)
    found = [result.response for result in (await waiting).results]
    assert [(read.outcome, read.awaited_load) for read in found] == [
        (pb.GET_OUTCOME_HIT, driver_pb2.AWAITED_LOAD_VALUE),
        (pb.GET_OUTCOME_ABSENT, driver_pb2.AWAITED_LOAD_VALUE),
        (pb.GET_OUTCOME_MISS, driver_pb2.AWAITED_LOAD_NOT_CACHEABLE),
        (pb.GET_OUTCOME_MISS, driver_pb2.AWAITED_LOAD_FAILED),
        (pb.GET_OUTCOME_MISS, driver_pb2.AWAITED_LOAD_COLLECTION),
    ]
    assert found[0].value == b"v"
    assert driver_pb2.KeyOperation.FromString(found[4].value).collection.set_add.members == ["m"]


async def test_only_a_lease_that_is_not_exclusive_gets_a_rival(cache: Any, clock: ManualClock) -> None:
    options = [
        driver_pb2.LeaseOptions(),
        driver_pb2.LeaseOptions(exclusive=True),
        driver_pb2.LeaseOptions(spares_origin=True),
    ]
    for number, each in enumerate(options):
        key = f"{{{KEY}}}{number}"
        held = driver_pb2.HeldLease(key=key, lease_token=(await leased(cache, key, each)).lease_token)
        clock.advance(10_000)
        await cache.RenewLeases(driver_pb2.RenewLeasesRequest(leases=[held]))
        assert bool((await leased(cache, key)).lease_token) == (number == 0)


async def test_a_loader_misses_what_a_gradual_flush_will_remove(
    channel: grpc.aio.Channel, cache: Any
) -> None:
    collections = collection_stub(channel)
    one, batched, column, new, members = (f"{{{KEY}}}{number}" for number in range(5))
    for key in (one, batched, column):
        await cache.Set(driver_pb2.SetRequest(key=key, value=b"old"))
    await collections.SetAdd(SetAddRequest(key=members, members=["old"]))
    await cache.InvalidatePrefix(pb.InvalidatePrefixRequest(prefix="{", over_seconds=3_600))
    await cache.Set(driver_pb2.SetRequest(key=new, value=b"new"))
    for in_loader, old in ((False, b"old"), (True, b"")):
        assert (await cache.Get(driver_pb2.GetRequest(key=one, in_loader=in_loader))).value == old
        batch = await cache.BatchGet(driver_pb2.BatchGetRequest(keys=[batched, new], in_loader=in_loader))
        assert [result.response.value for result in batch.results] == [old, b"new"]
        get = driver_pb2.GetColumns(keys=[column, new], in_loader=in_loader)
        [columns] = await exchange(channel, driver_pb2.ExchangeRequest(batch_id=1, get=get))
        assert columns.get.values == [old, b"new"]
        found = await collections.SetMembers(SetMembersRequest(key=members, in_loader=in_loader))
        assert "".join(found.members).encode() == old


async def test_the_why_call_reports_loads_and_a_clients_own_deletions(cache: Any, clock: ManualClock) -> None:
    async def state() -> str:
        text = describe_key(await cache.Explain(explain_pb2.ExplainRequest(key=KEY)))["state"]
        return re.sub(r"-?\d[\d.]*[smhd]\w*( \d+[smh])*", "T", text)

    token = (await leased(cache)).lease_token
    assert await state() == "missing; a load is in progress, for T so far"
    clock.advance(10_000)
    assert await state() == "missing; the last load's lease has expired without a value"
    await cache.ReleaseLease(
        driver_pb2.ReleaseLeaseRequest(key=KEY, lease_token=token, not_cacheable="cache_if")
    )
    assert await state() == "missing; the last load was not stored, T ago (cache_if)"
    for told in (
        "the last load failed,",
        "loads are paused for another T; 2 loads in a row failed, the last",
    ):
        token = (await leased(cache)).lease_token
        clock.advance(500)
        await cache.ReleaseLease(driver_pb2.ReleaseLeaseRequest(key=KEY, lease_token=token, error="is\ndown"))
        assert await state() == f"missing; {told} T ago ('is\\ndown')"
    for cause in driver_pb2.DeleteCause.values()[1:]:
        await cache.Set(driver_pb2.SetRequest(key=KEY))
        assert await state() == "cached value"
        await cache.Delete(driver_pb2.DeleteRequest(key=KEY, cause=cause))
        name = driver_pb2.DeleteCause.Name(cause).removeprefix("DELETE_CAUSE_").lower()
        assert await state() == f"missing; {CAUSES[name]}, T ago"


async def next_token(cache: Any) -> bytes:
    async with asyncio.timeout(10):
        while not (token := (await leased(cache)).lease_token):
            await asyncio.sleep(0.01)
    return token


async def test_an_entry_that_outlived_its_time_is_there_for_errors(cache: Any) -> None:
    await cache.Set(
        driver_pb2.SetRequest(key=KEY, value=b"old", ttl_seconds=0.001, stale_if_error_seconds=600)
    )
    token = await next_token(cache)
    released = await cache.ReleaseLease(
        driver_pb2.ReleaseLeaseRequest(
            key=KEY, lease_token=token, error="down", error_kind=pb.ERROR_KIND_OUTAGE
        )
    )
    assert (released.fallback.outcome, released.fallback.value) == (pb.GET_OUTCOME_STALE, b"old")
    told = await leased(cache)
    assert (told.outcome, told.value, told.load_failure.error) == (pb.GET_OUTCOME_STALE, b"old", "down")


async def test_a_failure_without_a_kind_gets_no_old_value(cache: Any) -> None:
    await cache.Set(
        driver_pb2.SetRequest(key=KEY, value=b"old", ttl_seconds=0.001, stale_if_error_seconds=600)
    )
    release = driver_pb2.ReleaseLeaseRequest(key=KEY, lease_token=await next_token(cache), error="denied")
    assert not (await cache.ReleaseLease(release)).HasField("fallback")
    assert (await leased(cache)).lease_token


async def test_a_known_absence_is_returned_with_its_ttl(cache: Any) -> None:
    await cache.Set(driver_pb2.SetRequest(key=KEY, absent=True, ttl_seconds=60))
    found = await leased(cache)
    assert (found.outcome, found.value) == (pb.GET_OUTCOME_ABSENT, b"")
    assert 30 < found.ttl_seconds <= 60


async def test_batches_take_leases_and_wait(cache: Any) -> None:
    await cache.Set(driver_pb2.SetRequest(key="there", value=b"v"))
    keys = [KEY, "there", OTHER]
    batch = driver_pb2.BatchGetRequest(keys=keys, lease=driver_pb2.LeaseOptions())
    first = [result.response for result in (await cache.BatchGet(batch)).results]
    assert [bool(read.lease_token) for read in first] == [True, False, True]
    waiting = cache.BatchGet(driver_pb2.BatchGetRequest(keys=keys, lease=WAIT))
    fills = [
        driver_pb2.SetRequest(key=key, value=b"loaded", lease_token=read.lease_token)
        for key, read in zip(keys, first, strict=True)
        if read.lease_token
    ]
    for fill in (await cache.BatchSet(driver_pb2.BatchSetRequest(requests=fills))).results:
        assert fill.response.outcome == pb.SET_OUTCOME_STORED
    found = [result.response.value for result in (await waiting).results]
    assert found == [b"loaded", b"v", b"loaded"]


async def test_leases_are_granted_and_filled_on_a_stream(
    channel: grpc.aio.Channel, cache: Any, clock: ManualClock
) -> None:
    get = driver_pb2.GetColumns(
        keys=["there", KEY, "", OTHER], lease=driver_pb2.LeaseOptions(), values_only=True
    )
    await cache.Set(driver_pb2.SetRequest(key="there", value=b"v"))
    [answer] = await exchange(channel, driver_pb2.ExchangeRequest(batch_id=1, get=get))
    assert [error.index for error in answer.errors] == [2]
    tokens = {lease.index: lease.token for lease in answer.get.leases}
    assert tokens.keys() == {1, 3}
    assert {lease.lease_ms for lease in answer.get.leases} == {10_000}
    clock.advance(500)
    await cache.ReleaseLease(driver_pb2.ReleaseLeaseRequest(key=OTHER, lease_token=tokens[3], error="slow"))
    tokens[3] = (await leased(cache, OTHER)).lease_token
    clock.advance(500)
    get.lease.wait_ms = 20_000
    waiting = asyncio.create_task(exchange(channel, driver_pb2.ExchangeRequest(batch_id=2, get=get)))
    await cache.Set(driver_pb2.SetRequest(key=KEY, value=b"loaded", lease_token=tokens[1]))
    release = driver_pb2.ReleaseLeaseRequest(key=OTHER, lease_token=tokens[3], error="down")
    await cache.ReleaseLease(release)
    [answer] = await waiting
    assert list(answer.get.values) == [b"v", b"loaded", b"", b""]
    assert [(at.index, at.failure.error) for at in answer.get.load_failures] == [(3, "down")]


OUT_OF_BOUNDS = [
    ("Get", driver_pb2.GetRequest(key="k", lease=driver_pb2.LeaseOptions(wait_ms=60_001)), "lease.wait_ms"),
    (
        "BatchGet",
        driver_pb2.BatchGetRequest(keys=["k"], lease=driver_pb2.LeaseOptions(wait_ms=60_001)),
        "lease.wait_ms",
    ),
    (
        "BatchGet",
        driver_pb2.BatchGetRequest(keys=["k"], lease=driver_pb2.LeaseOptions(), tickets=[2, 3]),
        "tickets",
    ),
    ("Set", driver_pb2.SetRequest(key="k", lease_token=b"t" * 65), "lease_token"),
    ("Set", driver_pb2.SetRequest(key="k", stale_if_error_seconds=-1), "stale_if_error_seconds"),
    ("Set", driver_pb2.SetRequest(key="k", value=b"v", absent=True), "value"),
    ("ReleaseLease", driver_pb2.ReleaseLeaseRequest(key="", lease_token=b"t"), "key"),
    ("ReleaseLease", driver_pb2.ReleaseLeaseRequest(key="k"), "lease_token"),
]


async def test_a_lease_request_out_of_bounds_is_refused_by_field(start_node: StartNode) -> None:
    cache = cache_stub(await start_node())
    for rpc, request_, field in OUT_OF_BOUNDS:
        error = await refusal(getattr(cache, rpc)(request_))
        assert isinstance(error, InvalidArgument)
        assert error.metadata["field"] == field


async def test_settings_for_all_and_for_a_namespace(start_node: StartNode) -> None:
    namespaces = {"quick": NamespaceSettings(lease_seconds=3, stale_seconds=60)}
    cache = cache_stub(await start_node(lease_seconds=7, namespaces=namespaces))
    assert [(await leased(cache, key)).lease_ms for key in ("a", "quick:a")] == [7_000, 3_000]
    await cache.Set(driver_pb2.SetRequest(key="quick:b", value=b"v", ttl_seconds=0.001))
    async with asyncio.timeout(10):
        while (await cache.Get(driver_pb2.GetRequest(key="quick:b"))).outcome != pb.GET_OUTCOME_STALE:
            await asyncio.sleep(0.001)


async def test_waiters_do_not_count_as_in_flight_and_are_bounded(start_node, monkeypatch) -> None:
    monkeypatch.setattr(lease_waits, "MAX_WAITER_BYTES", 2 * lease_waits.WAITER_BYTES)
    cache = cache_stub(await start_node(max_in_flight=4))
    token = (await leased(cache)).lease_token
    reads = [asyncio.create_task(leased(cache, wait=WAIT)) for _ in range(4)]
    done, waiting = await asyncio.wait(reads, return_when=asyncio.FIRST_COMPLETED)
    async with asyncio.timeout(10):
        while len(done) < 2:
            more, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            done |= more
    assert {(read.result().outcome, read.result().lease_token) for read in done} == {
        (pb.GET_OUTCOME_MISS, b"")
    }
    for _ in range(4):
        assert (await cache.Get(driver_pb2.GetRequest(key="other"))).outcome == pb.GET_OUTCOME_MISS
    await cache.Set(driver_pb2.SetRequest(key=KEY, value=b"v", lease_token=token))
    assert [read.value for read in await asyncio.gather(*waiting)] == [b"v", b"v"]


@pytest.mark.parametrize("value", [b"", b"v" * (1 << 20), None], ids=["empty", "large", "absent"])
async def test_get_or_lease_gives_one_token_and_then_the_value(cache: Any, value: bytes | None) -> None:
    request = pb.GetOrLeaseRequest(key=KEY)
    first = await cache.GetOrLease(request)
    assert first.outcome == pb.GET_OUTCOME_MISS
    waiting = cache.GetOrLease(request, timeout=60)
    write = driver_pb2.SetRequest(
        key=KEY, value=value or b"", absent=value is None, lease_token=first.lease_token
    )
    write.ttl_seconds, write.load_seconds = 600, 0.1
    await cache.Set(write)
    outcome = pb.GET_OUTCOME_ABSENT if value is None else pb.GET_OUTCOME_HIT
    expected = pb.GetOrLeaseResponse(outcome=outcome, value=write.value)
    waited = await waiting
    waited.ClearField("waited")  # The write may have overtaken this call.
    assert waited == await cache.GetOrLease(request) == expected


@pytest.mark.parametrize("in_loader", [False, True])
async def test_get_or_lease_states_its_lease(cache: Any, clock: ManualClock, in_loader: bool) -> None:
    error = await refusal(cache.GetOrLease(pb.GetOrLeaseRequest(key=KEY, lease_seconds=3_601)))
    assert error.metadata == {"field": "lease_seconds", "bound": "0, or a number from 0.1 to 3600"}
    await cache.GetOrLease(pb.GetOrLeaseRequest(key=KEY, lease_seconds=60, in_loader=in_loader))
    clock.advance(59_000)
    assert not (await leased(cache)).lease_token
    clock.advance(1_000)
    assert (await leased(cache)).lease_token


async def test_get_or_lease_in_a_loader_needs_no_permit_and_tells_of_a_change(start_node: StartNode) -> None:
    cache = cache_stub(await start_node(max_concurrent_loads=1, settle_seconds=60))
    await cache.GetOrLease(pb.GetOrLeaseRequest(key="page"))
    await cache.Delete(driver_pb2.DeleteRequest(key="row"))
    assert (await cache.GetOrLease(pb.GetOrLeaseRequest(key="row", in_loader=True))).recently_changed


async def test_a_nested_load_is_exempt_only_at_an_origin_whose_permit_it_holds(start_node: StartNode) -> None:
    partner = NamespaceSettings(origin="partner", max_concurrent_loads=1)
    cache = cache_stub(await start_node(namespaces={"quote": partner, "tariff": partner}))

    def nested(key: str, *enclosing: str) -> Any:
        return cache.GetOrLease(
            pb.GetOrLeaseRequest(key=key, in_loader=True, loading_keys=enclosing), timeout=1
        )

    assert (await nested("quote:1", "page:1")).lease_token
    assert (await nested("tariff:1", "page:1", "quote:1", "page:2")).lease_token
    assert (await refusal(nested("quote:2", "page:2"))).reason == "ORIGIN_BUSY"
    options = driver_pb2.LeaseOptions(needs_permit=True)
    read = await cache.Get(driver_pb2.GetRequest(key="quote:3", in_loader=True, lease=options))
    assert read.load_failure.may_wait


async def test_a_value_that_is_too_large_ends_its_lease(start_node: StartNode) -> None:
    cache = cache_stub(await start_node(max_value_bytes=1_024))
    token = (await leased(cache)).lease_token
    await refusal(cache.Set(driver_pb2.SetRequest(key=KEY, value=bytes(1_025), lease_token=token)))
    assert (await leased(cache)).lease_token


@pytest.mark.parametrize("fault", [{"ttl_seconds": -1}, {"exact_ttl": True}], ids=["field", "policy"])
async def test_an_invalid_set_ends_its_lease(cache: Any, fault: Any) -> None:
    read = pb.GetOrLeaseRequest(key=KEY)
    write = driver_pb2.SetRequest(key=KEY, lease_token=(await leased(cache)).lease_token, **fault)
    assert (await refusal(cache.Set(write))).metadata["field"] == "ttl_seconds"
    assert (await cache.GetOrLease(read)).lease_token


async def test_an_invalid_row_frees_its_permit(start_node: StartNode) -> None:
    cache = cache_stub(await start_node(max_concurrent_loads=1))
    write = driver_pb2.SetRequest(key=KEY, tags=[""], lease_token=(await leased(cache)).lease_token)
    assert (await cache.BatchSet(driver_pb2.BatchSetRequest(requests=[write]))).results[0].HasField("error")
    assert (await leased(cache, OTHER)).lease_token


async def test_an_error_of_any_length_ends_its_lease(start_node: StartNode) -> None:
    cache = cache_stub(await start_node())
    token, error = (await leased(cache)).lease_token, "\N{EURO SIGN}" * 2_000
    await cache.ReleaseLease(driver_pb2.ReleaseLeaseRequest(key=KEY, lease_token=token, error=error))
    assert (await leased(cache)).lease_token
