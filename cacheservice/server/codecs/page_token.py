"""Page tokens for scanning one node, which encode the position of the next page.

Positions are based on hashes that differ between processes, so each token contains a mark of its process.
"""

from __future__ import annotations

import re

from cacheservice.errors import InvalidArgument

_PROCESS_ID = f"{hash('mark of this process') & 0xFFFF_FFFF:08x}"
_TOKEN = re.compile(rf"(?:{_PROCESS_ID}|0)-([0-9a-f]{{1,24}})")


def to_token(position: int | None) -> str:
    return "" if position is None else f"{_PROCESS_ID}-{position:x}"


def unmarked(position: int) -> str:
    """Returns a token that every process accepts, for a scan that detects restarts by other means."""
    return f"0-{position:x}"


def position_in(token: str) -> int:
    """Returns the position in a token that another node has created."""
    return int(token.partition("-")[2], 16)


def from_token(token: str) -> int:
    """Returns the token's position. Raises InvalidArgument if this process did not create the token."""
    if not token:
        return 0
    match = _TOKEN.fullmatch(token)
    if not match:
        bound = "empty or a next_page_token of this node since it started; restart the scan without a token"
        raise InvalidArgument.of("page_token", bound, repr(token[:64]))
    return int(match[1], 16)
