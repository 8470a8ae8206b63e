"""Encodes the rows in the `value` of flat messages between nodes. One operation or many have the same form.

A row of an operation or a result begins with its FlatKind. A number has 8 bytes, the least significant first,
and a key or value follows its size of 4 bytes. An encoder returns None if any row needs protobuf.
"""

from typing import Final

from librt.strings import BytesWriter, read_i64_le, write_i32_le, write_i64_le

from cacheservice.errors import InvalidArgument
from cacheservice.limits import MAX_BATCH, MAX_TTL_SECONDS
from cacheservice.node.batches.columns import Reads
from cacheservice.node.batches.rows import size_at
from cacheservice.node.operations import (
    TO_LOAD,
    Delete,
    DeleteOutcome,
    DeleteResult,
    Get,
    GetResult,
    Increment,
    IncrementResult,
    Operation,
    Result,
    Set,
    SetResult,
    Write,
)
from cacheservice.server.codecs import decode
from cacheservice.server.codecs.columns import ReadRow
from cacheservice.wire.flat import DELETE, GET, GET_OR_LEASE, INCREMENT, SET, fits_flat

_MAX_TTL_MS: Final = round(MAX_TTL_SECONDS * 1_000)
_MAX_I64: Final = (1 << 63) - 1


class _Reader:
    """Raises IndexError or ValueError if the rows are malformed."""

    def __init__(self, rows: bytes) -> None:
        self._rows = rows
        self._at = 0
        self._count = 0

    def has_row(self) -> bool:
        if self._count > MAX_BATCH:
            raise ValueError("too many rows")
        self._count += 1
        return self._at < len(self._rows)

    def byte(self) -> int:
        self._at += 1
        return self._rows[self._at - 1]

    def number(self) -> int:
        self._at += 8
        return read_i64_le(self._rows, self._at - 8)

    def duration(self) -> int:
        duration = self.number()
        if not 0 <= duration <= _MAX_TTL_MS:
            raise ValueError(f"a duration of {duration} ms")
        return duration

    def data(self) -> bytes:
        start = self._at + 4
        self._at = start + size_at(self._rows, self._at)
        if self._at > len(self._rows):
            raise ValueError("a row that is cut off")
        return self._rows[start : self._at]

    def key(self) -> str:
        return decode.key_(self.data().decode())


def write_sized(out: BytesWriter, data: bytes) -> None:
    write_i32_le(out, len(data))
    out.write(data)


def _malformed(error: Exception) -> InvalidArgument:
    return InvalidArgument.of("value", f"at most {MAX_BATCH} valid rows", str(error))


def write_operations(operations: list[Operation], deadline_ms: int) -> bytes | None:
    """Encodes simple reads, and first attempts of plain writes, deletions and increments."""
    out = BytesWriter()
    write_i64_le(out, deadline_ms)
    for each in operations:
        if isinstance(each, Get):
            if each.lease > TO_LOAD or not each.is_simple():
                return None
            if each.known_version and each.known_version > _MAX_I64:
                return None
            _begin_row(out, GET_OR_LEASE if each.lease else GET, each.key, each.known_version)
            if each.lease:
                write_i64_le(out, each.lease_ms)
        elif not isinstance(each, Write) or each.retry_window_ms:
            return None
        elif isinstance(each, Set) and each.is_plain() and isinstance(each.value, bytes):
            _begin_row(out, SET, each.key, each.request_id)
            write_sized(out, each.value)
            write_i64_le(out, each.ttl_ms)
            write_i64_le(out, each.stale_ms)
        elif isinstance(each, Delete) and each.is_plain():
            _begin_row(out, DELETE, each.key, each.request_id)
        elif isinstance(each, Increment):
            _begin_row(out, INCREMENT, each.key, each.request_id)
            write_i64_le(out, each.delta)
            write_i64_le(out, each.initial)
            write_i64_le(out, each.ttl_ms)
            out.append(int(each.if_present))
        else:
            return None
    return out.getvalue()


def _begin_row(out: BytesWriter, kind: int, key: str, number: int) -> None:
    out.append(kind)
    write_sized(out, key.encode())
    write_i64_le(out, number)


def read_operations(sent: bytes) -> tuple[list[Operation], int]:
    """The reverse of `write_operations`. Raises InvalidArgument."""
    rows = _Reader(sent)
    operations: list[Operation] = []
    try:
        deadline_ms = rows.number()
        while rows.has_row():
            operations.append(_read_operation(rows))
    except (IndexError, ValueError) as error:
        raise _malformed(error) from None
    return operations, deadline_ms


