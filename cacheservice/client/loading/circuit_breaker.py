"""Circuit breaker that keeps callers from waiting, one after the other, for nodes that do not respond."""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from cacheservice.errors import CacheServiceError, DeadlineExceeded, ResourceExhausted, Unavailable

_log = logging.getLogger(__name__)

T = TypeVar("T")

NO_CACHE = (Unavailable, DeadlineExceeded, ResourceExhausted)
"""The errors after which values are loaded without the cache."""
FAILURES = 3
"""Number of consecutive calls without a response that open the circuit."""
OPEN_SECONDS = 1.0
"""Interval at which one caller tries the nodes again while the circuit is open."""


class CacheBreaker:
    """Opens after FAILURES consecutive calls without a response, then lets one call per second through.

    A failed call counts only if no other call has succeeded since it began. So if one node of several
    hangs, the cache is still used for the keys of the others.
    """

    def __init__(self) -> None:
        self._failures = 0
        self._succeeded_at = 0.0
        self._next_probe_at = 0.0

    async def read(self, read: Callable[[T], Awaitable[Any]], argument: T) -> Any:
        """Returns the result of `read(argument)`, which may be partial; None if the cache is unreachable."""
        if not self.may_call():
            return None
        began = time.monotonic()
        try:
            found = await read(argument)
        except NO_CACHE as error:
            self.failed(began, error)
            _log.debug("loading without the cache: %s", error)
            return error.found or None
        self.succeeded()
        return found

    def may_call(self) -> bool:
        """Whether the caller may ask the nodes. While the circuit is open, only one per OPEN_SECONDS may."""
        if self._failures < FAILURES:
            return True
        now = time.monotonic()
        if now < self._next_probe_at:
            return False
        self._next_probe_at = now + OPEN_SECONDS
        return True

    def succeeded(self) -> None:
        """Records a response, which closes the circuit."""
        self._succeeded_at = time.monotonic()
        if self._failures:
            self._failures = 0
            _log.info("the cache is reachable again")

    def failed(self, began: float, error: CacheServiceError) -> None:
        """Records a failed call that started at `began`, a time of the monotonic clock."""
        if type(error) not in (Unavailable, DeadlineExceeded) or began <= self._succeeded_at:
            return
        if not self._failures:
            _log.warning("loading from the origin without the cache: %s", error)
        self._failures += 1
        if self._failures >= FAILURES:
            self._next_probe_at = time.monotonic() + OPEN_SECONDS
