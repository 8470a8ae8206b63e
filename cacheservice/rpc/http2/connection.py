"""An HTTP/2 connection and its streams (RFC 9113), without I/O.

Connection turns received bytes into events of streams. Stream frames and reassembles gRPC messages within the
memory budget. SendQueue applies flow control to their output, and StallDetector ends those of slow clients.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from cacheservice.rpc.http2 import frames
from cacheservice.rpc.http2.frames import (
    INITIAL_WINDOW,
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
    message_header,
    reset,
    window_update,
)
from cacheservice.rpc.http2.header_reader import NO_BLOCK, CommonHeaders, HeaderBlock, HeaderReader, Malformed
from cacheservice.rpc.http2.headers import (
    DEADLINE_EXCEEDED,
    INTERNAL,
    RESOURCE_EXHAUSTED,
    RESPONSE,
    CallStatus,
    trailers,
)
from cacheservice.rpc.http2.memory_budget import (
    COPIES,
    KEPT_BYTES,
    MAX_UNSENT_BYTES,
    SERVER_WINDOW_BYTES,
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
    is_one_message,
    is_worth_a_buffer,
    needs_turn,
)
from cacheservice.rpc.http2.receiver import ENDED_LOCALLY, NULL_RECEIVER, End, Receiver
from cacheservice.rpc.http2.refused_streams import RefusedStreams
from cacheservice.rpc.http2.step_queue import LARGE_BYTES

MAX_PARTS: Final = 1_024
"""Maximum number of parts of an incomplete message, unless they exceed this many bytes on average."""

BY_RECEIVER: Final = 1
_FOR_TURN: Final = 2
_NOTHING: Final[deque[memoryview | list[bytes | memoryview]]] = deque(maxlen=0)
_NO_HEADERS: Final[dict[str, str]] = {}
COPIED_BYTES: Final = 16_384
"""Maximum size of a message that is copied into one buffer with its frame header."""


class Stream:
    """An HTTP/2 stream that carries gRPC messages. Its underscore methods are private to this module.

    Data that exceeds the peer's flow-control windows, or that the socket does not accept, is queued without a
    limit: the sender must check `is_blocked`.
    """

    def __init__(self, connection: Connection, stream_id: int, max_message_bytes: int) -> None:
        self.id = stream_id
        self.max_message_bytes = max_message_bytes
        self.receiver: Receiver = NULL_RECEIVER
        self.reusable_handler: Callable[[Stream], Receiver] | None = None
        """Set by `Accept` if the connection's next calls with these headers can go straight to a handler."""
        self.window = connection.window_bytes
        self.paused = 0
        """Bit mask of the reasons why delivery of messages is paused; 0 if it is not."""
        self.is_half_closed = False
        """Whether the peer has sent its last message."""
        self.has_ended = False
        self.is_gzip = False
        """Whether compressed messages use gzip."""
        self.waits_for_memory = False
        """Whether messages wait for memory for as long as it takes, instead of being refused."""
        self.has_one_request = False
        """Whether a server waits for a single message and the end of the client's data."""
        self.progress_bytes = 0
        """Bytes of `pending_bytes` that were transferred since the connection's last tick."""
        self.budget = connection.budget
        self._connection = connection
        self._parts: list[bytes | memoryview] = []
        self._large: MessageBuffer | None = None
        self._buffered = 0
        self._needed = MESSAGE_HEADER_BYTES
        self._held = 0
        """Bytes counted for incomplete messages and for requests in flight; see MemoryBudget."""
        self.kept = 0
        """The part of `_held` that is charged for complete requests in flight."""
        self.call_bytes = 0  # See ConnectionBudget.open_call.
        self.waiting_bytes = 0
        """What `call_bytes` was, once the call waits for other calls; see `wait_apart`."""
        self.on_end: Callable[[], None] | None = None
        """Called once when the stream ends for any reason."""
        self._is_waiting = False
        """Whether the rest of a message has to wait for memory."""
        self._has_notified_end = False
        self._is_compressed = False
        self.send_window = INITIAL_WINDOW
        self.headers = _NO_HEADERS
        """On a server, the caller's common headers. Other calls share them, so they must not be changed."""
        self.block = NO_BLOCK
        """On a server, all of the caller's headers."""
        self.response = b""
        """On a server, the encoded response headers until they are sent."""
        self.flag = b"\0"
        """The compressed flag of outgoing messages. 1 requires a grpc-encoding in the response headers."""
        self._unsent = _NOTHING
        self._unsent_bytes = 0
        self._last_flag = 0
        """Flag of the frame that ends the last queued message: END_STREAM if a client sends no other."""
        self._trailers = b""

    @property
    def is_over_limit(self) -> bool:
        """Whether the stream's connection is beyond the server's connection limit."""
        return self._connection.is_over_limit

    @property
    def connection(self) -> Connection:
        return self._connection

    def start_shedding(self, timeout: float, last_headers: bytes, wait: float = 0.0) -> None:
        """Sheds new calls on this connection whose timeout is below `timeout` seconds; 0 sheds none."""
        self._connection.refusals.begin(timeout, last_headers, wait)
        self._connection.is_refusing = timeout > 0

    def is_behind(self, max_bytes: int) -> bool:
        """Whether more than `max_bytes` bytes are queued, or the socket or the peer accepts no more."""
        is_full = self._connection.is_paused or self._unsent_bytes > max_bytes
        return is_full or (self.budget.unsent > SMALL_BYTES and not self.may_respond())

    def may_respond(self) -> bool:
        """Whether the connection's unsent data leaves room for another response.

        If not, the receiver's `writable` is called once there is room.
        """
        budget = self.budget
        if budget.unsent <= SMALL_BYTES or budget.may_respond():
            return True
        budget.wait_to_respond(self)
        return False

    @property
    def pending_bytes(self) -> int:
        """Bytes for which the stream waits on the peer: unsent responses, and the rest of the request."""
        if self.is_half_closed or self.has_ended or self._is_waiting or self.paused:
            return self._unsent_bytes
        missing = self._needed - self._buffered if self._buffered else 0
        return self._unsent_bytes + (MAX_WINDOW if self.has_one_request else missing)

    @property
    def is_server_stream(self) -> bool:
        """Whether this is a server-streaming call that has started to respond."""
        return self.has_one_request and self.is_half_closed and not (self.response or self._trailers)

    @property
    def peer_names(self) -> tuple[str, ...]:
        """Names in the certificate of the peer; empty if it has shown none."""
        return self._connection.peer_names

    @property
    def peer_address(self) -> str:
        return self._connection.peer_address

    @property
    def is_blocked(self) -> bool:
        """Whether queued data has not been sent yet."""
        return self._unsent_bytes > 0 or self._connection.is_paused

    @property
    def is_waiting(self) -> bool:
        """Whether messages or trailers are queued for sending."""
        return bool(self._unsent) or bool(self._trailers)

    def has_room_for(self, size: int) -> bool:
        """Whether a message of `size` bytes may be sent even if the peer does not accept it at once."""
        budget = self.budget
        return budget.shared_budget.is_allowed(size, SMALL_BYTES) or not budget.is_overdrawn_by(size)

    def keep(self, size: int, may_refuse: bool = True) -> None:
        """Charges a request of `size` bytes until `release` or the end of the stream. Raises NoRoom."""
        if size >= KEPT_BYTES:
            self.kept += COPIES * size
            more = self.kept - self._held
            if more > 0:
                if may_refuse and self.budget.is_overdrawn_by(more):
                    raise NoRoom
                self._held += more
                self.budget.hold(more)

    def wait_apart(self) -> bool:
        """Takes a server's call out of the limits on calls and streams. Returns False if there is no room."""
        if not self.budget.shared_budget.hold_waiting(self.call_bytes):
            return False
        self.budget.close_call(self.call_bytes)
        self.waiting_bytes, self.call_bytes = self.call_bytes, 0
        self._connection._count_waiting(1)
        return True

    def release(self, size: int) -> None:
        if size >= KEPT_BYTES and not self.has_ended:
            self.kept -= COPIES * size
            self._held -= COPIES * size
            self.budget.free(COPIES * size)

    def memory_available(self) -> None:
        """Resumes the stream, because there is memory for the rest of its message."""
        if self._is_waiting:
            try:
                self._reserve()
            except NoRoom as error:
                self._connection.refuse(self, error)

    def pause(self) -> None:
        """Holds back messages until `resume`; meanwhile the peer can send at most one window."""
        self.paused |= BY_RECEIVER

    def resume(self) -> None:
        if self.paused & BY_RECEIVER:
            self.paused -= BY_RECEIVER
            self._deliver_buffered()
        if self.window <= self._connection.low_window and not self.paused:
            self._extend_window()

    def _wait_for_turn(self) -> None:
        if not self.paused & _FOR_TURN:
            self.paused |= _FOR_TURN
            self.budget.shared_budget.step_queue.wait(self.take_turn)

    def take_turn(self) -> None:
        """Delivers a large message, or the half-close after it, when the step queue runs this stream."""
        self.paused -= _FOR_TURN
        if not self.has_ended:
            self.budget.shared_budget.step_queue.skip()
            self._deliver_buffered(has_turn=True)

    def _deliver_buffered(self, has_turn: bool = False) -> None:
        if self.paused or self.has_ended:
            return
        try:
            if self._buffered >= self._needed:
                is_large = self._needed >= LARGE_BYTES
                self._deliver(has_turn)
                if self._parts or self._held:
                    self._reserve()
                if is_large and self.is_half_closed:
                    # Processing the half-close starts the method, which is another expensive step.
                    self._wait_for_turn()
                    return
        except (TooLarge, Unreadable, NoRoom) as error:
            self._connection.refuse(self, error)
        if self.is_half_closed:
            self.end_receiving()
        if self.window <= self._connection.low_window and not self.paused:
            self._extend_window()

    def end_receiving(self) -> None:
        """Handles the peer's half-close. The receiver is notified after its last message."""
        self.is_half_closed = True
        if not self.paused and not self.has_ended and not self._has_notified_end:
            self._has_notified_end = True
            self.receiver.sending_ended()

    def _receive(self, content: bytes | memoryview, length: int) -> None:
        """Processes the payload of a DATA frame, which used `length` bytes of the window."""
        self.window -= length
        if self.window < 0:
            raise ProtocolError(ErrorCode.FLOW_CONTROL_ERROR, "more DATA than the stream's window")
        is_next = not (self._buffered or self.paused)
        if is_next and isinstance(content, bytes) and is_one_message(content, self.max_message_bytes):
            self.receiver.message_received(content[MESSAGE_HEADER_BYTES:])
        else:
            self._reassemble(content)
        if self.window <= self._connection.low_window and not self.paused:
            self._extend_window()

    def _reassemble(self, content: bytes | memoryview) -> None:
        """Buffers received bytes within the memory budget, and delivers the messages that they complete."""
        self._parts.append(content)
        self._buffered += len(content)
        if self._buffered >= self._needed and not self.paused:
            if self._needed < LARGE_BYTES:
                self._deliver(False)
            else:
                self._wait_for_turn()
        elif len(self._parts) > MAX_PARTS and self._buffered < len(self._parts) * MAX_PARTS:
            # Small parts take more memory than their contents.
            self._parts = [b"".join(self._parts)]
        if self._parts or self._held:
            self.progress_bytes += len(content)
            self._reserve()
            if is_worth_a_buffer(self._needed, self._buffered) and not (
                self._is_waiting or self._is_compressed
            ):
                self._large = self._large or MessageBuffer(self._needed)
                self._parts = self._large.take(self._parts)

    def _reserve(self) -> None:
        """Counts received bytes, and reserves memory for the rest of their message."""
        if self.has_ended:
            return
        budget = self.budget
        size = self.kept + COPIES * max(self._buffered, self._needed) if self._buffered else self.kept
        more = size - self._held
        was_waiting = self._is_waiting
        # A message that fits into the open window arrives in any case.
        is_open = self._needed - self._buffered <= self.window
        self._is_waiting = more > 0 and not is_open and not budget.has_room(more)
        if self._is_waiting:
            if budget.is_overdrawn_by(0) or not budget.wait_for_memory(self, more, self._buffered):
                raise NoRoom
            return
        if was_waiting:
            budget.stop_waiting(self)
        if more > 0:
            if is_open and budget.is_overdrawn_by(more):
                raise NoRoom
            budget.hold(more)
        elif more < 0:
            budget.free(-more)
        self._held += more
        if self._needed - self._buffered > self.window and not self.paused:
            self._extend_window()

    def _deliver(self, has_turn: bool) -> None:
        """Passes complete messages to the receiver, up to a compressed one that has to wait for a turn."""
        if self._large is not None:
            large, self._large = self._large, None
            self._parts = large.take(self._parts)
            self._buffered, self._needed = self._buffered - self._needed, MESSAGE_HEADER_BYTES
            self.receiver.message_received(large.whole())
            if self.has_ended or self.paused or not self._parts:
                return
        parts = self._parts
        if self._needed == MESSAGE_HEADER_BYTES <= len(parts[0]) and not isinstance(parts[0], bytes):
            self._read_prefix(bytes(parts[0][:MESSAGE_HEADER_BYTES]))
            if self._buffered < self._needed:
                return
        if self._buffered == self._needed > MESSAGE_HEADER_BYTES <= len(parts[0]) and not self._is_compressed:
            # The usual end of a message of several frames; this avoids copying it once more.
            parts[0] = memoryview(parts[0])[MESSAGE_HEADER_BYTES:]
            self._reset_message()
            self.receiver.message_received(b"".join(parts))
            return
        self._deliver_from(b"".join(parts), has_turn)

    def _deliver_from(self, data: bytes, has_turn: bool) -> None:
        """Splits the buffered bytes into messages, delivers those that it may, and keeps the rest."""
        position = 0
        waits = False
        while True:
            left = len(data) - position
            if left < MESSAGE_HEADER_BYTES:
                self._needed = MESSAGE_HEADER_BYTES
                break
            start = position + MESSAGE_HEADER_BYTES
            self._read_prefix(data[position:start])
            if left < self._needed:
                break
            message = data[start : position + self._needed]
            if self._is_compressed:
                if waits := not has_turn and needs_turn(message):
                    break
                has_turn = False
                message = decompressed(message, self.max_message_bytes, self.budget)
            position += self._needed
            self.receiver.message_received(message)
            if self.has_ended:
                return
            if self.paused:
                self._needed = MESSAGE_HEADER_BYTES
                break
        if position:
            data = data[position:]
        self._parts = [data] if data else []
        self._buffered = len(data)
        if waits:
            self._wait_for_turn()

    def _read_prefix(self, prefix: bytes) -> None:
        """Reads a message's prefix: its flag, and how many bytes are needed for all of it."""
        self._needed = announced_size(prefix, self.max_message_bytes, self.is_gzip)
        self._is_compressed = prefix[0] == 1

    def _reset_message(self) -> None:
        """Resets the state for a message that starts with the next frame."""
        if self._parts:
            self._parts = []
        self._large = None
        self._buffered = 0
        self._needed = MESSAGE_HEADER_BYTES

    def _extend_window(self) -> None:
        """Extends the peer's window to its full size, or to the rest of the message if that is larger."""
        if not (self.has_ended or self._is_waiting):
            whole = self._connection.window_bytes
            more = max(whole, self._needed - self._buffered) - self.window
            if more >= whole // 4:
                self.window += more
                self._connection.write(window_update(self.id, more))

    def send(self, message: bytes, is_alone: bool = False) -> None:
        """Sends a message, or queues it until the peer accepts it. Does nothing once the stream has ended.

        With `is_alone`, the message does not wait for others that could share its system call.
        """
        if self.has_ended:
            return
        size = MESSAGE_HEADER_BYTES + len(message)
        connection = self._connection
        if self._must_wait(size):
            prefix = self.flag + len(message).to_bytes(4, "big")
            first = connection.frame_bytes - MESSAGE_HEADER_BYTES
            self._queue([prefix + message[:first], memoryview(message)[first:]])
            connection.sending.add(self)
            return
        self._count_sent(size)
        prefix = message_header(self._last_flag, self.id, self.flag, len(message))
        if size > COPIED_BYTES:
            connection.write_many([prefix, message])
        elif is_alone:
            connection.write_now(prefix + message)
        else:
            connection.write(prefix + message)

    def send_request(self, head: bytes, request: bytes) -> None:
        """Sends a client's headers and its only message, in a single write if possible."""
        self._last_flag = Flag.END_STREAM
        size = MESSAGE_HEADER_BYTES + len(request)
        connection = self._connection
        if size > COPIED_BYTES or self._must_wait(size):
            connection.write(head)
            self.send(request)
            return
        self._count_sent(size)
        connection.write(head + message_header(Flag.END_STREAM, self.id, self.flag, len(request)) + request)

    def send_headers(self) -> None:
        """Sends a server's response headers, unless they were sent already."""
        if self.response and not self.has_ended:
            first = header(FrameKind.HEADERS, Flag.END_HEADERS, self.id, len(self.response))
            self._connection.write(first + self.response)
            self.response = b""

    def send_response(self, message: bytes, trailers: bytes) -> None:
        """Ends a server's stream with its only message, in a single write if possible."""
        size = MESSAGE_HEADER_BYTES + len(message)
        is_due = self.is_half_closed and not self.has_ended
        if not (is_due and self.response) or size > COPIED_BYTES or self._must_wait(size):
            self.send_headers()
            self.send(message)
            self.finish(trailers)
            return
        self._close()
        self._connection.respond(self.id, message, trailers, self.response, self.flag)

    def send_parts(self, parts: list[bytes | memoryview]) -> None:
        """Like `send`, for a large message in parts that are not copied."""
        if not self.has_ended:
            self._queue([self.flag + sum(map(len, parts)).to_bytes(4), *parts])
            self._connection.sending.add(self)

    def send_response_parts(self, parts: list[bytes | memoryview], trailers: bytes) -> None:
        """Ends a server's stream with one large message, given in parts that are not copied."""
        if not self.has_ended:
            self.send_headers()
            self._queue([self.flag + sum(map(len, parts)).to_bytes(4), *parts])
            self.finish(trailers)

    def _count_sent(self, size: int) -> None:
        self.send_window -= size
        self._connection._count_sent(size)

    def _queue(self, parts: list[bytes | memoryview]) -> None:
        self._unsent = self._unsent or deque()  # Created lazily: most streams never queue data.
        group: list[bytes | memoryview] = []
        room = 0
        for part in parts:
            if len(part) > COPIED_BYTES:
                self._unsent.append(memoryview(part))
                room = 0
            elif len(part) > room:  # Short parts share a frame, but are not joined before it is sent.
                group, room = [part], COPIED_BYTES - len(part)
                self._unsent.append(group)
            elif part:
                group.append(part)
                room -= len(part)
        size = sum(map(len, parts))
        self._unsent_bytes += size
        self.budget.queue(size)

    def finish(self, trailers: bytes) -> None:
        """Ends a server's stream with its trailers, after everything queued was sent."""
        if not self._trailers and self._connection.has(self):
            self._trailers = self.response + trailers
            self.response = b""
            self._connection.sending.add(self)

    def refuse(self, trailers: bytes) -> None:
        """Ends a server's stream with the trailers, and discards its buffered input and output."""
        self._end(ENDED_LOCALLY)
        self.finish(trailers)

    def cancel(self) -> None:
        """Ends the stream at once, without notifying the receiver."""
        if not self.has_ended:
            self.has_ended = True
            self._drop()
            self._connection.forget(self, ErrorCode.CANCEL)

    def _take_frame(self, max_bytes: int) -> list[bytes | memoryview]:
        """Removes one frame of at most `max_bytes` bytes from the queue; returns [] if the windows allow
        none."""
        if self._trailers and not self._unsent:
            return [self._final_frames(self._trailers)]
        size = min(max_bytes, self.send_window, self._connection.frame_bytes)
        if size <= 0 or not self._unsent:
            return []
        queued = self._unsent.popleft()
        first = memoryview(b"".join(queued)) if isinstance(queued, list) else queued
        if len(first) > size:
            self._unsent.appendleft(first[size:])
            first = first[:size]
        size = len(first)
        self.send_window -= size
        self._unsent_bytes -= size
        self.budget.dequeue(size)
        self.progress_bytes += size
        self._connection.floods.data_sent()
        return [header(FrameKind.DATA, 0 if self._unsent else self._last_flag, self.id, size), first]

    def _final_frames(self, trailers: bytes) -> bytes:
        """Ends a server's stream. Returns its trailers frame, plus a reset if the client may still send."""
        self._close()
        last = (
            header(FrameKind.HEADERS, Flag.END_HEADERS | Flag.END_STREAM, self.id, len(trailers)) + trailers
        )
        return last if self.is_half_closed else last + reset(self.id, ErrorCode.NO_ERROR)

    def _close(self) -> None:
        self._trailers = b""
        self._connection.forget(self)
        self._end(ENDED_LOCALLY)

    def _must_wait(self, size: int) -> bool:
        """Whether a message of `size` bytes, with its prefix, cannot be sent at once as a single frame."""
        return self._unsent_bytes > 0 or not self._connection._fits(size, self.send_window)

    def _end(self, end: End) -> None:
        if not self.has_ended:
            self.has_ended = True
            self._drop()
            # Breaks the reference cycle between stream and receiver.
            receiver, self.receiver = self.receiver, NULL_RECEIVER
            receiver.stream_ended(end)

    def _drop(self) -> None:
        """Discards the stream's buffered input and output, and releases their memory budget."""
        budget = self.budget
        budget.dequeue(self._unsent_bytes)
        budget.free(self._held)
        budget.close_call(self.call_bytes)
        budget.forget(self)
        if self.waiting_bytes:
            budget.shared_budget.free_waiting(self.waiting_bytes)
            self.waiting_bytes = 0
            self._connection._count_waiting(-1)
        if self.on_end is not None:
            self.on_end()
        self._unsent_bytes = self._held = self.kept = self.call_bytes = 0
        self._unsent = _NOTHING
        self._reset_message()


