"""Converts the requests, page tokens and pages of exports, and the page tokens of scans.

Decoders raise InvalidArgument.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from google.protobuf.message import DecodeError

from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import InvalidArgument
from cacheservice.limits import MAX_EXPORT_PARTITIONS
from cacheservice.node.export.columns import COLUMNS, KINDS, ColumnWriter, PageWriter
from cacheservice.node.export.entries import EntryPage
from cacheservice.node.export.exporter import ID_BYTES, MAX_RANGES, Cursor
from cacheservice.node.export.index import POINT_BYTES, bound_at
from cacheservice.node.export.pieces import Piece, Within
from cacheservice.node.export.sections import MAX_SECTIONS
from cacheservice.peer.v1.peer_pb2 import ExportCursor
from cacheservice.server.codecs import decode
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire.format import tag, varint

_MAX_TOKEN_BYTES = 256 * 1024
_END = bound_at(MAX_SECTIONS << 64)


class Page(NamedTuple):
    """An ExportResponse whose columns may be serialised already, so that protobuf does not copy them."""

    head: driver_pb2.ExportResponse
    columns: Sequence[bytes] = ()

    def parts(self) -> list[bytes]:
        return [self.head.SerializeToString(), *self.columns]

    def message(self) -> driver_pb2.ExportResponse:
        return driver_pb2.ExportResponse.FromString(b"".join(self.parts()))


def check(request: driver_pb2.ExportRequest) -> None:
    """Checks all fields but the page token."""
    if request.prefix:
        decode.key_(request.prefix, "prefix")
    _check_names("columns", request.columns, COLUMNS)
    _check_names("kinds", request.kinds, KINDS)
    count = request.partition_count or 1
    if count > MAX_EXPORT_PARTITIONS:
        raise InvalidArgument.of("partition_count", f"at most {MAX_EXPORT_PARTITIONS}", str(count))
    if request.partition >= count:
        raise InvalidArgument.of("partition", f"below partition_count ({count})", str(request.partition))


def _check_names(field: str, names: Sequence[str], known: Sequence[str]) -> None:
    for place, name in enumerate(names):
        if name not in known or name in names[:place]:
            raise InvalidArgument.of(field, f"distinct names out of {', '.join(known)}", repr(name[:64]))


def cursor_of(request: driver_pb2.ExportRequest) -> Cursor:
    cursor = _parse(request.page_token, request.prefix, request.page_token[:32])
    cursor.allows_partial = request.allow_partial
    return cursor


def scan_cursor_of(request: pb.ScanRequest) -> Cursor:
    text = request.page_token
    try:
        data = urlsafe_b64decode(text if len(text) <= _MAX_TOKEN_BYTES else "")
    except ValueError:
        data = b""
    cursor = _parse(data, request.prefix, text[:32])
    cursor.allows_partial = cursor.is_scan = True
    return cursor


def _parse(data: bytes, prefix: str, shown: bytes | str) -> Cursor:
    try:
        token = ExportCursor.FromString(data if len(data) <= _MAX_TOKEN_BYTES else b"")
    except DecodeError:
        token = ExportCursor()
    bounds = token.bounds[: 2 * MAX_RANGES + 1]
    if (
        len(token.export_id) != ID_BYTES
        or len(bounds) % 2
        or bounds != sorted(bounds)
        or any(len(bound) < POINT_BYTES or bound > _END for bound in bounds)
        or (token.key and not token.key.startswith(prefix))  # The caller's rights cover only the prefix.
    ):
        raise InvalidArgument.of("page_token", "empty or a next_page_token", repr(shown))
    unread = deque((start, end) for start, end in zip(bounds[::2], bounds[1::2], strict=True) if start < end)
    history = token.founded, token.lost_in
    cursor = Cursor(token.export_id, prefix, history, unread, tuple(token.missing), token.rows_per_second)
    cursor.sections = token.sections
    cursor.term, cursor.repeats, cursor.may_lack = token.term, token.repeats, token.may_lack
    cursor.pruning = token.pruner, token.position
    if token.key:
        cursor.within = Within(decode.key_(token.key, "page_token"), token.version, token.rank)
    return cursor


def scan_token_of(cursor: Cursor) -> str:
    return urlsafe_b64encode(token_of(cursor)).decode()


def token_of(cursor: Cursor) -> bytes:
    key, version, rank = cursor.within or ("", 0, 0)
    return ExportCursor(
        export_id=cursor.export_id,
        founded=cursor.history[0],
        lost_in=cursor.history[1],
        bounds=[bound for unread in cursor.unread for bound in unread],
        missing=cursor.missing,
        rows_per_second=cursor.rows_per_second,
        sections=cursor.sections,
        key=key,
        version=version,
        rank=rank,
        term=cursor.term,
        repeats=cursor.repeats,
        may_lack=cursor.may_lack,
        pruner=cursor.pruning[0],
        position=cursor.pruning[1],
    ).SerializeToString()


def end_scan_page(response: driver_pb2.ScanResponse, entries: EntryPage, cursor: Cursor) -> None:
    """Completes a response that has all the entries of the page."""
    response.next_page_token = scan_token_of(cursor) if cursor.has_more or cursor.term else ""
    response.unreachable.extend(cursor.missing)
    if entries.piece is not None:
        response.entries[0].value = entries.piece_value
        response.entries[0].piece.CopyFrom(_piece(entries.piece))
    elif entries.without_values:
        for entry in response.entries:
            if entry.key in entries.without_values:
                alone = replace(cursor, unread=deque(), missing=(), within=Within(entry.key, 0, 0), term=0)
                entry.pieces_token = scan_token_of(alone)
                entry.ClearField("value")


def _piece(piece: Piece) -> driver_pb2.Piece:
    return driver_pb2.Piece(
        first_element=piece.start, last=piece.is_last, contents_bytes=piece.contents_bytes
    )


def page(writer: PageWriter, cursor: Cursor, next_node_id: str) -> Page:
    response = driver_pb2.ExportResponse(rows=writer.rows, incomplete=bool(cursor.missing))
    if writer.piece is not None:
        response.piece.CopyFrom(_piece(writer.piece))
    if cursor.has_more:
        response.next_page_token, response.next_node_id = token_of(cursor), next_node_id
    return Page(response, [part for column in writer.columns for part in _column(column) if part])


def _column(column: ColumnWriter) -> list[bytes]:
    head = driver_pb2.ExportColumn(
        name=column.name, offsets=column.offsets.getvalue(), list_offsets=column.list_offsets.getvalue()
    )
    data = _field(driver_pb2.ExportColumn.DATA_FIELD_NUMBER, column.pieces())
    return _field(driver_pb2.ExportResponse.COLUMNS_FIELD_NUMBER, [head.SerializeToString(), *data])


def _field(number: int, parts: list[bytes]) -> list[bytes]:
    return [tag(number) + varint(sum(map(len, parts))), *parts]
