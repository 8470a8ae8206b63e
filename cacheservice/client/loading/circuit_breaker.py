"""Circuit breaker that keeps callers from waiting, one after the other, for nodes that do not respond."""

import logging
import math
import time
from typing import Any

from cacheservice.errors import CacheServiceError, DeadlineExceeded, ResourceExhausted, Unavailable

_log = logging.getLogger(__name__)

NO_CACHE = (Unavailable, DeadlineExceeded, ResourceExhausted)
"""The errors after which values are loaded without the cache."""
FAILURES = 3
"""Number of consecutive calls without a response that open the circuit."""
OPEN_SECONDS = 1.0
"""Interval at which the nodes are tried again while the circuit is open."""
IMPATIENT_SECONDS = 0.5
"""Minimum time between two cancelled calls that count as failures. A burst says nothing about the nodes."""


class CircuitBreaker:
    """Opens after FAILURES consecutive calls without a response. A probe in each second may close it.

    A failed call counts only if no other call has succeeded since it began. So if one node of several
    hangs, the cache is still used for the keys of the others.
    """

    def __init__(self) -> None:
        self._failures = 0
        self._succeeded_at = 0.0
        self._next_probe_at = 0.0
        self._cancelled_at = -math.inf
        self._has_warned = False

    @property
    def is_open(self) -> bool:
        return self._failures >= FAILURES

    def partial_result(self, began: float, error: BaseException) -> Any:
        """Records the error of a read that started at `began`, and raises it unless it is one of NO_CACHE.

        For those, returns the results of the keys that were read before the error, or None.
        """
        if isinstance(error, NO_CACHE):
            self.failed(began, error)
            _log.debug("loading without the cache: %s", error)
            return error.found or None
        if isinstance(error, CacheServiceError):
            self.succeeded()
        else:  # CancelledError, gevent.Timeout, or the exception of a signal handler.
            self.cancelled(began)
        raise error

    def may_call(self) -> bool:
        """Whether the caller may ask the nodes. While the circuit is open, only one per OPEN_SECONDS may."""
        if not self.is_open:
            return True
        now = time.monotonic()
        if now < self._next_probe_at:
            return False
        self._next_probe_at = now + OPEN_SECONDS
        return True

    def succeeded(self) -> None:
        """Records a response, which closes the circuit."""
        self._succeeded_at = time.monotonic()
        self._failures = 0
        if self._has_warned:
            self._has_warned = False
            _log.info("the cache is reachable again")

    def failed(self, began: float, error: CacheServiceError) -> None:
        """Records a failed call that started at `began`, a time of the monotonic clock."""
        if type(error) not in (Unavailable, DeadlineExceeded) or began <= self._succeeded_at:
            return
        self._count_failure(error, is_news=True)

    def cancelled(self, began: float) -> None:
        """Counts a cancelled call as a failure, at most once in IMPATIENT_SECONDS.

        Otherwise callers whose deadlines are shorter than the client's timeout would never open the circuit.
        """
        if began > self._succeeded_at and time.monotonic() >= self._cancelled_at + IMPATIENT_SECONDS:
            self._cancelled_at = time.monotonic()
            is_last = self._failures >= FAILURES - 1
            self._count_failure("callers give up before a node responds", is_news=is_last)

    def _count_failure(self, reason: object, *, is_news: bool) -> None:
        if is_news and not self._has_warned:
            self._has_warned = True
            _log.warning("loading from the origin without the cache: %s", reason)
        self._failures += 1
        if self.is_open:
            self._next_probe_at = time.monotonic() + OPEN_SECONDS
