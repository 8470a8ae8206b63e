"""Propagates W3C trace context from a call to the work that is done for it."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final

from opentelemetry.context import Context
from opentelemetry.trace import format_trace_id, get_current_span
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

_MAX_CHARACTERS: Final = 100
"""Maximum length of a traceparent. Version 00 has 55; OpenTelemetry logs a warning for long ones."""
_LAST_FLAGS_DIGIT: Final = 54
_W3C: Final = TraceContextTextMapPropagator()

CALLER_SPAN: Final[ContextVar[str]] = ContextVar("caller span", default="")
"""The `traceparent` of the current call, unchecked. Most calls never need it, and parsing is slow."""
TRACES: Final[ContextVar[tuple[str, ...]]] = ContextVar("traces", default=())
"""The spans that the current code runs for, as W3C `traceparent`. Requests to other nodes carry them."""


def caller_context(traceparent: str) -> Context:
    """Parses a traceparent header into an OpenTelemetry context, which is empty if it is invalid."""
    return _W3C.extract({"traceparent": traceparent}) if len(traceparent) <= _MAX_CHARACTERS else Context()


def trace_id_of(traceparent: str) -> str:
    """Returns the 32 hexadecimal digits of the trace; "" if the header is empty or invalid."""
    span = get_current_span(caller_context(traceparent)).get_span_context()
    return format_trace_id(span.trace_id) if span.is_valid else ""


def call_by_trace(sampled: Callable[..., Any], other: Callable[..., Any], request: Any, call: Any) -> Any:
    """Passes a unary call to one of two handlers, by whether its caller has sampled its trace."""
    span = CALLER_SPAN.get()
    is_sampled = len(span) > _LAST_FLAGS_DIGIT and span[_LAST_FLAGS_DIGIT] in "13579bdf"
    return (sampled if is_sampled else other)(request, call)
