"""Passes each new call to the handler of its method, or refuses it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from cacheservice.rpc.http2.connection import Stream
from cacheservice.rpc.http2.headers import (
    ACCEPTED_ENCODINGS,
    INTERNAL,
    NO_GRPC,
    TIMEOUT,
    UNIMPLEMENTED,
    CallStatus,
    is_call,
    trailers,
)
from cacheservice.rpc.http2.receiver import Receiver

Handler = Callable[[Stream], Receiver]
"""Handles a new call: returns the receiver of its messages. Must not end the call itself."""

CallCheck = Callable[[Stream, str], bytes]
"""Returns encoded trailers for a call that is refused, by its headers and path, and b"" for others."""


class ConnectionLimit(NamedTuple):
    """Limits the number of connections to `most`, beside some for calls that are accepted in any case."""

    most: int
    first: tuple[str, ...]
    """Services whose calls are accepted on further connections."""
    refusal: bytes
    """Encoded trailers for all other calls there."""


def reserve_of(limit: ConnectionLimit) -> int:
    """Returns the number of further connections."""
    return 8 + limit.most // 16


class CallDispatcher:
    """The arguments are those of Server."""

    def __init__(
        self, handlers: Mapping[str, Handler], limit: ConnectionLimit | None, refusal: CallCheck | None
    ) -> None:
        self._handler_of = handlers.get
        self._limit = limit
        self._refusal = refusal

    def accept(self, stream: Stream, headers: dict[str, str]) -> None:
        """Sets the receiver of a stream that a client has opened, or ends the stream."""
        if not is_call(headers):
            stream.response = b""
            stream.finish(NO_GRPC)
            return
        path = headers.get(":path", "")
        handler = self._handler_of(path)
        encoding = headers.get("grpc-encoding", "identity")
        if encoding != "identity":
            stream.response += ACCEPTED_ENCODINGS
        if (timeout := headers.get(TIMEOUT)) is not None:
            _refuse(stream, INTERNAL, f"the header grpc-timeout: {timeout[:20]!r}")
        elif stream.is_further and self._limit is not None and not path.startswith(self._limit.first):
            stream.finish(self._limit.refusal)
        elif handler is None:
            _refuse(stream, UNIMPLEMENTED, f"there is no method {path[:200]}")
        elif encoding not in ("identity", "gzip"):
            _refuse(stream, UNIMPLEMENTED, f"grpc-encoding {encoding[:20]}: only gzip is known")
        else:
            stream.headers = headers
            stream.is_gzip = encoding == "gzip"
            if self._refusal is not None and (refusal := self._refusal(stream, path)):
                stream.finish(refusal)
            else:
                stream.receiver = handler(stream)


def _refuse(stream: Stream, code: int, why: str) -> None:
    """Refuses a call with a single block of headers, which are also the trailers."""
    stream.finish(trailers(CallStatus(code, why)))
