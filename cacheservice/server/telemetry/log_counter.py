"""Counts logged warnings and errors, so that monitoring sees failures without a metric of their own."""

import logging


class LogCounter(logging.Handler):
    """A logging handler that counts warnings and errors. Critical messages count as errors."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.counts = {"warning": 0, "error": 0}

    def emit(self, record: logging.LogRecord) -> None:
        self.counts["error" if record.levelno >= logging.ERROR else "warning"] += 1


LOG_COUNTER = LogCounter()
"""The process-wide counter, which the command line attaches to the root logger."""
