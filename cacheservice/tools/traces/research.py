"""Parsers for the access logs that are published for cache research."""

from __future__ import annotations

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
    lines_of,
)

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


_LIRS_LINE = re.compile(r"(\d+|\*)?$")


def _read_lirs(lines: Iterator[str]) -> Iterator[Request]:
    for line in lines:
        block = line.strip()
        if block.isdecimal():
            yield Request(block, None, 0.0, "get")
        elif block not in ("*", ""):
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


def _read_oracle_general(file: BinaryIO) -> Iterator[Request]:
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
_TWITTER_LINE = re.compile(rf"\d+,.+,\d+,\d+,\d+,({'|'.join(_TWITTER_OPERATIONS)}),\d+\s*$")


def _read_twitter(lines: Iterator[str]) -> Iterator[Request | Ignored]:
    for line in lines:
        try:
            time, rest = line.split(",", 1)
            # Keys may have commas.
            key, _, size, _, operation, ttl = rest.rsplit(",", 5)
            if operation in ("add", "replace", "cas"):
                yield Ignored(f"the condition of {operation}")
            # A read that found nothing has the size 0.
            yield Request(key, int(size) or None, float(ttl), _TWITTER_OPERATIONS[operation], float(time))
        except (KeyError, ValueError):
            raise MalformedRecord(line) from None


TWITTER = LogFormat(
    "twitter",
    "Twitter, for research",
    "time,key,key-size,size,client,op,ttl",
    all_lines_match(_TWITTER_LINE),
    by_lines(_read_twitter),
)


# The logs of Meta's key-value caches, which CacheBench of CacheLib replays.
#
# Their columns differ between the years, and are found by the names in the first line.


_NEEDED = {"key", "op", "size"}
_CACHELIB_OPERATIONS = {
    "GET": "get",
    "GET_LEASE": "get",
    "SET": "set",
    "SET_LEASE": "set",
    "DELETE": "delete",
}


def _is_cachelib(head: bytes) -> bool:
    return any(_NEEDED.issubset(line.split(",")) for line in lines_of(head)[:1])


def _read_cachelib(lines: Iterator[str]) -> Iterator[Request | Ignored]:
    names = next(lines, "").rstrip("\n").split(",")
    if not _NEEDED.issubset(names):
        raise MalformedRecord(",".join(names))
    for line in lines:
        try:
            row = dict(zip(names, line.rstrip("\n").split(","), strict=True))
            operation = _CACHELIB_OPERATIONS.get(row["op"])
            time = float(row["op_time"]) if "op_time" in row else None
            # A read that found nothing has the size 0.
            size, ttl = int(row["size"]) or None, float(row.get("ttl") or 0)
            times = int(row.get("op_count", 1))
        except ValueError:
            raise MalformedRecord(line) from None
        if operation is None:  # CacheBench leaves these out, too.
            yield Ignored(row["op"][:40], times)
        else:
            yield from repeat(Request(row["key"], size, ttl, operation, time), times)


CACHELIB = LogFormat(
    "cachelib",
    "Meta, for CacheLib's CacheBench",
    "key,op,size and others, as the first line names them",
    _is_cachelib,
    by_lines(_read_cachelib),
)
