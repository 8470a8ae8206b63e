"""Restarts background tasks that fail."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

_log = logging.getLogger(__name__)

_PAUSE_SECONDS = 1.0


async def supervise(name: str, work: Callable[[], Awaitable[None]]) -> None:
    """Runs `work`, which should never return, and restarts it after a pause if it fails.

    Without expiry or gossip, a node would look healthy but not be. All failures are logged.
    """
    while True:
        try:
            await work()
        except Exception:
            _log.exception("bug in %s; restarting it in %g s", name, _PAUSE_SECONDS)
        await asyncio.sleep(_PAUSE_SECONDS)
