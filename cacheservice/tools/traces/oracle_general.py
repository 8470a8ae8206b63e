"""The binary format of libCacheSim in which most public logs can be had."""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct
from typing import BinaryIO

from cacheservice.tools.traces.request import LogFormat, NotARequest, Request

_RECORD = Struct("<IQIq")
_RECORDS_AT_A_TIME = 4_096
_NEVER = (-1, 2**63 - 1)
_MAX_REQUESTS = 2**48


def _matches(head: bytes) -> bool:
    """Whether times grow, and each object is requested again later or never."""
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


def _requests(file: BinaryIO) -> Iterator[Request]:
    number = 0
    while data := file.read(_RECORDS_AT_A_TIME * _RECORD.size):
        whole = len(data) // _RECORD.size
        for time, key, size, _ in _RECORD.iter_unpack(data[: whole * _RECORD.size]):
            yield Request(str(key), size, 0.0, "get", float(time))
        number += whole
        if len(data) != whole * _RECORD.size:
            raise NotARequest(f"record {number + 1} is cut off")


ORACLE_GENERAL = LogFormat(
    "oracleGeneral",
    "libCacheSim, for research",
    "time, object, size, next request: 24 bytes",
    _matches,
    _requests,
)
