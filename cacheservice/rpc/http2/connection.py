"""An HTTP/2 connection (RFC 9113) without I/O: turns received bytes into events of streams, and back."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

from cacheservice.rpc.http2 import frames
from cacheservice.rpc.http2.deadlines import Deadlines
from cacheservice.rpc.http2.frames import (
    LATE_BYTES,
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
)
from cacheservice.rpc.http2.header_reader import HeaderBlock, HeaderReader, Malformed
from cacheservice.rpc.http2.headers import INTERNAL, RESOURCE_EXHAUSTED, RESPONSE, CallStatus, trailers
from cacheservice.rpc.http2.memory_budget import (
    CALLERS_WINDOW_BYTES,
    MAX_UNSENT_BYTES,
    WINDOW_BYTES,
    ConnectionBudget,
    MemoryBudget,
)
from cacheservice.rpc.http2.receiver import End, Receiver
from cacheservice.rpc.http2.refused_streams import RefusedStreams
from cacheservice.rpc.http2.sending import SendQueue
from cacheservice.rpc.http2.stream import BY_RECEIVER, Stream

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