SLICE_BYTES: Final = 512 * 1024
"""Maximum bytes that a server writes to a connection in one turn of the event loop.

The kernel copies written data synchronously. For 32 MiB this takes as long as hundreds of reads.
"""


class SendQueue:
    """Sends the queued data of a connection's streams round-robin, one frame at a time."""

    def __init__(self, connection: Connection, *, in_slices: bool) -> None:
        self._connection = connection
        self._in_slices = in_slices
        self._waiting: dict[int, Stream] = {}
        self._is_due = False
        """Whether the next slice is scheduled."""

    def add(self, stream: Stream) -> None:
        """Sends the stream's queued data as far as flow control allows, and remembers the rest."""
        self._waiting[stream.id] = stream
        # The other queued streams are still blocked.
        self._send([stream])

    def forget(self, stream_id: int) -> None:
        if self._waiting:
            self._waiting.pop(stream_id, None)

    def clear(self) -> None:
        self._waiting.clear()

    def resume(self, blocked: list[Stream] | None = None) -> None:
        """Continues sending after a window update, or after the socket became writable.

        Then notifies the streams that are no longer blocked, among `blocked` or by default the queued
        streams.
        """
        if not (self._waiting or blocked):
            return
        waiting = list(self._waiting.values())
        if not self._is_due:
            self._send(waiting)
        for stream in waiting if blocked is None else blocked:
            if not (stream.is_blocked or stream.has_ended):
                stream.receiver.writable()

    def _send(self, streams: list[Stream]) -> None:
        connection = self._connection
        # A client also stops at a full socket, whose buffer would hold an encrypted copy of the rest.
        while streams and not connection.is_paused:
            streams = self._send_slice(streams)
            if streams and self._in_slices:
                if not self._is_due:
                    self._is_due = True
                    connection.budget.shared_budget.soon(self._next_slice)
                return

    def _send_slice(self, streams: list[Stream]) -> list[Stream]:
        """Writes about SLICE_BYTES, and returns the streams that may have more to send."""
        connection = self._connection
        parts: list[bytes | memoryview] = []
        stop_window = connection.send_window - SLICE_BYTES
        while streams and connection.send_window > stop_window:
            streams = [
                each
                for each in streams
                if connection.send_window <= stop_window or self._take_frame(each, parts)
            ]
        if parts:
            connection.write_many(parts)
        return streams

    def _next_slice(self) -> None:
        self._is_due = False
        self.resume()

    def _take_frame(self, stream: Stream, parts: list[bytes | memoryview]) -> bool:
        """Adds the stream's next frame to the parts; returns False if it has none that may be sent."""
        connection = self._connection
        frame_parts = stream._take_frame(connection.send_window)
        if frame_parts and connection.has(stream):
            connection.send_window -= len(frame_parts[1])
        self._waiting.pop(stream.id, None)
        if stream.is_waiting and connection.has(stream):
            # Moves it to the end, so that the others go first when the window opens again.
            self._waiting[stream.id] = stream
        parts += frame_parts
        return bool(frame_parts)


