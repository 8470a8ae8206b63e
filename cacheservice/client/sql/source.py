"""An export as a blocking iterator of Arrow batches, which an engine may read from any of its threads."""

import asyncio
import threading
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from queue import SimpleQueue
from typing import Any

import pyarrow as pa

from cacheservice.client.export import Batch, Column
from cacheservice.errors import UndecodableValue, format_key

Connect = Callable[[], Any]
"""Returns a new asyncio Client. It can be pickled."""

METADATA = {
    "key": pa.string(),
    "kind": pa.string(),
    "size": pa.int64(),
    "ttl_ms": pa.int64(),
    "age_ms": pa.int64(),
    "version": pa.uint64(),
    "tags": pa.list_(pa.string()),
}
_TYPES = METADATA | {
    "value": pa.binary(),
    "members": pa.list_(pa.binary()),
    "elements": pa.list_(pa.binary()),
    "scores": pa.list_(pa.float64()),
}
_BATCHES_AHEAD = 2
_EXAMPLES = 10
_REMEDY = (
    "Declare the table's format or columns (--tables); the type TEXT holds numbers, text and JSON alike."
    " To lose such values instead, and have them counted, set on_misfit to null (--on-misfit)."
)


@dataclass
class Report:
    """What is missing from a result, with `on_misfit="null"` or `partial=True`."""

    misfits: int = 0
    """Number of values that did not fit. A query that reads a table twice counts them twice."""
    examples: list[str] = field(default_factory=list)
    """The first ten misfits, each with its key."""
    is_complete: bool = True
    """False if a part of the cluster could not be read."""


class Reading:
    """The exports of one query, with their common report. Thread-safe."""

    def __init__(self) -> None:
        self.report = Report()
        self.error: BaseException | None = None
        """The first error of a stream. Only its text passes through Arrow's C interface."""
        self._lock = threading.RLock()
        self._exports: list[_Export] = []
        self._is_stopped = False

    def misfit(self, key: str, problem: str, *, is_fatal: bool) -> None:
        message = f"{format_key(key)}: {problem}"
        if is_fatal:
            raise UndecodableValue(f"{message}\n{_REMEDY}", key=key)
        with self._lock:
            self.report.misfits += 1
            if len(self.report.examples) < _EXAMPLES:
                self.report.examples.append(message)

    def export(
        self, connect: Connect, prefix: str, columns: Sequence[str], **options: Any
    ) -> Generator[pa.RecordBatch]:
        with self._lock:
            if self._is_stopped:
                raise asyncio.CancelledError
            export = _Export(connect, lambda cache: cache.export(prefix, columns, **options))
            self._exports.append(export)
        try:
            while (batch := export.take()) is not None:
                arrays = {name: _array(_TYPES[name], batch.columns[name]) for name in columns}
                yield pa.record_batch(arrays)
        finally:
            export.cancel()
            if not export.is_complete:
                self.report.is_complete = False

    def stop(self) -> None:
        """Ends all exports. Their readers get an error, never an early end."""
        with self._lock:
            self._is_stopped = True
        for export in self._exports:
            export.cancel()
        for export in self._exports:
            export.join()


class _Export(threading.Thread):
    """Fetches batches while earlier ones are parsed.

    It has its own connections and event loop, so the application's calls never queue behind a batch.
    """

    def __init__(self, connect: Connect, begin: Callable[[Any], Any]) -> None:
        super().__init__(name="cacheservice-export", daemon=True)
        self.is_complete = True
        self._batches: SimpleQueue[Batch | BaseException | None] = SimpleQueue()
        self._room = asyncio.Semaphore(_BATCHES_AHEAD)
        self._connect, self._begin = connect, begin
        self._cancelled = asyncio.Event()
        self._loop = asyncio.new_event_loop()
        self.start()

    def take(self) -> Batch | None:
        item = self._batches.get()
        if isinstance(item, BaseException):
            raise item
        self._soon(self._room.release)
        return item

    def cancel(self) -> None:
        self._soon(self._cancelled.set)

    def _soon(self, callback: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # The export has ended, and its loop is closed.
            self._loop.call_soon_threadsafe(callback)

    def run(self) -> None:
        try:
            with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
                runner.run(self._fetch_until_cancelled())
        except BaseException as error:
            self._batches.put(error)
        else:
            self._batches.put(None)

    async def _fetch_until_cancelled(self) -> None:
        async with self._connect() as cache:
            fetching = asyncio.create_task(self._fetch(self._begin(cache)))
            asyncio.create_task(self._cancelled.wait()).add_done_callback(lambda _: fetching.cancel())
            await fetching

    async def _fetch(self, export: Any) -> None:
        async for batch in export:
            self._batches.put(batch)
            await self._room.acquire()
        self.is_complete = export.is_complete


def _array(kind: pa.DataType, column: Column) -> pa.Array:
    """Wraps the column's buffers without copying them."""
    children = None
    if pa.types.is_list(kind):
        children = [_array(kind.value_type, column)]
        length, buffers = len(column.list_offsets) // 4 - 1, [column.list_offsets]
    elif pa.types.is_primitive(kind):
        length, buffers = len(column.data) // kind.byte_width, [column.data]
    else:
        length, buffers = max(len(column.offsets) // 4 - 1, 0), [column.offsets, column.data]
    array = pa.Array.from_buffers(kind, length, [None, *map(pa.py_buffer, buffers)], children=children)
    array.validate(full=True)  # Native code will follow these offsets, which came from the network.
    return array
