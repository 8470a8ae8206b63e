"""Delivers the results of a batch to the futures that its callers await."""

from abc import ABC, abstractmethod
from asyncio import InvalidStateError
from collections.abc import Callable, Generator, Sequence
from typing import Any, Protocol, Self, TypeVar

from cacheservice.errors import CacheServiceError

T = TypeVar("T")


class Future(Protocol[T]):
    """The part of asyncio.Future that the core uses. Each driver has its own futures."""

    def done(self) -> bool: ...
    def cancel(self) -> object: ...
    def cancelled(self) -> bool: ...
    def result(self) -> T: ...
    def exception(self) -> BaseException | None: ...
    def set_result(self, value: T, /) -> None: ...
    def set_exception(self, error: BaseException, /) -> None: ...
    def add_done_callback(self, callback: Callable[[Any], object], /) -> None: ...
    def __await__(self) -> Generator[Any, None, T]: ...


class ResultReceiver(ABC):
    """Receives the results of a batch's rows, and passes them to the waiting callers."""

    __slots__ = ()

    @abstractmethod
    def done(self, keys: Sequence[str], results: Sequence[Any]) -> None:
        """Delivers the results of all rows."""

    @abstractmethod
    def failed(self, row: int, key: str, error: CacheServiceError) -> None: ...

    @abstractmethod
    def select(self, rows: Sequence[int]) -> ResultReceiver:
        """Returns the callers that wait for these rows."""

    @abstractmethod
    def awaited(self) -> Sequence[Future[Any]]:
        """Returns the futures that the callers wait for."""

    @property
    @abstractmethod
    def is_done(self) -> bool:
        """Whether no caller is waiting any more."""

    @property
    @abstractmethod
    def is_multi_key(self) -> bool:
        """Whether the rows belong to multi-key operations, each with one caller that waits for many rows."""


def check_rows(results: Sequence[Any], rows: int) -> None:
    """Raises ValueError unless each row has a result. It costs far less than a strict `zip`."""
    if len(results) != rows:
        raise ValueError(f"the node has sent {len(results)} results for {rows} keys")


class SingleKeyCallers(ResultReceiver):
    """One future per row, each of a single-key operation. Callers may have cancelled them."""

    __slots__ = ("futures",)

    def __init__(self, futures: list[Future[Any]]) -> None:
        self.futures = futures

    def done(self, keys: Sequence[str], results: Sequence[Any]) -> None:
        del keys
        check_rows(results, len(self.futures))
        for row, future in enumerate(self.futures):
            try:  # noqa: SIM105
                future.set_result(results[row])
            except InvalidStateError:
                pass  # Cancelled futures are too rare to check for first.

    def failed(self, row: int, key: str, error: CacheServiceError) -> None:
        del key
        if not self.futures[row].done():
            self.futures[row].set_exception(error.copy())

    def select(self, rows: Sequence[int]) -> Self:
        return type(self)([self.futures[row] for row in rows])

    def awaited(self) -> Sequence[Future[Any]]:
        return self.futures

    @property
    def is_done(self) -> bool:
        return self.futures[0].done() and all(future.done() for future in self.futures)

    @property
    def is_multi_key(self) -> bool:
        return False


class MultiKeyCaller(ResultReceiver):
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
        check_rows(results, len(keys))
        names, found = list(keys), self._results
        for row, result in enumerate(list(results)):
            if result is not None:
                found[names[row]] = result
        self._complete(len(keys))

    def failed(self, row: int, key: str, error: CacheServiceError) -> None:
        del row
        self._failed[key] = error.copy()
        self._complete(1)

    def select(self, rows: Sequence[int]) -> MultiKeyCaller:
        del rows
        return self

    def awaited(self) -> Sequence[Future[Any]]:
        return (self.future,)

    @property
    def is_done(self) -> bool:
        return self.future.done()

    @property
    def is_multi_key(self) -> bool:
        return True

    def _complete(self, rows: int) -> None:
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


class JoinedCallers(ResultReceiver):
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

    def awaited(self) -> Sequence[Future[Any]]:
        return [future for receiver, _ in self._parts for future in receiver.awaited()]

    @property
    def is_done(self) -> bool:
        return all(receiver.is_done for receiver, _ in self._parts)

    @property
    def is_multi_key(self) -> bool:
        return True
