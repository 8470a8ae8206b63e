"""Reads under leases: who shares a row, and where a lease goes that nobody wants any longer."""

from __future__ import annotations

import asyncio
from typing import Any

from cacheservice.client.batching.batch import LeasedMultiKeyCaller, LeasedRead, LeasedReadBatch
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import Unavailable
from cacheservice.limits import MAX_COMBINED
from cacheservice.v1 import cache_pb2 as pb
from tests.unit.client.leaving import TIMES, pending, taken


class Returns:
    """The leases that were given back."""

    def __init__(self) -> None:
        self.leases: list[tuple[str, bytes]] = []

    def __call__(self, key: str, token: bytes) -> None:
        self.leases.append((key, token))


def answer(
    *tokens: bytes, outcome: pb.GetOutcome.ValueType = pb.GET_OUTCOME_MISS
) -> driver_pb2.ExchangeResponse:
    """Of a row for each token, which is empty where somebody else has the lease."""
    columns = driver_pb2.GetResultColumns(outcomes=[outcome] * len(tokens), values=[b"old"] * len(tokens))
    for index, token in enumerate(tokens):
        if token:
            columns.leases.add(index=index, token=token)
    return driver_pb2.ExchangeResponse(get=columns)


async def test_one_of_the_callers_that_share_a_row_gets_the_lease() -> None:
    returns = Returns()
    waiting = pending(returns)
    gone, *others = [waiting.read_leased("a") for _ in range(3)]
    other = waiting.read_leased("b")
    gone.cancel()
    [batch] = taken(waiting)
    assert batch.keys == ["a", "b"]
    assert not batch.receiver.is_done
    assert batch.complete(answer(b"token", b"")) == ([], [], {})
    assert [future.result().token for future in others] == [b"token", b""]
    assert [not (future.result().token or future.result().is_servable) for future in (*others, other)] == [
        False,
        True,
        True,
    ]
    assert returns.leases == []


async def test_all_but_the_one_with_the_lease_read_what_is_there() -> None:
    waiting = pending()
    futures = [waiting.read_leased("a") for _ in range(3)]
    [batch] = taken(waiting)
    batch.complete(answer(b"token", outcome=pb.GET_OUTCOME_STALE))
    assert [future.result() for future in futures] == [
        LeasedRead(b"old", is_servable=True, token=token, is_stale=True) for token in (b"token", b"", b"")
    ]


async def test_a_lease_goes_back_when_all_have_gone() -> None:
    returns = Returns()
    waiting = pending(returns)
    futures = [waiting.read_leased(key) for key in "aab"]
    [batch] = taken(waiting)
    for future in futures[:2]:
        future.cancel()
    part = batch.select([0])
    assert part.receiver.is_done
    part.complete(answer(b"token"))
    assert returns.leases == [("a", b"token")]
    assert not futures[2].done()


async def test_the_number_of_callers_that_share_a_row_is_bounded() -> None:
    waiting = pending()
    for _ in range(MAX_COMBINED + 1):
        waiting.read_leased("a")
    assert [batch.keys for batch in taken(waiting)] == [["a"], ["a"]]


def many(returns: Returns, *keys: str) -> tuple[asyncio.Future[dict[str, Any]], list[LeasedReadBatch]]:
    """One caller's reads of the keys, a batch for each."""
    future: asyncio.Future[dict[str, Any]] = asyncio.get_running_loop().create_future()
    caller = LeasedMultiKeyCaller(future, len(keys), returns)
    return future, [LeasedReadBatch([key], caller, TIMES) for key in keys]


async def test_leases_of_many_keys_go_back_when_the_caller_has_gone() -> None:
    returns = Returns()
    future, batches = many(returns, "a", "b", "c")
    batches[0].complete(answer(b"1"))
    future.cancel()
    batches[1].complete(answer(b""))
    assert returns.leases == [("a", b"1")]
    # What has not left by now never does.
    assert batches[2].receiver.is_done
    batches[2].complete(answer(b"3"))
    assert returns.leases == [("a", b"1"), ("c", b"3")]


async def test_a_partly_failed_read_of_many_keys_keeps_the_leases_of_the_others() -> None:
    returns = Returns()
    future, batches = many(returns, "a", "b")
    batches[0].fail(Unavailable("no"))
    batches[1].complete(answer(b"2"))
    error = future.exception()
    assert isinstance(error, Unavailable)
    assert {key: found.token for key, found in error.found.items()} == {"b": b"2"}
    assert returns.leases == []
    future, batches = many(returns, "a", "b")
    for batch, token in zip(batches, (b"1", b""), strict=True):
        batch.complete(answer(token))
    assert [found.token for found in future.result().values()] == [b"1", b""]
    assert returns.leases == []
