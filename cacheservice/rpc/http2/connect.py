"""Opens connections to gRPC servers, and calls on connections of their own."""

from __future__ import annotations

import asyncio
import os
import ssl
from collections.abc import Callable
from functools import lru_cache

from cacheservice.address import endpoint
from cacheservice.rpc.http2.calls import ClientCall, ConnectFailed
from cacheservice.rpc.http2.headers import PERMISSION_DENIED, encode_headers, request_head
from cacheservice.rpc.http2.memory_budget import MemoryBudget
from cacheservice.rpc.http2.protocol import Http2Protocol


class Connector:
    """Opens streams to servers, over TLS if `tls` is given.

    `tls` returns the context for each new connection. The server's certificate must contain `server_name`, or
    without it the host of the target. The streams' memory is counted in `buffers`, if given. `authorization`
    returns the value of that header for each new call, or nothing if there is none. `accepts` tells whether a
    server with these names in its certificate may be called. `user_agent` says who calls, if it is given.
    `more_headers` returns further encoded headers for each new call.
    """

    def __init__(
        self,
        max_message_bytes: int,
        tls: Callable[[], ssl.SSLContext] | None = None,
        server_name: str = "",
        buffers: MemoryBudget | None = None,
        authorization: Callable[[], str] = str,
        accepts: Callable[[tuple[str, ...]], bool] | None = None,
        user_agent: str = "",
        more_headers: Callable[[], bytes] = bytes,
    ) -> None:
        self._more_headers = more_headers
        self._user_agent = user_agent
        self.max_message_bytes = max_message_bytes
        self._tls = tls
        self._server_name = server_name
        self._buffers = buffers
        self._authorization = authorization
        self._accepts = accepts
        self._accepted: set[Http2Protocol] = set()
        """The open connections to servers that `accepts` has accepted."""

    async def open(
        self,
        target: str,
        path: str,
        on_message: Callable[[bytes], None],
        on_writable: Callable[[], None],
        timeout: float,
        headers: bytes = b"",
    ) -> ClientCall:
        """Calls the method at `path` of the server at `target`, with these further encoded `headers`.

        `on_message` gets each message of the server; `on_writable` is called when the stream is no longer
        blocked. Raises ConnectFailed if there is no connection after `timeout` seconds, or the server does
        not speak HTTP/2.
        """
        protocol = await self.connect(target, timeout)
        head = self.authorized(self.head(path, target) + headers)
        return ClientCall(protocol, head, on_message, on_writable)

    def head(self, path: str, target: str) -> bytes:
        """Returns the encoded headers of calls to the method at `path`."""
        head = request_head(path, self._server_name or target, is_tls=self._tls is not None)
        return head + encode_headers([("user-agent", self._user_agent)]) if self._user_agent else head

    def authorized(self, head: bytes) -> bytes:
        """Adds what identifies the caller at this time."""
        head += self._more_headers()
        value = self._authorization()
        return head + _authorization_header(value) if value else head

    def tls_for(self, where: tuple[str, int] | str) -> tuple[ssl.SSLContext | None, str | None]:
        """Returns the context for a new connection, and the name that its certificate must contain."""
        if self._tls is None:
            return None, None
        return self._tls(), self._server_name or (where[0] if isinstance(where, tuple) else "localhost")

    def end_refused(self) -> None:
        """Ends the connections to servers that `accepts` does not accept any longer."""
        for protocol in list(self._accepted):
            if self._accepts is not None and not self._accepts(protocol.connection.peer_names):
                protocol.end("its certificate is not that of a node any longer")

    def _judge(
        self, protocol: Http2Protocol, target: str, accepts: Callable[[tuple[str, ...]], bool]
    ) -> None:
        names = protocol.connection.peer_names
        if not accepts(names):
            has = f"{target} has a certificate for {', '.join(names)}"
            raise ConnectFailed(f"{has}, which is not that of a node expected there", PERMISSION_DENIED)
        self._accepted.add(protocol)
        protocol.closed.add_done_callback(lambda _: self._accepted.discard(protocol))

    async def connect(self, target: str, timeout: float) -> Http2Protocol:
        """Opens a connection. Raises ConnectFailed if there is none after `timeout` seconds."""
        where = endpoint(target)
        loop = asyncio.get_running_loop()
        tls, server_hostname = self.tls_for(where)
        opened: list[Http2Protocol] = []

        def protocol() -> Http2Protocol:
            opened.append(Http2Protocol(self.max_message_bytes, buffers=self._buffers))
            return opened[-1]

        try:
            async with asyncio.timeout(timeout):
                if isinstance(where, str):
                    await loop.create_unix_connection(
                        protocol, where, ssl=tls, server_hostname=server_hostname
                    )
                else:
                    await loop.create_connection(protocol, *where, ssl=tls, server_hostname=server_hostname)
                await opened[-1].ready
                if self._accepts is not None:
                    self._judge(opened[-1], target, self._accepts)
                return opened.pop()
        except TimeoutError:
            raise ConnectFailed.late(target, timeout) from None
        except (OSError, UnicodeError) as error:
            # UnicodeError means that the host is not a valid name.
            why = _told(error)
        finally:
            for one in opened:
                one.abort()
        raise ConnectFailed(f"failed to connect to {target}: {why}")


@lru_cache(maxsize=16)
def _authorization_header(value: str) -> bytes:
    return encode_headers([("authorization", value)])


def _told(error: Exception) -> str:
    """Returns the cause; for errors of the operating system, its own description."""
    if isinstance(error, OSError) and not isinstance(error, ssl.SSLError) and error.errno and error.errno > 0:
        return os.strerror(error.errno)
    return str(error) or type(error).__name__
