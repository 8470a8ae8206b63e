"""A follower's metrics, and the HTTP server for them and its probes.

A lag of up to a second is normal. It grows during a gradual flush, and is infinite until the first has ended.
"""

import socket
import time
from http import HTTPStatus
from http.server import ThreadingHTTPServer
from threading import Thread
from typing import Any, Final

from prometheus_client import CollectorRegistry, Counter, Gauge, MetricsHandler, ProcessCollector

REASONS: Final = {
    "gap": "changes may have been missed while it was not followed",
    "column_change": "a column was added, dropped or renamed, or has another type",
    "schema_change": "a migration replaced it, or changed or removed rows",
    "truncate": "it was truncated",
    "large_transaction": "a transaction changed too many of its rows",
    "overload": "its rows change faster than the follower can invalidate them",
    "missing_value": "a change lacked the value of a mapped column",
    "not_streamed": "its changes are not streamed, so this is repeated every second",
    "cascade": "a foreign key may have changed its rows, which the server does not log",
    "unknown_event": "the log has a statement or an event that does not tell which rows it changed",
}
"""Why entries of a table are invalidated by their prefix."""


class Status:
    """What a follower reports. Times are those of `time.monotonic`."""

    def __init__(self) -> None:
        self.is_ready = False
        """Whether it is streaming from the primary, and has dealt with everything before its start."""
        self.fresh_at = float("-inf")
        """Every commit before this time has been invalidated."""
        self.active_at = time.monotonic()
        self.registry = CollectorRegistry()
        ProcessCollector(registry=self.registry)
        common: dict[str, Any] = {"namespace": "cacheservice_follow", "registry": self.registry}
        lag = Gauge("lag_seconds", "Every commit older than this has been invalidated.", **common)
        lag.set_function(lambda: time.monotonic() - self.fresh_at)
        Gauge("ready", "1 while following without a gap.", **common).set_function(lambda: self.is_ready)
        self.problems = Gauge("problems", "Problems of the mapped tables.", **common)
        self.retained = Gauge("retained_wal_bytes", "WAL that the slot keeps on the server.", **common)
        self.keys = Counter("keys", "Keys deleted.", **common)
        self.tags = Counter("tags", "Tags invalidated.", **common)
        self.flushes = Counter("flushes", "Invalidations of all entries of a table.", ["reason"], **common)
        for reason in REASONS:
            self.flushes.labels(reason)


def serve_status(status: Status, host: str, port: int, *, hung_seconds: float) -> None:
    """Serves /metrics, /readyz and /healthz in the background. Raises OSError if it cannot listen."""

    class Handler(MetricsHandler):
        registry = status.registry
        timeout = 5

        def do_GET(self) -> None:  # noqa: N802
            probes = {
                "/readyz": status.is_ready,
                "/healthz": time.monotonic() - status.active_at < hung_seconds,
            }
            path = self.path.partition("?")[0]
            if path == "/metrics":
                super().do_GET()
            elif path in probes:
                self.send_response(HTTPStatus.OK if probes[path] else HTTPStatus.SERVICE_UNAVAILABLE)
                self.end_headers()
            else:
                self.send_error(HTTPStatus.NOT_FOUND)

    if host == "::" and not socket.has_dualstack_ipv6():
        host = "0.0.0.0"

    class Server(ThreadingHTTPServer):
        address_family = socket.AF_INET6 if ":" in host else socket.AF_INET

    Thread(target=Server((host, port), Handler).serve_forever, name="http", daemon=True).start()
