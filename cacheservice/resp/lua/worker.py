"""The child process that runs scripts. It imports nothing of this package, so that it starts quickly.

Standard input and output are pipes to the node. The node sends `marshal` data. It does not trust this
process, which therefore sends RESP arrays. Their first element is one of these:

- The RESP version, before a command. The node sends the reply.
- The script's line and the version as one number, before a queued command (see sandbox.lua). The node sends
  nothing. If it fails, the node runs no more commands, and each later reply is a tuple of the error and line.
- LAST, before a queued command whose reply is the script's result. The node sends nothing.
- USED, before the script's CPU time so far. The node sends the time that is left.
- RETURN or FAIL, before the result and the CPU time. If a queued command has failed, the node sends that
  tuple once more, and gets the FAIL for it. After LAST, the result is the node's reply if that is a string or
  an integer. The node sends any other in a tuple of its own, and gets the RETURN or FAIL for it.
"""

import hashlib
import io
import json
import marshal
import math
import operator
import os
import re
import resource
import signal
import struct
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial, reduce
from typing import Any

from lupa.lua51 import LuaMemoryError, LuaRuntime, lua_type

MAX_LUA_BYTES = 32 << 20
MAX_PROCESS_BYTES = 96 << 20
MAX_DEPTH = 100
"""Maximum nesting of the tables in a reply."""
MAX_ERROR_BYTES = 4096
MAX_MSGPACK_DEPTH = 16
"""Nesting from which cmsgpack encodes tables as nil, as in Redis."""
REPORT_SECONDS = 0.005
"""Interval at which a script that calls commands settles its CPU time with the node."""

_OK = {b"ok": b"OK"}
_OUTCOME = b"%b*3\r\n" + b"$%d\r\n%b\r\n" * 3
_TABLES = {list, dict}
_OP_CALL, _OP_TAILCALL, _OP_TFORLOOP = 28, 29, 33


