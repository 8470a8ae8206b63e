"""Limits the size of a response: 10,000 keys may hold more than fits into a message, or into memory."""

from collections.abc import Sequence
from typing import Final

from cacheservice.errors import AnswerTooLarge, CacheServiceError
from cacheservice.limits import DEFAULT_POP_BYTES, MAX_POP_BYTES
from cacheservice.node.collections.tree import Subtree, offset_of
from cacheservice.node.operations import (
    CollectionRead,
    GetResult,
    Operation,
    ReleaseResult,
    Result,
    WriteCollection,
    is_pop,
    result_bytes,
)

MAX_RESPONSE_BYTES: Final = 32 * 1024 * 1024
"""Default maximum size of a response, in bytes."""
ROW_BYTES: Final = 256
"""Upper bound of the bytes that one key adds to a response, excluding its value but including any error."""
_POP_RECORD_BYTES: Final = 4_096
"""Upper bound of the bytes in a pop's completion record beside its elements."""


def overflowing_positions(sizes: Sequence[int], max_bytes: int) -> list[int]:
    """Returns the positions of the values that do not fit into one response, given the sizes of all values.

    The first value larger than ROW_BYTES always fits, so that a caller who asks again for the rest makes
    progress.
    """
    left = max_bytes - ROW_BYTES * len(sizes)
    is_first = True
    left_out: list[int] = []
    for position, size in enumerate(sizes):
        if size > left and not is_first:
            left_out.append(position)
        else:
            left -= size
            is_first = is_first and size <= ROW_BYTES
    return left_out


def too_large() -> CacheServiceError:
    """Returns the error that replaces a value that does not fit."""
    return AnswerTooLarge("the values do not fit into one message; request this key again")


def limit_pops(operations: Sequence[Operation]) -> None:
    """Makes each pop fail with AnswerTooLarge rather than take an element above MAX_POP_BYTES."""
    for operation in operations:
        if isinstance(operation, WriteCollection) and operation.is_pop:
            operation.request.shares_response = True


def check_recorded(operation: Operation, size: int) -> None:
    """Raises AnswerTooLarge if `limit_pops` forbids a retry to get a recorded result of `size` bytes."""
    if size <= MAX_POP_BYTES + _POP_RECORD_BYTES or not isinstance(operation, WriteCollection):
        return
    if operation.is_pop and operation.request.shares_response:
        raise too_large()


def popped_bytes(pop: WriteCollection, rows: Subtree) -> int:
    """Returns approximately how many bytes a pop would take from the rows of a large list."""
    count = min(int(pop.request.count) or 1, rows.count)
    if pop.request.at_front:
        first, wanted = offset_of(rows, 1), offset_of(rows, count)
    else:
        first = rows.size - offset_of(rows, rows.count - 1)
        wanted = rows.size - offset_of(rows, rows.count - count)
    return max(first, min(wanted, MAX_POP_BYTES))


def pop_limit(operations: Sequence[Operation]) -> int:
    """Returns how many bytes of results the caller can receive, according to its pops; 0 without pops."""
    limit = 0
    for operation in operations:
        if isinstance(operation, WriteCollection) and operation.is_pop:
            limit = max(limit, DEFAULT_POP_BYTES, int(operation.request.max_bytes))
    return limit


def response_limit(operations: Sequence[Operation], node_limit: int) -> int:
    """Returns the size limit in bytes for a batch's results: the node's, or the lower one of its pops."""
    return min(node_limit, pop_limit(operations) or node_limit)


def without_reads(results: Sequence[Result]) -> list[Result]:
    """Replaces each result that carries read data with an error, to leave room for popped elements."""
    return [too_large() if _has_read_data(result) else result for result in results]


def _has_read_data(result: Result) -> bool:
    if isinstance(result, ReleaseResult):
        return result.fallback is not None
    return isinstance(result, CollectionRead) or (isinstance(result, GetResult) and bool(result.value))


def end_of_part(operations: Sequence[Operation], start: int, max_pops: int) -> int:
    """Returns the end of the longest run of operations from `start` on that has at most `max_pops` pops."""
    for position in range(start, len(operations)):
        if is_pop(operations[position]):
            if max_pops <= 0:
                return position
            max_pops -= 1
    return len(operations)


def fit_results(operations: Sequence[Operation], results: list[Result], max_bytes: int) -> list[Result]:
    """Replaces the reads that do not fit into one response with errors. Popped elements always stay."""
    sizes = [result_bytes(operation, result) for operation, result in zip(operations, results, strict=True)]
    if sum(sizes) + ROW_BYTES * len(sizes) > max_bytes:
        reads = [row for row, result in enumerate(results) if isinstance(result, (GetResult, CollectionRead))]
        read_sizes = [sizes[row] for row in reads]
        # The results of writes come first, counted as a single value.
        room = max_bytes - ROW_BYTES * (len(results) - len(reads) - 1)
        for position in overflowing_positions([sum(sizes) - sum(read_sizes), *read_sizes], room):
            results[reads[position - 1]] = too_large()
    return results
