"""The parts of the binary log's format that mysql-replication 1.0 cannot read. No I/O.

An event here is its header of 19 bytes and its body, without a checksum.
"""

import zlib
from collections.abc import Iterator
from io import BytesIO
from struct import unpack_from
from typing import Final
from uuid import UUID

import zstandard

HEADER_BYTES: Final = 19
QUERY, ROTATE, FORMAT, XID, TABLE_MAP, GTID, ANONYMOUS_GTID, XA_PREPARE = 2, 4, 15, 16, 19, 33, 34, 38
PARTIAL_UPDATE, PAYLOAD, TAGGED_GTID, MARIADB_GTID, COMPRESSED_QUERY = 39, 40, 42, 162, 165
LOAD_QUERY: Final = 18
QUERIES: Final = {QUERY, LOAD_QUERY, COMPRESSED_QUERY}
HEARTBEATS: Final = {27, 41}
INSERTS: Final = {23, 30, 166}
UPDATES: Final = {24, 31, PARTIAL_UPDATE, 167}
DELETES: Final = {25, 32, 168}
ROWS: Final = INSERTS | UPDATES | DELETES
HARMLESS: Final = {3, 5, 9, 11, 13, 14, 17, 28, 29, 35, 36, 37, 160, 161, 163, 164}
"""Stop, the context and files of statements, comments, GTID lists, group views, checkpoints, encryption."""
_COMPRESSED_ROWS: Final = {166, 167, 168}
_ROWS_WITH_EXTRA_DATA: Final = {30, 31, 32, PARTIAL_UPDATE}
_VECTOR, _BLOB = b"\xf2", b"\xfc"
_LAST_KNOWN_METADATA: Final = 12
_ZSTD: Final = 0

Xid = tuple[bytes, bytes]
"""The global identifier of an XA transaction, and that of its branch."""


def table_id(event: bytes) -> bytes:
    return event[HEADER_BYTES : HEADER_BYTES + 6]


def parse_table_name(table_map: bytes) -> tuple[str, str]:
    body = BytesIO(table_map[HEADER_BYTES + 8 :])
    return _name(body), _name(body)


def without_vectors(table_map: bytes) -> bytes:
    """Declares VECTOR columns as BLOB, which is stored alike, and drops the metadata of later versions."""
    body = BytesIO(table_map)
    body.seek(HEADER_BYTES + 8)
    _name(body), _name(body)
    count = _packed(body)
    result = table_map[: body.tell()] + body.read(count).replace(_VECTOR, _BLOB)
    start = body.tell()
    body.read(_packed(body) + (count + 7) // 8)
    result += table_map[start : body.tell()]
    while (start := body.tell()) < len(table_map):
        kind = body.read(1)[0]
        body.read(_packed(body))
        if kind <= _LAST_KNOWN_METADATA:
            result += table_map[start : body.tell()]
    return result


def parse_query(event: bytes) -> tuple[str, str, int | None]:
    """Returns the session's default database in lower case, the statement, and the bits of its sql_mode."""
    schema_bytes, _, status_bytes = unpack_from("<BHH", event, HEADER_BYTES + 8)
    body = BytesIO(event)
    body.seek(HEADER_BYTES + (26 if event[4] == LOAD_QUERY else 13))
    status, schema, text = body.read(status_bytes), body.read(schema_bytes + 1)[:-1], body.read()
    if event[4] == COMPRESSED_QUERY:
        text = _inflate(text)
    # Each status variable follows its number. The first has flags.
    mode = int.from_bytes(status[6:14], "little") if status[0:6:5] == b"\0\1" else None
    return schema.decode(errors="replace").lower(), text.decode(errors="replace"), mode


def parse_gtid(event: bytes) -> str:
    """Returns the GTID as MySQL prints it."""
    if event[4] == GTID:
        source, number = unpack_from("<16sq", event, HEADER_BYTES + 1)
        return f"{UUID(bytes=source)}:{number}"
    body = BytesIO(event[HEADER_BYTES:])
    # A version, a size, the last required field, and then each field after its number: flags, UUID, ...
    values = [_varint(body) for _ in range(26)]
    tag = body.read(values[25]).decode()
    return f"{UUID(bytes=bytes(values[6:22]))}:{tag}:{values[23] >> 1}"


def parse_xa_prepare(event: bytes) -> tuple[bool, Xid]:
    """Returns whether it is a commit in one phase, and the transaction's identifiers."""
    is_commit, _, global_bytes, branch_bytes = unpack_from("<?iII", event, HEADER_BYTES)
    data = event[HEADER_BYTES + 13 :][: global_bytes + branch_bytes]
    return is_commit, (data[:global_bytes], data[global_bytes:])


def parse_rows(event: bytes) -> tuple[list[int], bytes]:
    """Returns the bitmap of the logged columns, of which an update has two, and the rows."""
    body = BytesIO(event)
    body.seek(HEADER_BYTES + 8)
    if event[4] in _ROWS_WITH_EXTRA_DATA:
        body.read(int.from_bytes(body.read(2), "little") - 2)
    count = _packed(body)
    bitmaps = [body.read((count + 7) // 8) for _ in range(2 if event[4] in UPDATES else 1)]
    rows = _inflate(body.read()) if event[4] in _COMPRESSED_ROWS else body.read()
    return [int.from_bytes(each, "little") % 2**count for each in bitmaps], rows


def unpack_payload(event: bytes) -> Iterator[bytes]:
    """Yields the events of a transaction that MySQL's binlog_transaction_compression has packed."""
    body, fields = BytesIO(event), {}
    body.seek(HEADER_BYTES)
    while kind := _packed(body):
        fields[kind] = _packed(BytesIO(body.read(_packed(body))))
    reader = zstandard.ZstdDecompressor().stream_reader(body) if fields[2] == _ZSTD else body
    while header := reader.read(HEADER_BYTES):
        yield header + reader.read(unpack_from("<I", header, 9)[0] - HEADER_BYTES)


def _inflate(data: bytes) -> bytes:
    return zlib.decompress(data[1 + (data[0] & 7) :])


def _name(body: BytesIO) -> str:
    return body.read(body.read(1)[0] + 1)[:-1].decode(errors="replace")


def _packed(body: BytesIO) -> int:
    first = body.read(1)[0]
    return first if first < 251 else int.from_bytes(body.read({252: 2, 253: 3, 254: 8}[first]), "little")


def _varint(body: BytesIO) -> int:
    """The lowest bits of the first byte have a 1 for each further byte."""
    first = body.read(1)
    size = (first[0] ^ (first[0] + 1)).bit_length()
    return int.from_bytes(first + body.read(size - 1), "little") >> min(size, 8)
