"""Delivers the results of a batch to the futures that its callers await."""

from __future__ import annotations

from asyncio import Future, InvalidStateError
from collections.abc import Sequence
from typing import Any, Protocol, Self

from cacheservice.errors import CacheServiceError


class ResultReceiver(Protocol):
    """Receives the results of a batch's rows, and passes them to the waiting callers."""

    def done(self, keys: Sequence[str], results: Sequence[Any]) -> None:
        """Delivers the results of all rows."""

    def failed(self, row: int, key: str, error: CacheServiceError) -> None: ...

    def select(self, rows: Sequence[int]) -> ResultReceiver:
        """Returns the callers that wait for these rows."""
        ...

    def callers(self, row: int) -> int:
        """Number of callers of single-key operations that wait for the row."""
        ...

    def awaited(self) -> Sequence[Future[Any]]:
        """Returns the futures that the callers wait for."""
        ...

    @property
    def is_done(self) -> bool:
        """Whether no caller is waiting any more."""
        ...

    @property
    def is_multi_key(self) -> bool:
        """Whether the rows belong to multi-key operations, each with one caller that waits for many rows."""
        ...


class SingleKeyCallers:
    """One future per row, each of a single-key operation. Callers may have cancelled them."""

    __slots__ = ("futures",)

    def __init__(self, futures: Sequence[Future[Any]]) -> None:
        self.futures = futures

    def done(self, keys: Sequence[str], results: Sequence[Any]) -> None:
        del keys
        for future, result in zip(self.futures, results, strict=True):
            try:  # noqa: SIM105
                future.set_result(result)
            except InvalidStateError:
                pass  # Cancelled futures are too rare to check for first.

    def failed(self, row: int, key: str, error: CacheServiceError) -> None:
        del key
        if not self.futures[row].done():
            self.futures[row].set_exception(error.copy())

    def select(self, rows: Sequence[int]) -> Self:
        return type(self)([self.futures[row] for row in rows])

    def callers(self, row: int) -> int:
        del row
        return 1

    def awaited(self) -> Sequence[Future[Any]]:
        return self.futures

    @property
    def is_done(self) -> bool:
        return all(future.done() for future in self.futures)

    @property
    def is_multi_key(self) -> bool:
        return False


class SharedRows:
    """Several futures per row, of callers that read the same key. Callers may have cancelled them."""

    __slots__ = ("rows",)

    def __init__(self, rows: Sequence[Sequence[Future[Any]]]) -> None:
        self.rows = rows

    def done(self, keys: Sequence[str], results: Sequence[Any]) -> None:
        del keys
        for futures, result in zip(self.rows, results, strict=True):
            for future in futures:
                if not future.done():
                    future.set_result(result)

    def failed(self, row: int, key: str, error: CacheServiceError) -> None:
        del key
        for future in self.rows[row]:
            if not future.done():
                future.set_exception(error.copy())

    def select(self, rows: Sequence[int]) -> Self:
        return type(self)([self.rows[row] for row in rows])

    def callers(self, row: int) -> int:
        return len(self.rows[row])

    def awaited(self) -> Sequence[Future[Any]]:
        return [future for futures in self.rows for future in futures]

    @property
    def is_done(self) -> bool:
        return all(future.done() for futures in self.rows for future in futures)

    @property
    def is_multi_key(self) -> bool:
        return False


class MultiKeyCaller:
    """One caller of a multi-key operation, whose rows may be in several batches.

    When all rows are done, its future gets the results by key, without None. If a row has failed, it gets the
    first error instead, with the partial results in `found`.
    """

    __slots__ = ("_failed", "_missing", "_results", "future")

    def __init__(self, future: Future[dict[str, Any]], rows: int) -> None:
        self.future = future
        self._missing = rows
        self._results: dict[str, Any] = {}
        self._failed: dict[str, CacheServiceError] = {}

    def done(self, keys: Sequence[str], results: Sequence[Any]) -> None:
        # Comparing each value with None takes ten times as long.
        if all(results):
            self._results.update(zip(keys, results, strict=True))
        else:
            self._results.update(pair for pair in zip(keys, results, strict=True) if pair[1] is not None)
        self._settle(len(keys))

    def failed(self, row: int, key: str, error: CacheServiceError) -> None:
        del row
        self._failed[key] = error.copy()
        self._settle(1)

    def select(self, rows: Sequence[int]) -> MultiKeyCaller:
        del rows
        return self

    def callers(self, row: int) -> int:
        del row
        return 0

    def awaited(self) -> Sequence[Future[Any]]:
        return (self.future,)

    @property
    def is_done(self) -> bool:
        return self.future.done()

    @property
    def is_multi_key(self) -> bool:
        return True

    def _settle(self, rows: int) -> None:
        self._missing -= rows
        if not self._missing:
            self._end()

    def _end(self) -> None:
        if self.future.done():
            return
        if self._failed:
            first = next(iter(self._failed.values()))
            self.future.set_exception(first.with_results(self._results, self._failed))
        else:
            self.future.set_result(self._results)


class JoinedCallers:
    """The callers of several batches that were joined into one, with the number of rows of each."""

    __slots__ = ("_parts",)

    def __init__(self, parts: list[tuple[ResultReceiver, int]]) -> None:
        self._parts = parts

    def done(self, keys: Sequence[str], results: Sequence[Any]) -> None:
        start = 0
        for receiver, rows in self._parts:
            receiver.done(keys[start : start + rows], results[start : start + rows])
            start += rows

    def failed(self, row: int, key: str, error: CacheServiceError) -> None:
        for receiver, rows in self._parts:
            if row < rows:
                receiver.failed(row, key, error)
                return
            row -= rows

    def select(self, rows: Sequence[int]) -> JoinedCallers:
        parts: list[tuple[ResultReceiver, int]] = []
        start = 0
        for receiver, count in self._parts:
            chunk = [row - start for row in rows if start <= row < start + count]
            start += count
            if chunk:
                parts.append((receiver.select(chunk), len(chunk)))
        return JoinedCallers(parts)

    def callers(self, row: int) -> int:
        del row
        return 0

    def awaited(self) -> Sequence[Future[Any]]:
        return [future for receiver, _ in self._parts for future in receiver.awaited()]

    @property
    def is_done(self) -> bool:
        return all(receiver.is_done for receiver, _ in self._parts)

    @property
    def is_multi_key(self) -> bool:
        return True
