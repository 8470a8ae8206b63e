"""Describes a call's outcome with the attributes of OpenTelemetry's semantic conventions."""

import asyncio
from collections.abc import Callable, Coroutine, Generator
from typing import Any, Final

from google.rpc.code_pb2 import Code

from cacheservice.errors import CacheServiceError
from cacheservice.rpc.server import Aborted, Context
from cacheservice.telemetry.otel import Labels
from cacheservice.wire.status import status_code

AT_DEADLINE_SECONDS: Final = 0.05
"""A cancellation this close to the deadline counts as a timeout: the client's timer fires slightly earlier.
"""

_ERRORS: Final = {"UNKNOWN", "DEADLINE_EXCEEDED", "UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS"}
"""Statuses that are errors of the server, and not of its caller."""


def outcome(method: str, status: str) -> Labels:
    """Returns the OpenTelemetry attributes of a call to `method` that ended with the gRPC status `status`.

    They include `error.type` if the status is a server error.
    """
    labels = ("rpc.system.name", "grpc"), ("rpc.method", method), ("rpc.status_code", status)
    return (*labels, ("error.type", status)) if status in _ERRORS else labels


def status_of(error: BaseException, context: Context) -> str:
    """Returns the name of the gRPC status that a handler's exception results in."""
    if isinstance(error, CacheServiceError):
        return str(Code.Name(status_code(error)))
    if isinstance(error, Aborted):
        return str(Code.Name(error.status.code))
    if isinstance(error, asyncio.CancelledError):
        left = context.time_remaining()
        return "CANCELLED" if left is None or left > AT_DEADLINE_SECONDS else "DEADLINE_EXCEEDED"
    return "INTERNAL"


class UntilEnd:
    """Wraps a coroutine, and calls `ended` with its exception, or None, when it finishes."""

    def __init__(self, work: Coroutine[Any, Any, Any], ended: Callable[[BaseException | None], None]) -> None:
        self._work = work
        self._ended = ended
        self.close = work.close

    def __await__(self) -> Generator[Any, Any, Any]:
        try:
            response = yield from self._work.__await__()
        except BaseException as error:
            self._ended(error)
            raise
        self._ended(None)
        return response
