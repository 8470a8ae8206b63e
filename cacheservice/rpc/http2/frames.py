"""Encodes and parses HTTP/2 frames (RFC 9113, section 4), and detects floods of control frames."""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import TYPE_CHECKING, Final

from librt.strings import BytesWriter, write_i32_be

if TYPE_CHECKING:
    from mypy_extensions import i64

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""Connection preface, which a client sends first."""
HEADER_BYTES: Final = 9
DEFAULT_FRAME_BYTES: Final = 16_384
"""The initial and smallest allowed value of SETTINGS_MAX_FRAME_SIZE."""
MAX_FRAME_BYTES: Final = 256 * 1024
"""Maximum payload of DATA frames that this side accepts and sends.

Each frame costs either side as much as about ten keys.
"""
INITIAL_WINDOW: Final = 65_535
"""Initial flow-control window of each stream and of the connection, in bytes."""
MAX_WINDOW: Final = 2**31 - 1
LARGEST_FRAME: Final = 2**24 - 1
"""Largest payload length that fits into a frame header."""

MAX_IDLE_FRAMES: Final = 10_000
"""Maximum number of control frames between two ticks without a message.

More are considered an attack (CVE-2019-9512, CVE-2023-44487).
"""
LATE_BYTES: Final = 1_024
"""Minimum size of a DATA frame for a closed stream that does not count as flooding."""


class FrameKind:
    """HTTP/2 frame types, as plain integers for speed. Unknown types must be ignored."""

    DATA: Final = 0
    HEADERS: Final = 1
    PRIORITY: Final = 2
    RST_STREAM: Final = 3
    SETTINGS: Final = 4
    PUSH_PROMISE: Final = 5
    PING: Final = 6
    GOAWAY: Final = 7
    WINDOW_UPDATE: Final = 8
    CONTINUATION: Final = 9


class Flag:
    """Frame flags. ACK applies to SETTINGS and PING, END_STREAM to DATA and HEADERS.

    Plain integers: combining two members of an IntFlag takes as long as everything else that is done with a
    frame.
    """

    ACK: Final = 0x01
    END_STREAM: Final = 0x01
    END_HEADERS: Final = 0x04
    PADDED: Final = 0x08
    PRIORITY: Final = 0x20


class Setting(IntEnum):
    """Identifiers of the parameters in a SETTINGS frame (RFC 9113, section 6.5.2)."""

    HEADER_TABLE_SIZE = 1
    ENABLE_PUSH = 2
    MAX_CONCURRENT_STREAMS = 3
    INITIAL_WINDOW_SIZE = 4
    MAX_FRAME_SIZE = 5
    MAX_HEADER_LIST_SIZE = 6


class ErrorCode(IntEnum):
    """Reasons for ending a stream or connection."""

    NO_ERROR = 0x0
    PROTOCOL_ERROR = 0x1
    INTERNAL_ERROR = 0x2
    FLOW_CONTROL_ERROR = 0x3
    STREAM_CLOSED = 0x5
    FRAME_SIZE_ERROR = 0x6
    REFUSED_STREAM = 0x7
    CANCEL = 0x8
    COMPRESSION_ERROR = 0x9
    ENHANCE_YOUR_CALM = 0xB


class ProtocolError(Exception):
    """The peer violated the protocol; the connection cannot continue."""

    def __init__(self, code: ErrorCode, reason: str) -> None:
        super().__init__(f"{reason} ({code.name})")
        self.code = code
        self.reason = reason


class TooLarge(Exception):
    """A message exceeds the maximum size."""


class Unreadable(Exception):
    """A message is not a valid gRPC message, or cannot be decompressed."""


class NoRoom(Exception):
    """The memory budget has no room for a message, and the message cannot wait."""

    def __init__(self) -> None:
        super().__init__("there is no room for a message")


MAX_BLOCK_BYTES: Final = 65_536
"""Maximum size of a frame other than DATA, and of a header block. More ends the connection."""
_LARGE_BYTES: Final = 4_096
"""Minimum size of payloads that are referenced, which is cheaper than copying them."""


_pack_prefix: Final = struct.Struct(">HBBBI").pack
_SETTING = struct.Struct(">HI")
_UINT32 = struct.Struct(">I")


def header(kind: int, flags: int, stream: int, length: int) -> bytes:
    """Returns the header of a frame with a payload of `length` bytes."""
    return _pack_prefix(length >> 8, length & 0xFF, kind, flags, stream)


def message_header(flags: int, stream: int, compressed_flag: bytes, size: int) -> bytes:
    """Returns the header of a DATA frame that holds one gRPC message of `size` bytes, and its prefix."""
    out = BytesWriter()
    _write_message_header(out, flags, stream, compressed_flag, size)
    return out.getvalue()


def whole_response(
    stream: int, headers: bytes, compressed_flag: bytes, message: bytes, trailers: bytes
) -> bytes:
    """Returns the three frames of a response with one small message."""
    out = BytesWriter()
    _write_header(out, FrameKind.HEADERS, Flag.END_HEADERS, stream, len(headers))
    out.write(headers)
    _write_message_header(out, 0, stream, compressed_flag, len(message))
    out.write(message)
    _write_header(out, FrameKind.HEADERS, Flag.END_HEADERS | Flag.END_STREAM, stream, len(trailers))
    out.write(trailers)
    return out.getvalue()


def _write_message_header(
    out: BytesWriter, flags: int, stream: int, compressed_flag: bytes, size: int
) -> None:
    _write_header(out, FrameKind.DATA, flags, stream, 5 + size)
    out.append(compressed_flag[0])
    write_i32_be(out, size)


def _write_header(out: BytesWriter, kind: int, flags: int, stream: int, length: int) -> None:
    write_i32_be(out, length * 256 + kind)
    out.append(flags)
    write_i32_be(out, stream)


def is_one_frame(data: bytes) -> bool:
    """Whether the bytes are as long as the frame that they would begin."""
    return _end_of_frame(data, 0) == len(data)


def is_one_call(data: bytes) -> bool:
    """Whether the bytes would be a HEADERS frame and one more."""
    return _end_of_frame(data, _end_of_frame(data, 0)) == len(data) and data[3] == FrameKind.HEADERS


def _end_of_frame(data: bytes, at: i64) -> i64:
    if at + HEADER_BYTES > len(data):
        return at + HEADER_BYTES
    length: i64 = data[at]
    return at + HEADER_BYTES + ((length << 8 | data[at + 1]) << 8 | data[at + 2])


def parse_header(data: bytes, position: int) -> tuple[int, int, int, int, int]:
    """Parses the frame header at `position`.

    Returns the upper 16 and the lower 8 bits of the payload's length, then kind, flags and stream.
    """
    at: i64 = position
    upper: i64 = data[at]
    stream: i64 = data[at + 5]
    stream = ((stream << 8 | data[at + 6]) << 8 | data[at + 7]) << 8 | data[at + 8]
    return upper << 8 | data[at + 1], data[at + 2], data[at + 3], data[at + 4], stream


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    """Returns an encoded frame: its header followed by the payload."""
    return header(kind, flags, stream, len(payload)) + payload


def settings(values: dict[Setting, int]) -> bytes:
    """Returns a SETTINGS frame."""
    return frame(FrameKind.SETTINGS, 0, 0, b"".join(_SETTING.pack(*item) for item in values.items()))


def parse_settings(payload: bytes) -> dict[int, int]:
    """Parses the payload of a SETTINGS frame.

    Raises ProtocolError if it is malformed or a value is out of range.
    """
    if len(payload) % _SETTING.size:
        raise ProtocolError(ErrorCode.FRAME_SIZE_ERROR, "SETTINGS payload must be a multiple of 6 bytes")
    values: dict[int, int] = dict(_SETTING.iter_unpack(payload))
    if values.get(Setting.ENABLE_PUSH, 0) > 1:
        raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "SETTINGS_ENABLE_PUSH must be 0 or 1")
    if values.get(Setting.INITIAL_WINDOW_SIZE, 0) > MAX_WINDOW:
        raise ProtocolError(ErrorCode.FLOW_CONTROL_ERROR, "flow-control window exceeds 2 GiB")
    size = values.get(Setting.MAX_FRAME_SIZE, DEFAULT_FRAME_BYTES)
    if not DEFAULT_FRAME_BYTES <= size <= LARGEST_FRAME:
        raise ProtocolError(ErrorCode.PROTOCOL_ERROR, f"SETTINGS_MAX_FRAME_SIZE {size:,} is out of range")
    return values


def window_update(stream: int, size: int) -> bytes:
    """Returns a WINDOW_UPDATE frame for `size` more bytes; stream 0 is the connection."""
    return frame(FrameKind.WINDOW_UPDATE, 0, stream, _UINT32.pack(size))


def reset(stream: int, code: ErrorCode) -> bytes:
    """Returns a RST_STREAM frame, which ends a stream immediately."""
    return frame(FrameKind.RST_STREAM, 0, stream, _UINT32.pack(code))


def reset_reason(code: int) -> str:
    """Describes why the peer reset a stream."""
    return f"the stream was reset ({ErrorCode(code).name if code in set(ErrorCode) else code})"


def goaway(last_stream: int, code: ErrorCode, reason: str = "") -> bytes:
    """Returns a GOAWAY frame: streams after `last_stream` will not be processed."""
    return frame(
        FrameKind.GOAWAY, 0, 0, _UINT32.pack(last_stream) + _UINT32.pack(code) + reason.encode()[:1_024]
    )


def parse_uint32(payload: bytes, frame_name: str) -> int:
    """Parses a 4-byte payload without its reserved bit. Raises ProtocolError for another length."""
    if len(payload) != 4:
        raise ProtocolError(
            ErrorCode.FRAME_SIZE_ERROR, f"{frame_name} payload must be 4 bytes, got {len(payload)}"
        )
    return (((payload[0] & 0x7F) * 256 + payload[1]) * 256 + payload[2]) * 256 + payload[3]


def unpadded(kind: int, flags: int, payload: bytes) -> bytes:
    """Returns the payload of a DATA or HEADERS frame without padding and priority."""
    start = 0
    end = len(payload)
    if flags & Flag.PADDED:
        if not payload:
            raise ProtocolError(ErrorCode.FRAME_SIZE_ERROR, "padding without a length")
        start, end = 1, end - payload[0]
    if kind == FrameKind.HEADERS and flags & Flag.PRIORITY:
        start += 5
    if start > end:
        raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "more padding than there is payload")
    return payload[start:end]


class FloodGuard:
    """Counts a connection's frames that carry no message. Raises ProtocolError if they are a flood."""

    __slots__ = ("_has_sent", "_idle", "_resets", "_unread")

    def __init__(self) -> None:
        self._idle = 0
        self._unread = 0
        """Frames without a message since the socket's write buffer became full. Ticks do not reset it."""
        self._resets = 0
        """Number of streams that the peer has reset since the last tick."""
        self._has_sent = False

    def tick(self) -> None:
        """Starts a new period: resets the counts that are limited per period."""
        self._idle = self._resets = 0

    def message_received(self) -> None:
        self._idle = 0

    def call_refused(self, *, message_follows: bool) -> None:
        """Exempts the frames of a call that was refused at its headers from the flood limit."""
        self._idle -= 1 + message_follows

    def socket_writable(self) -> None:
        """Records that the socket accepts data again."""
        self._unread = 0

    def data_sent(self) -> None:
        """Allows the peer one PING: it may measure the round trip, as grpc-go does after each message."""
        self._has_sent = True

    def pinged(self, *, is_paused: bool) -> None:
        if self._has_sent and not is_paused:
            self._has_sent = False
        else:
            self.count(is_paused=is_paused)

    def reset(self, *, is_paused: bool) -> None:
        self._resets += 1
        self.count(is_paused=is_paused)

    def count(self, *, is_paused: bool) -> None:
        """Counts a frame that carries no message. `is_paused`: whether the write buffer is full."""
        self._idle += 1
        if is_paused:
            self._unread += 1
        if self._idle > MAX_IDLE_FRAMES or self._unread > MAX_IDLE_FRAMES or self._resets > MAX_IDLE_FRAMES:
            raise ProtocolError(ErrorCode.ENHANCE_YOUR_CALM, "too many frames without a message")


