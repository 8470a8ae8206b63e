"""Counts the clients that load values, so that each knows its share of a limit once no node responds."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

LINGER_SECONDS = 30
"""Time after a client has gone before the number falls. Connections break first when an outage begins."""


class LoadingClients:
    """Counts the streams on which a lease was asked for. A client has one to each node."""

    def __init__(self) -> None:
        self.announced = 0
        """At least their number. It changes in steps, since each change is sent to all clients."""
        self.on_change: Callable[[], None] = lambda: None
        self._count = 0
        self._timer: asyncio.TimerHandle | None = None

    def joined(self) -> None:
        self._count += 1
        if self._count > self.announced:
            self._announce()

    def left(self) -> None:
        self._count -= 1
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(LINGER_SECONDS, self._announce)

    def _announce(self) -> None:
        count = self._count
        if not count <= self.announced <= count + count // 4:
            self.announced = count + count // 8
            self.on_change()
