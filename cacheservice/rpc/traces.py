"""Propagates W3C trace context from a call to the work that is done for it."""

import re
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final

from opentelemetry.context import Context
from opentelemetry.trace import format_trace_id, get_current_span
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from cacheservice.telemetry.otel import Trace, shorten_state

_MAX_CHARACTERS: Final = 100
"""Maximum length of a traceparent. Version 00 has 55; OpenTelemetry logs a warning for long ones."""
_LAST_FLAGS_DIGIT: Final = 54
_W3C: Final = TraceContextTextMapPropagator()
_STATE_MEMBER: Final = re.compile(
    r"([a-z][-a-z0-9_*/]{0,255}|[a-z0-9][-a-z0-9_*/]{0,240}@[a-z][-a-z0-9_*/]{0,13})=[ -<>-~]{1,256}"
)
_MAX_STATE_MEMBERS: Final = 32

CALLER_SPAN: Final[ContextVar[str]] = ContextVar("caller span", default="")
"""The `traceparent` of the current call, unchecked. Most calls never need it, and parsing is slow."""
TRACES: Final[ContextVar[tuple[Trace, ...]]] = ContextVar("traces", default=())
"""The spans that the current code runs for. Requests to other nodes carry them."""


def caller_context(traceparent: str, tracestate: str = "") -> Context:
    """Parses the headers into an OpenTelemetry context, which is empty if `traceparent` is invalid."""
    if len(traceparent) > _MAX_CHARACTERS:
        return Context()
    return _W3C.extract({"traceparent": traceparent, "tracestate": _valid_state(tracestate)})


def _valid_state(state: str) -> str:
    """Returns the shortened `tracestate`; "" if that is invalid, which OpenTelemetry would log."""
    members = [member for each in shorten_state(state).split(",") if (member := each.strip(" \t"))]
    is_valid = len(members) <= _MAX_STATE_MEMBERS and all(_STATE_MEMBER.fullmatch(each) for each in members)
    return ",".join(members) if is_valid else ""


def trace_id_of(traceparent: str) -> str:
    """Returns the 32 hexadecimal digits of the trace; "" if the header is empty or invalid."""
    span = get_current_span(caller_context(traceparent)).get_span_context()
    return format_trace_id(span.trace_id) if span.is_valid else ""


def call_by_trace(sampled: Callable[..., Any], other: Callable[..., Any], request: Any, call: Any) -> Any:
    """Passes a unary call to one of two handlers, by whether its caller has sampled its trace."""
    span = CALLER_SPAN.get()
    is_sampled = len(span) > _LAST_FLAGS_DIGIT and span[_LAST_FLAGS_DIGIT] in "13579bdf"
    return (sampled if is_sampled else other)(request, call)
