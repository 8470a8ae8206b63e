"""The logs of Twitter's cache clusters (Yang, Yue and Rashmi, OSDI 2020)."""

from __future__ import annotations

import re
from collections.abc import Iterator

from cacheservice.tools.traces.request import Ignored, LogFormat, NotARequest, Request, by_lines, has_only

_OPERATIONS = {
    "get": "get",
    "gets": "get",
    "delete": "delete",
    **dict.fromkeys(("set", "add", "replace", "cas", "append", "prepend", "incr", "decr"), "set"),
}
_LINE = re.compile(rf"\d+,.+,\d+,\d+,\d+,({'|'.join(_OPERATIONS)}),\d+\s*$")


def _requests(lines: Iterator[str]) -> Iterator[Request | Ignored]:
    for line in lines:
        try:
            time, rest = line.split(",", 1)
            # Keys may have commas.
            key, _, size, _, operation, ttl = rest.rsplit(",", 5)
            if operation in ("add", "replace", "cas"):
                yield Ignored(f"the condition of {operation}")
            # A read that found nothing has the size 0.
            yield Request(key, int(size) or None, float(ttl), _OPERATIONS[operation], float(time))
        except (KeyError, ValueError):
            raise NotARequest(line) from None


TWITTER = LogFormat(
    "twitter",
    "Twitter, for research",
    "time,key,key-size,size,client,op,ttl",
    has_only(_LINE),
    by_lines(_requests),
)
