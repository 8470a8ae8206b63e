"""Parsers for the access logs that are published for cache research."""

import re
from collections.abc import Iterator
from itertools import repeat
from struct import Struct
from typing import BinaryIO

from cacheservice.tools.traces.request import (
    Ignored,
    LogFormat,
    MalformedRecord,
    Request,
    all_lines_match,
    by_lines,
)
from cacheservice.tools.traces.tables import Row, Table, by_rows, first_rows, malformed, table_of

# The logs of the authors of ARC (Megiddo and Modha, FAST 2003): ranges of blocks.


_ARC_LINE = re.compile(r"\d+ \d+ \d+ \d+\s*$")


def _read_arc(lines: Iterator[str]) -> Iterator[Request]:
    for line in lines:
        fields = line.split()
        if len(fields) != 4 or not (fields[0].isdecimal() and fields[1].isdecimal()):
            raise MalformedRecord(line)
        first = int(fields[0])
        for block in range(first, first + int(fields[1])):
            yield Request(str(block), None, 0.0, "get")


ARC = LogFormat(
    "arc",
    "the authors of ARC",
    "first-block blocks 0 line-number",
    all_lines_match(_ARC_LINE),
    by_lines(_read_arc),
)


# The logs of the authors of LIRS (Jiang and Zhang, SIGMETRICS 2002): a block number on each line.


_LIRS_LINE = re.compile(r"(\d+|\*)$")


def _read_lirs(lines: Iterator[str]) -> Iterator[Request]:
    for line in lines:
        block = line.strip()
        if block.isdecimal():
            yield Request(block, None, 0.0, "get")
        elif block != "*":
            # "*" made their simulator print its state, which can be anywhere. Requests may follow it.
            raise MalformedRecord(line)


LIRS = LogFormat(
    "lirs",
    "the authors of LIRS",
    "block-number",
    all_lines_match(_LIRS_LINE),
    by_lines(_read_lirs),
)


# oracleGeneral, the binary format of libCacheSim, in which most public logs are available.


_RECORD = Struct("<IQIq")
_RECORDS_AT_A_TIME = 4_096
_NEVER = (-1, 2**63 - 1)
_MAX_REQUESTS = 2**48


def _is_oracle_general(head: bytes) -> bool:
    """Whether `head` parses as oracleGeneral records with ascending times and plausible next accesses."""
    records = list(_RECORD.iter_unpack(head[: len(head) // _RECORD.size * _RECORD.size]))
    times = [time for time, _, _, _ in records]
    return (
        bool(records)
        and times == sorted(times)
        and all(
            following in _NEVER or number < following < _MAX_REQUESTS
            for number, (_, _, _, following) in enumerate(records, 1)
        )
    )


def _read_oracle_general(_head: bytes, file: BinaryIO) -> Iterator[Request]:
    number = 0
    while data := file.read(_RECORDS_AT_A_TIME * _RECORD.size):
        whole = len(data) // _RECORD.size
        for time, key, size, _ in _RECORD.iter_unpack(data[: whole * _RECORD.size]):
            yield Request(str(key), size, 0.0, "get", float(time))
        number += whole
        if len(data) != whole * _RECORD.size:
            raise MalformedRecord(f"record {number + 1} is cut off")


ORACLE_GENERAL = LogFormat(
    "oracleGeneral",
    "libCacheSim, for research",
    "time, object, size, next request: 24 bytes",
    _is_oracle_general,
    _read_oracle_general,
)


# The logs of Twitter's cache clusters (Yang, Yue and Rashmi, OSDI 2020).


_TWITTER_OPERATIONS = {
    "get": "get",
    "gets": "get",
    "delete": "delete",
    **dict.fromkeys(("set", "add", "replace", "cas", "append", "prepend", "incr", "decr"), "set"),
}
_TWITTER_COLUMNS = ("time", "key", "key_size", "size", "client", "op", "ttl")
_TWITTER_LINE = re.compile(rf"\d+,.+,\d+,\d+,\d+,({'|'.join(_TWITTER_OPERATIONS)}),\d+\s*$", re.IGNORECASE)


def _is_twitter_row(row: Row) -> bool:
    return bool(_TWITTER_LINE.match(",".join(row)))


def _twitter_layout(head: bytes) -> Table:
    return table_of(head, _is_twitter_row)


def _is_twitter(head: bytes) -> bool:
    table = _twitter_layout(head)
    if table.names:
        return table.names == _TWITTER_COLUMNS
    rows = first_rows(table, head)
    return bool(rows) and all(map(_is_twitter_row, rows))


def _read_twitter(table: Table, rows: Iterator[Row]) -> Iterator[Request | Ignored]:
    if table.names not in ((), _TWITTER_COLUMNS):
        raise malformed(table, next(rows, table.names))
    for row in rows:
        try:
            # Keys may have commas, without quotes.
            time, start, *rest, _, size, _, operation, ttl = row
            key, operation = table.delimiter.join([start, *rest]), operation.lower()
            if operation in ("add", "replace", "cas"):
                yield Ignored(f"the condition of {operation}")
            # A read that found nothing has the size 0.
            yield Request(key, int(size) or None, float(ttl), _TWITTER_OPERATIONS[operation], float(time))
        except KeyError, ValueError:
            raise malformed(table, row) from None


TWITTER = LogFormat(
    "twitter",
    "Twitter, for research",
    "time,key,key-size,size,client,op,ttl",
    _is_twitter,
    by_rows(_twitter_layout, _read_twitter),
)


# The logs of Meta's key-value caches, which CacheBench of CacheLib replays.
#
# Their columns differ between the years, and are found by the names in the first line.


_NEEDED = {"key", "op", "size"}
_TYPICAL = {"op_time", "op_count", "key_size"}
_CACHELIB_OPERATIONS = {
    "GET": "get",
    "GET_LEASE": "get",
    "SET": "set",
    "SET_LEASE": "set",
    "DELETE": "delete",
}


def has_research_columns(table: Table) -> bool:
    """Whether a table's header is that of Twitter's or Meta's logs."""
    return _NEEDED.issubset(table.names) and not _TYPICAL.isdisjoint(table.names)


def _is_cachelib(head: bytes) -> bool:
    table = table_of(head)
    return has_research_columns(table) and table.names != _TWITTER_COLUMNS


def _read_cachelib(table: Table, rows: Iterator[Row]) -> Iterator[Request | Ignored]:
    if not _NEEDED.issubset(table.names):
        raise malformed(table, next(rows, table.names))
    for cells in rows:
        try:
            row = dict(zip(table.names, cells, strict=True))
            operation = _CACHELIB_OPERATIONS.get(row["op"].strip().upper())
            time = float(row["op_time"]) if "op_time" in row else None
            # A read that found nothing has the size 0.
            size, ttl = int(row["size"]) or None, float(row.get("ttl") or 0)
            times = int(row.get("op_count", 1))
        except ValueError:
            raise malformed(table, cells) from None
        if operation is None:  # CacheBench leaves these out, too.
            yield Ignored(row["op"][:40], times)
        else:
            yield from repeat(Request(row["key"], size, ttl, operation, time), times)


CACHELIB = LogFormat(
    "cachelib",
    "Meta, for CacheLib's CacheBench",
    "key,op,size and others, as the first line names them",
    _is_cachelib,
    by_rows(table_of, _read_cachelib),
)
