"""Learns dictionaries for compressed values in a thread, one after the other."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from cacheservice.node.shard.compression import Learning

_log = logging.getLogger(__name__)


class LearningThread:
    """Nearly all of the work is done without Python's lock, so that the event loop goes on.

    The thread has no low priority: if it had to wait for a processor while it has the lock, the event loop
    would wait, too.
    """

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "dictionaries")

    def learn(self, learning: Learning, then: Callable[[bytes | None], None]) -> None:
        """Calls `learning` in the thread, and `then` in the event loop with its result; None if it raises."""

        def is_done(done: asyncio.Future[bytes | None]) -> None:
            if not done.cancelled():
                then(done.result())

        asyncio.get_running_loop().run_in_executor(self._thread, _tried, learning).add_done_callback(is_done)

    def close(self) -> None:
        """Waits for the dictionary that is being learned, and gives up the others."""
        self._thread.shutdown(cancel_futures=True)


def _tried(learning: Learning) -> bytes | None:
    try:
        return learning()
    except Exception:
        _log.exception("could not learn a dictionary")
        return None
