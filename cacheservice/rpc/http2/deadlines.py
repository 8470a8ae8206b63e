"""How long a server waits for a client to send the rest of something, or to read its answers.

Time is counted in ticks of the connection. These are ten seconds apart, or five while a PING is unanswered.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from cacheservice.rpc.http2.frames import ErrorCode, NoRoom
from cacheservice.rpc.http2.headers import DEADLINE_EXCEEDED, CallStatus, trailers

if TYPE_CHECKING:
    from cacheservice.rpc.http2.connection import Connection
    from cacheservice.rpc.http2.stream import Stream

MAX_TICKS: Final = 30
"""Number of ticks that a server waits, however much memory it has to spare."""
LEAST_BYTES: Final = 64 * 1024
"""Minimum progress of a stream from one tick to the next while memory is scarce."""

_TOO_LATE: Final = CallStatus(DEADLINE_EXCEEDED, "the request is not complete; 5 minutes are the most")


class Debt(NamedTuple):
    """What is left of the bytes that a stream was waiting for so many ticks ago."""

    size: int
    ticks: int


class Deadlines:
    """Those of one connection.

    What a stream waits for at one tick is its client's debt. What comes on top later does not count until
    that is paid, so a busy stream that always waits for something is never late, and neither is an idle one.
    """

    def __init__(self) -> None:
        self.paused_ticks = 0
        """Ticks since the socket last accepted data."""
        self._debts: dict[int, Debt] = {}

    def end_late(self, connection: Connection, *, is_scarce: bool) -> None:
        """Ends the streams whose client is late. Must be called at each tick."""
        before, self._debts = self._debts, {}
        for stream in connection.streams:
            moved, stream.moved = stream.moved, 0
            owed, debt = stream.owed, before.get(stream.id)
            if is_scarce and stream.is_feed and stream.kept:
                # Its large request would hold the memory for as long as the client likes.
                _end(connection, stream, is_scarce=True)
            elif not owed:
                continue
            elif debt is None or moved >= debt.size:
                self._debts[stream.id] = Debt(owed, 1)
            elif (is_scarce and moved < LEAST_BYTES) or (debt.ticks >= MAX_TICKS and not stream.is_feed):
                _end(connection, stream, is_scarce=is_scarce)
            else:
                self._debts[stream.id] = Debt(min(owed, debt.size - moved), debt.ticks + 1)

    def why_closed(self, unfinished_ticks: int, *, is_paused: bool) -> str:
        """Returns why the whole connection must end, or "". Must be called at each tick."""
        self.paused_ticks += is_paused
        if self.paused_ticks > MAX_TICKS:
            return "the other side does not read its answers"
        return "the other side does not finish its headers" if unfinished_ticks > MAX_TICKS else ""


def _end(connection: Connection, stream: Stream, *, is_scarce: bool) -> None:
    if stream.is_waiting:
        # No status can follow half a message, and a refusal would say that nothing has been done.
        connection.abort(stream, ErrorCode.CANCEL, "the other side does not read its answers")
    elif is_scarce:
        connection.refuse(stream, NoRoom())
    else:
        stream.refuse(trailers(_TOO_LATE))
