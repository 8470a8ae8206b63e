"""The context of a call, as methods of servicers see it."""

from __future__ import annotations

from typing import Any, TypeAlias, cast

import grpc

from cacheservice.rpc.call import ServedCall
from cacheservice.rpc.http2.stream import Stream

Context: TypeAlias = grpc.aio.ServicerContext[Any, Any]
"""What is available of it are the public methods of ServedCall that have the same names."""


def stream_of(context: Context) -> Stream:
    """Returns the stream of the call."""
    return cast("ServedCall", context).stream


def seconds_since_arrival(context: Context) -> float:
    """Returns how long ago the request of a unary call arrived."""
    return cast("ServedCall", context).seconds_since_arrival()


def time_left_ms(context: Context, default_ms: int) -> int:
    """Milliseconds until the caller's deadline, or `default_ms` if there is none."""
    remaining = cast("ServedCall", context).time_remaining()
    return default_ms if remaining is None else int(remaining * 1_000 + 0.5)