def _read_operation(rows: _Reader) -> Operation:
    kind, key, number = rows.byte(), rows.key(), rows.number()
    if kind == GET:
        return Get(key, number)
    if kind == GET_OR_LEASE:
        return Get(key, number, lease=TO_LOAD, lease_ms=rows.duration())
    write: Operation
    if kind == SET:
        write = Set(key, rows.data(), rows.duration(), rows.duration())
    elif kind == DELETE:
        write = Delete(key)
    elif kind == INCREMENT:
        write = Increment(key, rows.number(), rows.number(), rows.duration(), rows.byte() == 1)
    else:
        raise ValueError(f"a row of kind {kind}")
    if number:
        decode.identify(write, number, 0)
    return write


def write_results(results: list[Result]) -> bytes | None:
    """Encodes plain successes of `read_operations`. Reads must be small, and this node's own."""
    size = 0
    for each in results:
        if isinstance(each, GetResult):
            size += len(each.value)
    if not fits_flat(len(results), size):
        return None
    out = BytesWriter()
    for each in results:
        if isinstance(each, GetResult) and each.is_plain() and isinstance(each.value, bytes):
            out.append(GET_OR_LEASE if each.refresh_ms else GET)
            out.append(each.outcome)
            write_sized(out, each.value)
            write_i64_le(out, each.version)
            write_i64_le(out, each.ttl_ms)
            write_i64_le(out, each.age_ms)
            write_i64_le(out, each.held_bytes)
            if each.refresh_ms:
                write_i64_le(out, each.refresh_ms)
        elif isinstance(each, SetResult) and each.stored and each.reason is None:
            out.append(SET)
            write_i64_le(out, each.version)
            write_i64_le(out, each.replicas)
        elif isinstance(each, DeleteResult):
            out.append(DELETE)
            out.append(each.outcome)
            write_i64_le(out, each.version)
        elif isinstance(each, IncrementResult):
            out.append(INCREMENT)
            write_i64_le(out, each.value)
            write_i64_le(out, each.version)
        else:
            return None
    return out.getvalue()


def read_results(sent: bytes, served_by: str) -> list[Result]:
    """The reverse of `write_results`."""
    rows = _Reader(sent)
    results: list[Result] = []
    while rows.has_row():
        kind = rows.byte()
        if kind in (GET, GET_OR_LEASE):
            outcome = decode.GET_OUTCOMES[rows.byte()]
            read = GetResult(outcome, rows.data(), rows.number(), rows.number(), rows.number(), served_by)
            read.held_bytes = rows.number()
            if kind == GET_OR_LEASE:
                read.refresh_ms = rows.number()
            results.append(read)
        elif kind == SET:
            results.append(SetResult(True, rows.number(), rows.number()))
        elif kind == DELETE:
            results.append(DeleteResult(DeleteOutcome(rows.byte()), rows.number()))
        elif kind == INCREMENT:
            results.append(IncrementResult(rows.number(), rows.number()))
        else:
            raise ValueError(f"a row of kind {kind}")
    return results


def write_keys(keys: list[str]) -> bytes:
    out = BytesWriter()
    for key in keys:
        write_sized(out, key.encode())
    return out.getvalue()


def read_keys(sent: bytes) -> list[str]:
    """The reverse of `write_keys`. Raises InvalidArgument."""
    rows = _Reader(sent)
    keys: list[str] = []
    try:
        while rows.has_row():
            keys.append(rows.key())
    except (IndexError, ValueError) as error:
        raise _malformed(error) from None
    return keys


def write_values(reads: Reads) -> bytes | None:
    """Encodes the outcome, in one byte, and the value of each read."""
    size = 0
    for value in reads.values:
        size += len(value)
    if not (reads.has_values_only() and fits_flat(len(reads.values), size)):
        return None
    out = BytesWriter()
    for row, value in enumerate(reads.values):
        out.append(reads.outcomes[row])
        write_sized(out, value)
    return out.getvalue()


def read_values(sent: bytes) -> list[ReadRow]:
    """The reverse of `write_values`."""
    rows = _Reader(sent)
    reads: list[ReadRow] = []
    while rows.has_row():
        reads.append((rows.byte(), rows.data(), 0, 0, None))
    return reads


def write_versions(versions: list[int]) -> bytes:
    out = BytesWriter()
    for version in versions:
        write_i64_le(out, version)
    return out.getvalue()


def read_versions(sent: bytes) -> list[int]:
    return [read_i64_le(sent, at) for at in range(0, len(sent), 8)]
