"""The interceptors' metrics. They are recorded once the application has set up an OpenTelemetry SDK."""

from collections.abc import Iterable
from typing import Final
from weakref import WeakSet

from opentelemetry import metrics
from opentelemetry.metrics import CallbackOptions, Observation

from cacheservice.contrib.shared.failed_writes import FailedWrites
from cacheservice.telemetry.otel import SCOPE, Count, Tally

CALLS: Final = Tally()
INVALIDATIONS: Final = Tally()
QUEUES: Final[WeakSet[FailedWrites]] = WeakSet()
"""The queues of invalidations to repeat."""


def counts_of(tally: Tally, path: str, outcomes: Iterable[str]) -> dict[str, Count]:
    """Returns a method's counter for each outcome."""
    method = "rpc.method", path.removeprefix("/")
    return {outcome: tally.of((method, ("cacheservice.outcome", outcome))) for outcome in outcomes}


def _pending(_: CallbackOptions) -> list[Observation]:
    return [Observation(sum(map(len, list(QUEUES))))]


def _dropped(_: CallbackOptions) -> list[Observation]:
    return [Observation(sum(queue.dropped for queue in list(QUEUES)))]


_meter = metrics.get_meter(SCOPE)
_meter.create_observable_counter(
    "cacheservice.grpc.calls", [CALLS.observe], "{call}", "Calls of cached methods, by outcome."
)
_meter.create_observable_counter(
    "cacheservice.grpc.invalidations",
    [INVALIDATIONS.observe],
    "{call}",
    "Calls of invalidating methods, by outcome.",
)
_meter.create_observable_up_down_counter(
    "cacheservice.grpc.invalidations.pending", [_pending], "{name}", "Keys and tags still to be removed."
)
_meter.create_observable_counter(
    "cacheservice.grpc.invalidations.dropped", [_dropped], "{name}", "Keys and tags that were not removed."
)
