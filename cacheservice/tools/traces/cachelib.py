"""The logs of Meta's key-value caches, which CacheBench of CacheLib replays.

Their columns differ between the years, and are found by the names in the first line.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import repeat

from cacheservice.tools.traces.request import Ignored, LogFormat, NotARequest, Request, by_lines, lines_of

_NEEDED = {"key", "op", "size"}
_OPERATIONS = {
    "GET": "get",
    "GET_LEASE": "get",
    "SET": "set",
    "SET_LEASE": "set",
    "DELETE": "delete",
}


def _matches(head: bytes) -> bool:
    return any(_NEEDED.issubset(line.split(",")) for line in lines_of(head)[:1])


def _requests(lines: Iterator[str]) -> Iterator[Request | Ignored]:
    names = next(lines, "").rstrip("\n").split(",")
    if not _NEEDED.issubset(names):
        raise NotARequest(",".join(names))
    for line in lines:
        try:
            row = dict(zip(names, line.rstrip("\n").split(","), strict=True))
            operation = _OPERATIONS.get(row["op"])
            time = float(row["op_time"]) if "op_time" in row else None
            # A read that found nothing has the size 0.
            size, ttl = int(row["size"]) or None, float(row.get("ttl") or 0)
            times = int(row.get("op_count", 1))
        except ValueError:
            raise NotARequest(line) from None
        if operation is None:  # CacheBench leaves these out, too.
            yield Ignored(row["op"][:40], times)
        else:
            yield from repeat(Request(row["key"], size, ttl, operation, time), times)


CACHELIB = LogFormat(
    "cachelib",
    "Meta, for CacheLib's CacheBench",
    "key,op,size and others, as the first line names them",
    _matches,
    by_lines(_requests),
)
