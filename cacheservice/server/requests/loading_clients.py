"""Counts the clients that load values, so that each knows its share of a limit once no node responds."""

import asyncio
from collections.abc import Callable

LINGER_SECONDS = 30
"""Least time for which a client counts after it has gone. Connections break first when an outage begins."""


class LoadingClients:
    """Counts the streams on which a lease was asked for. A client has one to each node."""

    def __init__(self) -> None:
        self.announced = 0
        """At least their number. It changes in steps, since each change is sent to all clients."""
        self.on_change: Callable[[], None] = lambda: None
        self._count = 0
        self._recent = 0
        """The highest number since the timer was set."""
        self._timer: asyncio.TimerHandle | None = None

    def joined(self) -> None:
        self._count += 1
        self._recent = max(self._recent, self._count)
        if self._count > self.announced:
            self._announce(self._count)

    def left(self) -> None:
        if self._timer is None:
            self._set_timer()
        self._count -= 1

    def _set_timer(self) -> None:
        self._recent = self._count
        self._timer = asyncio.get_running_loop().call_later(LINGER_SECONDS, self._lower)

    def _lower(self) -> None:
        self._timer = None
        self._announce(self._recent)
        if self._count < self._recent:
            self._set_timer()

    def _announce(self, count: int) -> None:
        if not count <= self.announced <= count + count // 4:
            self.announced = count + count // 8
            self.on_change()
