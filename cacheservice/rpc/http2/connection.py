"""An HTTP/2 connection and its streams (RFC 9113), without I/O.

Connection turns received bytes into events of streams. Stream frames and reassembles gRPC messages within the
memory budget. SendQueue applies flow control to their output, and StallDetector ends those of slow clients.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

from cacheservice.rpc.http2 import frames
from cacheservice.rpc.http2.frames import (
    FIRST_WINDOW,
    LATE_BYTES,
    MAX_WINDOW,
    ErrorCode,
    Flag,
    FloodGuard,
    FrameKind,
    FrameReader,
    NoRoom,
    ProtocolError,
    Setting,
    TooLarge,
    Unreadable,
    header,
    reset,
    window_update,
)
from cacheservice.rpc.http2.header_reader import HeaderBlock, HeaderReader, Malformed
from cacheservice.rpc.http2.headers import (
    DEADLINE_EXCEEDED,
    INTERNAL,
    RESOURCE_EXHAUSTED,
    RESPONSE,
    CallStatus,
    trailers,
)
from cacheservice.rpc.http2.memory_budget import (
    CALLERS_WINDOW_BYTES,
    COPIES,
    KEPT_BYTES,
    MAX_UNSENT_BYTES,
    SMALL_BYTES,
    WINDOW_BYTES,
    ConnectionBudget,
    MemoryBudget,
)
from cacheservice.rpc.http2.messages import (
    MESSAGE_HEADER_BYTES,
    MessageBuffer,
    announced_size,
    decompressed,
    is_worth_a_buffer,
    needs_turn,
)
from cacheservice.rpc.http2.receiver import ENDED_HERE, NOBODY, End, Receiver
from cacheservice.rpc.http2.refused_streams import RefusedStreams
from cacheservice.rpc.http2.scheduler import LARGE_BYTES

MAX_PARTS: Final = 1_024
"""Maximum number of parts of an incomplete message, unless they exceed this many bytes on average."""

BY_RECEIVER: Final = 1
_FOR_TURN: Final = 2
_NOTHING: Final[deque[memoryview]] = deque(maxlen=0)
COPIED_BYTES: Final = 16_384
"""Maximum size of a message that is sent in one piece with its headers; above, two are cheaper."""


class Stream:
    """A stream of one connection, which calls the methods that begin with an underscore.

    Data that exceeds the peer's flow-control windows, or that the socket does not accept, is queued without a
    limit: the sender must check `is_blocked`.
    """

    def __init__(self, connection: Connection, number: int, max_message_bytes: int) -> None:
        self.id = number
        self.max_message_bytes = max_message_bytes
        self.receiver: Receiver = NOBODY
        self.window = connection.window_bytes
        self.paused = 0
        """Whether messages are held back: the sum of the reasons, and 0 if they are not."""
        self.has_all = False
        """Whether the peer has sent its last message."""
        self.has_ended = False
        self.is_gzip = False
        """Whether compressed messages use gzip."""
        self.waits_for_memory = False
        """Whether messages wait for memory for as long as it takes, instead of being refused."""
        self.has_one_request = False
        """Whether a server waits for a single message and the end of the client's data."""
        self.moved = 0
        """Bytes of what was `owed` that were received or sent since the connection last checked."""
        self.share = connection.share
        self._connection = connection
        self._parts: list[bytes | memoryview] = []
        self._large: MessageBuffer | None = None
        self._have = 0
        self._need = MESSAGE_HEADER_BYTES
        self._held = 0
        """Bytes counted for incomplete messages and for requests in progress; see MemoryBudget."""
        self.kept = 0
        """The part of these bytes that is for requests in progress."""
        self.of_call = 0  # See ConnectionBudget.open_call.
        self._is_waiting = False
        """Whether the rest of a message has to wait for memory."""
        self._has_told = False
        self._is_compressed = False
        self.send_window = FIRST_WINDOW
        self.timeout: float | None = None
        """Seconds that the caller of a server allows; None without a limit."""
        self.headers: dict[str, str] = {}
        """The caller's headers, for a server. Other calls may share them, so they must not be changed."""
        self.response = b""
        """Encoded first headers of a server's answer, until they are sent."""
        self.flag = b"\0"
        """First byte of each message that is sent: 1 if it is compressed, as `response` must have said."""
        self._unsent = _NOTHING
        self._unsent_bytes = 0
        self._last_flag = 0
        """Flag of the frame that ends the last queued message: END_STREAM if a client sends no other."""
        self._trailers = b""

    @property
    def is_further(self) -> bool:
        """See Connection.is_further."""
        return self._connection.is_further

    def refuse_others(self, timeout: float, last_headers: bytes, wait: float = 0.0) -> None:
        """Refuses further calls on this connection; see RefusedStreams.begin."""
        self._connection.refusals.begin(timeout, last_headers, wait)
        self._connection.is_refusing = timeout > 0

    def is_behind(self, most: int) -> bool:
        """Whether more than `most` bytes are queued, or the socket or the peer accepts no more."""
        is_full = self._connection.is_paused or self._unsent_bytes > most
        return is_full or (self.share.unsent > SMALL_BYTES and not self.may_answer())

    def may_answer(self) -> bool:
        """Whether the peer has accepted enough of the earlier answers, on all streams, for another one. If
        not, the receiver's `writable` is called once it has."""
        share = self.share
        if share.unsent <= SMALL_BYTES or share.may_answer():
            return True
        share.wait_to_answer(self)
        return False

    @property
    def owed(self) -> int:
        """Bytes that only the peer holds up: what it has not accepted, and the rest of its request."""
        if self.has_all or self.has_ended or self._is_waiting or self.paused:
            return self._unsent_bytes
        missing = self._need - self._have if self._have else 0
        return self._unsent_bytes + (MAX_WINDOW if self.has_one_request else missing)

    @property
    def is_feed(self) -> bool:
        """Whether a server sends one message after another for a single request, at the peer's pace."""
        return self.has_one_request and self.has_all and not (self.response or self._trailers)

    @property
    def peer_names(self) -> tuple[str, ...]:
        """Names in the certificate of the peer; empty if it has shown none."""
        return self._connection.peer_names

    @property
    def is_blocked(self) -> bool:
        """Whether queued data has not been sent yet."""
        return bool(self._unsent) or self._connection.is_paused

    @property
    def is_waiting(self) -> bool:
        """Whether there is anything to send once that is possible."""
        return bool(self._unsent) or bool(self._trailers)

    def has_room_for(self, size: int) -> bool:
        """Whether a message of `size` bytes may be sent even if the peer does not accept it at once."""
        return size <= SMALL_BYTES or not self.share.is_overdrawn_by(size)

    def keep(self, size: int) -> None:
        """Counts a request of `size` bytes until `release`, or until the stream ends. Raises NoRoom."""
        if size >= KEPT_BYTES:
            self.kept += COPIES * size
            more = self.kept - self._held
            if more > 0:
                if self.share.is_overdrawn_by(more):
                    raise NoRoom
                self._held += more
                self.share.hold(more)

    def release(self, size: int) -> None:
        if size >= KEPT_BYTES and not self.has_ended:
            self.kept -= COPIES * size
            self._held -= COPIES * size
            self.share.free(COPIES * size)

    def memory_available(self) -> None:
        """Resumes the stream, because there is memory for the rest of its message."""
        if self._is_waiting:
            try:
                self._hold()
            except NoRoom as error:
                self._connection.refuse(self, error)

    def pause(self) -> None:
        """Holds back messages until `resume`; meanwhile the peer can send at most one window."""
        self.paused |= BY_RECEIVER

    def resume(self) -> None:
        if self.paused & BY_RECEIVER:
            self.paused -= BY_RECEIVER
            self._go_on()
        if self.window <= self._connection.low_window and not self.paused:
            self._acknowledge()

    def _wait_for_turn(self) -> None:
        if not self.paused & _FOR_TURN:
            self.paused |= _FOR_TURN
            self.share.buffers.turns.wait(self.take_turn)

    def take_turn(self) -> None:
        """Hands on the large message that has waited for its turn, or tells that it was the last one, unless
        the receiver has paused."""
        self.paused -= _FOR_TURN
        if not self.has_ended:
            self.share.buffers.turns.pause()
            self._go_on(has_turn=True)

    def _go_on(self, has_turn: bool = False) -> None:
        if self.paused or self.has_ended:
            return
        try:
            if self._have >= self._need:
                is_large = self._need >= LARGE_BYTES
                self._hand_on(has_turn)
                if self._parts or self._held:
                    self._hold()
                if is_large and self.has_all:
                    # What the receiver does with its last message can take as long again.
                    self._wait_for_turn()
                    return
        except (TooLarge, Unreadable, NoRoom) as error:
            self._connection.refuse(self, error)
        if self.has_all:
            self.end_receiving()
        if self.window <= self._connection.low_window and not self.paused:
            self._acknowledge()

    def end_receiving(self) -> None:
        """Handles the peer's last message; the receiver is told once it has all messages."""
        self.has_all = True
        if not self.paused and not self.has_ended and not self._has_told:
            self._has_told = True
            self.receiver.sending_ended()

    def _receive(self, content: bytes | memoryview, length: int) -> None:
        """Processes the payload of a DATA frame, which used `length` bytes of the window."""
        self.window -= length
        if self.window < 0:
            raise ProtocolError(ErrorCode.FLOW_CONTROL_ERROR, "more DATA than the stream's window")
        self._parts.append(content)
        self._have += len(content)
        if self._have >= self._need and not self.paused:
            if self._need < LARGE_BYTES:
                self._hand_on(False)
            else:
                self._wait_for_turn()
        elif len(self._parts) > MAX_PARTS and self._have < len(self._parts) * MAX_PARTS:
            # Small parts take more memory than their contents.
            self._parts = [b"".join(self._parts)]
        if self._parts or self._held:
            self.moved += len(content)
            self._hold()
            if is_worth_a_buffer(self._need, self._have) and not (self._is_waiting or self._is_compressed):
                self._large = self._large or MessageBuffer(self._need)
                self._parts = self._large.take(self._parts)
        if self.window <= self._connection.low_window and not self.paused:
            self._acknowledge()

    def _hold(self) -> None:
        """Counts received bytes, and reserves memory for the rest of their message."""
        if self.has_ended:
            return
        share = self.share
        size = self.kept + COPIES * max(self._have, self._need) if self._have else self.kept
        more = size - self._held
        was_waiting = self._is_waiting
        # A message that fits into the open window arrives in any case.
        is_open = self._need - self._have <= self.window
        self._is_waiting = more > 0 and not is_open and not share.has_room(more)
        if self._is_waiting:
            if share.is_overdrawn_by(0) or not share.want(self, more, self._have):
                raise NoRoom
            return
        if was_waiting:
            share.got(self)
        if more > 0:
            if is_open and share.is_overdrawn_by(more):
                raise NoRoom
            share.hold(more)
        elif more < 0:
            share.free(-more)
        self._held += more
        if self._need - self._have > self.window and not self.paused:
            self._acknowledge()

    def _hand_on(self, has_turn: bool) -> None:
        """Passes complete messages to the receiver, up to a compressed one that has to wait for a turn."""
        if self._large is not None:
            large, self._large = self._large, None
            self._parts = large.take(self._parts)
            self._have, self._need = self._have - self._need, MESSAGE_HEADER_BYTES
            self.receiver.message_received(large.whole())
            if self.has_ended or self.paused or not self._parts:
                return
        parts = self._parts
        if self._need == MESSAGE_HEADER_BYTES <= len(parts[0]) and not isinstance(parts[0], bytes):
            self._begin(bytes(parts[0][:MESSAGE_HEADER_BYTES]))
            if self._have < self._need:
                return
        if self._have == self._need > MESSAGE_HEADER_BYTES <= len(parts[0]) and not self._is_compressed:
            # The usual end of a message of several frames; this avoids copying it once more.
            parts[0] = memoryview(parts[0])[MESSAGE_HEADER_BYTES:]
            self._start_anew()
            self.receiver.message_received(b"".join(parts))
            return
        data = b"".join(parts)
        position = 0
        waits = False
        while True:
            left = len(data) - position
            if left < MESSAGE_HEADER_BYTES:
                self._need = MESSAGE_HEADER_BYTES
                break
            start = position + MESSAGE_HEADER_BYTES
            self._begin(data[position:start])
            if left < self._need:
                break
            message = data[start : position + self._need]
            if self._is_compressed:
                if waits := not has_turn and needs_turn(message):
                    break
                has_turn = False
                message = decompressed(message, self.max_message_bytes, self.share)
            position += self._need
            self.receiver.message_received(message)
            if self.has_ended:
                return
            if self.paused:
                self._need = MESSAGE_HEADER_BYTES
                break
        if position:
            data = data[position:]
        self._parts = [data] if data else []
        self._have = len(data)
        if waits:
            self._wait_for_turn()

    def _begin(self, prefix: bytes) -> None:
        """Reads a message's prefix: its flag, and how many bytes are needed for all of it."""
        self._need = announced_size(prefix, self.max_message_bytes, self.is_gzip)
        self._is_compressed = prefix[0] == 1

    def _start_anew(self) -> None:
        """Resets the state for a message that starts with the next frame."""
        self._parts = []
        self._large = None
        self._have = 0
        self._need = MESSAGE_HEADER_BYTES

    def _acknowledge(self) -> None:
        """Extends the peer's window to its full size, or to the rest of the message if that is larger."""
        if not (self.has_ended or self._is_waiting):
            whole = self._connection.window_bytes
            more = max(whole, self._need - self._have) - self.window
            if more >= whole // 4:
                self.window += more
                self._connection.write(window_update(self.id, more))

    def send(self, message: bytes) -> None:
        """Sends a message, or queues it until the peer accepts it. Does nothing once the stream has ended."""
        if self.has_ended:
            return
        size = MESSAGE_HEADER_BYTES + len(message)
        connection = self._connection
        prefix = self.flag + len(message).to_bytes(4, "big")
        if self._must_wait(size):
            first = connection.frame_bytes - MESSAGE_HEADER_BYTES
            self._queue([prefix + message[:first], memoryview(message)[first:]])
            connection.sending.add(self)
            return
        self._count_sent(size)
        frame_header = header(FrameKind.DATA, self._last_flag, self.id, size)
        if size <= COPIED_BYTES:
            connection.write(b"".join((frame_header, prefix, message)))
        else:
            connection.write_many([frame_header + prefix, message])

    def ask(self, head: bytes, request: bytes) -> None:
        """Sends a client's headers and its only message, in a single write if possible."""
        self._last_flag = Flag.END_STREAM
        size = MESSAGE_HEADER_BYTES + len(request)
        connection = self._connection
        if size > COPIED_BYTES or self._must_wait(size):
            connection.write(head)
            self.send(request)
            return
        self._count_sent(size)
        frame_header = header(FrameKind.DATA, Flag.END_STREAM, self.id, size)
        connection.write(b"".join((head, frame_header, b"\0", len(request).to_bytes(4), request)))

    def respond(self) -> None:
        """Sends the first headers of a server's answer, unless they were sent already."""
        if self.response and not self.has_ended:
            first = header(FrameKind.HEADERS, Flag.END_HEADERS, self.id, len(self.response))
            self._connection.write(first + self.response)
            self.response = b""

    def answer(self, message: bytes, trailers: bytes) -> None:
        """Ends a server's stream with its only message, in a single write if possible."""
        size = MESSAGE_HEADER_BYTES + len(message)
        if self.has_ended or not self.response or size > COPIED_BYTES or self._must_wait(size):
            self.respond()
            self.send(message)
            self.finish(trailers)
            return
        self._count_sent(size)
        first = header(FrameKind.HEADERS, Flag.END_HEADERS, self.id, len(self.response)) + self.response
        prefix = header(FrameKind.DATA, 0, self.id, size) + self.flag + len(message).to_bytes(4, "big")
        self._connection.write_soon(b"".join([first, prefix, message, self._last(trailers)]))

    def answer_in_parts(self, parts: list[bytes | memoryview], trailers: bytes) -> None:
        """Same as `answer` for a large message, which is sent without being copied to one place."""
        if not self.has_ended:
            self.respond()
            self._queue([self.flag + sum(map(len, parts)).to_bytes(4), *parts])
            self.finish(trailers)

    def _count_sent(self, size: int) -> None:
        self.send_window -= size
        self._connection.send_window -= size
        self._connection.floods.data_sent()

    def _queue(self, parts: list[bytes | memoryview]) -> None:
        self._unsent = self._unsent or deque()  # Not earlier: most streams never need one.
        self._unsent.extend([memoryview(part) for part in parts if part])
        size = sum(map(len, parts))
        self._unsent_bytes += size
        self.share.queue(size)

    def finish(self, trailers: bytes) -> None:
        """Ends a server's stream with its trailers, after everything queued was sent."""
        if not self._trailers and self._connection.has(self):
            self._trailers = self.response + trailers
            self.response = b""
            self._connection.sending.add(self)

    def refuse(self, trailers: bytes) -> None:
        """Ends a server's stream with its trailers, in place of all that was to be sent or received."""
        self._end(ENDED_HERE)
        self.finish(trailers)

    def cancel(self) -> None:
        """Ends the stream at once, without notifying the receiver."""
        if not self.has_ended:
            self.has_ended = True
            self._drop()
            self._connection.forget(self, ErrorCode.CANCEL)

    def _cut(self, most: int) -> list[bytes | memoryview]:
        """Removes one frame of at most `most` bytes from the queue; returns [] if the windows allow none."""
        if self._trailers and not self._unsent:
            return [self._last(self._trailers)]
        size = min(most, self.send_window, self._connection.frame_bytes)
        if size <= 0 or not self._unsent:
            return []
        first = self._unsent.popleft()
        if len(first) > size:
            self._unsent.appendleft(first[size:])
            first = first[:size]
        size = len(first)
        self.send_window -= size
        self._unsent_bytes -= size
        self.share.taken(size)
        self.moved += size
        self._connection.floods.data_sent()
        return [header(FrameKind.DATA, 0 if self._unsent else self._last_flag, self.id, size), first]

    def _last(self, trailers: bytes) -> bytes:
        """Returns the end of a server's stream; a client that is still sending is told to stop."""
        self._trailers = b""
        self._connection.forget(self)
        self._end(ENDED_HERE)
        last = (
            header(FrameKind.HEADERS, Flag.END_HEADERS | Flag.END_STREAM, self.id, len(trailers)) + trailers
        )
        return last if self.has_all else last + reset(self.id, ErrorCode.NO_ERROR)

    def _must_wait(self, size: int) -> bool:
        """Whether a message of `size` bytes, with its prefix, cannot be sent at once as a single frame."""
        connection = self._connection
        return (
            bool(self._unsent)
            or size > self.send_window
            or size > connection.send_window
            or size > connection.frame_bytes
            or connection.is_paused
        )

    def _end(self, end: End) -> None:
        if not self.has_ended:
            self.has_ended = True
            self._drop()
            # The two refer to each other, and would have to wait for the garbage collector.
            receiver, self.receiver = self.receiver, NOBODY
            receiver.stream_ended(end)

    def _drop(self) -> None:
        """Discards what was to be sent or delivered, and releases its memory."""
        share = self.share
        share.taken(self._unsent_bytes)
        share.free(self._held)
        share.close_call(self.of_call)
        share.forget(self)
        self._unsent_bytes = self._held = self.kept = self.of_call = 0
        self._unsent = _NOTHING
        self._start_anew()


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


