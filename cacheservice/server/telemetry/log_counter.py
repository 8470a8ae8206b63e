"""Counts logged warnings and errors, so that monitoring sees failures without a metric of their own."""

from __future__ import annotations

import logging


class LogCounter(logging.Handler):
    """Counts messages by level. Critical ones count as errors."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.counts = {"warning": 0, "error": 0}

    def emit(self, record: logging.LogRecord) -> None:
        self.counts["error" if record.levelno >= logging.ERROR else "warning"] += 1


LOG_COUNTER = LogCounter()
"""A handler of the root logger in the process of a node."""
