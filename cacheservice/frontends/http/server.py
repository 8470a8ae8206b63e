"""A small HTTP server for probes and Prometheus, on the event loop of the node."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Final, NamedTuple

import h11

from cacheservice.rpc.acceptor import Acceptor

_log = logging.getLogger(__name__)

MAX_CONNECTIONS: Final = 32
"""Maximum number of open connections. A further one replaces the oldest, so that clients that send or read
slowly cannot keep others out."""
MAX_HEAD_BYTES: Final = 16 * 1024
"""Maximum size of a request without its body. Bodies are not read."""
SECONDS: Final = 10.0
"""Deadline for a whole HTTP exchange, from accepting the connection to sending the response."""
CLOSE_SECONDS: Final = 1.0
"""Time that connections get to end when the node stops."""
_CHUNK_BYTES: Final = 16 * 1024


class Response(NamedTuple):
    body: bytes
    content_type: str = "text/plain; charset=utf-8"
    status: HTTPStatus = HTTPStatus.OK


PageHandler = Callable[[str], Awaitable[Response]]
"""Gets the query: the part of the request's target after "?"."""


class HttpServer(Acceptor):
    """Serves GET and HEAD requests from a table of handlers by path, one request per connection."""

    def __init__(self, pages: Mapping[str, PageHandler]) -> None:
        super().__init__(tls=None)
        self._pages = pages
        self._open: dict[asyncio.Task[None], asyncio.StreamWriter] = {}
        """The task and writer of each open connection, oldest first."""

    @property
    def connections(self) -> int:
        """Number of open connections."""
        return len(self._open)

    async def close(self) -> None:
        """Stops listening, and ends all connections."""
        await self.stop_accepting()
        ending = [self._end_oldest() for _ in range(len(self._open))]
        if ending:
            await asyncio.wait(ending, timeout=CLOSE_SECONDS)

    def _protocol(self) -> asyncio.BaseProtocol:
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(), self._connected)

    def _max_handshakes(self) -> float:
        return MAX_CONNECTIONS

    def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.connections >= MAX_CONNECTIONS:
            self._end_oldest()
        task = asyncio.create_task(self._serve(reader, writer))
        self._open[task] = writer
        task.add_done_callback(lambda _: self._open.pop(task, None))

    def _end_oldest(self) -> asyncio.Task[None]:
        task = next(iter(self._open))
        self._open.pop(task).transport.abort()
        task.cancel()
        return task

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection = h11.Connection(h11.SERVER, max_incomplete_event_size=MAX_HEAD_BYTES)
        try:
            async with asyncio.timeout(SECONDS):
                try:
                    response, has_body = await self._response(connection, reader)
                except h11.RemoteProtocolError as error:
                    status = HTTPStatus(error.error_status_hint)
                    response, has_body = Response(b"invalid HTTP request\n", status=status), True
                writer.write(_encoded(connection, response, has_body=has_body))
                writer.close()
                await writer.wait_closed()
        except (OSError, TimeoutError, h11.LocalProtocolError) as error:
            _log.debug("an HTTP client got no response: %r", error)
        finally:
            writer.transport.abort()

    async def _response(
        self, connection: h11.Connection, reader: asyncio.StreamReader
    ) -> tuple[Response, bool]:
        """Reads the request. Returns the response, and whether the client wants its body."""
        while (event := connection.next_event()) is h11.NEED_DATA:
            connection.receive_data(await reader.read(_CHUNK_BYTES))
        if not isinstance(event, h11.Request):
            raise ConnectionResetError("the client closed the connection without a request")
        if event.method not in (b"GET", b"HEAD"):
            return Response(b"only GET is served\n", status=HTTPStatus.METHOD_NOT_ALLOWED), True
        path, _, query = event.target.decode("latin-1").partition("?")
        page = self._pages.get(path)
        if page is None:
            known = f"available paths: {', '.join(self._pages)}\n"
            return Response(known.encode(), status=HTTPStatus.NOT_FOUND), event.method == b"GET"
        try:
            return await page(query), event.method == b"GET"
        except Exception:
            _log.exception("bug while handling an HTTP request")
            bug = b"internal error; the node's log has the details\n"
            return Response(bug, status=HTTPStatus.INTERNAL_SERVER_ERROR), True


def _encoded(connection: h11.Connection, response: Response, *, has_body: bool) -> bytes:
    headers = [
        ("content-type", response.content_type),
        ("content-length", str(len(response.body))),
        ("cache-control", "no-store"),
        ("connection", "close"),
    ]
    head = connection.send(h11.Response(status_code=response.status, headers=headers)) or b""
    return head + response.body if has_body else head