WINDOW_OF_ALL_BYTES = 4 * WINDOW_BYTES
"""Flow-control window of the connection: bytes that the peer may send on all streams before an update."""
MAX_STREAMS = 1_000
"""Maximum number of streams that the peer may have open at a time."""
MAX_HEADER_BYTES: Final = 16_384
"""Maximum size of a call's headers, as RFC 9113 counts them; a call with more is refused."""

_OF_THE_CONNECTION: Final = frozenset((FrameKind.SETTINGS, FrameKind.PING, FrameKind.GOAWAY))
"""Frame types without a stream. WINDOW_UPDATE can have one; all others must."""

_LEAVING = b"leaving?"
"""Payload of the PING that follows the first GOAWAY."""

Write = Callable[[bytes], object]
WriteMany = Callable[[list[bytes | memoryview]], object]
Accept = Callable[[Stream, dict[str, str]], None]
"""Handles a stream that the peer has opened, with its headers: sets the stream's receiver, or ends it."""


class Connection(FrameReader):
    """Passes received data to its streams, and their output to `write`, or in parts to `write_many`.

    A client's connection, or with `accept` a server's. `receive` raises ProtocolError if the connection is no
    longer usable; the caller must then close it and call `lost`.
    """

    def __init__(
        self,
        write: Write,
        write_many: WriteMany,
        max_message_bytes: int,
        accept: Accept | None = None,
        buffers: MemoryBudget | None = None,
        window_bytes: int = 0,
    ) -> None:
        super().__init__(b"" if accept is None else frames.PREFACE)
        self.headers = HeaderReader()
        self.write = write
        self.write_many = write_many
        self.write_soon = write
        """Like `write`, for data that may wait until the end of this turn of the event loop."""
        self.send_window = frames.FIRST_WINDOW
        self.frame_bytes = frames.FIRST_FRAME_BYTES
        """Maximum payload of a frame that is sent."""
        self.window_bytes = window_bytes or (WINDOW_BYTES if accept is None else CALLERS_WINDOW_BYTES)
        """Initial flow-control window of the peer on each stream."""
        self.low_window = self.window_bytes - self.window_bytes // 4
        """Remaining window at which the peer gets an update."""
        self.share = ConnectionBudget(buffers or MemoryBudget(), is_bounded=accept is not None)
        self.peer_names: tuple[str, ...] = ()
        """Names in the certificate of the peer; empty if it has shown none."""
        self.is_paused = False
        """Whether the socket currently accepts no data; see `paused`."""
        self.is_going_away = False
        """Whether either side accepts no more streams."""
        self.is_further = False
        """Whether a server has accepted this connection beyond its limit, and for certain calls alone."""
        self._is_leaving = False
        """Whether a client was asked to open no more streams."""
        self.on_last: Callable[[], None] = lambda: None
        """Called when no more streams are accepted after `go_away`."""
        self.refusals = RefusedStreams()
        self._why = "the node is about to stop"
        self._accept = accept
        self._max_message_bytes = max_message_bytes
        self._streams: dict[int, Stream] = {}
        self.sending = SendQueue(self, in_slices=accept is not None)
        self._has_progress = False  # Whether a send window has grown.
        self._last_theirs = 0
        self._last_ours = -1
        self._first_window = frames.FIRST_WINDOW
        self._most_streams = frames.MAX_WINDOW
        """Maximum number of streams that the peer accepts at a time."""
        self._received = 0
        self.floods = FloodGuard()
        self._deadlines = Deadlines()
        self._is_last = False
        """Whether the headers that are being read end their stream."""

    @property
    def streams(self) -> list[Stream]:
        """The open streams."""
        return list(self._streams.values())

    def begin(self) -> None:
        """Sends the settings of this side, after the preface if it is a client."""
        values = {
            Setting.MAX_CONCURRENT_STREAMS: MAX_STREAMS,
            Setting.INITIAL_WINDOW_SIZE: self.window_bytes,
            Setting.MAX_FRAME_SIZE: frames.MAX_FRAME_BYTES,
            Setting.MAX_HEADER_LIST_SIZE: MAX_HEADER_BYTES,
        }
        if self._accept is None:
            values[Setting.ENABLE_PUSH] = 0
        else:
            # Fields that refer to no table are decoded once for all calls; see HeaderReader.
            values[Setting.HEADER_TABLE_SIZE] = 0
        preface = frames.PREFACE if self._accept is None else b""
        window = frames.window_update(0, WINDOW_OF_ALL_BYTES - frames.FIRST_WINDOW)
        self.write(preface + frames.settings(values) + window)

    @property
    def accepts_streams(self) -> bool:
        """Whether the peer accepts another stream of this side."""
        return not self.is_going_away and len(self._streams) < self._most_streams

    def open(self, head: bytes, receiver: Receiver, request: bytes | None = None) -> Stream:
        """Opens a client's stream with encoded headers, and sends its `request` if it will send no other.

        The stream has already ended if the peer accepts no more of them.
        """
        self._last_ours += 2
        stream = self._new_stream(self._last_ours)
        stream.receiver = receiver
        if self.is_going_away:
            self.forget(stream)
            stream._end(End({}, self._why, was_refused=True))
            return stream
        first = frames.frame(FrameKind.HEADERS, Flag.END_HEADERS, stream.id, head)
        if request is None:
            self.write(first)
        else:
            stream.ask(first, request)
        return stream

    def ping(self, payload: bytes) -> None:
        """Sends a PING to check whether the peer is alive; `payload` must be eight bytes."""
        self.write(frames.frame(FrameKind.PING, 0, 0, payload))

    def tick(self) -> str:
        """Must be called periodically. Resets the limits for frames without content, and ends the streams of
        a client that is late (see Deadlines). Returns why the connection must be closed, or ""."""
        self.floods.tick()
        if self._accept is None:
            return ""
        self._deadlines.end_late(self, is_scarce=self.share.buffers.is_scarce)
        return self._deadlines.why_closed(self._count_unfinished(), is_paused=self.is_paused)

    def go_away(self) -> None:
        """Asks a client to open no more streams here; those that are open continue (RFC 9113, section 6.8).

        What the client sends before it knows is still accepted: until it answers a PING, or until this is
        called again. Then `on_last` is called.
        """
        if self.is_going_away:
            return
        if self._is_leaving:
            self._accept_no_more()
        else:
            self._is_leaving = True
            ping = frames.frame(FrameKind.PING, 0, 0, _LEAVING)
            self.write(frames.goaway(frames.MAX_WINDOW, ErrorCode.NO_ERROR) + ping)

    def turn_away(self, why: str) -> None:
        """Tells a client that its connection will be closed because there is no place for it."""
        self.is_going_away = True
        self.write(frames.goaway(self._last_theirs, ErrorCode.ENHANCE_YOUR_CALM, why))

    def _accept_no_more(self) -> None:
        self.is_going_away = True
        self.write(frames.goaway(self._last_theirs, ErrorCode.NO_ERROR))
        self.on_last()

    def receive(self, data: bytes) -> None:
        """Processes received bytes. Raises ProtocolError if the connection is no longer usable."""
        try:
            self._receive(data)
            if self.refusals.streams:
                self.write(self.refusals.take())
            if self._has_progress:
                self._has_progress = False
                self.sending.go_on()
        except ProtocolError as error:
            self.write(frames.goaway(self._last_theirs, error.code, error.why))
            raise

    def lost(self, why: str) -> None:
        """Ends all streams, because the connection is closed."""
        self.is_going_away = True
        self._why = why
        streams = list(self._streams.values())
        self._streams.clear()
        self.sending.clear()
        for stream in streams:
            stream._end(End({}, why))

    def paused(self, is_paused: bool) -> None:
        """Records whether the socket accepts data, and if so sends what is queued."""
        self.is_paused = is_paused
        if not is_paused:
            self.floods.socket_takes()
            self._deadlines.paused_ticks = 0
            self.sending.go_on(self.streams)

    def has(self, stream: Stream) -> bool:
        """Whether the stream is still open."""
        return stream.id in self._streams

    def forget(self, stream: Stream, code: ErrorCode | None = None) -> None:
        """Removes a stream; with a code, the peer is told that it was reset."""
        self.sending.forget(stream.id)
        if self._streams.pop(stream.id, None) is not None and code is not None:
            self.write(frames.reset(stream.id, code))

    def refuse(self, stream: Stream, error: TooLarge | Unreadable | NoRoom) -> None:
        """Ends a stream whose message is invalid, too large, or does not fit into memory. A client is told
        why by the status of its call."""
        why = str(error)
        stream._end(End({}, why))
        if self._accept is None:
            self.forget(stream, ErrorCode.CANCEL)
        elif isinstance(error, NoRoom) and self.share.buffers.refusal:
            stream.finish(self.share.buffers.refusal)
        else:
            code = INTERNAL if isinstance(error, Unreadable) else RESOURCE_EXHAUSTED
            stream.finish(trailers(CallStatus(code, why)))

    def _new_stream(self, number: int) -> Stream:
        stream = self._streams[number] = Stream(self, number, self._max_message_bytes)
        stream.send_window = self._first_window
        return stream

    def _data(self, flags: int, number: int, payload: bytes | memoryview) -> None:
        length = len(payload)
        if flags & Flag.PADDED:
            payload = frames.unpadded(FrameKind.DATA, flags, bytes(payload))
        self._count_received(length)
        stream = self._streams.get(number)
        if stream is None:
            self._check_was_open(number)
            if not self._left and length < LATE_BYTES:
                self.floods.count(is_paused=self.is_paused)
            return
        if payload and not stream.has_ended:
            self.floods.message_came()
        elif length < LATE_BYTES:
            self.floods.count(is_paused=self.is_paused)
        if stream.has_all:
            self.abort(stream, ErrorCode.STREAM_CLOSED, "DATA after the last")
            return
        if not stream.has_ended:
            try:
                stream._receive(payload, length)
            except (TooLarge, Unreadable, NoRoom) as error:
                self.refuse(stream, error)
        if flags & Flag.END_STREAM:
            self._theirs_ended(stream, {})

    def _count_received(self, length: int) -> None:
        """Extends the connection's window once a quarter of it has been used."""
        self._received += length
        if self._received >= WINDOW_OF_ALL_BYTES // 4:
            self.write(frames.window_update(0, self._received))
            self._received = 0

    def _control(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if self._open_block and kind != FrameKind.CONTINUATION:
            raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "headers that were not continued")
        if not self.is_ready and kind != FrameKind.SETTINGS:
            raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "no SETTINGS at first")
        if (
            bool(stream) == (kind in _OF_THE_CONNECTION)
            and kind != FrameKind.WINDOW_UPDATE
            and kind <= FrameKind.CONTINUATION
        ):
            raise ProtocolError(ErrorCode.PROTOCOL_ERROR, f"a frame of kind {kind} for stream {stream}")
        match kind:
            case FrameKind.HEADERS:
                self._is_last = bool(flags & Flag.END_STREAM)
                self._continue(stream, flags, frames.unpadded(kind, flags, payload))
            case FrameKind.CONTINUATION:
                if self._open_block != stream:
                    raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "CONTINUATION of nothing")
                self._continue(stream, flags, payload)
            case FrameKind.SETTINGS:
                self._settings(flags, payload)
            case FrameKind.PING:
                self._ping(flags, payload)
            case FrameKind.WINDOW_UPDATE:
                self._window_update(stream, frames.parse_uint32(payload, "WINDOW_UPDATE"))
            case FrameKind.RST_STREAM:
                self._reset(stream, frames.parse_uint32(payload, "RST_STREAM"))
            case FrameKind.GOAWAY:
                self._goaway(frames.parse_uint32(payload[:4], "GOAWAY"))
            case FrameKind.PRIORITY:
                if len(payload) != 5:
                    raise ProtocolError(ErrorCode.FRAME_SIZE_ERROR, "PRIORITY of a strange length")
                self.floods.count(is_paused=self.is_paused)
            case FrameKind.PUSH_PROMISE:
                raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "PUSH_PROMISE")
            case _:
                self.floods.count(is_paused=self.is_paused)

    def _continue(self, number: int, flags: int, part: bytes) -> None:
        is_last = bool(flags & Flag.END_HEADERS)
        self._open_block = 0 if is_last else number
        block = self.headers.read(part, is_last=is_last)
        self.floods.count(is_paused=self.is_paused)
        if block is None:
            return
        stream = self._streams.get(number)
        if stream is None and self._accept is not None and number > self._last_theirs:
            self._accepted(number, block, has_all=self._is_last)
        elif stream is None:
            self._check_was_open(number)
        elif self._is_last and not stream.has_all:
            self._theirs_ended(stream, block.common.by_name)
        elif self._accept is None:
            stream.receiver.headers_received(block.common.by_name)
        elif stream.has_all:
            self.abort(stream, ErrorCode.STREAM_CLOSED, "headers after a request")
        else:
            self.abort(stream, ErrorCode.PROTOCOL_ERROR, "headers amid a request")

    def _skip_refused(self, data: bytes, position: int) -> int:
        if not (self.is_going_away or self._open_block):
            known = self.headers.known
            position, self._last_theirs, size = self.refusals.skip(data, position, self._last_theirs, known)
            self._count_received(size)
        return position

    def _accepted(self, number: int, block: HeaderBlock, *, has_all: bool) -> None:
        if number % 2 == 0:
            raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "a client's stream with an even number")
        self._last_theirs = number
        has_room = len(self._streams) < MAX_STREAMS and self.share.unsent <= MAX_UNSENT_BYTES
        if self.is_going_away or not has_room:
            self.write(frames.reset(number, ErrorCode.REFUSED_STREAM))
            return
        if block.timeout < self.refusals.timeout:
            self.refusals.add(number, has_all=has_all)
            self.floods.call_refused(message_follows=not has_all)
            return
        assert self._accept is not None
        try:
            headers = block.common.request()
        except Malformed:
            self.write(frames.reset(number, ErrorCode.PROTOCOL_ERROR))
            return
        stream = self._new_stream(number)
        stream.response = RESPONSE
        stream.has_all = has_all
        stream.timeout = None if block.timeout == inf else block.timeout
        if block.common.size > MAX_HEADER_BYTES:
            why = f"headers of {block.common.size:,} bytes; {MAX_HEADER_BYTES:,} are the most"
            self.refuse(stream, TooLarge(why))
        elif size := self.share.open_call(block.common.size):
            stream.of_call = size
            self._accept(stream, headers)
        else:
            self.refuse(stream, NoRoom())
            self.floods.call_refused(message_follows=not has_all)
        if has_all:
            self._theirs_ended(stream, headers)

    def _theirs_ended(self, stream: Stream, headers: dict[str, str]) -> None:
        """Handles the end of the peer's data. A client's stream ends with it; a server's remains open."""
        if self._accept is not None:
            stream.end_receiving()
            return
        # What a paused receiver has not taken yet would be lost. It is at most a window.
        while stream.paused & BY_RECEIVER and not stream.has_ended:
            stream.resume()
        self.forget(stream)
        stream._end(End(headers))

    def abort(self, stream: Stream, code: ErrorCode, why: str) -> None:
        """Resets a stream, and tells its receiver why."""
        self.forget(stream, code)
        stream._end(End({}, why))

    def _settings(self, flags: int, payload: bytes) -> None:
        if flags & Flag.ACK:
            if payload:
                raise ProtocolError(ErrorCode.FRAME_SIZE_ERROR, "SETTINGS that were taken, with others")
            return
        self.floods.count(is_paused=self.is_paused)
        values = frames.parse_settings(payload)
        size = values.get(Setting.INITIAL_WINDOW_SIZE, self._first_window)
        for stream in self._streams.values():
            stream.send_window += size - self._first_window
        self._first_window = size
        self.frame_bytes = min(values.get(Setting.MAX_FRAME_SIZE, self.frame_bytes), frames.MAX_FRAME_BYTES)
        self._most_streams = values.get(Setting.MAX_CONCURRENT_STREAMS, self._most_streams)
        if Setting.HEADER_TABLE_SIZE in values:
            self.refusals.table_announced(values[Setting.HEADER_TABLE_SIZE])
        self.is_ready = True
        self.write(frames.frame(FrameKind.SETTINGS, Flag.ACK, 0))
        self._has_progress = True

    def _ping(self, flags: int, payload: bytes) -> None:
        if len(payload) != 8:
            raise ProtocolError(ErrorCode.FRAME_SIZE_ERROR, "PING of a strange length")
        if not flags & Flag.ACK:
            self.floods.pinged(is_paused=self.is_paused)
            self.write(frames.frame(FrameKind.PING, Flag.ACK, 0, payload))
        elif payload == _LEAVING and self._is_leaving and not self.is_going_away:
            self._accept_no_more()

    def _window_update(self, number: int, size: int) -> None:
        if not size:
            raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE of nothing")
        if number == 0:
            self.send_window += size
            is_too_large = self.send_window > frames.MAX_WINDOW
        elif (stream := self._streams.get(number)) is not None:
            stream.send_window += size
            is_too_large = stream.send_window > frames.MAX_WINDOW
        else:
            self._check_was_open(number)
            is_too_large = False
        if is_too_large:
            raise ProtocolError(ErrorCode.FLOW_CONTROL_ERROR, "a window of more than 2 GiB")
        self._has_progress = True

    def _reset(self, number: int, code: int) -> None:
        self.floods.reset(is_paused=self.is_paused)
        stream = self._streams.get(number)
        if stream is None:
            self._check_was_open(number)
            return
        self.forget(stream)
        stream._end(End({}, frames.why_reset(code), was_refused=code == ErrorCode.REFUSED_STREAM))

    def _goaway(self, last: int) -> None:
        """Ends the streams that the peer has not started to process, as refused; the others continue."""
        self.is_going_away = True
        for stream in list(self._streams.values()):
            if self._accept is None and stream.id > last:
                self.forget(stream)
                stream._end(End({}, "the node is about to stop", was_refused=True))

    def _check_was_open(self, number: int) -> None:
        """Ignores late frames of a stream that has ended; raises ProtocolError if it was never open."""
        last = self._last_ours if self._accept is None else self._last_theirs
        if number > last or number == 0:
            raise ProtocolError(ErrorCode.PROTOCOL_ERROR, f"a frame of stream {number}, which was never open")
