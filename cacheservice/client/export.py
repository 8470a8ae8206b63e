"""Exports of the cluster's entries, as batches of columns in the layout of Apache Arrow."""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from itertools import pairwise
from struct import calcsize, pack, unpack
from typing import Any, Self

from cacheservice.client.values.arguments import checked_text, checked_texts
from cacheservice.driver.v1.driver_pb2 import ExportRequest, ExportResponse
from cacheservice.errors import CollectionTooLarge
from cacheservice.limits import MAX_EXPORT_PARTITIONS

_TEXT = ("key", "kind", "tags")
_NUMBER_FORMATS = {"version": "Q", "scores": "d"}
_CONTENTS = ("members", "elements", "scores")
_MAX_OFFSET = 2**31 - 1


@dataclass(frozen=True, slots=True)
class Partition:
    """One of `count` (1 to 4,096) equal ranges of the keys' hashes. It does not depend on the nodes."""

    index: int = 0
    count: int = 1

    def __post_init__(self) -> None:
        if not 0 <= self.index < self.count <= MAX_EXPORT_PARTITIONS:
            raise ValueError(f"a partition needs 0 <= index < count <= {MAX_EXPORT_PARTITIONS}, got {self}")

    @classmethod
    def split(cls, count: int) -> list[Self]:
        """Returns `count` partitions that together have every key once."""
        return [cls(index, count) for index in range(max(1, count))]


ALL_KEYS = Partition()


@dataclass(frozen=True, slots=True)
class Column:
    """The buffers of an Arrow array without nulls. Numbers are little-endian, and offsets are int32."""

    data: bytes
    offsets: bytes = b""
    """Where each string begins in `data`, and where the last one ends; empty for numbers."""
    list_offsets: bytes = b""
    """The index of each row's first item, and the number of items; empty unless the rows are lists."""


@dataclass(frozen=True, slots=True)
class Batch:
    """At least one entry, and at most about 1 MiB unless a single entry is larger."""

    rows: int
    columns: dict[str, Column]

    def to_list(self, name: str) -> list[Any]:
        """Returns a column as Python objects, one for each row."""
        column = self.columns[name]
        if column.offsets:
            items = _cut(column.data, column.offsets)
        else:
            items = _numbers(column.data, _NUMBER_FORMATS.get(name, "q"))
        if name in _TEXT:
            items = [item.decode() for item in items]
        return _cut(items, column.list_offsets) if column.list_offsets else items


def _numbers(buffer: bytes, code: str) -> list[Any]:
    return list(unpack(f"<{len(buffer) // calcsize(code)}{code}", buffer))


def _cut(items: bytes | list[Any], offsets: bytes) -> list[Any]:
    return [items[start:end] for start, end in pairwise(_numbers(offsets, "i"))]


def export_request(
    prefix: str, columns: Iterable[str], partition: Partition, kinds: Iterable[str], *, partial: bool
) -> ExportRequest:
    return ExportRequest(
        prefix=checked_text("prefix", prefix),
        columns=checked_texts("columns", columns, "column"),
        kinds=checked_texts("kinds", kinds, "kind"),
        partition=partition.index,
        partition_count=partition.count,
        allow_partial=partial,
    )


class _JoinedColumn:
    """The list in one row of a column, from the pieces of a large collection."""

    def __init__(self) -> None:
        self._data: list[bytes] = []
        self._offsets: list[bytes] = []
        self._size = self._items = 0

    def add(self, piece: Column) -> None:
        if self._size + len(piece.data) > _MAX_OFFSET:
            raise CollectionTooLarge("a collection has more than 2 GiB in one column, the most for a row")
        offsets = _numbers(piece.offsets, "i")[1 if self._offsets else 0 :]
        self._offsets.append(pack(f"<{len(offsets)}i", *[self._size + each for each in offsets]))
        self._data.append(piece.data)
        self._size += len(piece.data)
        self._items += _numbers(piece.list_offsets, "i")[-1]

    def column(self) -> Column:
        return Column(b"".join(self._data), b"".join(self._offsets), pack("<2i", 0, self._items))


class _Pages:
    """The state of one export. Unlike a generator, it can continue after an error."""

    def __init__(self, request: ExportRequest) -> None:
        self._request = request
        self._node_id = ""
        self._has_ended = False
        self._first: dict[str, Column] = {}
        """The first piece of the large collection that is arriving."""
        self._joined: dict[str, _JoinedColumn] = {}
        self.is_complete = True
        """False once entries may have been left out, which only happens with `partial`."""

    def _accept(self, page: ExportResponse) -> Batch:
        columns = {each.name: Column(each.data, each.offsets, each.list_offsets) for each in page.columns}
        batch = self._join(page, columns) if page.HasField("piece") else Batch(page.rows, columns)
        self._request.page_token, self._node_id = page.next_page_token, page.next_node_id
        self._has_ended, self.is_complete = not page.next_page_token, not page.incomplete
        return batch

    def _join(self, page: ExportResponse, columns: dict[str, Column]) -> Batch:
        """Returns no row before a collection's last piece, because a node may have to begin it again."""
        if not page.piece.first_element:
            if page.piece.last:
                return Batch(1, columns)
            self._first = columns
            self._joined = {name: _JoinedColumn() for name in columns if name in _CONTENTS}
        for name, joined in self._joined.items():
            joined.add(columns[name])
        if not page.piece.last:
            return Batch(0, {})
        whole, self._joined = self._joined, {}
        return Batch(1, self._first | {name: joined.column() for name, joined in whole.items()})


class Export(_Pages):
    """Iterates over batches of entries, once, with `async for`."""

    def __init__(
        self, fetch_page: Callable[[ExportRequest, str], Awaitable[ExportResponse]], request: ExportRequest
    ) -> None:
        super().__init__(request)
        self._fetch_page = fetch_page

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Batch:
        while not self._has_ended:
            batch = self._accept(await self._fetch_page(self._request, self._node_id))
            if batch.rows:
                return batch
        raise StopAsyncIteration


class SyncExport(_Pages):
    """Iterates over batches of entries, once, with `for`."""

    def __init__(
        self, fetch_page: Callable[[ExportRequest, str], ExportResponse], request: ExportRequest
    ) -> None:
        super().__init__(request)
        self._fetch_page = fetch_page

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Batch:
        while not self._has_ended:
            batch = self._accept(self._fetch_page(self._request, self._node_id))
            if batch.rows:
                return batch
        raise StopIteration
