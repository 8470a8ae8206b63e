"""Spans for the calls whose callers record a trace, pushed over OTLP."""

import asyncio
import logging
import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from contextvars import Token
from functools import partial
from itertools import chain, islice, repeat
from time import monotonic
from types import TracebackType
from typing import Any, Final, Self

from opentelemetry.context import Context as TraceContext
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan, Span, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, ParentBased
from opentelemetry.trace import SpanKind, StatusCode

from cacheservice.limits import MAX_TRACES
from cacheservice.rpc.server import Context, MaybePending, PendingResponse
from cacheservice.rpc.traces import CALLER_SPAN, TRACES, call_by_trace, caller_context
from cacheservice.server.telemetry.otlp import LAST_PUSH_SECONDS, YieldingList, in_daemon_thread
from cacheservice.server.telemetry.outcome import outcome, status_of
from cacheservice.telemetry.otel import SCOPE, Trace, trace_of
from cacheservice.wire.flat import FlatPeerRequest, FlatRequest

_log = logging.getLogger(__name__)

MAX_SPANS_PER_SECOND: Final = 1_000
"""Maximum number of spans that a node starts in a second. Each takes it some 50 microseconds."""


class ServedSpans:
    """The server spans of one call or batch, one for each traced caller.

    Within the `with` block, requests to other nodes carry these spans as parents. The spans end with the
    block, unless `end_after` was called.
    """

    def __init__(self, spans: list[Span]) -> None:
        self._spans = spans
        self._is_deferred = False
        self._outer: Token[tuple[Trace, ...]] | None = None

    def __enter__(self) -> Self:
        self._outer = TRACES.set(tuple(filter(None, map(trace_of, self._spans))))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._outer is not None
        TRACES.reset(self._outer)
        if not self._is_deferred:
            self.end()

    def set_status(self, method: str, status: str) -> None:
        """Sets the call's final gRPC status on all spans."""
        labels = dict(outcome(method, status))
        for span in self._spans:
            span.set_attributes(labels)
            if "error.type" in labels:
                span.set_status(StatusCode.ERROR)

    def end_after(self, until: asyncio.Future[Any]) -> None:
        """Keeps the spans open until the future is done."""
        self._is_deferred = True
        until.add_done_callback(self.end)

    def end(self, _: object = None) -> None:
        for span in self._spans:
            span.end()


class _YieldingExporter(SpanExporter):
    """Makes an exporter release the GIL while it encodes spans."""

    def __init__(self, exporter: SpanExporter) -> None:
        self._exporter = exporter

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        return self._exporter.export(YieldingList(spans))

    def shutdown(self) -> None:
        self._exporter.shutdown()


class Tracing:
    """Creates and exports server spans, only for calls whose caller has sampled its trace."""

    def __init__(self, exporter: SpanExporter, resource: Resource) -> None:
        chosen = TracerProvider(resource=resource, shutdown_on_exit=False).sampler  # By OTEL_TRACES_SAMPLER.
        sampler = ParentBased(ALWAYS_OFF, remote_parent_sampled=chosen)
        self._provider = TracerProvider(sampler, resource, shutdown_on_exit=False)
        queue = int(os.environ.get("OTEL_BSP_MAX_QUEUE_SIZE", 2_048))
        batch = min(queue, int(os.environ.get("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", 512)))  # Or the SDK raises.
        processor = BatchSpanProcessor(_YieldingExporter(exporter), max_export_batch_size=batch)
        self._provider.add_span_processor(processor)
        self._tracer = self._provider.get_tracer(SCOPE)
        self._second = 0
        """The monotonic second in which the last span started."""
        self._remaining = 0
        """Number of spans that may still start in the current second."""

    def unary(self, method: str, work: Callable[..., Any]) -> Callable[..., Any]:
        """Wraps a unary handler in a server span, for calls whose trace is sampled."""

        async def in_span(request: Any, context: Context) -> Any:
            caller = caller_context(CALLER_SPAN.get(), context.trace_state())
            with self._spans(method, method, (caller,)) as spans:
                try:
                    response = await _resolve(work(request, context))
                except BaseException as error:
                    spans.set_status(method, status_of(error, context))
                    raise
                spans.set_status(method, "OK")
                return response

        def sampled(request: Any, context: Context) -> Any:
            return (in_span if self._spans_left() else work)(request, context)

        return partial(call_by_trace, sampled, work)

    def batches(self, method: str, kind: str, begin: Callable[..., MaybePending]) -> Any:
        """Wraps the batch handler `begin` in one server span per traced caller.

        `kind` is the request's oneof whose selected field becomes part of the span name.
        """

        def traced(request: Any, *more: Any) -> MaybePending:
            if isinstance(request, (FlatRequest, FlatPeerRequest)) or not request.traceparents:
                return begin(request, *more)
            name = f"{method} {request.WhichOneof(kind)}"
            states = chain(request.tracestates, repeat(""))
            callers = map(caller_context, request.traceparents[:MAX_TRACES], states)
            with self._spans(name, method, callers) as spans:
                work = begin(request, *more)
                if not isinstance(work, bytes):
                    spans.end_after(work.future)
                return work

        return traced

    async def close(self) -> None:
        """Exports the remaining spans, waiting at most LAST_PUSH_SECONDS."""
        try:
            async with asyncio.timeout(LAST_PUSH_SECONDS):
                await in_daemon_thread(self._provider.shutdown)
        except TimeoutError:
            _log.warning("the last spans could not be pushed in time")

    def _spans(self, name: str, method: str, callers: Iterable[TraceContext]) -> ServedSpans:
        """Starts a span for each caller with a sampled trace, up to MAX_SPANS_PER_SECOND."""
        attributes = {"rpc.system.name": "grpc", "rpc.method": method}
        started = (self._tracer.start_span(name, each, SpanKind.SERVER, attributes) for each in callers)
        spans = list(islice((span for span in started if isinstance(span, Span)), self._spans_left()))
        self._remaining -= len(spans)
        return ServedSpans(spans)

    def _spans_left(self) -> int:
        second = int(monotonic())
        if second != self._second:
            self._second, self._remaining = second, MAX_SPANS_PER_SECOND
        return self._remaining


async def _resolve(response: Any) -> Any:
    """Awaits a unary handler's result if it is pending or awaitable, and returns the response."""
    if isinstance(response, PendingResponse):
        # If the caller disconnects, the future is cancelled too. `build` raises any error.
        with suppress(Exception, asyncio.CancelledError):
            await response.future
        return response.finish()
    return await response if hasattr(response, "__await__") else response
