"""Measures the latency of calls and batches, and the delay of the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from random import Random
from time import monotonic, perf_counter
from typing import Any, Final, Protocol

from cacheservice.node.shard.stats.sampler import Sampler
from cacheservice.node.shard.stats.traffic import CALLER
from cacheservice.rpc.server import LATE_SECONDS, MaybePending, PendingResponse, is_awaitable
from cacheservice.server.telemetry.histograms import DurationHistograms
from cacheservice.server.telemetry.outcome import UntilEnd, outcome, status_of
from cacheservice.server.telemetry.slow_calls import CallDescription, SlowCalls, first_key
from cacheservice.telemetry.latency import CALL_WAITS, OWNERS, CallWaits, waits_of_next_call

# Compiled code cannot read a Final tuple of a fixed number of floats; see findings/mypyc-final-floats.sh.
BOUNDARIES: Final[tuple[float, ...]] = (
    *(0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5),
    *(0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0),
)
"""Boundaries of all histograms, in seconds: those of the semantic conventions, and finer ones below."""
DELAY_SECONDS: Final = 0.1
"""Interval at which the delay of the event loop is measured."""

_KEY_SERVICES: Final = ("cacheservice.v1.CacheService/", "cacheservice.v1.CollectionService/")

UnaryMethod = Callable[[Any, Any], Any]
"""A unary handler: (request, context) -> a response, a PendingResponse or an awaitable."""


def until_end(build: Callable[[], Any], ended: Callable[[BaseException | None], None]) -> Any:
    """Returns `build()`, and calls `ended` with the error, or None, once that response is complete."""
    try:
        response = build()
    except Exception as error:
        ended(error)
        raise
    return _after(response, ended)


def _after(response: Any, ended: Callable[[BaseException | None], None]) -> Any:
    """Arranges for `ended` to be called when a handler's response, which may be pending, is complete."""
    if isinstance(response, PendingResponse):
        return PendingResponse(response.future, partial(until_end, response.build, ended))
    if is_awaitable(response):
        return UntilEnd(response, ended)
    ended(None)
    return response


def timed(durations: DurationHistograms, method: str, work: UnaryMethod) -> UnaryMethod:
    """Wraps a unary handler to record its latency in `durations`, by gRPC status."""
    succeeded = durations.of(*outcome(method, "OK"))

    def ended(started: float, context: Any, error: BaseException | None) -> None:
        histogram = succeeded if error is None else durations.of(*outcome(method, status_of(error, context)))
        histogram.add(perf_counter() - started)

    def measured(request: Any, context: Any) -> Any:
        # Like `until_end`, but allocates nothing for a call that completes synchronously.
        started = perf_counter()
        try:
            response = work(request, context)
        except Exception as error:
            ended(started, context, error)
            raise
        if isinstance(response, PendingResponse) or is_awaitable(response):
            return _after(response, partial(ended, started, context))
        succeeded.add(perf_counter() - started)
        return response

    return measured


def with_slow_log(slow_calls: SlowCalls, method: str, work: UnaryMethod) -> UnaryMethod:
    """Wraps a unary handler to record its slow calls in `slow_calls`.

    Only methods that operate on keys are wrapped; others, such as a drain, are expected to be slow.
    """
    return _SlowLogged(slow_calls, method, work).call if method.startswith(_KEY_SERVICES) else work


class _SlowLogged:
    """A unary handler that logs its slow calls. A fast synchronous call costs only two clock readings."""

    def __init__(self, slow_calls: SlowCalls, method: str, work: UnaryMethod) -> None:
        self._slow_calls = slow_calls
        self._method = method
        self._work = work

    def call(self, request: Any, context: Any) -> Any:
        waits = waits_of_next_call(self._slow_calls.now)
        queued = context.seconds_since_arrival()
        try:
            response = self._work(request, context)
        except Exception:
            self._ended(request, context, waits, queued)
            raise
        if isinstance(response, PendingResponse) or is_awaitable(response):
            waits.is_taken = True
            return _after(response, partial(self._ended, request, context, waits, queued))
        self._ended(request, context, waits, queued)
        return response

    def _ended(self, request: Any, context: Any, waits: CallWaits, queued: float, _: object = None) -> None:
        seconds = context.seconds_since_arrival()
        if seconds >= LATE_SECONDS and not getattr(request, "wait_ms", 0):  # A blocking pop is not slow.
            self._slow_calls.add(self._describe, request, waits, queued, seconds)

    def _describe(self, request: Any) -> CallDescription:
        return self._method, first_key(request), CALLER.get()


class BeginBatch(Protocol):
    """A handler that starts one batch of an Exchange stream, and returns its response or a pending one."""

    def __call__(self, request: Any, caller: Any) -> MaybePending: ...


class TimedBatches:
    """Wraps a batch handler to record latencies, labelled by whether the batch waited for other nodes.

    Under high load it measures only a sample; see Sampler.
    """

    def __init__(self, begin: BeginBatch, durations: DurationHistograms) -> None:
        self._begin = begin
        self._sampler = Sampler(Random(), _now_ms())
        self._at_once = durations.of(("cacheservice.batch.waited_for", "nothing"))
        self._replicas = durations.of(("cacheservice.batch.waited_for", "replicas"))
        self._others = durations.of(("cacheservice.batch.waited_for", "owners"))

    def __call__(self, request: Any, caller: Any) -> MaybePending:
        sampler = self._sampler
        sampler.skip -= 1
        if sampler.skip >= 0 or not sampler.places(1, _now_ms()):
            return self._begin(request, caller)
        weight = sampler.weight
        started = perf_counter()
        work = self._begin(request, caller)
        if isinstance(work, PendingResponse):
            # A batch that is being forwarded, or runs in a task, counts as waiting for the owners.
            waits = CALL_WAITS.get()
            is_forwarded = waits is not None and waits.is_waiting(OWNERS)
            waited = self._others if is_forwarded or isinstance(work.future, asyncio.Task) else self._replicas
            work.future.add_done_callback(lambda _: waited.add(perf_counter() - started, weight))
        else:
            self._at_once.add(perf_counter() - started, weight)
        return work


class LoopDelay:
    """Measures event loop delay: how late a timer fires, every DELAY_SECONDS."""

    def __init__(self, durations: DurationHistograms) -> None:
        self._loop = asyncio.get_running_loop()
        self._delays = durations.of()
        self._due = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._due = self._loop.time() + DELAY_SECONDS
        self._timer = self._loop.call_at(self._due, self._on_timer)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _on_timer(self) -> None:
        self._delays.add(max(0.0, self._loop.time() - self._due))
        self.start()


def _now_ms() -> int:
    return int(monotonic() * 1_000)
