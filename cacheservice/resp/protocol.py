"""RESP2 and RESP3: a bounded parser of requests, and the types and encoding of replies.

A command returns one `Reply` for both versions, and `encode` gives it the shape of the connection's version.
The specification is at https://redis.io/docs/latest/develop/reference/protocol-spec/.
"""

import math
import re
from collections.abc import Callable, Collection, Sequence
from decimal import Decimal
from io import BytesIO
from typing import Final, TypeAlias

from librt.strings import BytesWriter
from mypy_extensions import i64

from cacheservice.limits import MAX_BATCH, MAX_COMBINED

Reply: TypeAlias = object
"""bytes or str (a bulk string), int, bool, float, None, a list of replies, or one of the classes below."""

MAX_LINE_BYTES: Final = 64 * 1024
"""Maximum size of an inline command, as in Redis."""
ARGUMENT_OVERHEAD: Final = 48
"""Bytes of memory that an argument takes beside its content."""
ARGUMENTS_PER_STEP: Final = 2_048
"""Number of arguments after which a `Parser` may pause."""
LARGE_ARGUMENT_BYTES: Final = 64 * 1024
"""An argument that still lacks this many bytes gets a buffer of its own, and is copied only once."""
MAX_EMPTY_COMMANDS: Final = 1_000
"""Maximum number of blank lines and empty arrays in a row. They are skipped without a pause."""
SLICE_KEYS: Final = MAX_COMBINED
"""Maximum number of keys in one slice of a long command."""
_MAX_LENGTH_IN_REDIS: Final = 512 * 1024 * 1024
_MAX_DIGITS: Final = 10
_MAX_COUNT: Final = 2**31 - 1
_MAX_WHOLE: Final = 2.0**62


class Status:
    """A simple string, such as OK."""

    def __init__(self, text: str) -> None:
        self.text = text
        self.encoded = b"+" + _line(text)


class Error(Exception):
    """An error reply, to return or to raise. Its text starts with a code: "ERR syntax error"."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text


class TooLarge(Error):
    """A command or transaction exceeds a limit on its size."""


class ProtocolError(Exception):
    """The input is not RESP, or exceeds a bound. The connection cannot continue."""


class Map:
    """Alternating keys and values: a map in RESP3, and a flat array in RESP2."""

    def __init__(self, items: Sequence[Reply]) -> None:
        self.items = items


class Pairs:
    """Alternating members and scores: an array of two-element arrays in RESP3, and a flat array in RESP2."""

    def __init__(self, items: Sequence[Reply]) -> None:
        self.items = items


class Set:
    """A set in RESP3, and an array in RESP2."""

    def __init__(self, items: Sequence[Reply]) -> None:
        self.items = items


class Push:
    """An out-of-band message in RESP3, and an array in RESP2."""

    def __init__(self, items: Sequence[Reply]) -> None:
        self.items = items


class Verbatim:
    """Text for people: a verbatim string in RESP3, and a bulk string in RESP2."""

    def __init__(self, text: str) -> None:
        self.text = text


class Encoded:
    """Any number of replies that are already encoded in the connection's version."""

    def __init__(self, data: bytes) -> None:
        self.data = data


class NullArray:
    """The type of NULL_ARRAY, which RESP2 distinguishes from a missing string."""


def _line(text: str) -> bytes:
    return text.replace("\r", " ").replace("\n", " ").encode("utf-8", "surrogateescape") + b"\r\n"


OK: Final = Status("OK")
NULL_ARRAY: Final = NullArray()
_SHORT_BYTES: Final = 1024
_BULK_HEADERS: Final = [b"$%d\r\n" % size for size in range(_SHORT_BYTES)]
_SMALL_INTEGERS: Final = [b":%d\r\n" % number for number in range(1024)]
_PART_BYTES: Final = 16 * 1024
"""Size up to which the short items of an aggregate are written to one buffer."""


def _bulk_header(size: int) -> bytes:
    return _BULK_HEADERS[size] if size < _SHORT_BYTES else b"$%d\r\n" % size


def encode(reply: Reply, version: int) -> bytes:
    """Encodes a reply in RESP `version` 2 or 3."""
    if isinstance(reply, bytes):
        return b"%b%b\r\n" % (_bulk_header(len(reply)), reply)
    if isinstance(reply, Status):
        return reply.encoded
    if isinstance(reply, Encoded):
        return reply.data
    if reply is None:
        return b"_\r\n" if version == 3 else b"$-1\r\n"
    if isinstance(reply, bool) and version == 3:
        return b"#t\r\n" if reply else b"#f\r\n"
    if isinstance(reply, int):
        return _SMALL_INTEGERS[reply] if 0 <= reply < len(_SMALL_INTEGERS) else b":%d\r\n" % reply
    if isinstance(reply, list):
        return _aggregate(b"*", len(reply), reply, version)
    if isinstance(reply, Error):
        return b"-" + _line(reply.text)
    if isinstance(reply, str):
        return encode(reply.encode(), version)
    return _encode_resp3(reply) if version == 3 else _encode_resp2(reply)


