"""The counters of the Redis port, for metrics and for INFO."""

from cacheservice.resp import scripting
from cacheservice.rpc.server import LATE_SECONDS
from cacheservice.server.telemetry.histograms import DurationHistograms
from cacheservice.server.telemetry.refusals import Refusals
from cacheservice.server.telemetry.series import Series, by
from cacheservice.server.telemetry.slow_calls import CallDescription, SlowCalls
from cacheservice.server.telemetry.timing import BOUNDARIES
from cacheservice.telemetry.latency import CallWaits


class RedisStats:
    def __init__(self, slow_calls: SlowCalls) -> None:
        self.connections = 0
        self.accepted = 0
        self.dropped = {
            "credentials": 0,
            "limit": 0,
            "memory": 0,
            "protocol": 0,
            "stall": 0,
            "subscription": 0,
        }
        """Number of connections that the node has closed, by reason."""
        self.commands: dict[bytes, int] = {b"unknown": 0}
        self.refusals = Refusals()
        self.invalidations = {"key": 0, "all": 0}
        self.protected_misses = {"load": 0, "fresh": 0, "stale": 0, "unprotected": 0, "refused": 0}
        """Number of GETs that missed in a namespace with redis_load_wait_seconds, by outcome."""
        self._slow_calls = slow_calls
        self._durations = DurationHistograms(BOUNDARIES)
        self._add_duration = self._durations.of().add

    def count_command(self, name: bytes) -> None:
        """Counts a command. The name must be from a fixed set."""
        self.commands[name] = self.commands.get(name, 0) + 1

    def record_batch(self, method: str, key: str, caller: str, waits: CallWaits, seconds: float) -> None:
        self._add_duration(seconds)
        if seconds >= LATE_SECONDS:
            self._slow_calls.add(_as_is, (method, key, caller), waits, 0.0, seconds)

    def collect(self, series: Series) -> None:
        series.gauge(
            "cacheservice.redis.connections", "{connection}", "Clients of the Redis port.", self.connections
        )
        series.counter(
            "cacheservice.redis.dropped",
            "{connection}",
            "Clients of the Redis port that the node disconnected, by reason: protocol (bad or oversized "
            "input), credentials (none within 10 seconds, or revoked), limit (max_connections), stall "
            "(closed while the node paused), subscription (messages or the right were lost) or memory "
            "(unread replies).",
            by("cacheservice.reason", self.dropped),
        )
        series.counter(
            "cacheservice.redis.commands",
            "{command}",
            "Commands received on the Redis port.",
            by("cacheservice.operation", {name.decode(): count for name, count in self.commands.items()}),
        )
        series.counter(
            "cacheservice.redis.refused",
            "{command}",
            "Commands that were refused although Redis would accept them.",
            self.refusals.counts(),
        )
        series.counter(
            "cacheservice.redis.invalidations",
            "{message}",
            "Invalidations sent to clients with CLIENT TRACKING.",
            by("cacheservice.kind", self.invalidations),
        )
        series.counter(
            "cacheservice.redis.protected_misses",
            "{command}",
            "GET commands that missed in a namespace with redis_load_wait_seconds. The outcomes fresh and "
            "stale got a value, load and unprotected got nil with and without the lease, and refused got no "
            "permit.",
            by("cacheservice.outcome", self.protected_misses),
        )
        series.counter(
            "cacheservice.redis.script_runs",
            "{run}",
            "Runs of Lua scripts on this node, as the primary of their keys.",
            by("cacheservice.outcome", scripting.RUNS),
        )
        series.histogram(
            "cacheservice.redis.batch.duration",
            "Duration of the batches in which Redis commands on keys are executed.",
            self._durations,
        )


def _as_is(description: CallDescription) -> CallDescription:
    return description