MAX_TICKS: Final = 30
"""Number of ticks that a server waits for a stalled client. Ticks are five to ten seconds apart."""
MIN_PROGRESS_BYTES: Final = 64 * 1024
"""Minimum progress of a stream from one tick to the next while memory is scarce."""

_TOO_LATE: Final = CallStatus(DEADLINE_EXCEEDED, "the request was not complete within 5 minutes")


class StallState(NamedTuple):
    """A stream's backlog: `size` bytes are left of the amount that was pending `ticks` checks ago."""

    size: int
    ticks: int


class StallDetector:
    """Detects a client that stops sending its request or reading its responses, on one connection.

    It records each stream's pending bytes at a tick, and ignores later ones until the recorded amount has
    been transferred. So neither a busy stream that always has bytes pending nor an idle one is stalled.
    """

    def __init__(self) -> None:
        self.paused_ticks = 0
        """Number of periodic checks, five to ten seconds apart, since the socket last accepted data."""
        self._states: dict[int, StallState] = {}

    def end_stalled(self, connection: Connection, *, is_scarce: bool) -> None:
        """Ends the streams whose client has made too little progress. Must be called at each tick."""
        before, self._states = self._states, {}
        for stream in connection.streams:
            progress_bytes, stream.progress_bytes = stream.progress_bytes, 0
            pending_bytes, stall = stream.pending_bytes, before.get(stream.id)
            if is_scarce and stream.is_server_stream and stream.kept:
                # The client could otherwise pin the memory of a large request indefinitely.
                _end(connection, stream, is_scarce=True)
            elif not pending_bytes:
                continue
            elif stall is None or progress_bytes >= stall.size:
                self._states[stream.id] = StallState(pending_bytes, 1)
            elif (is_scarce and progress_bytes < MIN_PROGRESS_BYTES) or (
                stall.ticks >= MAX_TICKS and not stream.is_server_stream
            ):
                _end(connection, stream, is_scarce=is_scarce)
            else:
                self._states[stream.id] = StallState(
                    min(pending_bytes, stall.size - progress_bytes), stall.ticks + 1
                )

    def close_reason(self, unfinished_ticks: int, *, is_paused: bool) -> str:
        """Returns why the whole connection must end, or "". Must be called at each tick."""
        self.paused_ticks += is_paused
        if self.paused_ticks > MAX_TICKS:
            return "the peer does not read its responses"
        return "the peer does not finish its headers" if unfinished_ticks > MAX_TICKS else ""


