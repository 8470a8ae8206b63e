"""Writes to a transport's socket at once. uvloop would hold the data until the end of its iteration."""

import os
from collections.abc import Callable
from typing import Any, Final

_write: Final[Callable[[int, bytes], int]] = os.write


def descriptor_of(transport: Any) -> int:
    """Returns the file descriptor for `write_now`; -1 if the transport has none."""
    socket = transport.get_extra_info("socket")
    return -1 if socket is None or os.name != "posix" else int(socket.fileno())


def write_now(transport: Any, descriptor: int, data: bytes) -> None:
    """Writes to the socket of an open TCP transport. The transport buffers whatever cannot leave at once."""
    if descriptor < 0 or transport.get_write_buffer_size():
        transport.write(data)
        return
    try:
        sent = _write(descriptor, data)
    except OSError:
        sent = 0  # The transport deals with a full or broken socket.
    if sent < len(data):
        transport.write(data[sent:])
