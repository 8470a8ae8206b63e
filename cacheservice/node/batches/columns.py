"""The results of a batch of reads as columns: one list per field, in the order of the keys.

Where `errors` has an element, by position from 0, the other columns contain zero values.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import TypeVar

from cacheservice.errors import CacheServiceError
from cacheservice.node.batches.response_size import ROW_BYTES, overflowing_positions, too_large
from cacheservice.node.operations import GetResult, Lease, LoadFailure, Result
from cacheservice.store.record import Record

Errors = dict[int, CacheServiceError]
Cell = TypeVar("Cell")


class Reads(Record):
    """Results of a batch of reads, as one list per field."""

    def __init__(
        self,
        outcomes: list[int],
        values: list[bytes],
        versions: list[int] | None = None,
        ttl_ms: list[int] | None = None,
        errors: Errors | None = None,
        from_replica: list[bool] | None = None,
        leases: dict[int, Lease] | None = None,
        load_failures: dict[int, LoadFailure] | None = None,
        tickets: dict[int, int] | None = None,
        refresh_ms: list[int] | None = None,
    ) -> None:
        self.outcomes = outcomes
        """GetOutcome of each key."""
        self.values = values
        self.versions = versions
        """The version of each key's entry; None, like `ttl_ms`, if only the values were requested."""
        self.ttl_ms = ttl_ms
        self.errors: Errors = {} if errors is None else errors
        self.from_replica = from_replica
        """Whether each key was read from a replica; None if none was."""
        self.leases: dict[int, Lease] = {} if leases is None else leases
        """Leases granted with the reads, by position from 0."""
        self.load_failures: dict[int, LoadFailure] = {} if load_failures is None else load_failures
        self.tickets: dict[int, int] = {} if tickets is None else tickets
        self.refresh_ms = refresh_ms
        """`GetResult.refresh_ms` of each key. Only reads that ask for both leases and versions have it."""

    @classmethod
    def none(cls, size: int, *, values_only: bool) -> Reads:
        """Returns empty results for `size` keys, to be filled in by `put`."""
        times = (None, None) if values_only else ([0] * size, [0] * size)
        return cls([0] * size, [b""] * size, *times)

    def has_values_only(self) -> bool:
        """Whether all columns other than outcomes and values are empty."""
        if self.versions or self.ttl_ms or self.from_replica or len(self.tickets):
            return False
        return not (len(self.errors) or len(self.leases) or len(self.load_failures))

    def put(self, rows: Sequence[int], part: Reads) -> None:
        """Copies the results of a sub-batch to positions `rows`."""
        _put(self.outcomes, rows, part.outcomes)
        _put(self.values, rows, part.values)
        if self.versions is not None and part.versions is not None:
            _put(self.versions, rows, part.versions)
        if self.ttl_ms is not None and part.ttl_ms is not None:
            _put(self.ttl_ms, rows, part.ttl_ms)
        if part.from_replica is not None:
            self.from_replica = self.from_replica or [False] * len(self.outcomes)
            _put(self.from_replica, rows, part.from_replica)
        self.errors.update((rows[row], error) for row, error in part.errors.items())
        self.leases.update((rows[row], lease) for row, lease in part.leases.items())
        self.load_failures.update((rows[row], failure) for row, failure in part.load_failures.items())
        self.tickets.update((rows[row], ticket) for row, ticket in part.tickets.items())

    @classmethod
    def of(cls, results: Sequence[Result], *, values_only: bool = False) -> Reads:
        reads = cls.none(len(results), values_only=values_only)
        for row, result in enumerate(results):
            if isinstance(result, GetResult):
                reads._put_result(row, result)
            elif isinstance(result, CacheServiceError):
                reads.errors[row] = result
        return reads

    def _put_result(self, row: int, read: GetResult) -> None:
        self.outcomes[row], self.values[row] = read.outcome, bytes(read.value)
        if self.versions is not None and self.ttl_ms is not None:
            self.versions[row], self.ttl_ms[row] = read.version, read.ttl_ms
            if read.refresh_ms:
                self.refresh_ms = self.refresh_ms or [0] * len(self.outcomes)
                self.refresh_ms[row] = read.refresh_ms
            if read.from_replica:
                self.from_replica = self.from_replica or [False] * len(self.outcomes)
                self.from_replica[row] = True
        if read.lease is not None:
            self.leases[row] = read.lease
        if read.load_failure is not None:
            self.load_failures[row] = read.load_failure
        if read.ticket:
            self.tickets[row] = read.ticket

    def leave_out(self, rows: Iterable[int]) -> None:
        """Replaces the values at these positions with errors, because they do not fit into the response."""
        for row in rows:
            self.outcomes[row] = 0
            self.values[row] = b""
            if self.versions is not None and self.ttl_ms is not None:
                self.versions[row] = self.ttl_ms[row] = 0
            if self.from_replica is not None:
                self.from_replica[row] = False
            self.errors[row] = too_large()

    def fit(self, max_bytes: int) -> Reads:
        """Replaces the values that do not fit into a response of `max_bytes` with errors."""
        sizes = list(map(len, self.values))
        if sum(sizes) + ROW_BYTES * len(sizes) > max_bytes:
            self.leave_out(overflowing_positions(sizes, max_bytes))
        return self

    def with_refused(self, refused: Errors) -> Reads:
        """Returns these results with the refused reads inserted at their positions in the whole batch."""
        positions = _accepted_positions(len(self.outcomes), refused)
        return Reads(
            _spread(self.outcomes, refused, 0),
            _spread(self.values, refused, b""),
            None if self.versions is None else _spread(self.versions, refused, 0),
            None if self.ttl_ms is None else _spread(self.ttl_ms, refused, 0),
            refused | {positions[row]: error for row, error in self.errors.items()},
            None if self.from_replica is None else _spread(self.from_replica, refused, False),
            {positions[row]: lease for row, lease in self.leases.items()},
            {positions[row]: failure for row, failure in self.load_failures.items()},
            {positions[row]: ticket for row, ticket in self.tickets.items()},
            None if self.refresh_ms is None else _spread(self.refresh_ms, refused, 0),
        )


def without_rows(column: list[Cell], errors: Errors) -> list[Cell]:
    """Returns the column without the rows that have an error."""
    return [cell for row, cell in enumerate(column) if row not in errors] if errors else column


def with_errors(errors: Errors, results: Sequence[Result]) -> list[Result]:
    """Inserts the errors of rows that were not executed between the results of the other rows."""
    if not errors:
        return list(results)
    executed = iter(results)
    return [errors[row] if row in errors else next(executed) for row in range(len(results) + len(errors))]


def _put(column: list[Cell], rows: Sequence[int], cells: Sequence[Cell]) -> None:
    for row, cell in zip(rows, cells, strict=True):
        column[row] = cell


def _spread(column: list[Cell], refused: Mapping[int, object], zero: Cell) -> list[Cell]:
    cells = iter(column)
    return [zero if row in refused else next(cells) for row in range(len(column) + len(refused))]


def _accepted_positions(rows: int, refused: Mapping[int, object]) -> list[int]:
    """Returns the positions in the whole batch of the rows that were not refused."""
    return [row for row in range(rows + len(refused)) if row not in refused]