class Worker:
    def __init__(self) -> None:
        self._input = io.BufferedReader(io.FileIO(0))
        self._began = 0
        self._report_at = 0.0
        self._lua: Any = LuaRuntime(
            encoding=None,
            register_eval=False,
            register_builtins=False,
            unpack_returned_tuples=True,
            attribute_filter=_no_attributes,
            max_memory=MAX_LUA_BYTES,
        )
        libraries: dict[bytes, dict[bytes, Callable[..., Any]]] = {
            b"redis": {b"sha1hex": lambda text: hashlib.sha1(_string(text)).hexdigest().encode()},
            b"cjson": {b"encode": _to_json, b"decode": self._decode_json},
            b"cmsgpack": {
                b"pack": _pack_messages,
                b"unpack": lambda packed: self._unpack_messages(packed, math.inf)[1:],
                b"unpack_one": lambda packed, offset=0: self._unpack_messages(packed, 1, offset),
                b"unpack_limit": self._unpack_messages,
            },
            b"struct": {b"pack": _pack, b"unpack": _unpack, b"size": _size},
            b"bit": {b"tohex": _to_hex} | {name: partial(_bitwise, each) for name, each in _BIT.items()},
        }
        guarded = {
            library: {name: partial(_guarded, function) for name, function in functions.items()}
            for library, functions in libraries.items()
        }
        seed = partial(_guarded, lambda: int.from_bytes(os.urandom(4), signed=True))
        with open(os.path.join(os.path.dirname(__file__), "sandbox.lua"), "rb") as file:
            self._run, self._null = self._lua.execute(
                file.read(), self._to_lua(guarded), self._call, self._statement_lines, seed
            )

    def serve(self) -> None:
        """Runs scripts until the node closes the pipe, or SIGPROF ends the process at the time limit."""
        messages, source, version = _array([b"READY"]), b"", 2
        ended = time.thread_time_ns()
        while True:
            request = self._exchange(messages)
            try:
                if len(request) <= 2:
                    queue, (outcome, text) = b"", self._conclude(source, version, *request)
                else:
                    seconds, source, keys, arguments, version = request
                    self._began, self._report_at = ended, time.perf_counter() + REPORT_SECONDS
                    signal.setitimer(signal.ITIMER_PROF, seconds)
                    queue, outcome, text = self._evaluate(source, keys, arguments, version)
            except MemoryError, LuaMemoryError:
                queue, outcome, text = b"", b"FAIL", b"ERR not enough memory"
            ended = time.thread_time_ns()
            used = b"%d" % (ended - self._began)
            messages = _OUTCOME % (queue, len(outcome), outcome, len(text), text, len(used), used)

    def _report(self) -> None:
        used = b"%d" % (time.thread_time_ns() - self._began)
        signal.setitimer(signal.ITIMER_PROF, self._exchange(_array([b"USED", used])))
        self._report_at = time.perf_counter() + REPORT_SECONDS

    def _exchange(self, messages: bytes) -> Any:
        try:
            while messages:
                messages = messages[os.write(1, messages) :]
            buffered = self._input.peek()
            try:
                reply = marshal.loads(buffered)
            except EOFError:  # `load` makes a call for each field, but needs no copy of a long message.
                return marshal.load(self._input)
            self._input.read1()
            return reply
        except Exception:
            os._exit(1)  # A script could catch an error, and leave half a message to the next script.

    def _evaluate(
        self, source: bytes, keys: list[bytes] | None, arguments: list[bytes], version: int
    ) -> tuple[bytes, bytes, bytes]:
        """Returns the commands that are still queued, RETURN or FAIL, and the result."""
        table = self._lua.table_from
        succeeded, result, line, queue = self._run(
            source, None if keys is None else table(keys), table(arguments)
        )
        if succeeded:
            return queue, b"RETURN", _to_resp(result, version, 0)
        if succeeded is None:
            return b"", b"FAIL", b"ERR Error compiling script (new function): " + result[:MAX_ERROR_BYTES]
        return queue, b"FAIL", _failure(source, result, line)

    def _conclude(
        self, source: bytes, version: int, reply: Any, line: int | None = None
    ) -> tuple[bytes, bytes]:
        """Returns RETURN or FAIL and the result, given the reply to LAST, or an error and its line."""
        if line is not None:
            return b"FAIL", _failure(source, reply, line)
        if type(reply) is dict and b"err" in reply:
            return b"FAIL", _failure(source, reply[b"err"], None)
        return b"RETURN", _to_resp(self._to_lua(reply) if type(reply) in _TABLES else reply, version, 0)

    def _call(self, encoded: bytes, *unencoded: Any) -> Any:
        """Sends messages, of which the last is a command that has a reply.

        Returns the reply, with True for OK; or the error and line of a queued command that has failed.
        """
        if unencoded:
            encoded += _array([each if type(each) is bytes else _shortest(each) for each in unencoded])
        if time.perf_counter() > self._report_at:
            self._report()
        reply = self._exchange(encoded)
        if time.perf_counter() > self._report_at:
            self._report()
        if type(reply) in _TABLES:
            return reply == _OK or self._to_lua(reply)
        return reply

    def _to_lua(self, table: list[Any] | dict[Any, Any]) -> Any:
        is_flat = type(table) is list and _TABLES.isdisjoint(map(type, table))
        return self._lua.table_from(table, recursive=not is_flat)

    def _statement_lines(self, bytecode: bytes) -> Any:
        """Returns the set of the lines in which every call is a statement, and so discards its results."""
        source = io.BytesIO(bytecode)
        source.seek(12)  # The header.
        lines: dict[int, bool] = {}
        for line, instruction in _instructions(source):
            if (opcode := instruction & 0x3F) in (_OP_CALL, _OP_TAILCALL, _OP_TFORLOOP):
                results = (instruction >> 14 & 0x1FF) - 1
                lines[line] = opcode == _OP_CALL and results == 0 and lines.get(line, True)
        return self._lua.table_from(lines)

    def _decode_json(self, text: Any) -> Any:
        def convert(value: Any) -> Any:
            if isinstance(value, str):
                return value.encode("utf-8", "surrogateescape")
            if isinstance(value, list):
                return self._lua.table_from([convert(each) for each in value])
            if isinstance(value, dict):
                return self._lua.table_from({convert(key): convert(each) for key, each in value.items()})
            return self._null if value is None else value

        decoded = _string(text).decode("utf-8", "surrogateescape")
        return convert(json.loads(decoded, parse_int=float, strict=False))

    def _unpack_messages(self, packed: Any, limit: float, offset: int = 0) -> tuple[Any, ...]:
        """Returns the offset after up to `limit` values of MessagePack, or -1 at the end; and the values."""
        data = _string(packed)
        if limit < 0 or not 0 <= offset <= len(data):
            raise ValueError(f"Invalid request to unpack with offset of {offset} and limit of {limit}.")
        source = io.BytesIO(data)
        source.seek(offset)
        values: list[Any] = []
        while source.tell() < len(data) and len(values) < limit:
            values.append(self._from_msgpack(source))
        return (source.tell() if source.tell() < len(data) else -1, *values)

    def _from_msgpack(self, source: io.BytesIO) -> Any:
        [marker] = _take(source, 1)
        if marker in _MSGPACK_CONSTANTS:
            return _MSGPACK_CONSTANTS[marker]
        if marker < 0x80 or marker >= 0xE0:
            return float(marker if marker < 0x80 else marker - 0x100)
        if marker < 0xC0:
            kind = "map" if marker < 0x90 else "array" if marker < 0xA0 else "string"
            number = marker - _MSGPACK_SHORT[kind][0]
        elif marker in _MSGPACK_LONG:
            kind, layout = _MSGPACK_LONG[marker]
            [number] = struct.unpack(layout, _take(source, struct.calcsize(layout)))
        else:
            raise ValueError("Bad data format in input.")
        if kind in ("integer", "float", "string"):
            return _take(source, number) if kind == "string" else float(number)
        table = self._lua.table()
        for index in range(number):
            key = index + 1 if kind == "array" else self._from_msgpack(source)
            if key is None or key != key:  # Lua's own error would not be caught here.
                raise ValueError("table index is nil or NaN")
            table[key] = self._from_msgpack(source)
        return table


