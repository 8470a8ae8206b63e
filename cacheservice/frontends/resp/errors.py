"""Converts exceptions to Redis's error replies, whose first word clients use as a code."""

from typing import Final

from cacheservice.errors import WITHHELD_KEY, CacheServiceError, Unauthenticated
from cacheservice.resp.database import error_reply as node_error_reply
from cacheservice.resp.protocol import Error
from cacheservice.rpc.server import internal_error
from cacheservice.server.gateway import Deferred

NO_AUTH: Final = "NOAUTH Authentication required."
LOADING: Final = "LOADING this node has not joined its cluster yet"


class Withheld(Error):
    """No part of the command was executed, because its colocated namespace is refused as a whole."""


def is_withheld(error: Exception) -> bool:
    return isinstance(error, CacheServiceError) and WITHHELD_KEY in error.metadata


def error_reply(error: Exception) -> Error:
    """Returns the reply for an error. An unexpected one is logged, and must be the one being handled.

    Clients resend a command after LOADING, TRYAGAIN or CLUSTERDOWN. An unavailable cluster is a plain ERR,
    because the write may have been applied. Only `Connection` knows when LOADING is safe.
    """
    if isinstance(error, Error):
        return type(error)(error.text)  # Without the traceback, which holds the arguments.
    if isinstance(error, Unauthenticated):
        return Error(NO_AUTH)
    return node_error_reply(error if isinstance(error, CacheServiceError) else internal_error())


def outcome_of(done: Deferred[object]) -> object:
    """Returns the result of a completed request, or the reply for its error."""
    if done.work.cancelled():
        return Error("ERR the node is stopping; the command may have been executed")
    try:
        return done.result()
    except Exception as error:
        return error_reply(error)
