"""Parses the output of memcached's `watch fetchers mutations` (its doc/protocol.txt, "Watchers").

memcached logs deletions as reads, unless `deletions` are watched too (1.6.20 or later).
"""

import re
from collections.abc import Iterator
from urllib.parse import unquote

from cacheservice.tools.traces.request import (
    Ignored,
    LogFormat,
    MalformedRecord,
    Request,
    all_lines_match,
    by_lines,
)

_LINE = re.compile(r"(OK|skipped=\d+|ts=\d+\.\d+ gid=\d+ type=.*)\s*$")
_WHOLE = re.compile(r" (size|cfd|clsid)=\d+$")
_LOOKAHEAD = 1_000
"""Number of requests for which a read is buffered, in case it belongs to a later write.

memcached logs the lookup of each write as a read, and lines of other threads may come in between.
"""
_NEGATIVE = 1 << 31
"""Smallest logged time to live that is a negative number printed as unsigned: the entry has expired."""


class _RequestBuffer:
    """Buffers recent requests, so that the lookup that memcached logs before each write can be dropped."""

    def __init__(self) -> None:
        self.requests: list[Request | None] = []
        self._last_reads: dict[tuple[str, str], int] = {}
        """Places in `requests`, by key and connection. The empty connection stands for any."""

    def add(self, request: Request, connection: str = "") -> None:
        if request.op == "get":
            self._last_reads[request.key, connection] = self._last_reads[request.key, ""] = len(self.requests)
        self.requests.append(request)

    def forget_read(self, key: str, connection: str) -> None:
        """Removes the connection's last read of the key, if there is one."""
        place = self._last_reads.pop((key, connection), None)
        if place is not None:
            self.requests[place] = None

    def release(self, count: int) -> list[Request]:
        """Removes the oldest `count` requests, and returns them."""
        released, self.requests = self.requests[:count], self.requests[count:]
        self._last_reads = {key: place - count for key, place in self._last_reads.items() if place >= count}
        return [request for request in released if request is not None]


def _requests(lines: Iterator[str]) -> Iterator[Request | Ignored]:
    buffered = _RequestBuffer()
    for line in lines:
        if not (line.endswith("\n") or _WHOLE.search(line)):
            break  # The recording stopped in the middle of a line.
        fields = line.split()
        try:
            if len(fields) > 1:
                _read(fields, buffered)
            elif line.startswith("skipped="):
                yield Ignored("requests that memcached had no time to log", int(line[len("skipped=") :]))
            elif fields != ["OK"]:
                raise MalformedRecord(line)
        except IndexError, ValueError:
            raise MalformedRecord(line) from None
        if len(buffered.requests) >= 2 * _LOOKAHEAD:
            yield from buffered.release(_LOOKAHEAD)
    yield from buffered.release(len(buffered.requests))


def _read(fields: list[str], buffered: _RequestBuffer) -> None:
    """Buffers the request in a line such as `ts=1.5 gid=2 type=item_get key=a status=found size=5`."""
    kind = fields[2]
    if kind not in ("type=item_get", "type=item_store", "type=deleted"):
        return  # From other watchers.
    # The microseconds have no leading zeros.
    seconds, microseconds = fields[0][len("ts=") :].split(".")
    time = int(seconds) + int(microseconds) / 1_000_000
    key = fields[3][len("key=") :]
    if "%" in key:
        key = unquote(key, errors="backslashreplace")
    size = int(fields[-1][len("size=") :]) if fields[-1].startswith("size=") else None
    connection = next((field for field in fields[-2:] if field.startswith("cfd=")), "")
    if kind == "type=item_get":
        buffered.add(Request(key, size or None, 0.0, "get", time), connection)
    elif kind == "type=deleted":
        buffered.forget_read(key, connection)
        buffered.add(Request(key, None, 0.0, "delete", time))
    elif fields[4] == "status=stored":
        buffered.forget_read(key, connection)
        ttl = int(fields[6][len("ttl=") :])
        if ttl < _NEGATIVE:
            buffered.add(Request(key, size, ttl, "set", time))
        else:
            buffered.add(Request(key, None, 0.0, "delete", time))


MEMCACHED = LogFormat(
    "memcached",
    "memcached, after watch fetchers mutations",
    "ts=time gid=number type=item_get key=key...",
    all_lines_match(_LINE),
    by_lines(_requests),
)
