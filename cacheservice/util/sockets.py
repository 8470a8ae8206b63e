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
    poll = select.poll()
    poll.register(listening, select.POLLIN)
    return bool(poll.poll(0))
