"""What is left out of an answer that would be too large, before it is copied."""

import tracemalloc
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.errors import AnswerTooLarge
from cacheservice.node.batches.columns import Reads
from cacheservice.node.batches.response_size import ROW_BYTES, overflowing_positions
from cacheservice.node.deferred import Deferred
from cacheservice.node.operations import Get, GetResult, Set
from tests.unit.node.nodes import TIMEOUT_MS, Cluster, limit_messages

READS = 300
VALUE = bytes(10_000)
MAX_ANSWER = 4 * len(VALUE) + 1_000 + (1 + READS) * ROW_BYTES


@given(st.lists(st.integers(0, 5_000), max_size=20), st.integers(0, 20_000))
def test_a_response_fits_its_limit_except_for_an_oversized_first_value(sizes: list[int], most: int) -> None:
    left_out = set(overflowing_positions(sizes, most))
    kept = [size for position, size in enumerate(sizes) if position not in left_out]
    room = most - ROW_BYTES * len(sizes)
    large = [size for size in kept if size > ROW_BYTES]
    assert sum(large[1:]) <= max(0, room)
    assert bool(large) == any(size > ROW_BYTES for size in sizes)
    assert all(sizes[position] > room - sum(kept) for position in left_out)


@pytest.fixture
def cluster(cluster: Cluster) -> Cluster:
    for node in cluster.nodes.values():
        limit_messages(node, MAX_ANSWER)
    return cluster


async def columns(cluster: Cluster, name: str, keys: list[str]) -> list[bytes | None]:
    done = cluster.nodes[name].coordinator.get_many(keys, TIMEOUT_MS)
    if isinstance(done, Deferred):
        await done.future
        done = done.result()
    assert isinstance(done, Reads)
    for row, error in done.errors.items():
        assert isinstance(error, AnswerTooLarge)
        assert (done.outcomes[row], done.values[row]) == (0, b"")
    return [None if row in done.errors else value for row, value in enumerate(done.values)]


async def singly(cluster: Cluster, name: str, keys: list[str]) -> list[bytes | None]:
    answers = await cluster.nodes[name].forwarder.execute(list(map(Get, keys)), timeout_ms=TIMEOUT_MS)
    assert all(isinstance(answer, GetResult | AnswerTooLarge) for answer in answers)
    return [bytes(answer.value) if isinstance(answer, GetResult) else None for answer in answers]


@pytest.mark.parametrize("read", [columns, singly])
@pytest.mark.parametrize("name", ["n1", "n2", "n3", "n4"])
async def test_a_value_that_is_read_very_often_is_not_copied_as_often(
    cluster: Cluster, read: Callable[..., object], name: str
) -> None:
    """By its owner, nor by a node that passes the read on."""
    await cluster.one("n1", Set("large", VALUE))
    keys = ["missing", *["large"] * READS]
    tracemalloc.start()
    try:
        found = await read(cluster, name, keys)  # type: ignore[misc]
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert found == [b"", *[VALUE] * 4, *[None] * (READS - 4)]
    assert peak < READS * len(VALUE) / 3
