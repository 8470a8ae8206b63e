"""Parses the native access log format: one `key[,size[,ttl[,op]]]` per line."""

from __future__ import annotations

import re
from collections.abc import Iterator

from cacheservice.limits import MAX_TTL_SECONDS
from cacheservice.tools.traces.request import (
    LogFormat,
    MalformedRecord,
    Request,
    all_lines_match,
    by_lines,
    lines_of,
)

MAX_SIZE = 1 << 30
"""Maximum size of a value in bytes."""

_OPERATIONS = ("get", "set", "delete")
_LINE = re.compile(r"""[^\s,"]+(,(\d*)(,([\d.]*)(,(get|set|delete)?)?)?)?$""")
_FEW = 10


def _matches(head: bytes) -> bool:
    """Whether the start of a log is unambiguously in the `keys` format.

    Lines of bare numbers are left to the LIRS parser, which yields the same keys. An ascending numeric first
    column is taken for timestamps.
    """
    if not all_lines_match(_LINE)(head):
        return False
    keys, commas, _ = zip(*(line.partition(",") for line in lines_of(head)), strict=True)
    numbers = [int(key) for key in keys if key.isdecimal()]
    if any(commas):
        return len(numbers) < max(len(keys), _FEW) or numbers != sorted(numbers)
    return len(numbers) < len(keys) - keys.count("*")


def _requests(lines: Iterator[str]) -> Iterator[Request]:
    for line in lines:
        text = line.rstrip("\n")
        if text and "," not in text:
            yield Request(text, None, 0.0, "get")
        else:
            yield _with_details(text)


def _with_details(text: str) -> Request:
    key, *rest = text.split(",")
    size, ttl, op, *surplus = [*rest, "", "", ""]
    try:
        request = Request(key, int(size) if size else None, float(ttl) if ttl else 0.0, op or "get")
    except ValueError:
        raise MalformedRecord(text) from None
    in_bounds = 0 <= (request.size or 0) <= MAX_SIZE and 0 <= request.ttl <= MAX_TTL_SECONDS
    if not key or request.op not in _OPERATIONS or any(surplus) or not in_bounds:
        raise MalformedRecord(text)
    return request


KEYS = LogFormat(
    "keys",
    "your own programs",
    "key[,size[,ttl[,op]]]",
    _matches,
    by_lines(_requests),
)
