"""Traces and metrics of this process's clients, for the OpenTelemetry SDK that the application sets up.

Only the OpenTelemetry API is used here. Without an SDK, nothing is recorded. The API is slow to import, so
that is left to the first client that has telemetry.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable, Iterable, Sequence
from contextvars import Context, ContextVar, copy_context
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from cacheservice.errors import CacheServiceError
from cacheservice.limits import MAX_TRACE_STATE_BYTES
from cacheservice.util.address import split_address

if TYPE_CHECKING:
    from opentelemetry import trace
    from opentelemetry.metrics import CallbackOptions, Observation

SCOPE = "cacheservice"
"""Name of the tracer and the meter; also the value of `db.system.name`."""
DURATION_BOUNDARIES = (0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 5, 10)
"""Histogram boundaries in seconds, from the semantic conventions for databases."""
_SERVERS_REMEMBERED = 1_000

Attributes = dict[str, str | int]
Labels = tuple[tuple[str, str | int], ...]
"""Attributes in a form that can be a dictionary key."""


@lru_cache(_SERVERS_REMEMBERED)
def server(target: str) -> Labels:
    """Attributes of the server at HOST:PORT, or at a gRPC target with a scheme."""
    try:
        host, port = split_address(target)
    except ValueError:
        return (("server.address", target),)
    return (("server.address", host), ("server.port", port))


def error_type(error: BaseException) -> str:
    """Returns the `reason` of cacheservice's errors, and the class name of others."""
    if isinstance(error, CacheServiceError) and error.reason:
        return error.reason
    kind = type(error)
    return kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"


CALL: Final[ContextVar[trace.Span | None]] = ContextVar("call", default=None)
"""The span of the client's call that the current code runs for."""


def untraced_context() -> Context:
    """Returns a context for a task that serves several calls, and so belongs to none of them."""
    context = copy_context()
    context.run(CALL.set, None)
    return context


class Trace(NamedTuple):
    """A span as it is sent to a node: the W3C `traceparent`, and the `tracestate`, which may be empty."""

    parent: str
    state: str = ""


def shorten_state(state: str) -> str:
    """Drops whole members from the end of a `tracestate` until it has at most MAX_TRACE_STATE_BYTES."""
    if len(state) <= MAX_TRACE_STATE_BYTES:
        return state
    return state[: MAX_TRACE_STATE_BYTES + 1].rpartition(",")[0]


def trace_of(span: trace.Span) -> Trace | None:
    """Returns what a node needs to continue the span's trace; None if it is not recorded."""
    span_context = span.get_span_context()
    if not span_context.trace_flags.sampled:
        return None
    ids = f"{span_context.trace_id:032x}-{span_context.span_id:016x}"
    state = shorten_state(span_context.trace_state.to_header()) if span_context.trace_state else ""
    return Trace(f"00-{ids}-{span_context.trace_flags:02x}", state)


def trace_of_call() -> Trace | None:
    """Returns the span of the client's call that is running, if it is recorded."""
    span = CALL.get()
    return None if span is None else trace_of(span)


def trace_headers_of_call() -> list[tuple[str, str]]:
    """Returns `trace_of_call` as the headers of a unary call."""
    found = trace_of_call()
    if found is None:
        return []
    parent = "traceparent", found.parent
    return [parent, ("tracestate", found.state)] if found.state else [parent]


def add_traces(request: Any, traces: Sequence[Trace]) -> None:
    """Sets the fields `traceparents` and `tracestates` of a batch."""
    request.traceparents.extend(each.parent for each in traces)
    if any(each.state for each in traces):
        request.tracestates.extend(each.state for each in traces)