def _encode_resp2(reply: Reply) -> bytes:
    if isinstance(reply, float):
        return encode(format_double(reply), 2)
    if isinstance(reply, (Map, Pairs, Set, Push)):
        return _aggregate(b"*", len(reply.items), reply.items, 2)
    if isinstance(reply, Verbatim):
        return encode(reply.text, 2)
    if isinstance(reply, NullArray):
        return b"*-1\r\n"
    raise TypeError(f"{type(reply).__name__} is not a reply")


def _encode_resp3(reply: Reply) -> bytes:
    if isinstance(reply, float):
        return b"," + format_double(reply) + b"\r\n"
    if isinstance(reply, Map):
        return _aggregate(b"%", len(reply.items) // 2, reply.items, 3)
    if isinstance(reply, Pairs):
        items = reply.items
        return encode([[items[at], items[at + 1]] for at in range(0, len(items), 2)], 3)
    if isinstance(reply, Set):
        return _aggregate(b"~", len(reply.items), reply.items, 3)
    if isinstance(reply, Push):
        return _aggregate(b">", len(reply.items), reply.items, 3)
    if isinstance(reply, Verbatim):
        return b"=" + encode("txt:" + reply.text, 3)[1:]
    if isinstance(reply, NullArray):
        return b"_\r\n"
    raise TypeError(f"{type(reply).__name__} is not a reply")


def _aggregate(marker: bytes, count: int, items: Sequence[Reply], version: int) -> bytes:
    parts: list[bytes] = []
    out = BytesWriter()
    out.write(b"%b%d\r\n" % (marker, count))
    for item in items:
        if isinstance(item, float) and version == 2:
            item = format_double(item)
        is_bulk = isinstance(item, bytes)
        data = item if isinstance(item, bytes) else encode(item, version)
        if is_bulk:
            out.write(_bulk_header(len(data)))
        if len(data) < _SHORT_BYTES and len(out) < _PART_BYTES:
            out.write(data)
        else:  # Saves copies of each large value.
            parts.append(out.getvalue())
            parts.append(data)
            out.truncate(0)
        if is_bulk:
            out.write(b"\r\n")
    parts.append(out.getvalue())
    return b"".join(parts)


def format_double(number: float) -> bytes:
    """Formats a score as Redis does: the shortest digits that round-trip, with an exponent if far from 1."""
    if abs(number) <= _MAX_WHOLE and float(whole := math.floor(number)) == number:
        return b"%d" % whole
    text = repr(number)
    if math.isinf(number) or math.isnan(number) or ("e" not in text and len(text) - text.find(".") <= 7):
        return text.encode()
    decimal = Decimal(text).normalize()
    last_digit = int(decimal.as_tuple().exponent)
    is_plain = -7 < last_digit < 8 or (last_digit < 0 and abs(decimal.adjusted()) < 4)
    return format(decimal, "f" if is_plain else "e").encode()


class Parser:
    """Splits a stream into commands, in linear time however it is fragmented.

    A command may take `max_bytes`, counting ARGUMENT_OVERHEAD for each argument. A greater length is refused
    as soon as it is announced, and memory is spent only on bytes that have arrived.

    With `on_pause`, the parser stops within a command after ARGUMENTS_PER_STEP arguments, sets `is_paused`,
    and calls that function. It continues once the owner has cleared `is_paused`.

    A command with one of the lower-case names in `sliced` may have any length. Beyond MAX_BATCH arguments it
    is returned in *slices*, each of which is the name and the next arguments.

    With `find_values`, a command that exceeds `max_bytes` only by its values is read to its end, and returned
    *abridged*: with empty values, whose bytes are dropped as they arrive.
    """

    def __init__(
        self, max_bytes: int, on_pause: Callable[[], None] | None = None, sliced: Collection[bytes] = ()
    ) -> None:
        self.find_values: Callable[[list[bytes]], slice] | None = None
        """Returns the positions of a command's values, given its name and at least one argument."""
        self.is_abridged = False
        """Whether `next_command` has last returned an abridged command, which must not be executed."""
        self._values: Collection[int] = ()
        self.is_paused = False
        self.is_slice = False
        """Whether `next_command` has last returned a slice."""
        self._sliced = sliced
        self._max_count = _MAX_COUNT if sliced else 0
        self._on_pause = on_pause
        self.max_bytes = max_bytes
        self.command_bytes = 0
        """Memory of the command that `next_command` has last returned, or of the arguments read so far."""
        self._data = b""
        self._at = 0
        self._later = bytearray()
        """Input after `_data`. The two are joined only once the parser can make progress."""
        self._later_bytes = 0
        self._large: BytesIO | None = None
        """The large argument that is being received. In `_data`, an empty one stands in for it."""
        self._large_bytes = 0
        self._large_missing = 0
        self._needed = 0
        """Bytes that `_later` needs for progress."""
        self._needs_newline = False
        self._arguments: list[bytes] = []
        self._empty_commands = 0
        self._missing = 0
        """Number of arguments that the current command still lacks."""

    def held_bytes(self) -> int:
        """Returns the memory of the input that has not been returned as a command."""
        unparsed = len(self._data) + self._later_bytes + self._large_bytes
        return unparsed + (self.command_bytes if self._missing else 0)

    def has_more_slices(self) -> bool:
        """Whether the slice that `next_command` has just returned is not the last."""
        return self._missing > 0

    def feed(self, data: bytes) -> None:
        if not self._data and not self._later_bytes:
            self._data, self._needed = data, 0
            return
        if self._large_missing:
            data = self._fill_large(data)
        self._later.extend(data)
        self._later_bytes += len(data)
        if self._needs_newline and b"\n" in data:
            self._needed = 0

    def next_command(self) -> list[bytes] | None:
        """Returns a command's name and arguments, or None if it needs more input or is paused.

        Raises ProtocolError, and does so again if it is called again.
        """
        while self._later_bytes >= self._needed and not self.is_paused:
            if self._empty_commands > MAX_EMPTY_COMMANDS:
                raise ProtocolError("too many empty commands")
            if self._needed or self._needs_newline or not self._data:
                if not self._later_bytes:
                    break
                self._data += bytes(self._later)
                self._later.clear()
                self._later_bytes = self._needed = 0
                self._needs_newline = False
            command = self._array() if self._missing or self._data[self._at] == ord("*") else self._inline()
            if self._at == len(self._data):
                self._data, self._at = b"", 0
            if command:
                self._empty_commands = 0
                return command
            if not (self._needed or self._needs_newline or self.is_paused):
                self._empty_commands += 1
        return None

    def _wait(self, start: int, needed: int) -> None:
        """Goes back to `start`, and continues there after `needed` more bytes."""
        self._data, self._at, self._needed = self._data[start:], 0, needed

    def _begin_large(self, size: int) -> None:
        """Moves what has arrived of an argument to `_large`, and waits for the rest and its CRLF."""
        self._large, self._large_missing = BytesIO(), size
        self._fill_large(self._data[self._at :])
        self._later = bytearray(self._fill_large(bytes(self._later)))
        self._later_bytes = len(self._later)
        self._data, self._at, self._needed = b"$0\r\n", 0, 2

    def _fill_large(self, data: bytes) -> bytes:
        """Appends data to the large argument, and returns what follows that."""
        assert self._large is not None
        size = min(len(data), self._large_missing)
        if not self._is_dropping():
            self._large_bytes += self._large.write(data[:size])
        self._large_missing -= size
        return data[size:]

    def _array(self) -> list[bytes] | None:
        data = self._data
        if not self._missing:
            if self._at + 1 < len(data) and data[self._at + 1] == ord("-"):
                self._length(2, 10**_MAX_DIGITS, "invalid multibulk length")  # Redis ignores a null array.
                return None
            limit = self._max_count or self.max_bytes // ARGUMENT_OVERHEAD
            count = self._length(1, limit, "invalid multibulk length")
            if count <= 0:
                return None
            self._missing, self.command_bytes, self.is_abridged = count, 0, False
            self.is_slice = count > MAX_BATCH + 1  # Until the name is known.
        arguments = self._arguments
        if self.is_slice and len(arguments) == 1:
            self.command_bytes = len(arguments[0]) + ARGUMENT_OVERHEAD
        pause_at = self._missing - ARGUMENTS_PER_STEP
        while self._missing:
            if self._missing == pause_at and self._on_pause is not None:
                self.is_paused = True
                self._on_pause()
                return None
            start = self._at
            if start < len(data) and data[start] != ord("$"):
                raise ProtocolError(f"expected '$', got '{chr(data[start])}'")
            size = self._length(1, max(self.max_bytes, _MAX_LENGTH_IN_REDIS), "invalid bulk length")
            if size < 0:
                return None
            if self.command_bytes + size + ARGUMENT_OVERHEAD > self.max_bytes and not self._abridge(size):
                self._at = start
                raise ProtocolError("invalid bulk length: the command is too large")
            end = self._at + size
            if end + 2 > len(data):
                if end - len(data) >= LARGE_ARGUMENT_BYTES:
                    self._begin_large(size)
                else:
                    self._wait(start, end + 2 - len(data))
                return None
            if data[end] != ord("\r") or data[end + 1] != ord("\n"):
                self._at = start
                raise ProtocolError("invalid CRLF in request")
            if self._is_dropping():
                arguments.append(b"")
                size, self._large = 0, None
            elif self._large is None:
                arguments.append(data[self._at : end])
            else:
                arguments.append(self._large.getvalue())  # This does not copy.
                size, self._large, self._large_bytes = self._large_bytes, None, 0
            self.command_bytes += size + ARGUMENT_OVERHEAD
            self._at = end + 2
            self._missing -= 1
            if self.is_slice and self._ends_slice():
                self._arguments = arguments[:1]
                return arguments
        self._arguments = []
        return arguments

    def _abridge(self, size: int) -> bool:
        """Drops the command's values, if it may. Returns whether there is then room for the next argument."""
        arguments = self._arguments
        if self.find_values is not None and len(arguments) > 1 and not (self.is_abridged or self.is_slice):
            positions = self.find_values(arguments)
            values = arguments[positions]
            arguments[positions] = [b""] * len(values)
            self.command_bytes -= sum(map(len, values))
            self.is_abridged, self._values = True, range(len(arguments) + self._missing)[positions]
        return self.command_bytes + (0 if self._is_dropping() else size) + ARGUMENT_OVERHEAD <= self.max_bytes

    def _is_dropping(self) -> bool:
        """Whether the next argument is a value of an abridged command."""
        return self.is_abridged and len(self._arguments) in self._values

    def _ends_slice(self) -> bool:
        count = len(self._arguments) - 1
        if not count:
            self.is_slice = self._arguments[0].lower() in self._sliced
            return False
        return self._missing > 0 and (count == SLICE_KEYS or self.command_bytes > self.max_bytes // 2)

    def _length(self, marker_bytes: int, limit: int, problem: str) -> int:
        """Consumes a line with a number up to `limit`. Returns -1, and waits, if the line is incomplete."""
        data = self._data
        first: i64 = self._at + marker_bytes
        at: i64 = first
        number: i64 = 0
        while at + 1 < len(data):
            byte: i64 = data[at]
            if byte == ord("\r") and data[at + 1] == ord("\n") and at > first:
                if number > limit:
                    if number <= _MAX_LENGTH_IN_REDIS:
                        raise ProtocolError(f"{problem}: the command is too large")
                    raise ProtocolError(problem)
                self._at = at + 2
                return number
            number = number * 10 + byte - ord("0")
            at += 1
            if byte < ord("0") or byte > ord("9") or at - first > _MAX_DIGITS:
                raise ProtocolError(problem)
        self._wait(self._at, 1)
        return -1

    def _inline(self) -> list[bytes] | None:
        data, start = self._data, self._at
        limit = min(MAX_LINE_BYTES, self.max_bytes)
        end = data.find(b"\n", start, start + limit)
        if end < 0:
            if len(data) - start >= limit:
                raise ProtocolError("too big inline request")
            self._wait(start, 0 if b"\n" in self._later else start + limit - len(data))
            self._needs_newline = True
            return None
        words = _words(data[start:end].strip())
        self._at, self.is_slice, self.is_abridged = end + 1, False, False
        self.command_bytes = end - start + len(words) * ARGUMENT_OVERHEAD
        return words


_WORD: Final = re.compile(rb"""([^\s"']*+)(?:"((?:\\.|[^"\\])*+)"|'((?:\\'|[^'])*+)')?(?:\s+|\Z)""")
_ESCAPE: Final = re.compile(rb"\\(x[0-9a-fA-F]{2}|.)")
_ESCAPED: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


def _words(line: bytes) -> list[bytes]:
    """Splits an inline command, with the quoting rules of redis-cli."""
    if b'"' not in line and b"'" not in line:
        return line.split()
    words: list[bytes] = []
    at = 0
    while at < len(line):
        word = _WORD.match(line, at)
        if word is None:
            raise ProtocolError("unbalanced quotes in request")
        bare, double_quoted, single_quoted = word.groups(b"")
        words.append(bare + _ESCAPE.sub(_unescape, double_quoted) + single_quoted.replace(b"\\'", b"'"))
        at = word.end()
    return words


def _unescape(escape: re.Match[bytes]) -> bytes:
    code = escape[1]
    return bytes([int(code[1:], 16)]) if len(code) == 3 else _ESCAPED.get(code, code)
