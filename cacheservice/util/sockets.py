"""What the event loop does not tell about a socket, or set for it."""

import select
import socket
import sys
from contextlib import suppress

RECEIVE_BUFFER_BYTES = 128 << 10
"""What the kernel holds for a client whose requests are not read yet. It is Linux's initial size."""


def limit_receive_buffer(accepted: socket.socket) -> None:
    """Keeps Linux from enlarging the receive buffer, which it would do up to 6 or 32 MiB.

    With version 2 of control groups, it charges that to the pod even beyond its limit, and kills the node.
    """
    if sys.platform == "linux":
        with suppress(OSError):  # The client may be gone.
            # Linux doubles the size.
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES // 2)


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
