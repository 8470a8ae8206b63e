"""The logs of the authors of ARC (Megiddo and Modha, FAST 2003): ranges of blocks."""

from __future__ import annotations

import re
from collections.abc import Iterator

from cacheservice.tools.traces.request import LogFormat, NotARequest, Request, by_lines, has_only

_LINE = re.compile(r"\d+ \d+ \d+ \d+\s*$")


def _requests(lines: Iterator[str]) -> Iterator[Request]:
    for line in lines:
        fields = line.split()
        if len(fields) != 4 or not (fields[0].isdecimal() and fields[1].isdecimal()):
            raise NotARequest(line)
        first = int(fields[0])
        for block in range(first, first + int(fields[1])):
            yield Request(str(block), None, 0.0, "get")


ARC = LogFormat(
    "arc",
    "the authors of ARC",
    "first-block blocks 0 line-number",
    has_only(_LINE),
    by_lines(_requests),
)