def _failure(source: bytes, error: bytes, line: int | None) -> bytes:
    sha = hashlib.sha1(source).hexdigest().encode()
    place = b", on @user_script:%d." % line if line else b""
    return b"%b script: %b%b" % (error[:MAX_ERROR_BYTES], sha, place)


def _instructions(source: io.BytesIO) -> list[tuple[int, int]]:
    """Reads a function as Lua 5.1's ldump.c writes it. Returns all instructions in it, after their lines."""

    def number(layout: str = "I") -> Any:
        return struct.unpack(layout, source.read(struct.calcsize(layout)))[0]

    source.read(number("N") + 12)  # The name, the range of lines, and four counts.
    code = memoryview(source.read(4 * number())).cast("I")
    for _ in range(number()):  # Constants: nil, booleans, numbers and strings.
        kind = number("B")
        source.read(number("N") if kind == 4 else {0: 0, 1: 1, 3: 8}[kind])
    nested = [each for _ in range(number()) for each in _instructions(source)]
    lines = memoryview(source.read(4 * number())).cast("I")
    for scope_bytes in (8, 0):  # The names of locals, and of upvalues.
        for _ in range(number()):
            source.read(number("N") + scope_bytes)
    return [*nested, *zip(lines, code, strict=True)]


def _no_attributes(*_: object) -> str:
    raise AttributeError("scripts have no access to Python")


