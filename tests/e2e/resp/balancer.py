"""A round-robin TCP load balancer without health checks, in threads of the test's process."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count
from selectors import EVENT_READ, DefaultSelector
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Thread
from urllib.parse import urlsplit


@contextmanager
def balancer(backends: list[str], address: tuple[str, int] = ("127.0.0.1", 0)) -> Iterator[str]:
    """Yields the balancer's URL. The list of the backends' URLs may change meanwhile."""
    turns = count()

    class Handler(BaseRequestHandler):
        def handle(self) -> None:
            urls = list(backends)
            url = urlsplit(urls[next(turns) % len(urls)])
            with suppress(OSError), socket.create_connection((url.hostname, url.port or 0)) as backend:
                _relay(self.request, backend)

    with ThreadingTCPServer(address, Handler) as server:
        server.daemon_threads = True
        Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield f"redis://{address[0]}:{server.server_address[1]}"
        finally:
            server.shutdown()


def _relay(client: socket.socket, backend: socket.socket) -> None:
    with DefaultSelector() as selector:
        for source, target in ((client, backend), (backend, client)):
            source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            selector.register(source, EVENT_READ, (source, target))
        while True:
            for ready, _ in selector.select():
                source, target = ready.data
                if not (data := source.recv(65_536)):
                    return
                target.sendall(data)