class FrameReader:
    """Splits received bytes into frames, which a subclass processes; DATA in parts, as it arrives."""

    def __init__(self, preface: bytes) -> None:
        self.is_ready = False
        """Whether the peer has sent its SETTINGS, which shows that it speaks HTTP/2."""
        self.is_refusing = False
        """Whether the server is shedding calls of this connection."""
        self._open_block = 0
        """The stream whose headers are still incomplete; 0 if there is none."""
        self._buffer = b""
        self._unfinished_ticks = 0
        """Number of ticks for which the current header block or buffered frame has been incomplete."""
        self._missing = 0
        """Missing bytes of a DATA frame whose beginning was already passed to its stream."""
        self._partial_frame = (0, 0)
        """Flags and stream id of the incomplete DATA frame."""
        self._preface = preface
        """The connection preface that the peer has yet to send; empty once received."""
        self._request = b""
        """While a HEADERS frame is processed: all DATA of its stream, if at hand. Emptying consumes it."""

    def _data(self, flags: int, stream_id: int, payload: bytes | memoryview) -> None:
        raise NotImplementedError

    def _control(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        raise NotImplementedError

    def _skip_refused(self, data: bytes, position: int) -> int:
        """Sheds consecutive calls at `position` without full parsing. Returns the position after them."""
        raise NotImplementedError

    def _receive(self, data: bytes) -> None:
        """Processes the frames in received bytes, and keeps an incomplete one. Raises ProtocolError."""
        if self._buffer:
            data = self._buffer + data
            self._buffer = b""
        position = self._skip_preface(data) if self._preface else 0
        if self._missing:
            position = min(self._missing, len(data))
            self._more_data(_payload(data, 0, position))
        while not self._preface and len(data) - position >= HEADER_BYTES:
            if self.is_refusing and (after := self._skip_refused(data, position)) != position:
                position = after
                continue
            upper, lower, kind, flags, stream = parse_header(data, position)
            stream &= MAX_WINDOW
            length = upper * 256 + lower
            is_data = kind == FrameKind.DATA and self.is_ready and not self._open_block
            if length > (MAX_FRAME_BYTES if is_data else MAX_BLOCK_BYTES):
                raise ProtocolError(ErrorCode.FRAME_SIZE_ERROR, f"a frame of {length:,} bytes is too large")
            start = position + HEADER_BYTES
            end = start + length
            if end > len(data):
                if is_data and not flags & Flag.PADDED:
                    self._missing = length
                    self._partial_frame = flags, stream
                    position = len(data)
                    self._more_data(_payload(data, start, position))
                break
            position = end
            if is_data:
                self._data(flags, stream, _payload(data, start, end))
            elif kind == FrameKind.HEADERS:
                position = self._headers_frame(flags, stream, data, start, end)
            else:
                self._control(kind, flags, stream, data[start:end])
        if position < len(data):
            self._buffer = data[position:]
        if self._unfinished_ticks and position and not self._open_block:
            self._unfinished_ticks = 0

    def _headers_frame(self, flags: int, stream: int, data: bytes, start: int, end: int) -> int:
        """Processes a HEADERS frame, with the request behind it at hand. Returns the next position."""
        # gRPC's C core puts a WINDOW_UPDATE between the two.
        update = _small_payload(data, end, FrameKind.WINDOW_UPDATE, 0, stream)
        position = end + HEADER_BYTES + len(update) if update else end
        request = self._request = _small_payload(data, position, FrameKind.DATA, Flag.END_STREAM, stream)
        self._control(FrameKind.HEADERS, flags, stream, data[start:end])
        if self._request or not request:
            self._request = b""
            return end
        if update:
            self._control(FrameKind.WINDOW_UPDATE, 0, stream, update)
        return position + HEADER_BYTES + len(request)

    def _skip_preface(self, data: bytes) -> int:
        """Checks the connection preface. Returns the position after it; 0 while it is incomplete."""
        if not data.startswith(self._preface[: len(data)]):
            raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "invalid HTTP/2 connection preface")
        if len(data) < len(self._preface):
            return 0
        position, self._preface = len(self._preface), b""
        return position

    def _count_unfinished(self) -> int:
        """Counts a tick. Returns for how many ticks the current frame or header block was incomplete."""
        if self._open_block or self._buffer:
            self._unfinished_ticks += 1
        return self._unfinished_ticks

    def _more_data(self, payload: bytes | memoryview) -> None:
        """Passes the received part of a DATA frame to its stream. The rest of the frame follows directly."""
        self._missing -= len(payload)
        flags, stream_id = self._partial_frame
        if payload:
            self._data(0 if self._missing else flags, stream_id, payload)


def _small_payload(data: bytes, position: int, kind: int, flags: int, stream: int) -> bytes:
    """Returns the payload at `position` if that is a whole, small frame with this header; otherwise b""."""
    start = position + HEADER_BYTES
    end: int = _end_of_frame(data, position)
    if end > len(data) or end - start > DEFAULT_FRAME_BYTES:
        return b""
    _, _, its_kind, its_flags, its_stream = parse_header(data, position)
    return data[start:end] if its_kind == kind and its_flags == flags and its_stream == stream else b""


def _payload(data: bytes, start: int, end: int) -> bytes | memoryview:
    """Returns data[start:end], as a view if it is large.

    A view keeps all of `data` alive, so it must cover at least half of it; see COPIES in memory_budget.
    """
    is_large = end - start >= _LARGE_BYTES and 2 * (end - start) >= len(data)
    return memoryview(data)[start:end] if is_large else data[start:end]
