"""Measures the latency of calls and batches."""

from collections.abc import Callable
from random import Random
from time import monotonic, perf_counter
from typing import Any, Final, Protocol

from cacheservice.node.shard.stats.sampler import Sampler
from cacheservice.node.shard.stats.traffic import CALLER
from cacheservice.rpc.server import LATE_SECONDS, CallObserver, MaybePending, PendingResponse, is_awaitable
from cacheservice.rpc.traces import CALLER_SPAN
from cacheservice.server.telemetry.histograms import DurationHistograms
from cacheservice.server.telemetry.outcome import UntilEnd, outcome, status_of
from cacheservice.server.telemetry.slow_calls import CallDescription, SlowCalls, first_key
from cacheservice.telemetry.latency import CALL_WAITS, OWNERS, CallWaits, waits_of_next_call

# Compiled by mypyc 2.4.1, code raises NameError if it reads a Final tuple of a fixed number of floats.
BOUNDARIES: Final[tuple[float, ...]] = (
    *(0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5),
    *(0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0),
)
"""Boundaries of all histograms, in seconds: those of the semantic conventions, and finer ones below."""

_KEY_SERVICES: Final = (
    "cacheservice.v1.CacheService/",
    "cacheservice.v1.CollectionService/",
    "cacheservice.v1.ExplainService/",
    "cacheservice.driver.v1.",
)

UnaryMethod = Callable[[Any, Any], Any]
"""A unary handler: (request, context) -> a response, a PendingResponse or an awaitable."""


def _observed(response: Any, observer: CallObserver) -> Any:
    """Arranges for the observer to be told when a pending or awaitable response is complete."""
    if isinstance(response, PendingResponse):
        response.observe(observer)
        return response
    return UntilEnd(response, observer.ended)


def timed(durations: DurationHistograms, method: str, work: UnaryMethod) -> UnaryMethod:
    """Wraps a unary handler to record its latency in `durations`, by gRPC status."""
    return _Timed(durations, method, work).call


class _Timed:
    def __init__(self, durations: DurationHistograms, method: str, work: UnaryMethod) -> None:
        self._durations = durations
        self._method = method
        self._work = work
        self._succeeded = durations.of(*outcome(method, "OK"))

    def call(self, request: Any, context: Any) -> Any:
        started = perf_counter()
        try:
            response = self._work(request, context)
        except Exception as error:
            self.record(started, context, error)
            raise
        if isinstance(response, PendingResponse) or is_awaitable(response):
            return _observed(response, _TimedCall(self, started, context))
        self.record(started, context, None)
        return response

    def record(self, started: float, context: Any, error: BaseException | None) -> None:
        histogram = self._succeeded
        if error is not None:
            histogram = self._durations.of(*outcome(self._method, status_of(error, context)))
        histogram.add(perf_counter() - started)


class _TimedCall(CallObserver):
    def __init__(self, method: _Timed, started: float, context: Any) -> None:
        self._method = method
        self._started = started
        self._context = context

    def ended(self, error: BaseException | None) -> None:
        self._method.record(self._started, self._context, error)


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
        self._may_block = method.endswith("/ListPop")  # A blocking pop is not slow.

    def call(self, request: Any, context: Any) -> Any:
        waits = waits_of_next_call(self._slow_calls.now)
        queued: float = context.seconds_since_arrival()
        try:
            response = self._work(request, context)
        except Exception:
            self.record(request, context, waits, queued)
            raise
        if isinstance(response, PendingResponse) or is_awaitable(response):
            waits.is_taken = True
            return _observed(response, _SlowLoggedCall(self, request, context, waits, queued))
        self.record(request, context, waits, queued)
        return response

    def record(self, request: Any, context: Any, waits: CallWaits, queued: float) -> None:
        seconds: float = context.seconds_since_arrival()
        if seconds >= LATE_SECONDS and not (self._may_block and request.wait_seconds):
            self._slow_calls.add(self._describe, request, waits, queued, seconds, CALLER_SPAN.get())

    def _describe(self, request: Any) -> CallDescription:
        return self._method, first_key(request), CALLER.get()


class _SlowLoggedCall(CallObserver):
    def __init__(
        self, method: _SlowLogged, request: Any, context: Any, waits: CallWaits, queued: float
    ) -> None:
        self._method = method
        self._request = request
        self._context = context
        self._waits = waits
        self._queued = queued

    def ended(self, error: BaseException | None) -> None:  # noqa: ARG002
        self._method.record(self._request, self._context, self._waits, self._queued)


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
        response = self._begin(request, caller)
        if isinstance(response, PendingResponse):
            # A batch that is being forwarded, or runs in a task, counts as waiting for the owners.
            waits = CALL_WAITS.get()
            is_forwarded = waits is not None and waits.is_waiting(OWNERS)
            waited = self._others if is_forwarded or response.work.is_task() else self._replicas
            response.work.when_done(lambda _: waited.add(perf_counter() - started, weight))
        else:
            self._at_once.add(perf_counter() - started, weight)
        return response


def _now_ms() -> int:
    return int(monotonic() * 1_000)
