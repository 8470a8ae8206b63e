"""What the event loop does not tell about a socket."""

from __future__ import annotations

import select
import socket


def has_hung_up(connected: socket.socket) -> bool:
    """Whether the peer has reset the connection or, on Linux, closed it, even if its data is unread."""
    poll = select.poll()
    poll.register(connected, getattr(select, "POLLRDHUP", 0))
    return bool(poll.poll(0))


def has_backlog(listening: socket.socket) -> bool:
    """Whether a connection waits to be accepted."""
    return has_input(listening)


def has_input(opened: socket.socket) -> bool:
    """Whether the socket is readable."""
    poll = select.poll()
    poll.register(opened, select.POLLIN)
    return bool(poll.poll(0))
