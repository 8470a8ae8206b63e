"""The public contract over a real connection to one node."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.rpc import error_details_pb2
from google.rpc.status_pb2 import Status

from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import AnswerTooLarge, FailedPrecondition, InvalidArgument, ResourceExhausted
from cacheservice.limits import MAX_BATCH, MAX_KEY_BYTES
from cacheservice.membership import PROTOCOL
from cacheservice.node.changes import Change
from cacheservice.node.shard.disk.disk import NOT_DURABLE
from cacheservice.peer.v1 import peer_pb2
from cacheservice.peer.v1.peer_pb2_grpc import PeerServiceStub
from cacheservice.rpc.deadlines import clock_ms
from cacheservice.server.peers.requests import PeerHeaders
from cacheservice.store import Entry
from cacheservice.v1 import admin_pb2, cluster_pb2
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.admin_pb2_grpc import AdminServiceStub
from cacheservice.wire.status import from_status
from tests.grpcio import error_of
from tests.stubs import cache_stub
from tests.unit.server.codecs.copies import copies_of
from tests.unit.server.conftest import StartNode
from tests.unit.server.internals import node_of
from tests.unit.server.serving import address_of, started

pytestmark = pytest.mark.usefixtures("transport")

UNKNOWN: Any = 3
"""A value that the enum does not have."""


@pytest.fixture
async def channel(start_node: StartNode) -> grpc.aio.Channel:
    return await start_node()


@pytest.fixture
def cache(channel: grpc.aio.Channel) -> Any:
    return cache_stub(channel)


async def test_an_entry_is_set_read_touched_and_deleted(cache: Any) -> None:
    stored = await cache.Set(driver_pb2.SetRequest(key="a", value=b"v", ttl_seconds=60))
    assert stored.outcome == pb.SET_OUTCOME_STORED
    assert stored.replicas == 1
    found = await cache.Get(driver_pb2.GetRequest(key="a"))
    assert (found.outcome, found.value, found.version) == (pb.GET_OUTCOME_HIT, b"v", stored.version)
    assert 30 < found.ttl_seconds <= 60
    assert 0 <= found.age_seconds < 30
    assert (found.served_by, found.hops) == ("n1", 0)
    touched = await cache.Touch(pb.TouchRequest(key="a", ttl_seconds=600))
    assert touched.outcome == pb.TOUCH_OUTCOME_TOUCHED
    assert (await cache.Get(driver_pb2.GetRequest(key="a"))).ttl_seconds > 500
    deleted = await cache.Delete(driver_pb2.DeleteRequest(key="a"))
    assert deleted.outcome == pb.DELETE_OUTCOME_DELETED
    missing = await cache.Get(driver_pb2.GetRequest(key="a"))
    assert missing == driver_pb2.GetResponse(outcome=pb.GET_OUTCOME_MISS, served_by="n1")
    assert (await cache.Touch(pb.TouchRequest(key="a"))).outcome == pb.TOUCH_OUTCOME_NOT_FOUND


@pytest.mark.parametrize("compression", [None, grpc.Compression.Gzip])
async def test_large_values_round_trip(cache: Any, compression: grpc.Compression | None) -> None:
    values = {"a": bytes(3_000_000), "b": b"small", "c": b"c" * 20_000, "d": b""}
    for key, value in values.items():
        request = driver_pb2.SetRequest(key=key, value=value, ttl_seconds=60, tags=["t"], if_absent=True)
        assert (await cache.Set(request, compression=compression)).outcome == pb.SET_OUTCOME_STORED
        found = await cache.Get(driver_pb2.GetRequest(key=key))
        assert (found.outcome, found.value, found.served_by) == (pb.GET_OUTCOME_HIT, value, "n1")
        assert 30 < found.ttl_seconds <= 60
        known = await cache.Get(driver_pb2.GetRequest(key=key, known_version=found.version))
        assert (known.outcome, known.value) == (pb.GET_OUTCOME_HIT, b"")
    keys = ["b", "a", "none", "a", "c", "d"]
    batch = await cache.BatchGet(driver_pb2.BatchGetRequest(keys=keys))
    assert [result.response.value for result in batch.results] == [values.get(key, b"") for key in keys]
    assert [result.response.outcome for result in batch.results].count(pb.GET_OUTCOME_MISS) == 1


async def test_increment_returns_the_sum_and_a_newer_version(cache: Any) -> None:
    first = await cache.Increment(pb.IncrementRequest(key="c", delta=3, initial=10))
    second = await cache.Increment(pb.IncrementRequest(key="c", delta=-20))
    assert (first.value, second.value) == (13, -7)
    assert second.version > first.version


async def test_batches_answer_in_order_each_with_its_own_result(cache: Any) -> None:
    stored = await cache.BatchSet(
        driver_pb2.BatchSetRequest(
            requests=[
                driver_pb2.SetRequest(key="a", value=b"1"),
                driver_pb2.SetRequest(key="", value=b"2"),
                driver_pb2.SetRequest(key="b", value=b"3", ttl_seconds=-1),
                driver_pb2.SetRequest(key="c", value=b"4", if_present=True),
                driver_pb2.SetRequest(key="d", value=b"5"),
            ]
        )
    )
    kinds = [result.WhichOneof("result") for result in stored.results]
    assert kinds == ["response", "error", "error", "response", "response"]
    outcomes = [result.response.outcome for result in stored.results]
    assert (outcomes[0], outcomes[3]) == (pb.SET_OUTCOME_STORED, pb.SET_OUTCOME_NOT_STORED)
    error = from_status(stored.results[2].error)
    assert isinstance(error, InvalidArgument)
    assert error.message.startswith("requests[2]: ttl_seconds")
    assert error.metadata["index"] == "2"
    found = await cache.BatchGet(driver_pb2.BatchGetRequest(keys=["d", "zz", "a", "d"]))
    assert [result.response.value for result in found.results] == [b"5", b"", b"1", b"5"]
    assert found.results[1].response.outcome == pb.GET_OUTCOME_MISS
    deleted = await cache.BatchDelete(pb.BatchDeleteRequest(keys=["a", "zz"]))
    assert [result.response.outcome for result in deleted.results] == [
        pb.DELETE_OUTCOME_DELETED,
        pb.DELETE_OUTCOME_NOT_FOUND,
    ]


OUT_OF_BOUNDS = [
    ("Get", driver_pb2.GetRequest(), "key"),
    ("Get", driver_pb2.GetRequest(lease=driver_pb2.LeaseOptions()), "key"),
    ("Get", driver_pb2.GetRequest(key="k", lease=driver_pb2.LeaseOptions(wait_ms=60_001)), "lease.wait_ms"),
    ("Get", driver_pb2.GetRequest(key="k" * (MAX_KEY_BYTES + 1)), "key"),
    ("Get", driver_pb2.GetRequest(key="ж" * (MAX_KEY_BYTES // 2 + 1)), "key"),
    ("Get", driver_pb2.GetRequest(key="k", read_preference=UNKNOWN), "read_preference"),
    ("Set", driver_pb2.SetRequest(key="k" * 4096), "key"),
    ("Set", driver_pb2.SetRequest(key="k", value=bytes(8 * 1024 * 1024 + 1)), "value"),
    ("Set", driver_pb2.SetRequest(key="k", ttl_seconds=float("nan")), "ttl_seconds"),
    ("Set", driver_pb2.SetRequest(key="k", ttl_seconds=-0.001), "ttl_seconds"),
    ("Set", driver_pb2.SetRequest(key="k", ttl_seconds=float("inf")), "ttl_seconds"),
    ("Set", driver_pb2.SetRequest(key="k", ttl_seconds=315_360_001), "ttl_seconds"),
    ("Set", driver_pb2.SetRequest(key="k", stale_seconds=float("nan")), "stale_seconds"),
    ("Set", driver_pb2.SetRequest(key="k", load_seconds=-1), "load_seconds"),
    ("Set", driver_pb2.SetRequest(key="k", tags=["t"] * 17), "tags"),
    ("Set", driver_pb2.SetRequest(key="k", tags=[""]), "tags"),
    ("Set", driver_pb2.SetRequest(key="k", tags=["t" * 129]), "tags"),
    ("Set", driver_pb2.SetRequest(key="k", tags=["a\0b"]), "tags"),
    ("Set", driver_pb2.SetRequest(key="k", if_version=0), "if_version"),
    ("Set", driver_pb2.SetRequest(key="k", min_replicas=3), "min_replicas"),
    ("Delete", driver_pb2.DeleteRequest(key="k", if_version=0), "if_version"),
    ("Touch", pb.TouchRequest(key="k", ttl_seconds=float("-inf")), "ttl_seconds"),
    ("Increment", pb.IncrementRequest(key="", delta=1), "key"),
    ("Increment", pb.IncrementRequest(key="k", ttl_seconds=float("nan")), "ttl_seconds"),
    ("RateLimit", pb.RateLimitRequest(key="k", period_seconds=1), "limit"),
    ("RateLimit", pb.RateLimitRequest(key="k", limit=1, period_seconds=float("nan")), "period_seconds"),
    ("RateLimit", pb.RateLimitRequest(key="k", limit=1, period_seconds=1, burst=0), "burst"),
    ("RateLimit", pb.RateLimitRequest(key="k", limit=1, period_seconds=1, burst=2**31), "burst"),
    ("RateLimit", pb.RateLimitRequest(key="k", limit=1, period_seconds=1, cost=2), "cost"),
    ("BatchGet", driver_pb2.BatchGetRequest(), "keys"),
    ("BatchGet", driver_pb2.BatchGetRequest(keys=["k"] * (MAX_BATCH + 1)), "keys"),
    ("BatchGet", driver_pb2.BatchGetRequest(keys=["k"], read_preference=UNKNOWN), "read_preference"),
    (
        "BatchSet",
        driver_pb2.BatchSetRequest(requests=[driver_pb2.SetRequest(key="k")] * (MAX_BATCH + 1)),
        "requests",
    ),
    ("BatchDelete", pb.BatchDeleteRequest(keys=["k"] * (MAX_BATCH + 1)), "keys"),
]


async def test_a_request_out_of_bounds_is_refused_by_field(cache: Any) -> None:
    for rpc, request_, field in OUT_OF_BOUNDS:
        error = await error_of(getattr(cache, rpc)(request_))
        assert isinstance(error, InvalidArgument), (rpc, field)
        assert error.metadata["field"] == field
        assert error.metadata["bound"]
        assert field in error.message
        assert (await cache.Get(driver_pb2.GetRequest(key="alive"))).outcome == pb.GET_OUTCOME_MISS


@pytest.mark.parametrize(
    "key", ["k", "k" * MAX_KEY_BYTES, "ж" * (MAX_KEY_BYTES // 2), "𝄞" * (MAX_KEY_BYTES // 4)]
)
async def test_keys_up_to_the_bound(cache: Any, key: str) -> None:
    await cache.Set(driver_pb2.SetRequest(key=key, value=b"v"))
    assert (await cache.Get(driver_pb2.GetRequest(key=key))).value == b"v"


@pytest.mark.parametrize("size", [0, 1, 8 * 1024 * 1024])
async def test_values_up_to_the_bound(cache: Any, size: int) -> None:
    await cache.Set(driver_pb2.SetRequest(key="k", value=b"x" * size))
    assert len((await cache.Get(driver_pb2.GetRequest(key="k"))).value) == size


@pytest.mark.slow
async def test_a_full_batch_is_taken(cache: Any) -> None:
    keys = [str(number) for number in range(MAX_BATCH)]
    stored = await cache.BatchSet(
        driver_pb2.BatchSetRequest(
            requests=[driver_pb2.SetRequest(key=key, value=key.encode()) for key in keys]
        )
    )
    assert len(stored.results) == MAX_BATCH
    found = await cache.BatchGet(driver_pb2.BatchGetRequest(keys=keys))
    assert [result.response.value.decode() for result in found.results] == keys


async def test_a_value_larger_than_the_store_is_refused_and_evicts_nothing(start_node: StartNode) -> None:
    cache = cache_stub(await start_node(max_memory="2MiB"))
    await cache.Set(driver_pb2.SetRequest(key="small", value=b"v"))
    error = await error_of(cache.Set(driver_pb2.SetRequest(key="large", value=bytes(3 * 1024 * 1024))))
    assert isinstance(error, ResourceExhausted)
    assert error.reason == "ENTRY_TOO_LARGE"
    assert (await cache.Get(driver_pb2.GetRequest(key="small"))).value == b"v"


async def test_a_batch_answer_is_cut_at_the_bound_of_a_message(start_node: StartNode) -> None:
    size = 1024 * 1024
    cache = cache_stub(await start_node(max_message_bytes="2MiB", max_value_bytes=size))
    for key in "abcd":
        await cache.Set(driver_pb2.SetRequest(key=key, value=bytes(size)))
    found = await cache.BatchGet(driver_pb2.BatchGetRequest(keys=list("abcd")))
    kinds = [result.WhichOneof("result") for result in found.results]
    assert kinds == ["response", "error", "error", "error"]
    assert isinstance(from_status(found.results[1].error), AnswerTooLarge)


async def test_a_message_beyond_the_bound_ends_that_call_alone(start_node: StartNode) -> None:
    cache = cache_stub(await start_node(max_message_bytes="1MiB", max_value_bytes="64KiB"))
    error = await error_of(cache.Set(driver_pb2.SetRequest(key="k", value=bytes(5 * 1024 * 1024))))
    assert isinstance(error, ResourceExhausted)
    assert (await cache.Set(driver_pb2.SetRequest(key="k"))).outcome == pb.SET_OUTCOME_STORED


async def test_a_batch_beyond_the_bound_is_refused_with_the_bound(start_node: StartNode) -> None:
    cache = cache_stub(await start_node(max_message_bytes="1MiB", max_value_bytes="64KiB"))
    requests = [driver_pb2.SetRequest(key=str(number), value=bytes(60_000)) for number in range(20)]
    error = await error_of(cache.BatchSet(driver_pb2.BatchSetRequest(requests=requests)))
    assert isinstance(error, InvalidArgument)
    assert error.metadata["bound"] == "at most 1048576 bytes"
    assert (await cache.Get(driver_pb2.GetRequest(key="0"))).outcome == pb.GET_OUTCOME_MISS


async def test_bytes_that_are_no_message_are_refused(channel: grpc.aio.Channel) -> None:
    raw: Any = channel.unary_unary("/cacheservice.v1.CacheService/Get")
    error = await error_of(raw(b"\xff\xff\xff"))
    assert isinstance(error, InvalidArgument)
    assert error.metadata["field"] == "request"


async def test_a_client_that_gives_up_in_mid_batch_leaves_nothing_behind(channel: grpc.aio.Channel) -> None:
    cache = cache_stub(channel)
    admin: Any = AdminServiceStub(channel)
    request = driver_pb2.BatchSetRequest(requests=[driver_pb2.SetRequest(key=str(n)) for n in range(10_000)])
    for _ in range(5):
        call = cache.BatchSet(request)
        await asyncio.sleep(0)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
    assert (await cache.Get(driver_pb2.GetRequest(key="alive"))).outcome == pb.GET_OUTCOME_MISS
    assert (await admin.Stats(admin_pb2.StatsRequest())).refused == 0


async def test_a_node_without_a_folder_writes_no_snapshots(channel: Any) -> None:
    error = await error_of(AdminServiceStub(channel).Snapshot(admin_pb2.SnapshotRequest()))
    assert isinstance(error, FailedPrecondition)
    assert "data_dir" in error.message


async def test_stats_count_operations_and_entries(channel: grpc.aio.Channel) -> None:
    cache = cache_stub(channel)
    admin: Any = AdminServiceStub(channel)
    await cache.Set(driver_pb2.SetRequest(key="a", value=b"v"))
    await cache.Get(driver_pb2.GetRequest(key="a"))
    await cache.Get(driver_pb2.GetRequest(key="b"))
    await cache.Delete(driver_pb2.DeleteRequest(key="a"))
    stats = await admin.Stats(admin_pb2.StatsRequest())
    assert (stats.node_id, stats.policy, stats.max_bytes) == ("n1", "lru", 256 * 1024 * 1024)
    assert (stats.sets, stats.hits, stats.misses, stats.deletes) == (1, 1, 1, 1)
    assert (stats.entries, stats.bytes, stats.tombstones) == (0, 0, 1)


@pytest.mark.slow
async def test_expired_entries_are_collected_without_being_asked_for(channel: grpc.aio.Channel) -> None:
    cache = cache_stub(channel)
    admin: Any = AdminServiceStub(channel)
    requests = [
        driver_pb2.SetRequest(key=str(number), value=b"v", ttl_seconds=0.05) for number in range(2_000)
    ]
    await cache.BatchSet(driver_pb2.BatchSetRequest(requests=requests))
    async with asyncio.timeout(20):
        while (await admin.Stats(admin_pb2.StatsRequest())).expirations < 2_000:
            await asyncio.sleep(0.05)
    stats = await admin.Stats(admin_pb2.StatsRequest())
    assert (stats.entries, stats.bytes) == (0, 0)


async def asked(
    peer: Any, request: peer_pb2.PeerServiceExchangeRequest
) -> peer_pb2.PeerServiceExchangeResponse:
    request.header.CopyFrom(PeerHeaders("cacheservice", "n1").to("n1"))
    call = peer.Exchange()
    await call.write(request)
    response: peer_pb2.PeerServiceExchangeResponse = await call.read()
    await call.done_writing()
    return response


async def test_a_request_of_a_peer_that_makes_no_sense_is_refused(channel: grpc.aio.Channel) -> None:
    peer: Any = PeerServiceStub(channel)
    for request in (
        peer_pb2.PeerServiceExchangeRequest(),
        peer_pb2.PeerServiceExchangeRequest(forward=peer_pb2.ForwardRequest()),
        peer_pb2.PeerServiceExchangeRequest(replicate=peer_pb2.ReplicateRequest()),
        peer_pb2.PeerServiceExchangeRequest(held=peer_pb2.HeldRequest()),
        *(
            peer_pb2.PeerServiceExchangeRequest(owned=peer_pb2.OwnedRequest(batch=batch))
            for batch in (
                driver_pb2.ExchangeRequest(),
                driver_pb2.ExchangeRequest(delete=driver_pb2.DeleteColumns(keys=["k"])),
                driver_pb2.ExchangeRequest(get=driver_pb2.GetColumns(keys=["k", ""])),
                driver_pb2.ExchangeRequest(set=driver_pb2.SetColumns(keys=["k", ""], values=[b"v", b"v"])),
            )
        ),
    ):
        assert isinstance(from_status((await asked(peer, request)).error), InvalidArgument)


@pytest.mark.parametrize(("journal", "response", "left"), [("none", 0, b""), ("write", NOT_DURABLE, b"old")])
async def test_a_rejected_replica_drops_its_predecessor_or_fails_the_write(
    tmp_path: Path, journal: str, response: int, left: bytes
) -> None:
    async with AsyncExitStack() as stack:
        server = await started(stack, journal=journal, data_dir=tmp_path)
        channel = await stack.enter_async_context(grpc.aio.insecure_channel(address_of(server)))
        cache = cache_stub(channel)
        version = (await cache.Set(driver_pb2.SetRequest(key="k", value=b"old"))).version + 1
        changes = [Change.of("a", Entry(b"v", version, 0)), Change.of("k", Entry(b"v", version, 0, 1 << 62))]
        replicate = peer_pb2.ReplicateRequest(copies=copies_of(changes))
        request = peer_pb2.PeerServiceExchangeRequest(
            replicate=replicate, term=node_of(server).ownership.term
        )
        answer = await asked(PeerServiceStub(channel), request)
        assert answer.replicate.versions == [version, response], answer
        assert (await cache.Get(driver_pb2.GetRequest(key="k"))).value == left


async def test_gossip_of_another_cluster_or_of_an_invalid_member_is_refused(
    channel: grpc.aio.Channel,
) -> None:
    peer: Any = PeerServiceStub(channel)
    member = peer_pb2.Member(
        node_id="x",
        address="127.0.0.1:1",
        state=cluster_pb2.MEMBER_STATE_ALIVE,
        phase=cluster_pb2.MEMBER_PHASE_SERVING,
    )
    message = peer_pb2.GossipMessage(ping=peer_pb2.Ping(sequence=1))
    gossip = peer_pb2.GossipRequest(cluster_id="other", sender=member, messages=[message])
    assert (await error_of(peer.Gossip(gossip))).reason == "CLUSTER_ID_MISMATCH"
    nonsense = peer_pb2.GossipRequest(cluster_id="cacheservice", messages=[message])
    nonsense.sender.protocol = PROTOCOL
    assert isinstance(await error_of(peer.Gossip(nonsense)), InvalidArgument)


async def test_one_bad_operation_of_a_peer_does_not_spoil_the_others(channel: grpc.aio.Channel) -> None:
    peer: Any = PeerServiceStub(channel)
    operations = [
        peer_pb2.Operation(set=driver_pb2.SetRequest(key="k", value=b"v")),
        peer_pb2.Operation(get=driver_pb2.GetRequest()),
        peer_pb2.Operation(),
        peer_pb2.Operation(get=driver_pb2.GetRequest(key="k")),
    ]
    forward = peer_pb2.ForwardRequest(operations=operations)
    response = await asked(peer, peer_pb2.PeerServiceExchangeRequest(request_id=7, forward=forward))
    assert (response.request_id, response.ring_epoch > 0) == (7, True)
    answer = response.forward
    assert [result.WhichOneof("result") for result in answer.results] == ["set", "error", "error", "get"]
    assert answer.results[3].get.value == b"v"


async def test_an_error_carries_its_details_in_the_standard_place(cache: Any) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await cache.Get(driver_pb2.GetRequest())
    assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    packed = dict(caught.value.trailing_metadata() or ())["grpc-status-details-bin"]
    assert isinstance(packed, bytes)
    status = Status.FromString(packed)
    info = error_details_pb2.ErrorInfo()
    assert status.details[0].Unpack(info)
    assert (status.code, status.message) == (3, caught.value.details())
    assert (info.reason, info.domain) == ("INVALID_ARGUMENT", "cacheservice")


async def test_an_increment_if_present_does_not_use_its_time_to_live(start_node: StartNode) -> None:
    stub = cache_stub(await start_node())
    await stub.Increment(pb.IncrementRequest(key="k", delta=1))
    await stub.Increment(pb.IncrementRequest(key="k", delta=1, ttl_seconds=600, if_present=True))
    found = await stub.Get(driver_pb2.GetRequest(key="k"))
    assert (found.value, found.ttl_seconds) == (b"2", 0)


async def test_an_offer_does_not_become_younger_by_arriving_late(
    channel: grpc.aio.Channel, cache: Any
) -> None:
    await cache.Set(driver_pb2.SetRequest(key="k", value=b"new"))
    await cache.Get(driver_pb2.GetRequest(key="k"))
    # Only one minute of its hour is left.
    request = peer_pb2.PeerServiceExchangeRequest(timeout_ms=3_600_000, deadline_ms=clock_ms() + 60_000)
    request.offer.copies.CopyFrom(copies_of([Change.of("k", Entry(b"old", 1, 0))]))
    assert not (await asked(PeerServiceStub(channel), request)).HasField("error")
    assert (await cache.Get(driver_pb2.GetRequest(key="k"))).value == b"new"
