"""A stream of gRPC messages: splits messages into frames, and reassembles them within the memory there is."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from cacheservice.rpc.http2.frames import (
    FIRST_WINDOW,
    MAX_WINDOW,
    ErrorCode,
    Flag,
    FrameKind,
    NoRoom,
    ProtocolError,
    TooLarge,
    Unreadable,
    header,
    reset,
    window_update,
)
from cacheservice.rpc.http2.gzip import decompressed, needs_turn
from cacheservice.rpc.http2.memory_budget import COPIES, KEPT_BYTES, SMALL_BYTES
from cacheservice.rpc.http2.messages import (
    MESSAGE_HEADER_BYTES,
    MessageBuffer,
    announced_size,
    is_worth_a_buffer,
)
from cacheservice.rpc.http2.receiver import ENDED_HERE, NOBODY, End, Receiver
from cacheservice.rpc.http2.turns import LARGE_BYTES

if TYPE_CHECKING:
    from cacheservice.rpc.http2.connection import Connection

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

    def has_room(self) -> None:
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
            self.share.wait_for_turn(self)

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
