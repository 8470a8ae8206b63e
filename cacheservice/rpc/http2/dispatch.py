"""Passes each new call to the handler of its method, or refuses it."""

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from cacheservice.rpc.deadlines import DEADLINE_HEADER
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

UNKNOWN_CALLERS: Final = "unknown callers"
"""The account of callers without valid credentials, and of connections that have made no call yet."""

Handler = Callable[[Stream], Receiver]
"""Handles a new call: returns the receiver of its messages. Must not end the call itself."""

CallCheck = Callable[[Stream, str], bytes]
"""Gets a call's stream and path. Returns encoded trailers to refuse the call, or b"" to accept it.

Acceptance also holds for the connection's later calls with the same common headers, until `Server.end_calls`.
The exceptions are calls with DEADLINE_HEADER, and those of a connection that `has_many_calls`.
"""


class ConnectionLimit(NamedTuple):
    """A server's connection limit. A few connections beyond it may call priority services only."""

    max_connections: int
    priority_paths: tuple[str, ...]
    """Path prefixes of the methods that connections beyond the limit may call."""
    refusal: bytes
    """Encoded trailers for all other calls on connections beyond the limit."""
    memory_refusal: bytes = b""
    """The same if it is memory that the server lacks."""
    peer_paths: tuple[str, ...] = ()
    """Path prefixes of the calls between nodes. A trusted connection with no others is outside the limit."""
    node_paths: tuple[str, ...] = ()
    """The same with those of other regions. A connection with any other call gets a fixed receive buffer."""


def reserve_of(max_connections: int) -> int:
    """Returns how many connections beyond the limit are kept open for priority services."""
    return 8 + max_connections // 16


class CallDispatcher:
    """Validates the headers of each new call, and passes it to the handler for its path."""

    def __init__(
        self, handlers: Mapping[str, Handler], limit: ConnectionLimit | None, refusal: CallCheck | None
    ) -> None:
        self._handler_of = handlers.get
        self._limit = limit
        self._refusal = refusal
        self.lacks_memory = False
        """Why connections are beyond the limit."""

    def accept(self, stream: Stream, headers: dict[str, str]) -> None:
        """Sets the receiver of a stream that a client has opened, or ends the stream."""
        if not is_call(headers):
            stream.response = b""
            stream.refuse(NO_GRPC)
            return
        path = headers.get(":path", "")
        handler = self._handler_of(path)
        encoding = headers.get("grpc-encoding", "identity")
        if encoding != "identity":
            stream.response += ACCEPTED_ENCODINGS
        if (timeout := headers.get(TIMEOUT)) is not None:
            _refuse(stream, INTERNAL, f"malformed header grpc-timeout: {timeout[:20]!r}")
        elif (
            stream.is_over_limit
            and self._limit is not None
            and not path.startswith(self._limit.priority_paths)
        ):
            stream.refuse(self._limit.memory_refusal if self.lacks_memory else self._limit.refusal)
        elif handler is None:
            _refuse(stream, UNIMPLEMENTED, f"there is no method {path[:200]}")
        elif encoding not in ("identity", "gzip"):
            _refuse(stream, UNIMPLEMENTED, f"grpc-encoding {encoding[:20]}: only gzip is supported")
        else:
            stream.is_gzip = encoding == "gzip"
            if self._refusal is not None and (refusal := self._refusal(stream, path)):
                stream.refuse(refusal)
            else:
                stream.receiver = handler(stream)
                if encoding == "identity" and DEADLINE_HEADER not in headers:
                    stream.reusable_handler = handler


def _refuse(stream: Stream, code: int, reason: str) -> None:
    """Refuses a call with a Trailers-Only response."""
    stream.refuse(trailers(CallStatus(code, reason)))
