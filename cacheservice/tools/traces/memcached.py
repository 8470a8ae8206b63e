"""What memcached tells those who send it `watch fetchers mutations` (its doc/protocol.txt, "Watchers")."""

from __future__ import annotations

import re
from collections.abc import Iterator
from urllib.parse import unquote

from cacheservice.tools.traces.request import Ignored, LogFormat, NotARequest, Request, by_lines, has_only

_LINE = re.compile(r"(OK|skipped=\d+|ts=\d+\.\d+ gid=\d+ type=.*)$")
_HELD = 1_000
"""Number of requests after which a read counts as one.

Each store looks the key up first, which is logged like a read. Lines of other threads may stand in between.
"""
_NEGATIVE = 1 << 31
"""Times to live from here on are negative, and were written as unsigned numbers: the entry has expired."""


class _HeldBack:
    """The latest requests, as long as it is open whether the reads among them belong to stores."""

    def __init__(self) -> None:
        self.requests: list[Request | None] = []
        self._last_reads: dict[str, int] = {}

    def add(self, request: Request) -> None:
        if request.op == "get":
            self._last_reads[request.key] = len(self.requests)
        self.requests.append(request)

    def forget_read(self, key: str) -> None:
        """Removes the last read of the key, if there is one."""
        place = self._last_reads.pop(key, None)
        if place is not None:
            self.requests[place] = None

    def release(self, count: int) -> list[Request]:
        """Removes the oldest `count` requests, and returns them."""
        released, self.requests = self.requests[:count], self.requests[count:]
        self._last_reads = {key: place - count for key, place in self._last_reads.items() if place >= count}
        return [request for request in released if request is not None]


def _requests(lines: Iterator[str]) -> Iterator[Request | Ignored]:
    held = _HeldBack()
    for line in lines:
        if not line.endswith("\n"):
            break  # Whoever recorded the log has stopped in the middle of a line.
        fields = line.split()
        try:
            if len(fields) > 1:
                _read(fields, held)
            elif line.startswith("skipped="):
                yield Ignored("requests that memcached had no time to log", int(line[len("skipped=") :]))
            elif fields != ["OK"]:
                raise NotARequest(line)
        except (IndexError, ValueError):
            raise NotARequest(line) from None
        if len(held.requests) >= 2 * _HELD:
            yield from held.release(_HELD)
    yield from held.release(len(held.requests))


def _read(fields: list[str], held: _HeldBack) -> None:
    """Takes a line such as `ts=1.5 gid=2 type=item_get key=a status=found clsid=1 cfd=24 size=5`."""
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
    if kind == "type=item_get":
        held.add(Request(key, size or None, 0.0, "get", time))
    elif kind == "type=deleted":
        held.forget_read(key)
        held.add(Request(key, None, 0.0, "delete", time))
    elif fields[4] == "status=stored":
        held.forget_read(key)
        ttl = int(fields[6][len("ttl=") :])
        if ttl < _NEGATIVE:
            held.add(Request(key, size, ttl, "set", time))
        else:
            held.add(Request(key, None, 0.0, "delete", time))


MEMCACHED = LogFormat(
    "memcached",
    "memcached, after watch fetchers mutations",
    "ts=time gid=number type=item_get key=key...",
    has_only(_LINE),
    by_lines(_requests),
)