def _end(connection: Connection, stream: Stream, *, is_scarce: bool) -> None:
    if stream.is_waiting:
        # No status can follow half a message, and a refusal would say that nothing has been done.
        connection.abort(stream, ErrorCode.CANCEL, "the peer does not read its responses")
    elif is_scarce:
        connection.refuse(stream, NoRoom())
    else:
        stream.refuse(trailers(_TOO_LATE))


CONNECTION_WINDOW_BYTES = 4 * WINDOW_BYTES
"""Flow-control window of the connection: bytes that the peer may send on all streams before an update."""
MAX_STREAMS: Final = 1_000
"""Maximum number of streams that the peer may have open at a time, beside calls that wait for other calls.

A client queues its further calls. So the limit follows the waiting ones, in steps of STREAMS_STEP.
"""
STREAMS_STEP: Final = 250
MAX_HEADER_BYTES: Final = 16_384
"""Maximum size of a call's headers, as RFC 9113 counts them; a call with more is refused."""

_CONNECTION_FRAMES: Final = frozenset((FrameKind.SETTINGS, FrameKind.PING, FrameKind.GOAWAY))
"""Frame types without a stream. WINDOW_UPDATE can have one; all others must."""

_LEAVING = b"leaving?"
"""Payload of the PING that follows the first GOAWAY."""

