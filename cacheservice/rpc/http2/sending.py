"""Sends what the streams of a connection have queued, as flow control and the socket allow."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from cacheservice.rpc.http2.frames import MAX_WINDOW

if TYPE_CHECKING:
    from cacheservice.rpc.http2.connection import Connection
    from cacheservice.rpc.http2.stream import Stream

SLICE_BYTES: Final = 512 * 1024
"""Number of bytes after which a server goes on in the next turn of the event loop.

The system copies what is written to a socket at once. For 32 MiB that takes as long as hundreds of reads.
"""


class SendQueue:
    """The streams of a connection that have something to send. They get a frame each, in turn."""

    def __init__(self, connection: Connection, *, in_slices: bool) -> None:
        self._connection = connection
        self._most = SLICE_BYTES if in_slices else MAX_WINDOW
        self._waiting: dict[int, Stream] = {}
        self._is_due = False
        """Whether the next slice is scheduled."""

    def add(self, stream: Stream) -> None:
        """Sends what the stream has queued, and the rest once that is possible."""
        self._waiting[stream.id] = stream
        # For all others nothing has changed.
        self._send([stream])

    def forget(self, number: int) -> None:
        self._waiting.pop(number, None)

    def clear(self) -> None:
        self._waiting.clear()

    def go_on(self, blocked: list[Stream] | None = None) -> None:
        """Sends more, because a window has grown or the socket accepts data again.

        Then tells those streams that have sent everything, of `blocked` or else of those that were waiting.
        """
        waiting = list(self._waiting.values())
        if not self._is_due:
            self._send(waiting)
        for stream in waiting if blocked is None else blocked:
            if not (stream.is_blocked or stream.has_ended):
                stream.receiver.writable()

    def _send(self, streams: list[Stream]) -> None:
        connection = self._connection
        if connection.is_paused:
            return
        parts: list[bytes | memoryview] = []
        least = connection.send_window - self._most
        while streams and connection.send_window > least:
            streams = [each for each in streams if connection.send_window <= least or self._cut(each, parts)]
        if parts:
            connection.write_many(parts)
        if streams and not self._is_due:
            self._is_due = True
            connection.share.buffers.soon(self._next_slice)

    def _next_slice(self) -> None:
        self._is_due = False
        self.go_on()

    def _cut(self, stream: Stream, parts: list[bytes | memoryview]) -> bool:
        """Adds the stream's next frame to the parts; returns False if it has none that may be sent."""
        connection = self._connection
        cut = stream._cut(connection.send_window)
        if cut and connection.has(stream):
            connection.send_window -= len(cut[1])
        self._waiting.pop(stream.id, None)
        if stream.is_waiting and connection.has(stream):
            # Moves it to the end, so that the others go first when the window opens again.
            self._waiting[stream.id] = stream
        parts += cut
        return bool(cut)
