"""Batches of single operations on Exchange: their results, errors and bounds."""

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Any

import grpc
import pytest

from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import InvalidArgument, NotACounter, Overloaded
from cacheservice.limits import MAX_COMBINED
from cacheservice.node.cluster.peers import RequestBudget
from cacheservice.node.operations import Get, GetOutcome, GetResult, IncrementResult, Operation, Result
from cacheservice.rpc.http2.memory_budget import MemoryBudget
from cacheservice.rpc.timing import QueueDelayEstimator
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.admin_pb2 import StatsRequest
from cacheservice.v1.admin_pb2_grpc import AdminServiceStub
from cacheservice.wire.status import from_status
from tests.stubs import cache_stub
from tests.unit.frontends.grpc.exchanges import MiB, exchange, reads, serving
from tests.unit.server.conftest import StartNode
from tests.unit.server.serving import channel_to, two_settled

pytestmark = pytest.mark.usefixtures("transport")


def operations(number: int, *items: driver_pb2.KeyOperation) -> driver_pb2.ExchangeRequest:
    return driver_pb2.ExchangeRequest(batch_id=number, operations=driver_pb2.KeyOperations(operations=items))


def get(key: str, **options: Any) -> driver_pb2.KeyOperation:
    return driver_pb2.KeyOperation(get=driver_pb2.GetRequest(key=key, **options))


def set_(key: str, value: bytes = b"", **options: Any) -> driver_pb2.KeyOperation:
    return driver_pb2.KeyOperation(set=driver_pb2.SetRequest(key=key, value=value, **options))


def increment(key: str, delta: int = 1) -> driver_pb2.KeyOperation:
    return driver_pb2.KeyOperation(increment=pb.IncrementRequest(key=key, delta=delta))


def touch(key: str, ttl_seconds: float = 60) -> driver_pb2.KeyOperation:
    return driver_pb2.KeyOperation(touch=pb.TouchRequest(key=key, ttl_seconds=ttl_seconds))


def delete(key: str, **options: Any) -> driver_pb2.KeyOperation:
    return driver_pb2.KeyOperation(delete=driver_pb2.DeleteRequest(key=key, **options))


async def only(channel: grpc.aio.Channel, *items: driver_pb2.KeyOperation) -> list[driver_pb2.KeyResult]:
    """The results of a batch without errors."""
    [answer] = await exchange(channel, operations(1, *items))
    assert not answer.HasField("refused")
    assert not answer.errors
    assert answer.ring_epoch
    return list(answer.operations.results)


async def test_operations_on_one_key_run_in_order(start_node: StartNode) -> None:
    done = await only(
        await start_node(),
        set_("a", b"5", if_absent=True),
        increment("a", 2),
        get("a"),
        set_("a", b"6", if_absent=True),
        touch("a"),
        delete("a", if_version=1),
        delete("a"),
        get("a"),
        touch("a"),
    )
    assert [result.WhichOneof("result") for result in done] == [
        *("set", "increment", "get", "set", "touch", "delete", "delete", "get", "touch")
    ]
    assert done[0].set.outcome == pb.SET_OUTCOME_STORED
    assert (done[1].increment.value, done[2].get.value) == (7, b"7")
    assert done[2].get.version == done[1].increment.version > done[0].set.version
    assert done[3].set.reason == driver_pb2.NOT_STORED_REASON_CONDITION
    assert done[4].touch.outcome == pb.TOUCH_OUTCOME_TOUCHED
    assert [done[row].delete.outcome for row in (5, 6)] == [
        pb.DELETE_OUTCOME_CONFLICT,
        pb.DELETE_OUTCOME_DELETED,
    ]
    assert (done[7].get.outcome, done[8].touch.outcome) == (
        pb.GET_OUTCOME_MISS,
        pb.TOUCH_OUTCOME_NOT_FOUND,
    )


async def test_a_lease_is_given_kept_and_given_back(start_node: StartNode) -> None:
    channel = await start_node()
    [read, other] = await only(channel, *(get("a", lease=driver_pb2.LeaseOptions()) for _ in range(2)))
    token = read.get.lease_token
    assert token
    assert not other.get.lease_token
    kept, given_back, lost = await only(
        channel,
        driver_pb2.KeyOperation(renew=driver_pb2.HeldLease(key="a", lease_token=token)),
        driver_pb2.KeyOperation(release=driver_pb2.ReleaseLeaseRequest(key="a", lease_token=token)),
        driver_pb2.KeyOperation(renew=driver_pb2.HeldLease(key="a", lease_token=token)),
    )
    assert (kept.renewed, lost.renewed) == (True, False)
    assert given_back.release.outcome == pb.RELEASE_LEASE_OUTCOME_RELEASED


async def test_any_node_does_those_of_all_owners(stack: AsyncExitStack) -> None:
    first, second = [await channel_to(stack, server) for server in await two_settled(stack)]
    keys = [f"k{number}" for number in range(50)]
    for channel, value in ((first, 1), (second, 2)):
        done = await only(channel, *(step for key in keys for step in (increment(key), get(key))))
        assert [result.increment.value for result in done[::2]] == [value] * 50
        assert {result.get.served_by for result in done[1::2]} == {"n1", "n2"}
    forwarded = (await AdminServiceStub(second).Stats(StatsRequest())).forwarded
    assert 0 < forwarded < 100