def _guarded(function: Callable[..., Any], *arguments: Any) -> tuple[Any, ...]:
    """Calls a function for Lua. Returns True and the results, or False and an error text."""
    try:
        result = function(*arguments)
    except TypeError, StopIteration:
        return False, b"wrong number or type of arguments"
    except (ValueError, OverflowError, RecursionError) as error:
        return False, str(error).encode()
    return (True, *result) if isinstance(result, tuple) else (True, result)


def _string(value: Any) -> bytes:
    return value if isinstance(value, bytes) else b"%.14g" % value


def _shortest(number: float) -> bytes:
    return b"%d" % number if abs(number) <= 2**62 and number == int(number) else repr(float(number)).encode()


def _bulk(value: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(value), value)


def _array(parts: list[bytes]) -> bytes:
    return _aggregate(b"*", [_bulk(part) for part in parts])


def _aggregate(marker: bytes, items: list[bytes]) -> bytes:
    return b"".join([b"%b%d\r\n" % (marker, len(items)), *items])


def _to_resp(value: Any, version: int, depth: int) -> bytes:
    """Encodes a script's result by Redis's rules. Metatables are ignored."""
    if isinstance(value, bytes):
        return _bulk(value)
    if isinstance(value, int | float) and value is not False:
        return b":%d\r\n" % (value if abs(value) < 2**63 else -(2**63))
    if lua_type(value) != "table":
        return b"_\r\n" if version == 3 else b"$-1\r\n"
    if depth == MAX_DEPTH:
        return b"-ERR reached lua stack limit\r\n"
    fields = {key: each for key, each in value.items() if type(key) in (bytes, int, float)}
    return _table_to_resp(fields, version, depth)


def _table_to_resp(fields: dict[Any, Any], version: int, depth: int) -> bytes:
    """Encodes a table as the type that one of its fields names, or else as an array up to its first nil."""
    for name, marker in ((b"err", b"-"), (b"ok", b"+")):
        if isinstance(text := fields.get(name), bytes):
            return marker + text.replace(b"\r", b" ").replace(b"\n", b" ") + b"\r\n"
    if type(fields.get(b"double")) in (int, float):
        digits = _shortest(fields[b"double"])
        return b",%b\r\n" % digits if version == 3 else _bulk(digits)
    if isinstance(number := fields.get(b"big_number"), bytes):
        digits = number.replace(b"\r", b" ").replace(b"\n", b" ")
        return b"(%b\r\n" % digits if version == 3 else _bulk(digits)
    if lua_type(fields.get(b"verbatim_string")) == "table":
        parts = dict(fields[b"verbatim_string"].items())
        if isinstance(kind := parts.get(b"format"), bytes) and isinstance(
            text := parts.get(b"string"), bytes
        ):
            return b"=" + _bulk(b"%-3b:%b" % (kind[:3], text))[1:] if version == 3 else _bulk(text)
    nested = partial(_to_resp, version=version, depth=depth + 1)
    if lua_type(fields.get(b"map")) == "table":
        pairs = list(fields[b"map"].items())
        if version == 3:
            return _aggregate(b"%", [nested(key) + nested(each) for key, each in pairs])
        return _aggregate(b"*", [nested(each) for pair in pairs for each in pair])
    if lua_type(fields.get(b"set")) == "table":
        return _aggregate(b"~" if version == 3 else b"*", list(map(nested, fields[b"set"])))
    items: list[bytes] = []
    while len(items) + 1 in fields:
        items.append(nested(fields[len(items) + 1]))
    return _aggregate(b"*", items)


