"""Health of this node for probes and load balancers, in the standard gRPC health protocol.

There are three answers:

- `liveness`: the process runs. It is for whoever restarts the process.
- The empty name and the names of services: the node serves calls. They are for clients.
- `readiness`: in addition, another node can be stopped without losing entries. A rolling update waits for
  this before it stops the next node.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence

from cacheservice.frontends.grpc.health import Health

_log = logging.getLogger(__name__)

READINESS = "readiness"
LIVENESS = "liveness"

_TELL_SECONDS = 10.0
"""Interval at which the log tells what a node that is not ready is waiting for."""

Obstacle = Callable[[], str]
"""Returns why the node is not ready yet, in words for the log; empty if nothing prevents it."""


class Readiness:
    """Readiness of the node. Once ready, it stays so until it leaves, so that ring changes cut nobody off."""

    def __init__(self, health: Health, services: Iterable[str], obstacles: Sequence[Obstacle]) -> None:
        self._health = health
        self._serving = ("", *services)
        self._obstacles = obstacles
        self._changed = asyncio.Event()
        health.set({LIVENESS: True, READINESS: False, **dict.fromkeys(self._serving, False)})

    def changed(self) -> None:
        """Must be called when an obstacle may be gone."""
        self._changed.set()

    def serves(self) -> None:
        """Reports that the node serves calls."""
        self._health.set(dict.fromkeys(self._serving, True))

    async def until_ready(self, seconds: float) -> None:
        """Waits until there is no obstacle, for at most `seconds`, then reports the node as ready."""
        try:
            async with asyncio.timeout(seconds):
                await self._until_nothing_is_in_the_way()
        except TimeoutError:
            _log.warning("reporting ready after %g s, although %s", seconds, self._obstacle())
        self._health.set({READINESS: True})

    def leaves(self) -> None:
        """Reports that clients should use other nodes. Calls that still arrive are served."""
        self._health.set({READINESS: False, **dict.fromkeys(self._serving, False)})

    async def _until_nothing_is_in_the_way(self) -> None:
        while obstacle := self._obstacle():
            self._changed.clear()
            try:
                async with asyncio.timeout(_TELL_SECONDS):
                    await self._changed.wait()
            except TimeoutError:
                _log.info("not ready yet: %s", obstacle)

    def _obstacle(self) -> str:
        return next(filter(None, (obstacle() for obstacle in self._obstacles)), "")
