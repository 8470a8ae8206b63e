"""What waits for one node: what leaves together, and in which order."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.client.batching.batch import (
    Batch,
    DeleteBatch,
    LeasedCopyBatch,
    LeasedRead,
    LeasedReadBatch,
    LookupBatch,
    NonIdempotentBatch,
    OperationBatch,
    ReadBatch,
    VersionedReadBatch,
    WriteBatch,
)
from cacheservice.client.batching.batcher import MIN_BATCH_KEYS, Batcher
from cacheservice.client.batching.callers import Future, MultiKeyCaller, SingleKeyCallers
from cacheservice.client.batching.operations import RpcOperation
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import InvalidArgument, NoOwnerReachable
from cacheservice.limits import MAX_COMBINED, MAX_COMBINED_BYTES
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire.status import to_status
from tests.unit.client.leaving import TIMES, pending, request_of, taken


class NaiveNode:
    """Does batches as a node does, one key after the other."""

    def __init__(self) -> None:
        self.values: dict[str, bytes] = {}

    def do(self, batch: Batch) -> None:
        request = request_of(batch)
        response = driver_pb2.ExchangeResponse(batch_id=1)
        match request.WhichOneof("batch"):
            case "get":
                found = [self.values.get(key) for key in request.get.keys]
                response.get.outcomes.extend(
                    pb.GET_OUTCOME_MISS if value is None else pb.GET_OUTCOME_HIT for value in found
                )
                response.get.values.extend(value or b"" for value in found)
            case "set":
                self.values.update(zip(request.set.keys, request.set.values, strict=True))
                response.set.versions.extend([1] * len(batch.keys))
                response.set.replicas.extend([1] * len(batch.keys))
            case "delete":
                for key in request.delete.keys:
                    gone = self.values.pop(key, None) is not None
                    response.delete.outcomes.append(
                        pb.DELETE_OUTCOME_DELETED if gone else pb.DELETE_OUTCOME_NOT_FOUND
                    )
            case "operations":
                for operation in request.operations.operations:
                    response.operations.results.append(self.do_one(operation))
        assert batch.complete(response) == ([], [], {})

    def do_one(self, operation: driver_pb2.KeyOperation) -> driver_pb2.KeyResult:
        """Reads, touches, which a value shows here, or adds to what is no number at first."""
        match operation.WhichOneof("operation"):
            case "get":
                return driver_pb2.KeyResult(
                    get=driver_pb2.GetResponse(value=self.values.get(operation.get.key, b"none"))
                )
            case "touch":
                key = operation.touch.key
                outcome = pb.TOUCH_OUTCOME_TOUCHED if key in self.values else pb.TOUCH_OUTCOME_NOT_FOUND
                if key in self.values:
                    self.values[key] += b"+"
                return driver_pb2.KeyResult(touch=pb.TouchResponse(outcome=outcome))
            case _:
                key = operation.increment.key
                self.values[key] = self.values.get(key, b"") + b"1"
                return driver_pb2.KeyResult(increment=pb.IncrementResponse(value=len(self.values[key])))


OPERATIONS: dict[str, Callable[[str], RpcOperation]] = {
    "lookup": lambda key: RpcOperation(key, driver_pb2.GetRequest(key=key)),
    "touch": lambda key: RpcOperation(key, pb.TouchRequest(key=key)),
    "incr": lambda key: RpcOperation(key, pb.IncrementRequest(key=key)),
}

steps = st.lists(
    st.tuples(
        st.sampled_from(["read", "read leased", "write", "remove", *OPERATIONS, "take", "seal"]),
        st.sampled_from("abcd"),
    ),
    max_size=60,
)


@given(steps=steps, in_flight=st.integers(0, 40))
async def test_operations_on_one_key_are_done_in_their_order(
    steps: list[tuple[str, str]], in_flight: int
) -> None:
    waiting, node, model = pending(), NaiveNode(), NaiveNode()
    expected: list[tuple[Future[Any], Any]] = []
    for number, (step, key) in enumerate(steps):
        match step:
            case "read":
                expected.append((waiting.read(key), model.values.get(key)))
            case "read leased":
                found = LeasedRead(model.values.get(key), key in model.values)
                expected.append((waiting.read_leased(key), found))
            case "write":
                value = str(number).encode()
                expected.append((waiting.write(key, value, 0, 0), True))
                model.values[key] = value
            case "remove":
                expected.append((waiting.remove(key), model.values.pop(key, None) is not None))
            case "lookup" | "touch" | "incr":
                operation, message = OPERATIONS[step](key), driver_pb2.KeyOperation()
                operation.fill(message)
                [(_, response)] = model.do_one(message).ListFields()
                expected.append((waiting.execute(operation), response))
            case "take":
                for batch in waiting.take(single_key=True, multi_key=False, in_flight=in_flight):
                    node.do(batch)
            case "seal":
                waiting.seal()
    for batch in taken(waiting, in_flight=in_flight):
        node.do(batch)
    assert node.values == model.values
    assert waiting.is_empty
    for future, result in expected:
        got = future.result()
        assert (bool(got) if result is True else got) == result


@pytest.mark.parametrize("read", [Batcher.read, Batcher.read_leased])
async def test_pending_reads_are_sent_in_batches_of_half_the_outstanding_keys(
    read: Callable[[Batcher, str], object],
) -> None:
    waiting = pending()
    for number in range(100):
        read(waiting, str(number))
    assert [len(batch.keys) for batch in taken(waiting)] == [50, 25, MIN_BATCH_KEYS, 9]
    for number in range(50):
        read(waiting, str(number))
    assert [len(batch.keys) for batch in taken(waiting, in_flight=50)] == [50]
    for number in range(MIN_BATCH_KEYS):
        read(waiting, str(number))
    assert [len(batch.keys) for batch in taken(waiting)] == [MIN_BATCH_KEYS]


@pytest.mark.parametrize("kind", [ReadBatch, LeasedReadBatch, LeasedCopyBatch, VersionedReadBatch])
async def test_a_part_of_reads_asks_for_the_same(kind: type[ReadBatch]) -> None:
    futures = [asyncio.get_running_loop().create_future() for _ in range(3)]
    part = kind(["a", "b", "c"], SingleKeyCallers([*futures]), TIMES, nearest=True).select([0, 2])
    assert isinstance(part, kind)
    assert (part.keys, part.nearest, part.deadlines) == (["a", "c"], True, TIMES)
    part.fail(InvalidArgument("no"))
    assert [future.done() for future in futures] == [True, False, True]
    assert [type(futures[row].exception()) for row in (0, 2)] == [InvalidArgument] * 2


async def test_kinds_are_batches_of_their_own_and_leave_together() -> None:
    waiting = pending()
    for name, key in (("lookup", "a"), ("touch", "e"), ("incr", "f")):
        waiting.execute(OPERATIONS[name](key))
    waiting.remove("a")
    waiting.write("b", b"", 0, 0)
    waiting.read_leased("d")
    waiting.read("c")
    together = waiting.take(single_key=True, multi_key=True, in_flight=0)
    assert [(type(batch), batch.keys) for batch in together] == [
        (ReadBatch, ["c"]),
        (LeasedReadBatch, ["d"]),
        (LookupBatch, ["a"]),
        (WriteBatch, ["b"]),
        (DeleteBatch, ["a"]),
        (OperationBatch, ["e"]),
        (NonIdempotentBatch, ["f"]),
    ]
    waiting.read("a")
    waiting.seal()
    waiting.read("b")
    waiting.write("b", b"", 0, 0)
    sizes = [len(waiting.take(single_key=True, multi_key=True, in_flight=0)) for _ in range(3)]
    assert sizes == [1, 2, 0]


async def test_with_several_nodes_all_leaves_together_but_changes_gather_while_some_are_in_flight() -> None:
    waiting = pending()
    waiting.is_single_node = False
    for number in range(100):
        waiting.read(str(number))
    waiting.write("w", b"", 0, 0)
    waiting.remove("r")
    assert [len(batch.keys) for batch in taken(waiting, has_writes_in_flight=True)] == [100]
    waiting.write("x", b"", 0, 0)
    waiting.read("a")
    assert [batch.keys for batch in taken(waiting)] == [["a"], ["w", "x"], ["r"]]
    waiting.write("y", b"", 0, 0)
    waiting.read("y")
    assert [type(batch) for batch in taken(waiting, has_writes_in_flight=True)] == [WriteBatch, ReadBatch]


async def test_a_batch_is_split_at_its_bounds() -> None:
    waiting = pending()
    for number in range(MAX_COMBINED + 1):
        waiting.read(str(number))
    for _ in range(3):
        waiting.write("k", bytes(MAX_COMBINED_BYTES), 0, 0)
    sizes = [len(batch.keys) for batch in taken(waiting, in_flight=10 * MAX_COMBINED)]
    assert sizes == [MAX_COMBINED, 1, 1, 1, 1]


async def test_large_batches_and_small_ones_take_turns() -> None:
    waiting = pending()
    caller = MultiKeyCaller(asyncio.get_running_loop().create_future(), 4)
    large = [ReadBatch([str(number)], caller, TIMES) for number in range(4)]
    for batch in large:
        waiting.add(batch)
    waiting.read("a")
    waiting.seal()
    waiting.read("b")
    assert [batch.keys for batch in taken(waiting)] == [["a"], ["0", "1"], ["b"], ["2"], ["3"]]
    waiting.add(large[0])
    assert waiting.take(single_key=True, multi_key=False, in_flight=0) == []
    waiting.read("c")
    assert waiting.take(single_key=False, multi_key=True, in_flight=0) == [large[0]]
    assert waiting.take(single_key=False, multi_key=True, in_flight=0) == []


async def test_large_reads_gather_as_long_as_the_node_has_enough_to_do() -> None:
    waiting = pending()
    caller = MultiKeyCaller(asyncio.get_running_loop().create_future(), 1_000)

    def add(count: int) -> None:
        for _ in range(count):
            waiting.add(ReadBatch([str(number) for number in range(100)], caller, TIMES))

    def leaving(multi_key_in_flight: int, *, has_backlog: bool = True) -> list[int]:
        batches = waiting.take(
            single_key=True,
            multi_key=True,
            in_flight=0,
            multi_key_in_flight=multi_key_in_flight,
            has_backlog=has_backlog,
        )
        return [len(batch.keys) for batch in batches]

    add(3)
    assert leaving(500) == []
    waiting.read("a")
    assert leaving(500) == [1]
    assert leaving(500, has_backlog=False) == [300]
    add(4)
    assert leaving(400) == [400]
    add(1)
    assert leaving(500) == []
    waiting.add(DeleteBatch(["a"], caller, TIMES))
    # Which are not to wait.
    assert leaving(500) == [100]
    assert leaving(500) == [1]
    add(1)
    for _ in range(100):
        waiting.record_value_size(2_048)
    # More than these would not fit into one answer.
    assert leaving(500) == [100]


async def test_overdue_batches_are_taken_out() -> None:
    waiting = pending()
    waiting.read("a")
    assert waiting.take_overdue(now=0.4) == []
    # Looking has closed no batch that others may still join.
    waiting.read("b")
    late = waiting.take_overdue(now=0.5)
    assert [batch.keys for batch in late] == [["a", "b"]]
    assert waiting.is_empty
    waiting.read("c")
    assert [batch.keys for batch in waiting.take_all()] == [["c"]]


async def test_one_element_of_a_column_stands_for_all() -> None:
    waiting = pending()
    for number in range(3):
        waiting.write(str(number), b"", 5_000, 0)
    [batch] = taken(waiting)
    request = request_of(batch)
    assert (list(request.set.ttl_ms), list(request.set.stale_ms)) == ([5_000], [])
    assert (request.batch_id, request.timeout_ms) == (9, 100)
    waiting.write("a", b"", 5_000, 1)
    waiting.write("b", b"", 0, 2)
    [batch] = taken(waiting)
    request = request_of(batch)
    assert (list(request.set.ttl_ms), list(request.set.stale_ms)) == ([5_000, 0], [1, 2])


async def test_several_callers_keys_leave_together_and_come_back_apart() -> None:
    waiting, loop = pending(), asyncio.get_running_loop()
    callers = [MultiKeyCaller(loop.create_future(), 2) for _ in range(3)]
    for number, caller in enumerate(callers):
        waiting.add(ReadBatch([f"{number}a", f"{number}b"], caller, TIMES))
    waiting.add(WriteBatch(["w"], [b""], [0], [0], MultiKeyCaller(loop.create_future(), 1), TIMES))
    [joined] = waiting.take(single_key=True, multi_key=True, in_flight=0, multi_key_in_flight=100)
    assert joined.keys == ["0a", "0b", "1a", "1b", "2a", "2b"]
    values = [key.encode() for key in joined.keys]
    response = driver_pb2.ExchangeResponse(
        get=driver_pb2.GetResultColumns(outcomes=[pb.GET_OUTCOME_HIT] * 6, values=values)
    )
    response.errors.add(index=2, status=to_status(NoOwnerReachable("lost")))
    response.errors.add(index=5, status=to_status(InvalidArgument("wrong")))
    elsewhere, again, _ = joined.complete(response)
    assert (elsewhere, again) == ([2], [])
    assert callers[0].future.result() == {"0a": b"0a", "0b": b"0b"}
    assert isinstance(callers[2].future.exception(), InvalidArgument)
    rest = joined.select(elsewhere)
    assert not rest.receiver.is_done
    columns = driver_pb2.GetResultColumns(outcomes=[pb.GET_OUTCOME_MISS], values=[b""])
    assert rest.complete(driver_pb2.ExchangeResponse(get=columns)) == ([], [], {})
    assert callers[1].future.result() == {"1b": b"1b"}
    assert rest.receiver.is_done
    [last] = waiting.take(single_key=True, multi_key=True, in_flight=0, multi_key_in_flight=100)
    assert isinstance(last, WriteBatch)
