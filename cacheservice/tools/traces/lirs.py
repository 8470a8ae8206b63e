"""The logs of the authors of LIRS (Jiang and Zhang, SIGMETRICS 2002): a block number on each line."""

from __future__ import annotations

import re
from collections.abc import Iterator

from cacheservice.tools.traces.request import LogFormat, NotARequest, Request, by_lines, has_only

_LINE = re.compile(r"(\d+|\*)?$")


def _requests(lines: Iterator[str]) -> Iterator[Request]:
    for line in lines:
        block = line.strip()
        if block.isdecimal():
            yield Request(block, None, 0.0, "get")
        elif block not in ("*", ""):
            # "*" made their simulator print its state, which can be anywhere. Requests may follow it.
            raise NotARequest(line)


LIRS = LogFormat(
    "lirs",
    "the authors of LIRS",
    "block-number",
    has_only(_LINE),
    by_lines(_requests),
)
