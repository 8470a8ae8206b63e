"""Parses version 1 of pgoutput: "Logical Replication Message Formats" in PostgreSQL's manual."""

from __future__ import annotations

from collections.abc import Container
from contextlib import suppress
from struct import unpack_from
from typing import NamedTuple

from cacheservice.tools.follow.transactions import Row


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


def parse_rows(message: bytes, relation: Relation, wanted: Container[str]) -> list[Row]:
    """Returns the wanted columns of the new row of an Insert, the old of a Delete, or both of an Update."""
    first, offset = _parse_tuple(message, 5, relation, wanted, {})
    if message.startswith(b"I"):
        return [first]
    # An Update has no old tuple if its identity is unchanged. An old tuple has NULL in all other columns.
    old = {name: value for name, value in first.items() if name in relation.identity}
    if message.startswith(b"D"):
        return [old]
    return [old, first if offset == len(message) else _parse_tuple(message, offset, relation, wanted, old)[0]]


def _parse_tuple(
    message: bytes, offset: int, relation: Relation, wanted: Container[str], old: Row
) -> tuple[Row, int]:
    row: Row = {}
    offset += 3  # The tuple's kind, and its number of columns.
    for name in relation.columns:
        kind = message[offset : offset + 1]
        offset += 1
        if kind == b"t":
            start = offset + 4
            offset = start + int.from_bytes(message[offset:start])
            if name in wanted:
                with suppress(UnicodeDecodeError):  # The encoding SQL_ASCII allows any bytes.
                    row[name] = message[start:offset].decode()
        elif kind == b"n" and name in wanted:
            row[name] = None
        elif kind == b"u" and name in old:  # An unchanged TOAST value.
            row[name] = old[name]
    return row, offset
