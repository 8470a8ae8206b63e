"""OpenTelemetry spans and metrics of a client's calls.

A span is named after its method. Keys, tags, values and error messages are never recorded, and hits of the
near cache have no span. The metrics are:

- `db.client.operation.duration`: the duration of calls, with `error.type`.
- `cacheservice.client.reads`: keys read, by `cacheservice.outcome`: `hit`, `stale`, `absent` or `miss`.
- `cacheservice.client.near_cache.hits`: hits of the near cache.
- `cacheservice.client.near_cache.size`: the bytes that its copies take.
- `cacheservice.client.loader.duration`: the duration of loaders, by `cacheservice.load.result`.
- `cacheservice.client.uncached`: calls that cached nothing, by `cacheservice.namespace` and `.reason`.
- `cacheservice.client.unanswered`: operations that a node did not respond to.
- `cacheservice.client.invalidation.repeats`: repeated invalidations; while they fail, writes wait.
- `cacheservice.client.operations.active`: calls in flight.
"""

from time import perf_counter
from types import TracebackType
from typing import Any, Final

from cacheservice.client.values.results import Outcome
from cacheservice.telemetry.otel import CALL, SCOPE, Attributes, Telemetry, error_type, server

_PARENT_SPAN: Final = "cacheservice.parent_span"
"""A key in OpenTelemetry's context."""


class Span:
    """The span of one client call, as a context manager. This base class records nothing."""

    def __enter__(self) -> Span:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        pass

    def start(self) -> Span:
        """Starts the span without a `with` statement. The caller must call `end`."""
        return self

    def end(self) -> None:
        """Ends the span, and records the duration of the call."""

    def set_error(self, error: BaseException) -> None:
        """Marks the call as failed. Records only the error's type, because its message may contain keys."""

    def set_outcome(self, outcome: Outcome) -> None:
        """Records the outcome of a single-key read."""

    def set_key_count(self, keys: int) -> None:
        """Records the number of distinct keys of a multi-key call."""

    def set_hit_count(self, hits: int) -> None:
        """Records on the span that `hits` keys of a multi-key read were found, and that the rest missed."""


_NO_SPAN: Final = Span()


class ClientTelemetry:
    """Creates the spans and updates the metrics of one client. Records nothing until `enable` is called."""

    def __init__(self, target: str) -> None:
        self.is_enabled = False
        """Whether anything is recorded. Hot paths test it to save a method call."""
        self._target = target
        self._recorder: _Recorder | None = None

    def enable(self, instruments: Telemetry) -> None:
        """Starts recording spans and metrics. May be called from any thread."""
        self._recorder = _Recorder(instruments, self._target)
        self.is_enabled = True

    def span(self, name: str) -> Span:
        """Returns the span for one call of the operation `name`."""
        return _NO_SPAN if self._recorder is None else _RecordedSpan(self._recorder, name)

    def parent_span(self, name: str) -> Span:
        """Returns the span for a call that runs application code, whose spans become its children."""
        return _NO_SPAN if self._recorder is None else _ParentSpan(self._recorder, name)

    def load_span(self, name: str) -> Span:
        """Returns the span for a read-through call, to which `count_read_through` adds the keys' outcomes."""
        return _NO_SPAN if self._recorder is None else _LoadSpan(self._recorder, name)

    def time_loader(self) -> LoaderTimer:
        return LoaderTimer(self._recorder)

    def count(self, outcome: Outcome) -> None:
        """Adds one key with this outcome to the metric of reads, without creating a span."""
        if self._recorder is not None:
            self._recorder.reads[outcome].add(1)

    def count_uncached(self, namespace: str, reason: str) -> None:
        if self._recorder is not None:
            labels = ("cacheservice.namespace", namespace), ("cacheservice.reason", reason)
            self._recorder.instruments.uncached.of((*self._recorder.server, *labels)).add(1)

    def count_near_hit(self) -> None:
        if self._recorder is not None:
            self._recorder.near_hits.add(1)

    def count_near_bytes(self, change: int) -> None:
        if self._recorder is not None:
            self._recorder.near_bytes.add(change)

    def count_read_through(self, counts: dict[str, int]) -> None:
        """Adds numbers of keys to the current `load_span`, if there is one.

        `counts` is by outcome: "hit", "absent", "refresh", "load", "wait" or "failed".
        """
        span = None if self._recorder is None else self._recorder.context.get_value(_PARENT_SPAN)
        if isinstance(span, _LoadSpan):
            span.add(counts)


class _Recorder:
    """The process's instruments, bound to the attributes of one client."""

    def __init__(self, instruments: Telemetry, target: str) -> None:
        from opentelemetry import context, trace  # Not at the top; see telemetry/otel.py.

        self.context: Any = context
        self.trace: Any = trace
        self.instruments = instruments
        self.server = server(target)
        self.active = instruments.active.of(self.server)
        self.near_hits = instruments.near_hits.of(self.server)
        self.near_bytes = instruments.near_bytes.of(self.server)
        self.reads = {
            outcome: instruments.reads.of((*self.server, ("cacheservice.outcome", outcome.value)))
            for outcome in Outcome
        }
        self._attributes: dict[str, Attributes] = {}

    def attributes(self, name: str) -> Attributes:
        """Returns the attributes that all calls of the operation `name` have."""
        if name not in self._attributes:
            self._attributes[name] = {"db.system.name": SCOPE, "db.operation.name": name, **dict(self.server)}
        return self._attributes[name]


