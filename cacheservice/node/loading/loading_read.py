"""A read that ends only with a value, the right to load it, or an error: the node's part of GetOrLease."""

import asyncio
from typing import Final

from cacheservice.clock import Clock
from cacheservice.errors import DeadlineExceeded, LoadFailed, OriginBusy, format_key
from cacheservice.node.deferred import Deferred, MaybeDeferred
from cacheservice.node.loading.interfaces import RequestRunner
from cacheservice.node.loading.lease_waits import LeaseWaits
from cacheservice.node.loading.messages import WaitingCall
from cacheservice.node.operations import ErrorKind, Get, GetOutcome, GetResult, Lease, Release, Result

STORES_NOTHING: Final = bytes(16)
"""The token of a caller that is to load without a lease. No primary has granted it."""
RELEASE_TIMEOUT_MS: Final = 1_000
_MISS: Final = GetOutcome.MISS


def is_final(result: Result) -> bool:
    """Whether the result is a value, a lease or an error."""
    return not isinstance(result, GetResult) or result.outcome is not _MISS or result.lease is not None


class LoadingRead:
    """Continues after a read's `first` attempt, and completes `future`. Only a wait needs a task.

    Cancelling `future` interrupts no read: its response may bring a lease, which has to be released.
    """

    def __init__(
        self,
        requests: RequestRunner,
        waits: LeaseWaits,
        clock: Clock,
        read: Get,
        first: MaybeDeferred[list[Result]],
        timeout_ms: int,
        call: WaitingCall | None = None,
    ) -> None:
        self._call = call
        self._requests = requests
        self._waits = waits
        self._read = read
        self._deadline = clock.now_ms() + timeout_ms
        self._step = first
        self._has_waited = False
        self.future: asyncio.Future[list[Result]] = asyncio.get_running_loop().create_future()
        if isinstance(first, Deferred):
            first.future.add_done_callback(self._step_ended)
        else:
            self._step_ended(None)

    def _step_ended(self, _: object) -> None:
        step = self._step
        try:
            self._proceed(step.result() if isinstance(step, Deferred) else step)
        except asyncio.CancelledError:
            self.future.cancel()
        except Exception as error:
            if not self.future.done():
                self.future.set_exception(error)

    def _proceed(self, results: list[Result]) -> None:
        key, result = self._read.key, results[0]
        if self.future.done():
            if isinstance(result, GetResult) and result.lease is not None:
                self._requests.execute([Release(key, result.lease.token)], RELEASE_TIMEOUT_MS)
        elif not isinstance(result, GetResult) or is_final(result):
            self.future.set_result(results)
        elif result.is_awaited and not self._has_waited:
            if self._call is not None:
                self._call.wait_apart()
            waiting = self._waits.wait_to_end(self._read, result, self._deadline, self.future.done)
            step = self._requests.spawn(waiting)
            self._step, self._has_waited = step, True
            step.future.add_done_callback(self._step_ended)
        else:
            self.future.set_result([_instead_of_miss(key, result)])


def _instead_of_miss(key: str, miss: GetResult) -> Result:
    """Returns an error if the caller must not load the value, and otherwise a token."""
    failure = miss.load_failure
    if failure is not None:
        message = f"{format_key(key)} could not be loaded: {failure.error}"
        error = OriginBusy if failure.may_wait else LoadFailed
        kind = {} if failure.error_kind is ErrorKind.OUTAGE else {"error_kind": "OTHER"}
        return error(message, retry_after_ms=str(failure.retry_after_ms), **kind)
    if miss.is_awaited:
        return DeadlineExceeded(f"another caller is still loading {format_key(key)}; allow a longer deadline")
    return GetResult(_MISS, lease=Lease(STORES_NOTHING, 0))
