"""Parses version 1 of pgoutput: "Logical Replication Message Formats" in PostgreSQL's manual."""

from collections.abc import Set
from struct import Struct, unpack_from
from typing import Final, NamedTuple

from cacheservice.tools.follow.transactions import Row

_INSERT, _DELETE, _NEW, _TEXT, _NULL = b"IDNtn"
_length_at: Final = Struct("!xI").unpack_from


class Relation(NamedTuple):
    columns: list[str]
    identity: set[str]
    """The columns of the replica identity, the only ones whose old values are known."""


def parse_begin(message: bytes) -> tuple[int, int]:
    """Returns the LSN of the transaction's commit record, and its 32-bit id."""
    lsn, _, xid = unpack_from("!QqI", message, 1)
    return lsn, xid


def parse_oid(message: bytes) -> int:
    """Returns the table of a Relation, Insert, Update or Delete message."""
    return int.from_bytes(message[1:5])


def parse_truncate(message: bytes) -> tuple[int, ...]:
    """Returns the OIDs of the truncated tables."""
    return unpack_from(f"!{int.from_bytes(message[1:5])}I", message, 6)


def parse_relation(message: bytes) -> Relation:
    _schema, _name, rest = message[5:].split(b"\0", 2)
    relation, offset = Relation([], set()), 3
    for _ in range(int.from_bytes(rest[1:3])):
        end = rest.index(0, offset + 1)
        name = rest[offset + 1 : end].decode(errors="replace")
        relation.columns.append(name)
        if rest[offset] & 1:
            relation.identity.add(name)
        offset = end + 9  # The NUL, the type and its modifier.
    return relation


def parse_rows(message: bytes, relation: Relation, wanted: Set[str]) -> list[Row]:
    """Returns the wanted columns of the new row of an Insert, the old of a Delete, or both of an Update."""
    is_single = message[0] == _DELETE or message[5] == _NEW
    old, offset = _parse_tuple(message, 5, relation, wanted, {}, is_last=is_single)
    new = old
    # An Update has no old tuple if its identity is unchanged. An old tuple has NULL in all other columns.
    if message[0] != _INSERT and not wanted <= relation.identity:
        old = {name: value for name, value in old.items() if name in relation.identity}
    if not is_single:
        new, _ = _parse_tuple(message, offset, relation, wanted, old, is_last=True)
    return [old] if message[0] == _DELETE or old == new else [old, new]


def _parse_tuple(
    message: bytes, offset: int, relation: Relation, wanted: Set[str], old: Row, *, is_last: bool
) -> tuple[Row, int]:
    """Also returns the tuple's end. The last one of a message is read only as far as it is wanted."""
    row: Row = {}
    offset += 3  # The tuple's kind, and its number of columns.
    for name in relation.columns:
        start = offset
        offset += 5 + _length_at(message, start)[0] if message[start] == _TEXT else 1
        if name not in wanted:
            continue
        if message[start] == _TEXT:
            try:
                row[name] = message[start + 5 : offset].decode()
            except UnicodeDecodeError:  # The encoding SQL_ASCII allows any bytes.
                continue
        elif message[start] == _NULL:
            row[name] = None
        elif name in old:  # An unchanged TOAST value.
            row[name] = old[name]
        if is_last and len(row) == len(wanted):
            break
    return row, offset
