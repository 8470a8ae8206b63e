"""Admission control: limits the client requests that a node has in flight."""

from __future__ import annotations

from asyncio import Future
from typing import Any

from cacheservice.errors import NotReady, Overloaded
from cacheservice.rpc.server import OVERLOAD_RETRY_MS


class Admission:
    """Admits requests once the node is open, and at most `limit` at a time."""

    def __init__(self, limit: int) -> None:
        self.is_open = False
        self.closed_because = "it has not joined its cluster yet"
        self.refused = 0
        self.count = 0
        self._limit = limit

    def check_open(self) -> None:
        """Raises NotReady while the node has not joined its cluster.

        It would otherwise report entries of other nodes as missing.
        """
        if not self.is_open:
            raise NotReady(f"this node is not ready: {self.closed_because}")

    def hold_until(self, done: Future[Any]) -> None:
        """Counts a request that has passed `check` as in flight, until the future is done or cancelled."""
        self.count += 1
        done.add_done_callback(self._release)

    def _release(self, _: object) -> None:
        self.count -= 1

    def check(self) -> None:
        """Raises NotReady before the node has joined, and Overloaded if `limit` requests are in flight."""
        self.check_open()
        if self.count >= self._limit:
            self.refused += 1
            raise Overloaded(
                f"{self._limit} requests are in flight at this node already",
                retry_after_ms=str(OVERLOAD_RETRY_MS),
            )
