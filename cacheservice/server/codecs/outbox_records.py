"""Converts outbox records, which list the changes that other regions still lack, to and from protobuf.

For speed, their numbers are packed into one byte string, and the fields that many share form a *shape*.
"""

from collections.abc import Sequence
from typing import Final

from librt.strings import BytesWriter, read_i64_be, write_i64_be

from cacheservice.errors import InvalidArgument
from cacheservice.limits import MAX_FLUSH_SECONDS
from cacheservice.node.outbox_records import OutboxRecord
from cacheservice.peer.v1 import peer_pb2
from cacheservice.server.codecs.columns import listed

MAX_REGIONS: Final = 64
MAX_NAME_LENGTH: Final = 255
_RECORD_BYTES: Final = 32


def fill(message: peer_pb2.OutboxRecords, records: Sequence[OutboxRecord | None]) -> None:
    """Puts the records, without their names, into an empty message."""
    numbers = BytesWriter()
    shapes: dict[object, int] = {}
    indexes: list[int] = []
    last: OutboxRecord | None = None
    index = 0
    for record in records:
        if record is None:
            indexes.append(0)
            continue
        if (
            last is None
            or record.kind != last.kind
            or record.path is not last.path
            or record.known is not last.known
            or record.over_ms != last.over_ms
            or record.hold_id != last.hold_id
        ):
            shape = record.kind, record.path, record.known, record.over_ms, record.hold_id
            last, index = record, shapes.setdefault(shape, len(shapes) + 1)
            if index > len(message.shapes):
                message.shapes.add(
                    kind=record.kind,
                    path=record.path,
                    known=record.known,
                    over_ms=record.over_ms,
                    hold_id=record.hold_id,
                )
        indexes.append(index)
        write_i64_be(numbers, record.stamp)
        write_i64_be(numbers, record.written)
        write_i64_be(numbers, record.version)
        write_i64_be(numbers, record.serial)
    message.indexes.extend(indexes)
    message.numbers = numbers.getvalue()


def from_proto(
    message: peer_pb2.OutboxRecords, names: Sequence[str], max_kind: int
) -> list[OutboxRecord | None]:
    """Returns the record for each name, if it has one. Raises InvalidArgument."""
    indexes: list[int] = listed(message.indexes)
    numbers: bytes = message.numbers
    if (
        not len(names) == len(indexes) >= len(message.shapes) >= max(indexes, default=0)
        or len(numbers) != _RECORD_BYTES * (len(indexes) - indexes.count(0))
        or not numbers[::8].isascii()
    ):
        raise InvalidArgument.of("records", "a shape and four numbers below 2**63 for each record", "others")
    shapes = [_shape(each, max_kind) for each in listed(message.shapes)]
    records: list[OutboxRecord | None] = []
    at = 0
    for position, index in enumerate(indexes):
        if not index:
            records.append(None)
            continue
        shape = shapes[index - 1]
        stamp, written = read_i64_be(numbers, at), read_i64_be(numbers, at + 8)
        version, serial = read_i64_be(numbers, at + 16), read_i64_be(numbers, at + 24)
        name, path = names[position], shape.path
        records.append(
            OutboxRecord(
                shape.kind,
                name,
                stamp,
                written,
                path,
                version,
                serial,
                shape.known,
                shape.over_ms,
                shape.hold_id,
            )
        )
        at += _RECORD_BYTES
    return records


def _shape(message: peer_pb2.OutboxRecordShape, max_kind: int) -> OutboxRecord:
    path, known = tuple(listed(message.path)), tuple(listed(message.known))
    if message.kind > max_kind:
        raise InvalidArgument.of("records.shapes.kind", f"at most {max_kind}", str(message.kind))
    are_names = all(0 < len(name) <= MAX_NAME_LENGTH for name in path + known)
    if not (are_names and 0 < len(path) <= MAX_REGIONS and len(known) <= MAX_REGIONS):
        raise InvalidArgument.of("records.shapes.path", f"1 to {MAX_REGIONS} names of regions", "others")
    if message.over_ms > MAX_FLUSH_SECONDS * 1_000:
        raise InvalidArgument.of(
            "records.shapes.over_ms", f"at most {MAX_FLUSH_SECONDS}000", str(message.over_ms)
        )
    return OutboxRecord(
        message.kind, "", 0, 0, path, known=known, over_ms=message.over_ms, hold_id=message.hold_id
    )
