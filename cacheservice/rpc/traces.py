"""Propagates W3C trace context from a call to the work that is done for it."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final

from opentelemetry.context import Context
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

HEADER: Final = "traceparent"
_MAX_CHARACTERS: Final = 100
"""Maximum length of a traceparent. Version 00 has 55; OpenTelemetry logs a warning for long ones."""
_W3C: Final = TraceContextTextMapPropagator()

TRACES: Final[ContextVar[tuple[str, ...]]] = ContextVar("traces", default=())
"""The spans that the current code runs for, as W3C `traceparent`. Requests to other nodes carry them."""


def caller_context(traceparent: str) -> Context:
    """Parses a traceparent header into an OpenTelemetry context, which is empty if it is invalid."""
    return _W3C.extract({HEADER: traceparent}) if len(traceparent) <= _MAX_CHARACTERS else Context()


def call_by_trace(traced: Callable[..., Any], untraced: Callable[..., Any], request: Any, call: Any) -> Any:
    """Passes a unary call to one of two handlers, by whether it carries a trace context."""
    return (traced if HEADER in call.headers else untraced)(request, call)
