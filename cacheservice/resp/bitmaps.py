"""Commands for the bits of a plain value. Bit 0 is the most significant one of the first byte."""

from typing import Final

from cacheservice.resp.database import Database
from cacheservice.resp.keys import ONE_TAG
from cacheservice.resp.members import is_first
from cacheservice.resp.protocol import Error, Reply
from cacheservice.resp.table import FIRST, SYNTAX, command, integer, unsupported

STEP_BYTES: Final = 256 * 1024
"""Amount of a value after which a command checks its CPU time."""
_FIELDS_PER_STEP: Final = 1_000
_MAX_OFFSET: Final = 2**32 - 1
"""The last bit of Redis's largest string. Writes are also bounded by max_value_bytes."""
_COPIES: Final = "Each write copies and replicates the whole value, of at most `max_value_bytes`."
_BAD_OFFSET: Final = "ERR bit offset is not an integer or out of range"
_BAD_BIT: Final = "ERR bit is not an integer or out of range"
_BAD_TYPE: Final = (
    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."
)
_OPERANDS: Final = {b"overflow": 1, b"get": 2, b"set": 3, b"incrby": 3}


class _Bits:
    """A value within its packed entry, so that reading a few bits does not copy it."""

    def __init__(self, db: Database, name: bytes) -> None:
        item = db.keyspace.item(db.sought(name))
        self.exists: bool = item.kind == "value"
        if not self.exists:
            db.get(name)  # Raises WrongKind for a collection.
        self._data: bytes = item.data if self.exists else b""
        self._start: int = item.start if self.exists else 0
        self.size = len(self._data) - self._start

    def part(self, start: int, stop: int) -> bytes:
        """Returns bytes of the value, as far as it has them; 0 <= start <= stop."""
        return self._data[self._start + min(start, self.size) : self._start + min(stop, self.size)]

    def number(self, offset: int, width: int) -> int:
        """Returns `width` bits as an unsigned number. Those beyond the end are 0."""
        return _number_in(self.part(offset // 8, _size_for(offset + width)), offset % 8, width)


def _size_for(bits: int) -> int:
    return (bits + 7) // 8


def _number_in(data: bytes, offset: int, width: int) -> int:
    size = _size_for(offset + width)
    return (int.from_bytes(data.ljust(size, b"\0"), "big") >> (-(offset + width) % 8)) & ((1 << width) - 1)


def _offset(arg: bytes, width: int = 0) -> int:
    """Parses a number of bits or, with a `width`, also "#" and a number of fields."""
    is_index = width > 0 and arg.startswith(b"#")
    offset = integer(arg[1:], _BAD_OFFSET) * width if is_index else integer(arg, _BAD_OFFSET)
    if not 0 <= offset <= _MAX_OFFSET:
        raise Error(_BAD_OFFSET)
    return offset


@command("getbit", 3, reads=FIRST)
def getbit(db: Database, args: list[bytes]) -> Reply:
    offset = _offset(args[2])
    return _Bits(db, args[1]).number(offset, 1)


@command("setbit", 4, reads=FIRST, writes=FIRST, differences=_COPIES)
def setbit(db: Database, args: list[bytes]) -> Reply:
    offset = _offset(args[2])
    if args[3] not in (b"0", b"1"):
        raise Error(_BAD_BIT)
    return _write_fields(db, args[1], [_Field(b"set", False, 1, offset, int(args[3]), b"wrap")])[0]


class _Range:
    """The arguments `[start [end [BYTE | BIT]]]`. Both ends count, and negative ones count from the end."""

    def __init__(self, args: list[bytes]) -> None:
        if len(args) > 3:
            raise Error(SYNTAX)
        self.first = integer(args[0]) if args else 0
        self._unit = 1 if len(args) == 3 and is_first(args[2], b"bit", b"byte") else 8
        self.has_end = len(args) > 1
        self.last = integer(args[1]) if self.has_end else -1

    def steps(self, size: int) -> list[tuple[int, int]]:
        """Returns the offsets and widths of the parts of the range, in a value of `size` bytes."""
        length, step = size * 8 // self._unit, STEP_BYTES * 8
        first, last = [max(0, at + length) if at < 0 else at for at in (self.first, self.last)]
        stop = min(last + 1, length) * self._unit
        return [(at, min(step, stop - at)) for at in range(min(first * self._unit, stop), stop, step)]


@command("bitcount", -2, reads=FIRST)
def bitcount(db: Database, args: list[bytes]) -> Reply:
    wanted = _Range(args[2:])
    bits, count = _Bits(db, args[1]), 0
    if wanted.has_end and wanted.last < wanted.first < 0:
        return 0
    for offset, width in wanted.steps(bits.size):
        db.check_time()
        count += bits.number(offset, width).bit_count()
    return count


@command("bitpos", -3, reads=FIRST)
def bitpos(db: Database, args: list[bytes]) -> Reply:
    bit = integer(args[2])
    if bit not in (0, 1):
        raise Error("ERR The bit argument must be 1 or 0.")
    wanted = _Range(args[3:])
    bits = _Bits(db, args[1])
    if not bits.exists:
        return -1 if bit else 0
    steps = wanted.steps(bits.size)
    for offset, width in steps:
        db.check_time()
        number = bits.number(offset, width)
        matches = number if bit else number ^ ((1 << width) - 1)
        if matches:
            return offset + width - matches.bit_length()
    return -1 if bit or wanted.has_end or not steps else bits.size * 8


@command(
    "bitop",
    -4,
    reads=slice(3, None),
    writes=slice(2, 3),
    differences=f"{ONE_TAG} Only `AND`, `OR`, `XOR` and `NOT`.",
)
def bitop(db: Database, args: list[bytes]) -> Reply:
    operation = args[1].lower()
    if operation in (b"diff", b"diff1", b"andor", b"one"):
        raise unsupported(operation)
    if operation not in (b"and", b"or", b"xor", b"not"):
        raise Error(SYNTAX)
    if operation == b"not" and len(args) != 4:
        raise Error("ERR BITOP NOT must be called with a single source key.")
    size = max([_Bits(db, name).size for name in args[3:]])
    starts = list(range(0, size, STEP_BYTES))
    # In little-endian numbers, a shorter value is padded with zeros at its end.
    results = [-1 if operation in (b"and", b"not") else 0] * len(starts)
    for name in args[3:]:
        source = _Bits(db, name)
        for at, start in enumerate(starts):
            db.check_time()
            number = int.from_bytes(source.part(start, start + STEP_BYTES), "little")
            if operation == b"and":
                results[at] &= number
            elif operation == b"or":
                results[at] |= number
            else:
                results[at] ^= number
    parts: list[bytes] = []
    for at, start in enumerate(starts):
        db.check_time()
        length = min(STEP_BYTES, size - start)
        parts.append((results[at] & ((1 << 8 * length) - 1)).to_bytes(length, "little"))
    if size:
        db.set(args[2], b"".join(parts))
    else:
        db.delete(args[2])
    return size


class _Field:
    """One GET, SET or INCRBY of BITFIELD."""

    def __init__(
        self, action: bytes, is_signed: bool, width: int, offset: int, operand: int, overflow: bytes
    ) -> None:
        self.action = action
        self.width = width
        self.offset = offset
        self._lowest: int = -(1 << (width - 1)) if is_signed else 0
        # Redis takes a negative value for an unsigned field as a very large one.
        self._operand: int = operand % (1 << 64) if action == b"set" and not is_signed else operand
        self._overflow = overflow

    def wrapped(self, number: int) -> int:
        """Returns the value of the field that has the lowest bits of `number`."""
        return (number - self._lowest) % (1 << self.width) + self._lowest

    def after(self, old: int) -> int | None:
        """Returns the field's new value; None if it overflows with OVERFLOW FAIL."""
        exact = self._operand if self.action == b"set" else old + self._operand
        if self._overflow == b"wrap" or self.wrapped(exact) == exact:
            return self.wrapped(exact)
        if self._overflow == b"fail":
            return None
        return self._lowest if exact < self._lowest else self._lowest + (1 << self.width) - 1


@command("bitfield", -2, reads=FIRST, writes=FIRST, differences=_COPIES)
@command("bitfield_ro", -2, reads=FIRST)
def bitfield(db: Database, args: list[bytes]) -> Reply:
    fields = _fields(db, args)
    if all(field.action == b"get" for field in fields):
        bits = _Bits(db, args[1])
        return [field.wrapped(bits.number(field.offset, field.width)) for field in fields]
    if args[0] == b"bitfield_ro":
        raise Error("ERR BITFIELD_RO only supports the GET subcommand")
    if any(field.action == b"incrby" for field in fields):
        db.check_counter(args[1])
    return _write_fields(db, args[1], fields)


def _fields(db: Database, args: list[bytes]) -> list[_Field]:
    fields: list[_Field] = []
    at, overflow = 2, b"wrap"
    while at < len(args):
        action = args[at].lower()
        if action not in _OPERANDS or at + _OPERANDS[action] >= len(args):
            raise Error(SYNTAX)
        if action == b"overflow":
            overflow = args[at + 1].lower()
            if overflow not in (b"wrap", b"sat", b"fail"):
                raise Error("ERR Invalid OVERFLOW type specified")
        else:
            is_signed, width = args[at + 1].startswith(b"i"), integer(args[at + 1][1:], _BAD_TYPE)
            if not (is_signed or args[at + 1].startswith(b"u")) or not 0 < width <= (64 if is_signed else 63):
                raise Error(_BAD_TYPE)
            offset = _offset(args[at + 2], width)
            operand = 0 if action == b"get" else integer(args[at + 3])
            fields.append(_Field(action, is_signed, width, offset, operand, overflow))
            if len(fields) % _FIELDS_PER_STEP == 0:
                db.check_time()
        at += 1 + _OPERANDS[action]
    return fields


def _write_fields(db: Database, name: bytes, fields: list[_Field]) -> list[Reply]:
    """Applies the fields, and returns their replies. Even a write that overflows lengthens the value."""
    before = db.get(name) or b""
    size = _size_for(max([field.offset + field.width for field in fields if field.action != b"get"]))
    db.keyspace.check_value_size(db.key(name), size)
    value = bytearray(before.ljust(size, b"\0"))
    has_changed = size > len(before)
    replies: list[Reply] = []
    for field in fields:
        start, stop = field.offset // 8, _size_for(field.offset + field.width)
        window = bytes(value[start:stop])
        old = field.wrapped(_number_in(window, field.offset % 8, field.width))
        new = old if field.action == b"get" else field.after(old)
        if new is not None and new != old:
            flipped = ((old ^ new) & ((1 << field.width) - 1)) << (-(field.offset + field.width) % 8)
            value[start:stop] = (int.from_bytes(window, "big") ^ flipped).to_bytes(stop - start, "big")
            has_changed = True
        replies.append(old if field.action == b"set" and new is not None else new)
        if len(replies) % _FIELDS_PER_STEP == 0:
            db.check_time()
    if has_changed:
        db.update(name, bytes(value))
    return replies
