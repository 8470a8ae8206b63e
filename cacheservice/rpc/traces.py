"""Tells what runs on behalf of a traced call."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final

from opentelemetry.context import Context
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

HEADER: Final = "traceparent"
_MOST_CHARACTERS: Final = 100
"""Those of today have 55. OpenTelemetry logs a warning for each that is much longer."""
_W3C: Final = TraceContextTextMapPropagator()

TRACES: Final[ContextVar[tuple[str, ...]]] = ContextVar("traces", default=())
"""The spans that the current code runs for, as W3C `traceparent`. Requests to other nodes carry them."""


def caller_context(traceparent: str) -> Context:
    """Returns OpenTelemetry's context of the caller's span; an empty one for what does not name a span."""
    return _W3C.extract({HEADER: traceparent}) if len(traceparent) <= _MOST_CHARACTERS else Context()