class _RecordedSpan(Span):
    """A span that is sent to the SDK, together with the call's metrics. It never contains keys."""

    def __init__(self, recorder: _Recorder, name: str) -> None:
        self._recorder = recorder
        self._name = name
        self._keys: int | None = None
        self._attributes = recorder.attributes(name)
        self._span = recorder.trace.INVALID_SPAN
        self._outer_call = CALL.get()
        self._started_at = 0.0

    def __enter__(self) -> Span:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if error is not None:
            self.set_error(error)
        self.end()

    def start(self) -> Span:
        self._recorder.active.add(1)
        self._started_at = perf_counter()
        tracer, kind = self._recorder.instruments.tracer, self._recorder.trace.SpanKind.CLIENT
        self._span = tracer.start_span(self._name, kind=kind, attributes=self._attributes)
        CALL.set(self._span)
        return self

    def end(self) -> None:
        CALL.set(self._outer_call)
        seconds = perf_counter() - self._started_at
        self._span.end()
        self._recorder.active.add(-1)
        self._recorder.instruments.duration.record(seconds, self._attributes)

    def set_error(self, error: BaseException) -> None:
        self._attributes = {**self._attributes, "error.type": error_type(error)}
        self._span.set_attribute("error.type", error_type(error))
        self._span.set_status(self._recorder.trace.StatusCode.ERROR)

    def set_outcome(self, outcome: Outcome) -> None:
        self._recorder.reads[outcome].add(1)
        self._span.set_attribute("cacheservice.outcome", outcome.value)

    def set_key_count(self, keys: int) -> None:
        self._keys = keys
        self._span.set_attribute("cacheservice.keys", keys)

    def set_hit_count(self, hits: int) -> None:
        self._recorder.reads[Outcome.HIT].add(hits)
        self._recorder.reads[Outcome.MISS].add((self._keys or 0) - hits)
        self._span.set_attribute("cacheservice.hits", hits)


class _ParentSpan(_RecordedSpan):
    """A span that is current during its call, so that the spans of a loader or writer become its children."""

    _context_token: Any

    def start(self) -> Span:
        super().start()
        context, inner = self._recorder.context, self._recorder.trace.set_span_in_context(self._span)
        self._context_token = context.attach(context.set_value(_PARENT_SPAN, self, inner))
        return self

    def end(self) -> None:
        self._recorder.context.detach(self._context_token)
        super().end()


_READ_OUTCOMES: Final = {
    "hit": Outcome.HIT,
    "absent": Outcome.ABSENT,
    "refresh": Outcome.HIT,
    "load": Outcome.MISS,
    "wait": Outcome.MISS,
    "failed": Outcome.MISS,
}
"""How each outcome of a read-through counts in the metric of reads."""


class _LoadSpan(_ParentSpan):
    """The span of a read-through call. It counts how many keys were found, loaded and waited for."""

    def __init__(self, recorder: _Recorder, name: str) -> None:
        super().__init__(recorder, name)
        self._counts = dict.fromkeys(_READ_OUTCOMES, 0)

    def add(self, counts: dict[str, int]) -> None:
        for outcome, keys in counts.items():
            self._counts[outcome] += keys
            self._recorder.reads[_READ_OUTCOMES[outcome]].add(keys)

    def end(self) -> None:
        counts = self._counts
        if self._keys is None:
            for outcome, keys in counts.items():
                if keys and outcome != "failed":
                    self._span.set_attribute("cacheservice.outcome", outcome)
        else:
            self._span.set_attribute("cacheservice.hits", counts["hit"] + counts["refresh"])
            self._span.set_attribute("cacheservice.loads", counts["load"] + counts["refresh"])
            self._span.set_attribute("cacheservice.waits", counts["wait"])
        super().end()


class LoaderTimer:
    """Records the duration and result of one loader call, which may outlast the call that started it."""

    def __init__(self, recorder: _Recorder | None) -> None:
        self.is_absent = False
        """Whether the loader returned None. The code that calls the loader sets this."""
        self._recorder = recorder
        self._started_at = perf_counter()

    def __enter__(self) -> LoaderTimer:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._recorder is None:
            return
        attributes: Attributes = dict(self._recorder.server)
        if error is None:
            attributes["cacheservice.load.result"] = "absent" if self.is_absent else "loaded"
        else:
            attributes["error.type"] = error_type(error)
            attributes["cacheservice.load.result"] = "failed" if isinstance(error, Exception) else "cancelled"
        self._recorder.instruments.loader_duration.record(perf_counter() - self._started_at, attributes)
