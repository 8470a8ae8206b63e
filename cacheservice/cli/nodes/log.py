"""A node's log: its text and JSON formats, and a stderr that never blocks the event loop."""

import atexit
import io
import json
import logging
import os
import sys
from collections import deque
from contextlib import suppress
from datetime import UTC, datetime
from threading import Condition, Thread
from typing import Final

from cacheservice.rpc.traces import CALLER_SPAN, TRACES, trace_id_of
from cacheservice.server.config import Settings
from cacheservice.server.telemetry.log_counter import LOG_COUNTER

TEXT = "%(asctime)s %(levelname)s {} %(name)s: %(message)s"

_log = logging.getLogger(__name__)

MAX_WAITING_BYTES: Final = 1024 * 1024
"""Size of the stderr buffer. Messages that do not fit are dropped."""
EXIT_SECONDS: Final = 1.0
"""How long the process waits at exit for the stderr buffer to drain."""
_STDERR = 2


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


def configure_logging(settings: Settings) -> None:
    """Sends the log to a non-blocking stderr, in the configured format and with the node id."""
    handler = logging.StreamHandler(detach_stderr())
    is_json = settings.log_format == "json"
    handler.setFormatter((JsonFormatter if is_json else TextFormatter)(settings.node_id))
    logging.basicConfig(level=settings.log_level.upper(), handlers=[handler, LOG_COUNTER])
    logging.getLogger("grpc").setLevel(logging.WARNING)


def _trace_id() -> str:
    """Returns the trace id of the current call, or of the first traced call in a batch; "" without one."""
    if traces := TRACES.get():
        return traces[0].parent.split("-")[1]
    return trace_id_of(CALLER_SPAN.get())


class BackgroundWriter(io.TextIOBase):
    """A text stream that never blocks: a background thread writes to the file descriptor.

    When the buffer is full, messages are dropped, and their number is logged later. Write errors, such as a
    closed pipe, are ignored.
    """

    encoding = "utf-8"

    def __init__(self, file: int) -> None:
        """`file` is a file descriptor, which must stay open."""
        self._file = file
        self._changed = Condition()
        self._waiting: deque[bytes] = deque()
        self._size = 0
        """Bytes of log output that are buffered or being written."""
        self._lost = 0
        Thread(target=self._write_all, name="stderr", daemon=True).start()

    def fileno(self) -> int:
        return self._file

    def writable(self) -> bool:
        return True

    def write(self, text: str) -> int:
        data = text.encode(errors="backslashreplace")
        with self._changed:
            if self._size + len(data) <= MAX_WAITING_BYTES:
                self._waiting.append(data)
                self._size += len(data)
                self._changed.notify_all()
            else:
                self._lost += 1
        return len(text)

    def finish(self) -> None:
        """Waits until all buffered log output is written, for at most EXIT_SECONDS."""
        with self._changed:
            self._changed.wait_for(lambda: not self._size, EXIT_SECONDS)

    def _write_all(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._waiting)
                data = self._waiting.popleft()
            # One piece of text at a time, so that processes that share a pipe do not mix their lines.
            with suppress(OSError):
                self._write(data)
            with self._changed:
                self._size -= len(data)
                self._changed.notify_all()
                lost = self._lost if self._size <= MAX_WAITING_BYTES // 2 else 0
                self._lost -= lost
            if lost:
                _log.warning("%d log messages were dropped, because stderr was not read fast enough", lost)

    def _write(self, data: bytes) -> None:
        while data:
            data = data[os.write(self._file, data) :]


def detach_stderr() -> BackgroundWriter:
    """Replaces sys.stderr with a non-blocking stream, and returns it.

    Closed standard descriptors are opened on /dev/null first. Otherwise a socket could get descriptor 2, and
    receive log output.
    """
    if isinstance(sys.stderr, BackgroundWriter):
        return sys.stderr
    while (file := os.open(os.devnull, os.O_RDWR)) <= _STDERR:
        pass
    os.close(file)
    stderr = BackgroundWriter(_STDERR)
    atexit.register(stderr.finish)
    sys.stderr = stderr
    return stderr
