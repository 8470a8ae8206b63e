"""The format of a node's log."""

from __future__ import annotations

import json
import logging
from datetime import UTC, datetime

from opentelemetry.trace import format_trace_id, get_current_span

from cacheservice.cli.stderr import detach_stderr
from cacheservice.rpc.traces import TRACES
from cacheservice.server.config import Settings
from cacheservice.server.telemetry.log_counter import LOG_COUNTER

TEXT = "%(asctime)s %(levelname)s {} %(name)s: %(message)s"


class TextFormatter(logging.Formatter):
    """Writes each message as text."""

    def __init__(self, node_id: str) -> None:
        super().__init__(TEXT.format(node_id))

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        trace_id = _trace_id()
        return super().formatMessage(record) + (f" trace_id={trace_id}" if trace_id else "")


class JsonFormatter(logging.Formatter):
    """Writes each message as a JSON object on one line."""

    def __init__(self, node_id: str) -> None:
        super().__init__()
        self._node_id = node_id

    def format(self, record: logging.LogRecord) -> str:
        time = datetime.fromtimestamp(record.created, UTC)
        line = {
            "time": time.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "node_id": self._node_id,
            "logger": record.name,
            "message": record.getMessage(),
        }
        if trace_id := _trace_id():
            line["trace_id"] = trace_id
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line, ensure_ascii=False)


def settle_logging(settings: Settings) -> None:
    """Logs to stderr, without ever waiting for whoever reads it. Each message has the node's id."""
    handler = logging.StreamHandler(detach_stderr())
    is_json = settings.log_format == "json"
    handler.setFormatter((JsonFormatter if is_json else TextFormatter)(settings.node_id))
    logging.basicConfig(level=settings.log_level.upper(), handlers=[handler, LOG_COUNTER])
    logging.getLogger("grpc").setLevel(logging.WARNING)


def _trace_id() -> str:
    """The id of the trace of the call that is being served, or of the first traced call in the batch."""
    if traces := TRACES.get():
        return traces[0].split("-")[1]
    context = get_current_span().get_span_context()
    return format_trace_id(context.trace_id) if context.is_valid else ""