async def test_each_operation_has_its_own_error(start_node: StartNode) -> None:
    [answer] = await exchange(
        await start_node(),
        operations(
            1,
            set_("text", b"text"),
            get(""),
            increment("text"),
            touch("a", float("nan")),
            delete("a", if_version=0),
            get("a", lease=driver_pb2.LeaseOptions(wait_ms=1)),
            set_("a", tags=[""]),
            set_("a", min_replicas=9),
            driver_pb2.KeyOperation(),
            increment("n"),
        ),
    )
    errors = {error.index: from_status(error.status) for error in answer.errors}
    assert {row: error.metadata.get("field") for row, error in errors.items()} == {
        1: "key",
        2: None,
        3: "ttl_seconds",
        4: "if_version",
        5: "lease.wait_ms",
        6: "tags",
        7: "min_replicas",
        8: "operation",
    }
    assert isinstance(errors.pop(2), NotACounter)
    assert {type(error) for error in errors.values()} == {InvalidArgument}
    kinds = [result.WhichOneof("result") for result in answer.operations.results]
    assert kinds == ["set", *[None] * 8, "increment"]


@pytest.mark.parametrize("count", [0, MAX_COMBINED + 1])
async def test_a_batch_has_some_and_not_too_many(start_node: StartNode, count: int) -> None:
    refused, done = await exchange(
        await start_node(), operations(1, *(increment("n") for _ in range(count))), operations(2, get("n"))
    )
    error = from_status(refused.refused)
    assert isinstance(error, InvalidArgument)
    assert (error.metadata["field"], error.metadata["bound"]) == ("operations", "1 to 1000 elements")
    assert done.operations.results[0].get.outcome == pb.GET_OUTCOME_MISS


class Played:
    """Answers operations: reads with a large value, the others at once or, if they are `slow`, later."""

    def __init__(self, *, slow: bool = False) -> None:
        self.timeouts_ms: list[int] = []
        self.let_go = asyncio.Event()
        self._is_slow = slow

    async def execute_within(self, budget: RequestBudget, items: Sequence[Operation]) -> list[Result]:
        self.timeouts_ms.append(budget.deadline - budget.clock.now_ms())
        found = GetResult(GetOutcome.HIT, bytes(2 * MiB))
        answers: list[Result] = [found if isinstance(item, Get) else IncrementResult(1, 1) for item in items]
        return await self._later(answers) if self._is_slow else answers

    async def _later(self, answers: list[Result]) -> list[Result]:
        await self.let_go.wait()
        return answers


async def test_the_node_has_the_time_that_the_caller_gives() -> None:
    played: Any = Played(slow=True)
    async with serving(played, arrivals=QueueDelayEstimator(lambda: 100.0)) as cache:
        call = cache.Exchange()
        limited = operations(1, increment("n"))
        limited.timeout_ms = 700
        await call.write(limited)
        await call.write(operations(2, increment("n")))
        played.let_go.set()
        assert {(await call.read()).batch_id for _ in range(2)} == {1, 2}
    assert played.timeouts_ms[0] == 700
    assert played.timeouts_ms[1] > 700


async def test_executed_writes_are_reported_even_without_memory_for_values() -> None:
    """Its caller would otherwise take it for refused."""
    played: Any = Played()
    buffers = MemoryBudget(16 * MiB, 16 * MiB, b"refusal")
    buffers.used = 64 * MiB
    async with serving(played, buffers=buffers) as cache:
        call = cache.Exchange()
        await call.write(operations(1, increment("n"), get("large"), increment("n")))
        answer = await call.read()
        await call.write(reads(2))
        assert (await call.read()).HasField("refused")
    assert not answer.HasField("refused")
    assert [error.index for error in answer.errors] == [1]
    assert isinstance(from_status(answer.errors[0].status), Overloaded)
    assert [result.increment.value for result in answer.operations.results] == [1, 0, 1]


async def test_a_revocation_stops_a_late_write_and_undoes_no_earlier_one(stack: AsyncExitStack) -> None:
    for number, server in enumerate(await two_settled(stack)):  # One of them forwards.
        cache = cache_stub(await channel_to(stack, server))
        early, late = (
            pb.IncrementRequest(key="k", delta=1, attempt=pb.Attempt(request_id=first + number))
            for first in (10, 20)
        )
        await cache.Increment(early)
        for write in (early, late, late):
            await cache.Revoke(driver_pb2.RevokeRequest(key="k", request_id=write.attempt.request_id))
        with pytest.raises(grpc.aio.AioRpcError, match="the id of a revoked write"):
            await cache.Increment(late)
        assert int((await cache.Get(driver_pb2.GetRequest(key="k"))).value) == number + 1
    with pytest.raises(grpc.aio.AioRpcError, match="request_id must be"):
        await cache.Revoke(driver_pb2.RevokeRequest(key="k"))
    with pytest.raises(grpc.aio.AioRpcError, match=r"attempt\.timeout_seconds must be"):
        await cache.Touch(pb.TouchRequest(key="k", attempt=pb.Attempt(request_id=1, timeout_seconds=-1)))
