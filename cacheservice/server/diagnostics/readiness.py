"""A node's health state, which the gRPC health service and the HTTP probes report.

There are three kinds of checks:

- `liveness`: the process is running. For the supervisor that restarts it.
- The empty name and the names of services: the node serves calls. For clients and load balancers.
- `readiness`: in addition, another node can be stopped without losing entries. A rolling update waits for
  this before it stops the next node.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence

_log = logging.getLogger(__name__)

READINESS = "readiness"
LIVENESS = "liveness"

_LOG_SECONDS = 10.0
"""Interval at which a node that is not ready logs the reason."""

ReadinessCheck = Callable[[], str]
"""A readiness check: returns why the node is not ready yet, or "" if the check passes."""


class Health:
    """The health status of each of a node's services. The empty name stands for the whole node."""

    def __init__(self) -> None:
        self.serving: dict[str, bool] = {}
        """Whether each service is healthy. Change it only through `set`."""
        self.reason = ""
        """Why the node is not ready, for operators. Probes include it in negative responses."""
        self.listeners: list[Callable[[], None]] = []
        """Callbacks that run after every `set`."""

    def set(self, serving: Mapping[str, bool]) -> None:
        """Updates the status of the given services, and notifies the listeners."""
        self.serving.update(serving)
        for notify in self.listeners:
            notify()

    def is_ready(self) -> bool:
        return self.serving.get(READINESS, False)


class Readiness:
    """Updates a node's health as it starts and drains. Ring changes never make a ready node unready."""

    def __init__(self, health: Health, services: Iterable[str], checks: Sequence[ReadinessCheck]) -> None:
        self._health = health
        self._serving = ("", *services)
        self._checks = checks
        self._changed = asyncio.Event()
        health.set({LIVENESS: True, READINESS: False, **dict.fromkeys(self._serving, False)})

    def changed(self) -> None:
        """Makes `until_ready` run the readiness checks again."""
        self._changed.set()

    def mark_serving(self) -> None:
        """Reports that the node serves calls."""
        self._health.set(dict.fromkeys(self._serving, True))

    async def until_ready(self, seconds: float) -> None:
        """Waits up to `seconds` for all readiness checks to pass, then reports the node as ready in any
        case."""
        try:
            async with asyncio.timeout(seconds):
                await self._until_checks_pass()
        except TimeoutError:
            _log.warning("reporting ready after %g s, although %s", seconds, self._reason())
        self._health.set({READINESS: True})

    def waits_for(self) -> str:
        """Returns why a node that serves is not ready yet; "" for any other node."""
        return self._reason() if self._health.serving[""] and not self._health.is_ready() else ""

    def mark_leaving(self) -> None:
        """Reports that clients should use other nodes. Calls that still arrive are served."""
        self._health.set({READINESS: False, **dict.fromkeys(self._serving, False)})

    async def _until_checks_pass(self) -> None:
        while self._reason():
            self._changed.clear()
            try:
                async with asyncio.timeout(_LOG_SECONDS):
                    await self._changed.wait()
            except TimeoutError:
                if reason := self._reason():
                    _log.info("not ready yet: %s", reason)

    def _reason(self) -> str:
        return next(filter(None, (check() for check in self._checks)), "")