Write = Callable[[bytes], object]
WriteMany = Callable[[list[bytes | memoryview]], object]
Accept = Callable[[Stream, dict[str, str]], None]
"""Handles a stream that the peer has opened, with its headers: sets the stream's receiver, or ends it."""


class UnaryHandler:
    """A handler that can also serve a call without a stream, if its request has arrived with its headers."""

    def __call__(self, stream: Stream) -> Receiver:
        raise NotImplementedError

    def serve(self, connection: Connection, stream_id: int, block: HeaderBlock, request: bytes) -> None:
        """Must call the connection's `respond` or `stream_for` before it returns."""
        raise NotImplementedError


class Connection(FrameReader):
    """The state machine of an HTTP/2 connection: a client's, or with `accept` a server's.

    Input goes to `receive`, output to `write` or `write_many`. If `receive` raises ProtocolError, the caller
    must close the socket and call `lost`.
    """

    def __init__(
        self,
        write: Write,
        write_many: WriteMany,
        max_message_bytes: int,
        accept: Accept | None = None,
        shared_budget: MemoryBudget | None = None,
        window_bytes: int = 0,
    ) -> None:
        super().__init__(b"" if accept is None else frames.PREFACE)
        self.headers = HeaderReader()
        self.write = write
        self.write_many = write_many
        self.write_soon = write
        """Like `write`, for data that may wait until the end of this turn of the event loop."""
        self.write_now = write
        """Like `write`, for data that nothing will follow soon."""
        self.send_window = frames.INITIAL_WINDOW
        self.frame_bytes = frames.DEFAULT_FRAME_BYTES
        """Maximum payload of a frame that is sent."""
        self.window_bytes = window_bytes or (WINDOW_BYTES if accept is None else SERVER_WINDOW_BYTES)
        """Initial flow-control window of the peer on each stream."""
        self.low_window = self.window_bytes - self.window_bytes // 4
        """Remaining window at which the peer gets an update."""
        self.budget = ConnectionBudget(shared_budget or MemoryBudget(), is_bounded=accept is not None)
        self.peer_names: tuple[str, ...] = ()
        """Names in the certificate of the peer; empty if it has shown none."""
        self.peer_address = ""
        self.is_paused = False
        """Whether the socket currently accepts no data; see `paused`."""
        self.is_going_away = False
        """Whether either side accepts no more streams."""
        self.is_over_limit = False
        """Whether the connection is beyond the server's limit, and may only call priority services."""
        self.identify: Callable[[Stream], None] | None = None
        """Gets a new stream before `accept` does."""
        self._is_leaving = False
        """Whether a client was asked to open no more streams."""
        self.on_goaway_complete: Callable[[], None] = lambda: None
        """Called when no more streams are accepted after `go_away`."""
        self.refusals = RefusedStreams()
        self._reason = "the node is about to stop"
        self._accept = accept
        self.max_message_bytes = max_message_bytes
        self._streams: dict[int, Stream] = {}
        self.sending = SendQueue(self, in_slices=accept is not None)
        self._has_progress = False  # Whether a send window has grown.
        self._last_remote_id = 0
        self._last_local_id = -1
        self._initial_window = frames.INITIAL_WINDOW
        self._max_streams = frames.MAX_WINDOW
        """Maximum number of streams that the peer accepts at a time."""
        self._waiting_calls = 0
        self._announced_streams = MAX_STREAMS
        self._accepted_streams = MAX_STREAMS
        """The highest announced limit. The peer may have opened streams before it saw a lower one."""
        self._received = 0
        self._update_bytes = CONNECTION_WINDOW_BYTES // 4
        """Received bytes after which the connection's window is extended."""
        self.floods = FloodGuard()
        self._stalls = StallDetector()
        self._is_last = False
        """Whether the headers that are being read end their stream."""

    @property
    def streams(self) -> list[Stream]:
        """The open streams."""
        return list(self._streams.values())

    @property
    def is_idle(self) -> bool:
        """Whether no stream is open."""
        return not self._streams

    def has_only(self, stream: Stream | None) -> bool:
        """Whether no stream is open besides this one."""
        return len(self._streams) <= (0 if stream is None else 1)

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
            # Values that differ for each call would keep changing the table, and `HeaderReader.peek` fail.
            values[Setting.HEADER_TABLE_SIZE] = 0
        preface = frames.PREFACE if self._accept is None else b""
        window = frames.window_update(0, CONNECTION_WINDOW_BYTES - frames.INITIAL_WINDOW)
        self.write(preface + frames.settings(values) + window)

    @property
    def is_crowded(self) -> bool:
        """Whether many of a server's calls wait for other calls."""
        return self._waiting_calls >= STREAMS_STEP

    def _count_waiting(self, more: int) -> None:
        self._waiting_calls += more
        limit = MAX_STREAMS + self._waiting_calls
        is_due = not self._announced_streams - STREAMS_STEP < limit < self._announced_streams + STREAMS_STEP
        if is_due and not self.is_going_away:
            self._announced_streams = limit
            self._accepted_streams = max(self._accepted_streams, limit)
            self.write(frames.settings({Setting.MAX_CONCURRENT_STREAMS: limit}))

    @property
    def accepts_streams(self) -> bool:
        """Whether the peer accepts another stream of this side."""
        return not self.is_going_away and len(self._streams) < self._max_streams

    def open(self, head: bytes, receiver: Receiver, request: bytes | None = None) -> Stream:
        """Opens a client's stream with encoded headers. With a `request`, sends it and half-closes.

        If the connection is going away, the returned stream has already ended as refused.
        """
        self._last_local_id += 2
        stream = self._new_stream(self._last_local_id)
        stream.receiver = receiver
        if self.is_going_away:
            self.forget(stream)
            stream._end(End({}, self._reason, was_refused=True))
            return stream
        first = frames.frame(FrameKind.HEADERS, Flag.END_HEADERS, stream.id, head)
        if request is None:
            self.write(first)
        else:
            stream.send_request(first, request)
        return stream

    def ping(self, payload: bytes) -> None:
        """Sends a PING to check whether the peer is alive; `payload` must be eight bytes."""
        self.write(frames.frame(FrameKind.PING, 0, 0, payload))

    def tick(self) -> str:
        """Periodic maintenance: resets the flood limits, and ends the streams of a stalled client.

        Returns the reason why the connection must be closed, or "" to keep it.
        """
        self.floods.tick()
        if self._accept is None:
            return ""
        self._stalls.end_stalled(self, is_scarce=self.budget.shared_budget.is_scarce)
        return self._stalls.close_reason(self._count_unfinished(), is_paused=self.is_paused)

    def go_away(self) -> None:
        """Starts a graceful shutdown with GOAWAY; open streams continue (RFC 9113, section 6.8).

        New streams are accepted until the client acknowledges a PING, or until this method is called again.
        Then `on_goaway_complete` is called.
        """
        if self.is_going_away:
            return
        if self._is_leaving:
            self._accept_no_more()
        else:
            self._is_leaving = True
            ping = frames.frame(FrameKind.PING, 0, 0, _LEAVING)
            self.write(frames.goaway(frames.MAX_WINDOW, ErrorCode.NO_ERROR) + ping)

    def reject(self, reason: str) -> None:
        """Sends GOAWAY with ENHANCE_YOUR_CALM, because the server has too many connections."""
        self.is_going_away = True
        self.write(frames.goaway(self._last_remote_id, ErrorCode.ENHANCE_YOUR_CALM, reason))

    def _accept_no_more(self) -> None:
        self.is_going_away = True
        self.write(frames.goaway(self._last_remote_id, ErrorCode.NO_ERROR))
        self.on_goaway_complete()

    def receive(self, data: bytes) -> None:
        """Processes received bytes. Raises ProtocolError if the connection is no longer usable."""
        try:
            self._receive(data)
            if self.refusals.streams:
                self.write(self.refusals.take())
            if self._has_progress:
                self._has_progress = False
                self.sending.resume()
        except ProtocolError as error:
            self.write(frames.goaway(self._last_remote_id, error.code, error.reason))
            raise

    def lost(self, reason: str) -> None:
        """Ends all streams, because the connection is closed."""
        self.is_going_away = True
        self._reason = reason
        streams = list(self._streams.values())
        self._streams.clear()
        self.sending.clear()
        for stream in streams:
            stream._end(End({}, reason))

    def paused(self, is_paused: bool) -> None:
        """Records whether the socket's write buffer is full. Sends queued data when it no longer is."""
        self.is_paused = is_paused
        if not is_paused:
            self.floods.socket_writable()
            self._stalls.paused_ticks = 0
            self.sending.resume(self.streams)

    def has(self, stream: Stream) -> bool:
        """Whether the stream is still open."""
        return stream.id in self._streams

    def forget(self, stream: Stream, code: ErrorCode | None = None) -> None:
        """Removes a stream. With an error `code`, also sends RST_STREAM."""
        self.sending.forget(stream.id)
        if stream.id in self._streams:
            del self._streams[stream.id]
            if code is not None:
                self.write(frames.reset(stream.id, code))

    def refuse(self, stream: Stream, error: TooLarge | Unreadable | NoRoom) -> None:
        """Ends a stream whose message is invalid, too large or over budget. A server sends a status."""
        reason = str(error)
        stream._end(End({}, reason))
        if self._accept is None:
            self.forget(stream, ErrorCode.CANCEL)
        elif isinstance(error, NoRoom) and self.budget.shared_budget.refusal:
            stream.finish(self.budget.shared_budget.refusal)
        else:
            code = INTERNAL if isinstance(error, Unreadable) else RESOURCE_EXHAUSTED
            stream.finish(trailers(CallStatus(code, reason)))

    def can_respond(self, message: bytes) -> bool:
        """Whether `respond` can send the message for a call that has no stream."""
        size = MESSAGE_HEADER_BYTES + len(message)
        return size <= COPIED_BYTES and self._fits(size, self._initial_window)

    def respond(
        self, stream_id: int, message: bytes, trailers: bytes, head: bytes = RESPONSE, flag: bytes = b"\0"
    ) -> None:
        """Writes the whole response to a call that has no open stream. Flow control must allow it."""
        self._count_sent(MESSAGE_HEADER_BYTES + len(message))
        write = self.write_soon if self._streams else self.write_now
        write(frames.whole_response(stream_id, head, flag, message, trailers))

    def stream_for(self, stream_id: int, block: HeaderBlock, request_bytes: int) -> Stream:
        """Opens the stream of a call in `UnaryHandler.serve`, whose memory has been granted before."""
        stream = self._remote_stream(stream_id)
        stream.call_bytes = self.budget.open_call(block.size)
        stream.headers, stream.block = block.common.request(), block
        stream.keep(request_bytes, may_refuse=False)
        stream.has_one_request = stream.is_half_closed = stream._has_notified_end = True
        return stream

    def _fits(self, size: int, stream_window: int) -> bool:
        is_open = size <= stream_window and size <= self.send_window
        return is_open and size <= self.frame_bytes and not self.is_paused

    def _count_sent(self, size: int) -> None:
        self.send_window -= size
        self.floods.data_sent()

    def _remote_stream(self, stream_id: int) -> Stream:
        stream = self._new_stream(stream_id)
        stream.response = RESPONSE
        return stream

    def _new_stream(self, stream_id: int) -> Stream:
        stream = self._streams[stream_id] = Stream(self, stream_id, self.max_message_bytes)
        stream.send_window = self._initial_window
        return stream

    def _data(self, flags: int, stream_id: int, payload: bytes | memoryview) -> None:
        length = len(payload)
        if flags & Flag.PADDED:
            payload = frames.unpadded(FrameKind.DATA, flags, bytes(payload))
        self._count_received(length)
        stream = self._streams.get(stream_id)
        if stream is None:
            self._check_was_open(stream_id)
            if not self._missing and length < LATE_BYTES:
                self.floods.count(is_paused=self.is_paused)
            return
        if payload and not stream.has_ended:
            self.floods.message_received()
        elif length < LATE_BYTES:
            self.floods.count(is_paused=self.is_paused)
        if stream.is_half_closed:
            self.abort(stream, ErrorCode.STREAM_CLOSED, "DATA after END_STREAM")
            return
        if not stream.has_ended:
            try:
                stream._receive(payload, length)
            except (TooLarge, Unreadable, NoRoom) as error:
                self.refuse(stream, error)
        if flags & Flag.END_STREAM:
            self._remote_ended(stream, _NO_HEADERS)

    def _count_received(self, length: int) -> None:
        """Extends the connection's window once a quarter of it has been used."""
        self._received += length
        if self._received >= self._update_bytes:
            self.write(frames.window_update(0, self._received))
            self._received = 0

    def _control(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if self._open_block and kind != FrameKind.CONTINUATION:
            raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "expected a CONTINUATION frame")
        if not self.is_ready and kind != FrameKind.SETTINGS:
            raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "the first frame must be SETTINGS")
        if (
            bool(stream) == (kind in _CONNECTION_FRAMES)
            and kind != FrameKind.WINDOW_UPDATE
            and kind <= FrameKind.CONTINUATION
        ):
            raise ProtocolError(
                ErrorCode.PROTOCOL_ERROR, f"frame type {kind} is not allowed on stream {stream}"
            )
        match kind:
            case FrameKind.HEADERS:
                self._is_last = bool(flags & Flag.END_STREAM)
                self._header_fragment(stream, flags, frames.unpadded(kind, flags, payload))
            case FrameKind.CONTINUATION:
                if self._open_block != stream:
                    raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "CONTINUATION without an open header block")
                self._header_fragment(stream, flags, payload)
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
                    raise ProtocolError(ErrorCode.FRAME_SIZE_ERROR, "PRIORITY payload must be 5 bytes")
                self.floods.count(is_paused=self.is_paused)
            case FrameKind.PUSH_PROMISE:
                raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "unexpected PUSH_PROMISE")
            case _:
                self.floods.count(is_paused=self.is_paused)

    def _header_fragment(self, stream_id: int, flags: int, part: bytes) -> None:
        is_last = bool(flags & Flag.END_HEADERS)
        self._open_block = 0 if is_last else stream_id
        block = self.headers.read(part, is_last=is_last)
        self.floods.count(is_paused=self.is_paused)
        if block is None:
            return
        stream = self._streams.get(stream_id) if self._streams else None
        if stream is None and self._accept is not None and stream_id > self._last_remote_id:
            self._accept_stream(stream_id, block, is_half_closed=self._is_last)
        elif stream is None:
            self._check_was_open(stream_id)
        elif self._is_last and not stream.is_half_closed:
            self._remote_ended(stream, block.by_name())
        elif self._accept is None:
            stream.receiver.headers_received(block.by_name())
        elif stream.is_half_closed:
            self.abort(stream, ErrorCode.STREAM_CLOSED, "HEADERS after END_STREAM")
        else:
            self.abort(stream, ErrorCode.PROTOCOL_ERROR, "trailers without END_STREAM")

    def _skip_refused(self, data: bytes, position: int) -> int:
        if not (self.is_going_away or self._open_block):
            position, self._last_remote_id, size = self.refusals.skip(
                data, position, self._last_remote_id, self.headers
            )
            self._count_received(size)
        return position

    def _accept_stream(self, stream_id: int, block: HeaderBlock, *, is_half_closed: bool) -> None:
        if stream_id % 2 == 0:
            raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "a client's stream id must be odd")
        self._last_remote_id = stream_id
        has_room = len(self._streams) < self._accepted_streams and self.budget.unsent <= MAX_UNSENT_BYTES
        if self.is_going_away or not has_room:
            self.write(frames.reset(stream_id, ErrorCode.REFUSED_STREAM))
            return
        if block.timeout < self.refusals.timeout:
            self.refusals.add(stream_id, is_half_closed=is_half_closed)
            self.floods.call_refused(message_follows=not is_half_closed)
            return
        try:
            headers = block.common.request()
        except Malformed:
            self.write(frames.reset(stream_id, ErrorCode.PROTOCOL_ERROR))
            return
        if not is_half_closed and self._serve_whole(stream_id, block):
            return
        stream = self._remote_stream(stream_id)
        stream.is_half_closed = is_half_closed
        if block.size > MAX_HEADER_BYTES:
            reason = f"headers of {block.size:,} bytes exceed the limit of {MAX_HEADER_BYTES:,}"
            self.refuse(stream, TooLarge(reason))
        elif size := self.budget.open_call(block.size):
            stream.call_bytes = size
            stream.headers, stream.block = headers, block
            self._dispatch(stream, block.common)
        else:
            self.refuse(stream, NoRoom())
            self.floods.call_refused(message_follows=not is_half_closed)
        if is_half_closed:
            self._remote_ended(stream, headers)

    def _serve_whole(self, stream_id: int, block: HeaderBlock) -> bool:
        """Serves a unary call without a stream, if its request is at hand and no limit could refuse it."""
        handler: object = block.common.handler
        request, budget = self._request, self.budget
        if not (isinstance(handler, UnaryHandler) and is_one_message(request, self.max_message_bytes)):
            return False
        has_room = budget.is_free_call(block.size) and not budget.is_overdrawn_by(COPIES * len(request))
        if self.is_over_limit or not has_room or block.size > MAX_HEADER_BYTES:
            return False
        self._request = b""
        self._count_received(len(request))
        self.floods.message_received()
        handler.serve(self, stream_id, block, request[MESSAGE_HEADER_BYTES:])
        return True

    def _dispatch(self, stream: Stream, common: CommonHeaders) -> None:
        if common.handler is not None and not (self.is_over_limit or self.budget.has_many_calls):
            stream.receiver = common.handler(stream)
            return
        if self.identify is not None:
            self.identify(stream)
        assert self._accept is not None
        self._accept(stream, stream.headers)
        common.handler = stream.reusable_handler

    def _remote_ended(self, stream: Stream, headers: dict[str, str]) -> None:
        """Handles the end of the peer's data. A client's stream ends with it; a server's remains open."""
        if self._accept is not None:
            stream.end_receiving()
            return
        # Delivers a paused receiver's buffered messages (at most one window), or they would be lost.
        while stream.paused & BY_RECEIVER and not stream.has_ended:
            stream.resume()
        self.forget(stream)
        stream._end(End(headers))

    def abort(self, stream: Stream, code: ErrorCode, reason: str) -> None:
        """Resets a stream, and passes the reason to its receiver."""
        self.forget(stream, code)
        stream._end(End({}, reason))

    def _settings(self, flags: int, payload: bytes) -> None:
        if flags & Flag.ACK:
            if payload:
                raise ProtocolError(ErrorCode.FRAME_SIZE_ERROR, "a SETTINGS acknowledgement must be empty")
            return
        self.floods.count(is_paused=self.is_paused)
        values = frames.parse_settings(payload)
        size = values.get(Setting.INITIAL_WINDOW_SIZE, self._initial_window)
        for stream in self._streams.values():
            stream.send_window += size - self._initial_window
        self._initial_window = size
        self.frame_bytes = min(values.get(Setting.MAX_FRAME_SIZE, self.frame_bytes), frames.MAX_FRAME_BYTES)
        self._max_streams = values.get(Setting.MAX_CONCURRENT_STREAMS, self._max_streams)
        if Setting.HEADER_TABLE_SIZE in values:
            self.refusals.table_announced(values[Setting.HEADER_TABLE_SIZE])
        self.is_ready = True
        self.write(frames.frame(FrameKind.SETTINGS, Flag.ACK, 0))
        self._has_progress = True

    def _ping(self, flags: int, payload: bytes) -> None:
        if len(payload) != 8:
            raise ProtocolError(ErrorCode.FRAME_SIZE_ERROR, "PING payload must be 8 bytes")
        if not flags & Flag.ACK:
            self.floods.pinged(is_paused=self.is_paused)
            self.write(frames.frame(FrameKind.PING, Flag.ACK, 0, payload))
        elif payload == _LEAVING and self._is_leaving and not self.is_going_away:
            self._accept_no_more()

    def _window_update(self, stream_id: int, size: int) -> None:
        if not size:
            raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE increment must not be 0")
        if stream_id == 0:
            self.send_window += size
            is_too_large = self.send_window > frames.MAX_WINDOW
        elif (stream := self._streams.get(stream_id)) is not None:
            stream.send_window += size
            is_too_large = stream.send_window > frames.MAX_WINDOW
        else:
            self._check_was_open(stream_id)
            is_too_large = False
        if is_too_large:
            raise ProtocolError(ErrorCode.FLOW_CONTROL_ERROR, "flow-control window exceeds 2 GiB")
        self._has_progress = True

    def _reset(self, stream_id: int, code: int) -> None:
        self.floods.reset(is_paused=self.is_paused)
        stream = self._streams.get(stream_id)
        if stream is None:
            self._check_was_open(stream_id)
            return
        self.forget(stream)
        stream._end(End({}, frames.reset_reason(code), was_refused=code == ErrorCode.REFUSED_STREAM))

    def _goaway(self, last: int) -> None:
        """Ends the streams that the peer has not started to process, as refused; the others continue."""
        self.is_going_away = True
        for stream in list(self._streams.values()):
            if self._accept is None and stream.id > last:
                self.forget(stream)
                stream._end(End({}, "the node is about to stop", was_refused=True))

    def _check_was_open(self, stream_id: int) -> None:
        """Ignores late frames of a stream that has ended; raises ProtocolError if it was never open."""
        last = self._last_local_id if self._accept is None else self._last_remote_id
        if stream_id > last or stream_id == 0:
            raise ProtocolError(
                ErrorCode.PROTOCOL_ERROR, f"a frame of stream {stream_id}, which was never open"
            )
