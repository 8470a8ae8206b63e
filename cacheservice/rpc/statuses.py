"""What callers are told whose requests are refused, or fail because of a defect."""

from __future__ import annotations

import logging
import math
from functools import lru_cache
from typing import Final

from cacheservice.errors import CacheServiceError, InternalError, Overloaded
from cacheservice.rpc.http2.headers import CallStatus, trailers
from cacheservice.wire import status_code, to_status

_log = logging.getLogger(__name__)

CONNECT_RETRY_MS: Final = 1_000
"""Time after which clients should retry that have no place at the node."""
OVERLOAD_RETRY_MS: Final = 100
"""Time after which callers should retry when the node is overloaded."""


def no_room() -> Overloaded:
    """The error for messages that there is no memory for."""
    return Overloaded(
        "this node has too many calls or large messages on their way already",
        retry_after_ms=str(OVERLOAD_RETRY_MS),
    )


def too_many_connections(most: int) -> Overloaded:
    """The error for calls on connections beyond the limit."""
    return Overloaded(
        f"{most:,} clients are connected to this node already (max_connections)",
        retry_after_ms=str(CONNECT_RETRY_MS),
    )


def overloaded(wait: float) -> bytes:
    """Encoded trailers for calls that would wait for so many seconds, longer than their deadline allows."""
    return _overloaded(OVERLOAD_RETRY_MS * max(1, math.ceil(wait * 1_000 / OVERLOAD_RETRY_MS)))


@lru_cache(maxsize=100)
def _overloaded(retry_ms: int) -> bytes:
    return trailers(call_status(too_late(retry_ms)))


def too_late(retry_ms: int) -> Overloaded:
    """The error for calls and batches that would miss their deadline."""
    why = "this node has more calls than it can answer before their deadlines"
    return Overloaded(why, retry_after_ms=str(retry_ms))


def call_status(error: CacheServiceError) -> CallStatus:
    """Converts an error to the final status of a call."""
    return CallStatus(status_code(error), error.message, to_status(error).SerializeToString())


def internal_error() -> InternalError:
    """Logs the exception that is being handled, and returns the error to send instead."""
    _log.exception("bug while handling a request")
    return InternalError("internal error in the node; its log has the details")