def _to_json(value: Any) -> bytes:
    """Encodes a value as Lua CJSON does with its default settings."""
    if isinstance(value, bytes):
        return json.dumps(value.decode("latin-1"), ensure_ascii=False).replace("/", "\\/").encode("latin-1")
    if isinstance(value, bool):
        return b"true" if value else b"false"
    if isinstance(value, int | float):
        if not math.isfinite(value):
            raise ValueError("Cannot serialise number: must not be NaN or Inf")
        return _string(value)
    if lua_type(value) == "function":
        raise ValueError("Cannot serialise function: type not supported")
    if lua_type(value) != "table":
        return b"null"
    if not all(type(key) in (bytes, int, float) for key in value):
        raise ValueError("Cannot serialise table: table key must be a number or string")
    fields = dict(value.items())
    if not fields or not all(isinstance(key, int) and key > 0 for key in fields):
        return b"{%b}" % b",".join(_to_json(_string(key)) + b":" + _to_json(fields[key]) for key in fields)
    if max(fields) > max(10, 2 * len(fields)):
        raise ValueError("Cannot serialise table: excessively sparse array")
    return b"[%b]" % b",".join(_to_json(fields.get(index + 1)) for index in range(max(fields)))


_MSGPACK_CONSTANTS = {0xC0: None, 0xC2: False, 0xC3: True}
_MSGPACK_SHORT = {"integer": (0, 128), "map": (0x80, 16), "array": (0x90, 16), "string": (0xA0, 32)}
"""The first marker and the number of markers that contain a value or length themselves."""
_MSGPACK_LONG = {
    first + index: (kind, ">" + letter)
    for kind, first, letters in (
        ("float", 0xCA, "fd"),
        ("integer", 0xCC, "BHIQbhiq"),
        ("string", 0xD9, "BHI"),
        ("array", 0xDC, "HI"),
        ("map", 0xDE, "HI"),
    )
    for index, letter in enumerate(letters)
}
"""The markers that are followed by a value or length, the shortest of each kind first."""


def _take(source: io.BytesIO, size: int) -> bytes:
    data = source.read(size)
    if len(data) < size:
        raise ValueError("Missing bytes in input.")
    return data


def _pack_messages(*values: Any) -> bytes:
    if not values:
        raise ValueError("MessagePack pack needs input.")
    return b"".join(_to_msgpack(value, 0) for value in values)


def _to_msgpack(value: Any, depth: int) -> bytes:
    """Encodes a value as lua-cmsgpack does. Functions and the like become nil."""
    if isinstance(value, bool):
        return b"\xc3" if value else b"\xc2"
    if isinstance(value, bytes):
        return _msgpack_head("string", len(value)) + value
    if isinstance(value, int | float):
        if -(2**63) <= value < 2**63 and value == int(value):
            return struct.pack("b", int(value)) if -32 <= value < 0 else _msgpack_head("integer", int(value))
        return _msgpack_head("float", float(value))
    if lua_type(value) != "table" or depth == MAX_MSGPACK_DEPTH:
        return b"\xc0"
    pairs = list(value.items())
    if all(type(key) is int and 0 < key <= len(pairs) for key, _ in pairs):
        kind, items = "array", [each for _, each in sorted(pairs, key=operator.itemgetter(0))]
    else:
        kind, items = "map", [each for pair in pairs for each in pair]
    return _msgpack_head(kind, len(pairs)) + b"".join(_to_msgpack(each, depth + 1) for each in items)


def _msgpack_head(kind: str, number: Any) -> bytes:
    """Returns the shortest exact encoding of a number, or of the length of a string, array or map."""
    first, count = _MSGPACK_SHORT.get(kind, (0, 0))
    if 0 <= number < count:
        return bytes([first + number])
    for marker, (each, layout) in _MSGPACK_LONG.items():
        if each == kind:
            with suppress(struct.error, OverflowError):
                packed = struct.pack(layout, number)
                if layout == ">d" or struct.unpack(layout, packed)[0] == number:
                    return bytes([marker]) + packed
    raise ValueError(f"{kind} is too large for MessagePack")


_SIZES = {"b": 1, "B": 1, "h": 2, "H": 2, "i": 4, "I": 4, "l": 8, "L": 8, "T": 8}
_SIZES |= {"f": 4, "d": 8, "c": 1, "s": 0, "x": 1}


