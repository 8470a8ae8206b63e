"""A TCP proxy that intercepts chosen requests, so that a scenario can delay them or lose their responses."""

import asyncio
from asyncio import StreamReader, StreamWriter
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress

from clients.conformance.adapter import WAIT_SECONDS


class Connection:
    """A client's connection to a node. Once it is intercepted, neither side gets the other's data."""

    def __init__(self, client: StreamWriter, node: StreamWriter) -> None:
        self.client, self.node = client, node
        self.held = b""
        self.node_has_sent = asyncio.Event()

    def cut(self) -> None:
        """Breaks the connection, unknown to the node."""
        self.client.transport.abort()

    async def deliver(self) -> None:
        """Passes the intercepted request on, and waits until the node has sent something or hung up."""
        if not self.node.is_closing():
            self.node_has_sent.clear()
            self.node.write(self.held)
            await asyncio.wait_for(self.node_has_sent.wait(), WAIT_SECONDS)


class Proxy:
    """Forwards plain-text connections to any number of local nodes."""

    def __init__(self) -> None:
        self._wanted: dict[bytes, asyncio.Future[Connection]] = {}
        self._clients: set[StreamWriter] = set()
        self._is_severed = False

    @contextmanager
    def severed(self) -> Iterator[None]:
        """Breaks all connections, and each new one until the block ends."""
        self._is_severed = True
        for client in self._clients:
            client.transport.abort()
        try:
            yield
        finally:
            self._is_severed = False

    def intercept(self, text: str) -> Awaitable[Connection]:
        """Intercepts the next connection on which a client sends the text."""
        found = self._wanted[text.encode()] = asyncio.Future()
        return asyncio.wait_for(found, WAIT_SECONDS)

    @asynccontextmanager
    async def listening(self, host: str, port: int, node_port: int) -> AsyncIterator[None]:
        tasks: list[asyncio.Task[None]] = []

        def accept(requests: StreamReader, client: StreamWriter) -> None:
            if self._is_severed:
                client.transport.abort()
                return
            self._clients.add(client)
            tasks.append(asyncio.create_task(self._serve(requests, client, node_port)))
            tasks[-1].add_done_callback(lambda _: client.transport.abort())
            tasks[-1].add_done_callback(lambda _: self._clients.discard(client))

        server = await asyncio.start_server(accept, host, port)
        try:
            yield
        finally:
            server.close()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _serve(self, requests: StreamReader, client: StreamWriter, node_port: int) -> None:
        responses, node = await asyncio.open_connection("127.0.0.1", node_port)
        connection = Connection(client, node)
        forwarding = asyncio.create_task(self._forward_requests(requests, connection))
        try:
            while data := await responses.read(65_536):
                connection.node_has_sent.set()
                if not connection.held:
                    client.write(data)
        finally:
            forwarding.cancel()
            node.transport.abort()
            connection.node_has_sent.set()

    async def _forward_requests(self, requests: StreamReader, connection: Connection) -> None:
        with suppress(ConnectionError):
            while data := await requests.read(65_536):
                if text := next((text for text in self._wanted if text in data), None):
                    connection.held = data
                    self._wanted.pop(text).set_result(connection)
                    return
                connection.node.write(data)
        connection.node.close()
