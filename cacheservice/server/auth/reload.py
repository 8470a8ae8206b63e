"""Applies a changed access file to a running node, and to the calls and connections that are open."""

import math
import time
from collections.abc import Callable

from cacheservice.rpc.server import CallCheck
from cacheservice.server.auth.access import Access
from cacheservice.util.ticker import Ticker

RELOAD_SECONDS = 1.0
"""Interval at which the file is checked for changes."""
REVOCATION_GRACE_SECONDS = 5.0
"""Time for which an Exchange stream with revoked credentials stays open, while its batches are refused."""


async def watch_access_file(
    access: Access, ticker: Ticker, end_calls: Callable[[CallCheck], None], end_refused: Callable[[], None]
) -> None:
    """Reloads the file whenever it changes; never returns.

    `end_calls` ends the calls that a check refuses. `end_refused` closes the connections to peers whose
    certificates no longer belong to a node.
    """
    grace_ends = math.inf
    while True:
        await ticker.tick(round(RELOAD_SECONDS * 1_000))
        if access.reload():
            end_calls(access.check_open_call)
            end_refused()
            grace_ends = time.monotonic() + REVOCATION_GRACE_SECONDS
        if time.monotonic() >= grace_ends:
            end_calls(access.check_call)
            grace_ends = math.inf
        access.log_refusals()