def _fields(layout: Any) -> Iterator[tuple[str, int, int]]:
    """Parses a format of Ierusalimschy's `struct` library.

    Yields each field's letter, its size in bytes, and its byte order: 1 for big-endian, otherwise -1.
    """
    order = -1
    for option in re.findall(r"[iIc]\d+|\S", _string(layout).decode("latin-1")):
        if option in "<>":
            order = 1 if option == ">" else -1
        elif option[0] in _SIZES:
            yield option[0], int(option[1:] or _SIZES[option]), order
        else:
            raise ValueError(f"invalid format option '{option}'")


def _size(layout: Any) -> float:
    return float(sum(size for _, size, _ in _fields(layout)))


def _pack(layout: Any, *arguments: Any) -> bytes:
    values = iter(arguments)
    packed = b""
    for letter, size, order in _fields(layout):
        if letter == "x":
            packed += b"\0"
        elif letter in "cs":
            text = _string(next(values))
            if len(text) < size:
                raise ValueError("string too short")
            packed += text + b"\0" if letter == "s" else text[: size or None]
        elif letter in "fd":
            packed += struct.pack(">" + letter, float(next(values)))[::order]
        else:
            packed += (int(float(next(values))) % 256**size).to_bytes(size)[::order]
    return packed


def _unpack(layout: Any, packed: Any, position: int = 1) -> tuple[Any, ...]:
    data, start = _string(packed), position - 1
    values: list[Any] = []
    for letter, size, order in _fields(layout):
        if letter == "s":
            size = data.index(0, start) + 1 - start
        elif letter == "c" and not size:
            if not values:
                raise ValueError("format 'c0' needs a previous size")
            size = int(values.pop())
        if not 0 <= start <= start + size <= len(data):
            raise ValueError("data string too short")
        field = data[start : start + size]
        start += size
        if letter in "cs":
            values.append(field[:-1] if letter == "s" else field)
        elif letter in "fd":
            values += struct.unpack(">" + letter, field[::order])
        elif letter != "x":
            values.append(float(int.from_bytes(field[::order], signed=letter.islower())))
    return (*values, start + 1)


def _unsigned(number: Any) -> int:
    return round(float(number)) % 2**32


def _signed(number: int) -> int:
    return (number + 2**31) % 2**32 - 2**31


def _bitwise(operation: Callable[..., int], *numbers: Any) -> int:
    return _signed(operation(*map(_unsigned, numbers)))


def _to_hex(number: Any, digits: int = 8) -> bytes:
    return ((b"%08X" if digits < 0 else b"%08x") % _unsigned(number))[max(0, 8 - abs(digits)) :]


_BIT: dict[bytes, Callable[..., int]] = {
    b"tobit": operator.pos,
    b"bnot": operator.invert,
    b"band": lambda *numbers: reduce(operator.and_, numbers),
    b"bor": lambda *numbers: reduce(operator.or_, numbers),
    b"bxor": lambda *numbers: reduce(operator.xor, numbers),
    b"lshift": lambda number, bits: number << bits % 32,
    b"rshift": lambda number, bits: number >> bits % 32,
    b"arshift": lambda number, bits: _signed(number) >> bits % 32,
    b"rol": lambda number, bits: number << bits % 32 | number >> -bits % 32,
    b"ror": lambda number, bits: number >> bits % 32 | number << -bits % 32,
    b"bswap": lambda number: int.from_bytes(number.to_bytes(4), "little"),
}


def main() -> None:
    worker = Worker()
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    signal.signal(
        signal.SIGTERM, signal.SIG_IGN
    )  # systemd signals all processes, while the node still serves.
    for limit in (resource.RLIMIT_CORE, resource.RLIMIT_FSIZE, resource.RLIMIT_NOFILE, resource.RLIMIT_NPROC):
        resource.setrlimit(limit, (0, 0))
    if sys.platform == "linux":
        resource.setrlimit(resource.RLIMIT_DATA, (MAX_PROCESS_BYTES, MAX_PROCESS_BYTES))
    worker.serve()


if __name__ == "__main__":
    main()
