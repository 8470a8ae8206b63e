"""Counts the clients that load values, so that each knows its share of a limit once no node responds."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

LINGER_SECONDS = 30
"""Time for which a client counts after it has gone. Connections break first when an outage begins."""


class LoadingClients:
    """Counts the streams on which a lease was asked for. A client has one to each node."""

    def __init__(self) -> None:
        self.announced = 0
        """At least their number. It changes in steps, since each change is sent to all clients."""
        self.on_change: Callable[[], None] = lambda: None
        self._count = 0

    def joined(self) -> None:
        self._add(1)

    def left(self) -> None:
        asyncio.get_running_loop().call_later(LINGER_SECONDS, self._add, -1)

    def _add(self, change: int) -> None:
        self._count = count = self._count + change
        if not count <= self.announced <= count + count // 4:
            self.announced = count + count // 8
            self.on_change()
