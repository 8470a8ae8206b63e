"""The addresses at which a node listens and is reached."""

from __future__ import annotations

import socket

from cacheservice.address import split_address
from cacheservice.rpc.http2.server import Server
from cacheservice.server.telemetry.http import HttpServer


def own_host() -> str:
    """The address of this machine's host name, which other containers on its network can reach."""
    try:
        return str(socket.getaddrinfo(socket.gethostname(), None, type=socket.SOCK_STREAM)[0][4][0])
    except OSError:
        return "127.0.0.1"


def bound(server: Server | HttpServer, listen: str) -> int:
    """Binds the server and returns the port. Raises OSError with the system's message if that fails."""
    host, port = split_address(listen)
    if host == "::" and not socket.has_dualstack_ipv6():
        host = "0.0.0.0"
    try:
        return server.bind(host, port)
    except (OSError, UnicodeError) as error:
        problem = getattr(error, "strerror", None) or str(error)
        raise OSError(f"cannot listen on {listen}: {problem}") from None
