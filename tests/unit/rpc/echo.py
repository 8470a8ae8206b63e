"""A Server whose method answers each message with itself, and what its tests need beside."""

import asyncio
from collections.abc import Callable

from cacheservice.rpc.http2.calls import ClientCall
from cacheservice.rpc.http2.channel import Connector
from cacheservice.rpc.http2.connection import Stream
from cacheservice.rpc.http2.dispatch import ConnectionLimit
from cacheservice.rpc.http2.headers import OK, CallStatus, trailers
from cacheservice.rpc.http2.receiver import End
from cacheservice.rpc.http2.server import Server

METHOD = "/test.Test/Echo"
MAX_MESSAGE_BYTES = 64 * 1024 * 1024


class Echo:
    """Receives the messages of one call, and ends it when the caller has sent its last one."""

    def __init__(self, call: Stream) -> None:
        self.call = call
        call.send_headers()
        self.received = 0
        self.ends: list[End] = []

    def headers_received(self, headers: dict[str, str]) -> None: ...

    def message_received(self, message: bytes) -> None:
        if message == b"defect":
            raise ZeroDivisionError("secret")
        self.received += 1
        self.call.send(message)

    def sending_ended(self) -> None:
        self.call.finish(trailers(CallStatus(OK, "all echoed")))

    def stream_ended(self, end: End) -> None:
        self.ends.append(end)

    def writable(self) -> None: ...


class Echoes(Server):
    """With the calls that it has had."""

    def __init__(self, tls: Callable[[], object] | None = None, limit: ConnectionLimit | None = None) -> None:
        self.calls: list[Echo] = []
        super().__init__({METHOD: self._begin}, MAX_MESSAGE_BYTES, tls, limit=limit)  # type: ignore[arg-type]

    def listen(self, host: str = "127.0.0.1") -> int:
        """Starts it; the port."""
        port = self.bind(host, 0)
        self.start()
        return port

    def _begin(self, call: Stream) -> Echo:
        self.calls.append(Echo(call))
        return self.calls[-1]


class Messages:
    """Those that a client's stream has received."""

    def __init__(self) -> None:
        self._received: asyncio.Queue[bytes] = asyncio.Queue()
        self.received = self._received.put_nowait

    async def next(self) -> bytes:
        return await asyncio.wait_for(self._received.get(), 20)


async def opened(
    target: str, opener: Connector | None = None, method: str = METHOD
) -> tuple[ClientCall, Messages]:
    """A stream, and what comes over it."""
    messages = Messages()
    opener = Connector(MAX_MESSAGE_BYTES) if opener is None else opener
    return await opener.open(target, method, messages.received, lambda: None, 10), messages