class TracedFuture(asyncio.Future[Any]):
    """A future that carries the trace context of the client call that created it."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop=loop)
        self.trace = trace_of_call()


class Count:
    """A number that several threads can add to."""

    __slots__ = ("_lock", "value")

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.value = 0

    def add(self, number: int) -> None:
        with self._lock:
            self.value += number


class Tally:
    """Counters that the SDK reads when it collects. Adding to an instrument directly takes 8 us each time."""

    def __init__(self) -> None:
        self._counts: dict[Labels, Count] = {}

    def of(self, labels: Labels) -> Count:
        """Returns the counter for these attributes. Callers should keep it, to save the look-up."""
        return self._counts.setdefault(labels, Count())

    def observe(self, options: CallbackOptions) -> Iterable[Observation]:
        from opentelemetry.metrics import Observation

        del options
        return [Observation(count.value, dict(labels)) for labels, count in list(self._counts.items())]


class Telemetry:
    """The tracer and the instruments, shared by all clients of the process."""

    def __init__(self) -> None:
        from opentelemetry import metrics, trace

        self.tracer = trace.get_tracer(SCOPE)
        meter = metrics.get_meter(SCOPE)
        self.duration = meter.create_histogram(
            "db.client.operation.duration",
            unit="s",
            description="Duration of the client's calls.",
            explicit_bucket_boundaries_advisory=DURATION_BOUNDARIES,
        )
        self.loader_duration = meter.create_histogram(
            "cacheservice.client.loader.duration",
            unit="s",
            description="Duration of the loaders' calls.",
            explicit_bucket_boundaries_advisory=DURATION_BOUNDARIES,
        )
        self.repeats = meter.create_counter(
            "cacheservice.client.invalidation.repeats",
            unit="{attempt}",
            description="Attempts to repeat an invalidation of unknown outcome; writes wait meanwhile.",
        )
        self.unanswered = meter.create_counter(
            "cacheservice.client.unanswered",
            unit="{operation}",
            description="Operations without a response from a node; they fail over until their deadline.",
        )
        self.reads = Tally()
        meter.create_observable_counter(
            "cacheservice.client.reads",
            [self.reads.observe],
            unit="{key}",
            description="Keys read, by outcome.",
        )
        self.uncached = Tally()
        meter.create_observable_counter(
            "cacheservice.client.uncached",
            [self.uncached.observe],
            unit="{call}",
            description="Calls that ran without the cache, or whose results were not stored, by reason.",
        )
        self.near_hits = Tally()
        meter.create_observable_counter(
            "cacheservice.client.near_cache.hits",
            [self.near_hits.observe],
            unit="{key}",
            description="Keys served from near caches.",
        )
        self.near_bytes = Tally()
        meter.create_observable_up_down_counter(
            "cacheservice.client.near_cache.size",
            [self.near_bytes.observe],
            unit="By",
            description="Memory that the copies in near caches take.",
        )
        self.active = Tally()
        meter.create_observable_up_down_counter(
            "cacheservice.client.operations.active",
            [self.active.observe],
            unit="{operation}",
            description="Calls in flight.",
        )


class Sdk:
    """Detects when the application has set up an SDK for traces or metrics, which may be late.

    Checking takes about a microsecond, so it is done from time to time, not for each call.
    """

    def __init__(self) -> None:
        self.telemetry: Telemetry | None = None
        self._lock = threading.Lock()
        self._waiting: WeakKeyDictionary[Any, Callable[[Any, Telemetry], None]] = WeakKeyDictionary()

    def observe(self, client: object, start: Callable[[Any, Telemetry], None]) -> None:
        """Calls `start` with the client as soon as there is an SDK.

        `start` must not refer to the client, which would keep it alive.
        """
        with self._lock:
            self._waiting[client] = start
        self.detect()

    def detect(self) -> None:
        """Checks for an SDK. Clients call this from time to time."""
        # A call may come from `__del__` at the exit, when nothing can be imported.
        if not self._waiting or sys.is_finalizing() or not (self.telemetry or _is_set_up()):
            return
        with self._lock:
            telemetry = self.telemetry = self.telemetry or Telemetry()
            waiting = list(self._waiting.items())
            self._waiting.clear()
        for client, start in waiting:
            start(client, telemetry)

    def count_repeat(self, target: str, error: CacheServiceError | None = None) -> None:
        """Counts an attempt to repeat an invalidation."""
        if self.telemetry is not None:
            failure = {} if error is None else {"error.type": error_type(error)}
            self.telemetry.repeats.add(1, {**dict(server(target)), **failure})

    def count_unanswered(self, address: str, operations: int, error: CacheServiceError) -> None:
        """Counts operations that got no response from the node at `address`."""
        if self.telemetry is not None:
            labels = {**dict(server(address)), "error.type": error_type(error)}
            self.telemetry.unanswered.add(operations, labels)


def _is_set_up() -> bool:
    """Whether a provider is set that is not one of the API's own, which record nothing."""
    from opentelemetry import metrics, trace

    providers = (trace.get_tracer_provider(), metrics.get_meter_provider())
    modules = (type(provider).__module__ for provider in providers)
    return not all(module.startswith((trace.__name__, metrics.__name__)) for module in modules)


sdk = Sdk()
