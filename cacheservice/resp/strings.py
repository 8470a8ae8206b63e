"""Commands for plain values and counters."""

import re
from decimal import Context, Decimal
from typing import Final

from xxhash import xxh3_64_hexdigest

from cacheservice.node.counters import format_integer, is_int64
from cacheservice.resp.database import Database
from cacheservice.resp.keys import NOT_ATOMIC, ONE_TAG, persist, time_to_live
from cacheservice.resp.protocol import OK, Error, Reply
from cacheservice.resp.table import (
    ALL,
    FIRST,
    MAX_INTEGER,
    SYNTAX,
    command,
    integer,
    unsupported,
    wrong_arity,
)

DECIMAL: Final = "Adds in decimal, without binary rounding. No hexadecimal numbers."
_NEW: Final = "Unknown while a node of 0.2.0 is a member."
TIMES: Final = [b"ex", b"px", b"exat", b"pxat"]
GETEX_OPTIONS: Final = dict.fromkeys([*TIMES, b"persist"], "expiry")
COMPARISONS: Final = (b"ifeq", b"ifne", b"ifdeq", b"ifdne")
"""The conditions on a value, or on its digest."""
_DIGEST_LENGTH: Final = 16
_SET_OPTIONS: Final = {
    **dict.fromkeys([*TIMES, b"keepttl"], "expiry"),
    **dict.fromkeys([b"nx", b"xx", *COMPARISONS], "condition"),
    b"get": "get",
}
"""The group of each option. Options of one group exclude each other."""
_MSETEX_OPTIONS: Final = {
    **dict.fromkeys([*TIMES, b"keepttl"], "expiry"),
    **dict.fromkeys([b"nx", b"xx"], "condition"),
}
_INCREX_OPTIONS: Final = {
    **GETEX_OPTIONS,
    **dict.fromkeys([b"byint", b"byfloat"], "increment"),
    **dict.fromkeys([b"nx", b"xx"], "condition"),
    **{option: option.decode() for option in (b"lbound", b"ubound", b"saturate", b"enx")},
}
_WITH_ARGUMENT: Final = frozenset([*TIMES, *COMPARISONS, b"byint", b"byfloat", b"lbound", b"ubound"])
_BAD_KEY_COUNT: Final = "ERR invalid numkeys value or out of range"
_UNSET: Final = (b"", b"")
_FLOAT: Final = re.compile(rb"[-+]?((\d++\.?\d*+|\.\d++)(e[-+]?\d{1,4})?|inf|infinity)", re.IGNORECASE)
_MAX_FLOAT_BYTES: Final = 5 * 1024
_ZERO: Final = Decimal(0)
_LONG_DOUBLE: Final = Context(prec=34, Emax=4931, traps=[])


@command("get", 2, reads=FIRST)
def get(db: Database, args: list[bytes]) -> Reply:
    return db.get(args[1])


@command("mget", -2, reads=ALL, differences=NOT_ATOMIC)
def mget(db: Database, args: list[bytes]) -> Reply:
    values: list[bytes | None] = []
    size = 0
    for name in args[1:]:
        values.append(db.get(name) if db.kind(name) == "value" else None)
        size += len(values[-1] or b"")
        db.keyspace.check_size(size)
    return values


def _read_by_set(args: list[bytes]) -> list[bytes]:
    return args[1:2] if any(arg.lower() == b"get" or arg.lower() in COMPARISONS for arg in args[3:]) else []


@command("set", -3, reads=_read_by_set, writes=FIRST)
def set_(db: Database, args: list[bytes]) -> Reply:
    name, options = args[1], parse_options(args[3:], _SET_OPTIONS)
    condition, expected = options.get("condition", _UNSET)
    expiry, time = options.get("expiry", _UNSET)
    ttl_ms = time_to_live(db, args[0], expiry, integer(time), 1) if expiry in TIMES else 0
    if condition == b"nx":
        db.keyspace.check_nx(db.key(name))
    compares = condition in COMPARISONS
    old = db.get(name) if "get" in options or compares else None
    if condition and (
        not _holds(condition, old, expected) if compares else condition == (b"nx" if db.kind(name) else b"xx")
    ):
        return old if "get" in options else None
    _store(db, name, args[2], expiry, ttl_ms, bool(condition))
    return old if "get" in options else OK


def _holds(comparison: bytes, value: bytes | None, operand: bytes) -> bool:
    """Evaluates one of COMPARISONS. A missing value equals nothing."""
    wants_equal = comparison.endswith(b"eq")
    if value is None:
        return not wants_equal
    if comparison in (b"ifeq", b"ifne"):
        return (value == operand) == wants_equal
    if len(operand) != _DIGEST_LENGTH:
        raise Error(f"ERR must be exactly {_DIGEST_LENGTH} hexadecimal characters")
    return (_digest_of(value) == operand.lower()) == wants_equal


def _digest_of(value: bytes) -> bytes:
    return xxh3_64_hexdigest(value).encode()


def _store(db: Database, name: bytes, value: bytes, expiry: bytes, ttl_ms: int, is_conditional: bool) -> None:
    if not is_conditional:
        db.keyspace.mark_replaced(db.key(name))
    if expiry == b"keepttl":
        db.update(name, value)
    elif expiry and ttl_ms <= 0:
        db.delete(name)
    else:
        db.set(name, value, ttl_ms, exact=is_conditional)


def parse_options(args: list[bytes], groups: dict[bytes, str]) -> dict[str, tuple[bytes, bytes]]:
    """Returns the given option of each group, with its argument if it takes one."""
    options: dict[str, tuple[bytes, bytes]] = {}
    rest = iter(args)
    for arg in rest:
        option = arg.lower()
        group = groups.get(option)
        value = next(rest, None) if option in _WITH_ARGUMENT else b""
        if group is None or value is None or (group in options and options[group][0] != option):
            raise Error(SYNTAX)
        options[group] = option, value
    return options


@command("setex", 4, writes=FIRST)
@command("psetex", 4, writes=FIRST)
def setex(db: Database, args: list[bytes]) -> Reply:
    unit = b"ex" if args[0] == b"setex" else b"px"
    db.set(args[1], args[3], time_to_live(db, args[0], unit, integer(args[2]), 1))
    return OK


@command("mset", -3, writes=slice(1, None, 2), differences=NOT_ATOMIC)
def mset(db: Database, args: list[bytes]) -> Reply:
    if len(args) % 2 == 0:
        raise wrong_arity(args[0].decode())
    for at in range(1, len(args), 2):
        db.set(args[at], args[at + 1])
    return OK


@command("setnx", 3, writes=FIRST)
@command("msetnx", -3, writes=slice(1, None, 2), differences=ONE_TAG)
def msetnx(db: Database, args: list[bytes]) -> Reply:
    for name in args[1:-1:2]:
        db.keyspace.check_nx(db.key(name))
    if len(args) % 2 and any(db.kind(name) for name in args[1::2]):
        return 0
    mset(db, args)
    return 1


def pair_count(args: list[bytes]) -> int:
    """Returns the number of keys of MSETEX; 0 if it is wrong."""
    count = int(args[1]) if args[1].isdigit() and len(args[1]) < 10 and not args[1].startswith(b"0") else 0
    return count if 2 + 2 * count <= len(args) else 0


def _written_by_msetex(args: list[bytes]) -> list[bytes]:
    return args[2 : 2 + 2 * pair_count(args) : 2]


@command("msetex", -4, writes=_written_by_msetex, differences=f"{NOT_ATOMIC} `NX` and `XX` need one.")
def msetex(db: Database, args: list[bytes]) -> Reply:
    if not 0 < integer(args[1], _BAD_KEY_COUNT) < 2**31:
        raise Error(_BAD_KEY_COUNT)
    names = _written_by_msetex(args)
    if not names:
        raise Error(SYNTAX)
    options = parse_options(args[2 + 2 * len(names) :], _MSETEX_OPTIONS)
    condition, _ = options.get("condition", _UNSET)
    expiry, time = options.get("expiry", _UNSET)
    ttl_ms = time_to_live(db, args[0], expiry, integer(time), 1) if expiry in TIMES else 0
    if condition == b"nx":
        for name in names:
            db.keyspace.check_nx(db.key(name))
    if condition and any(condition == (b"nx" if db.kind(name) else b"xx") for name in names):
        return 0
    for at, name in enumerate(names):
        _store(db, name, args[3 + 2 * at], expiry, ttl_ms, bool(condition))
    return 1


@command("getset", 3, reads=FIRST, writes=FIRST)
def getset(db: Database, args: list[bytes]) -> Reply:
    old = db.get(args[1])
    db.set(args[1], args[2])
    return old


@command("getdel", 2, reads=FIRST, writes=FIRST)
def getdel(db: Database, args: list[bytes]) -> Reply:
    old = db.get(args[1])
    db.delete(args[1])
    return old


@command("delifeq", 3, reads=FIRST, writes=FIRST)
def delifeq(db: Database, args: list[bytes]) -> Reply:
    return 1 if db.get(args[1]) == args[2] and db.delete(args[1]) else 0


def _read_by_delex(args: list[bytes]) -> list[bytes]:
    return args[1:2] if len(args) > 2 else []


@command("delex", -2, reads=_read_by_delex, writes=FIRST, differences=_NEW)
def delex(db: Database, args: list[bytes]) -> Reply:
    name = args[1]
    if len(args) == 2:
        return 1 if db.delete(name) else 0
    if len(args) != 4:
        raise wrong_arity("delex")
    kind, comparison = db.kind(name), args[2].lower()
    if not kind:
        return 0
    if kind != "value":
        raise Error("ERR Key should be of string type if conditions are specified")
    if comparison not in COMPARISONS:
        raise Error("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE")
    return 1 if _holds(comparison, db.get(name), args[3]) and db.delete(name) else 0


@command("digest", 2, reads=FIRST, differences=_NEW)
def digest(db: Database, args: list[bytes]) -> Reply:
    value = db.get(args[1])
    return None if value is None else _digest_of(value)


@command("getex", -2, reads=FIRST, writes=FIRST)
def getex(db: Database, args: list[bytes]) -> Reply:
    expiry, time = parse_options(args[2:], GETEX_OPTIONS).get("expiry", _UNSET)
    ttl_ms = time_to_live(db, args[0], expiry, integer(time), 1) if expiry in TIMES else 0
    value = db.get(args[1])
    if value is None or not expiry:
        return value
    if expiry == b"persist":
        persist(db, args)
    elif ttl_ms > 0:
        db.expire(args[1], ttl_ms)
    else:
        db.delete(args[1])
    return value


@command("strlen", 2, reads=FIRST)
def strlen(db: Database, args: list[bytes]) -> Reply:
    return len(db.get(args[1]) or b"")


@command("append", 3, writes=FIRST)
def append(db: Database, args: list[bytes]) -> Reply:
    value = (db.get(args[1]) or b"") + args[2]
    db.update(args[1], value)
    return len(value)


@command("getrange", 4, reads=FIRST)
@command("substr", 4, reads=FIRST)
def getrange(db: Database, args: list[bytes]) -> Reply:
    start, end = integer(args[2]), integer(args[3])
    value = db.get(args[1]) or b""
    if end < start < 0:
        return b""
    first, last = [max(0, at + len(value)) if at < 0 else min(at, len(value)) for at in (start, end)]
    return value[first : max(first, last + 1)]  # mypyc 2.4.1 raises if the start is beyond the stop.


@command("setrange", 4, writes=FIRST)
def setrange(db: Database, args: list[bytes]) -> Reply:
    offset, part = integer(args[2]), args[3]
    if offset < 0:
        raise Error("ERR offset is out of range")
    value = db.get(args[1]) or b""
    if part:
        db.keyspace.check_value_size(db.key(args[1]), offset + len(part))
        value = value[:offset].ljust(offset, b"\0") + part + value[offset + len(part) :]
        db.update(args[1], value)
    return len(value)


@command("incr", 2, reads=FIRST, writes=FIRST)
@command("decr", 2, reads=FIRST, writes=FIRST)
@command("incrby", 3, reads=FIRST, writes=FIRST)
@command("decrby", 3, reads=FIRST, writes=FIRST)
def incr(db: Database, args: list[bytes]) -> Reply:
    delta = integer(args[2]) if len(args) > 2 else 1
    if args[0].startswith(b"decr"):
        delta = -delta
        if delta > MAX_INTEGER:
            raise Error("ERR decrement would overflow")
    value = db.get(args[1])
    total = delta if value is None else integer_sum(integer(value), delta)
    db.check_counter(args[1])
    db.update(args[1], format_integer(total))
    return total


def integer_sum(first: int, second: int) -> int:
    total = first + second
    if not is_int64(total):
        raise Error("ERR increment or decrement would overflow")
    return total


@command("incrbyfloat", 3, reads=FIRST, writes=FIRST, differences=DECIMAL)
def incrbyfloat(db: Database, args: list[bytes]) -> Reply:
    value = db.get(args[1])
    total = decimal_sum(decimal(b"0" if value is None else value), decimal(args[2]))
    db.check_counter(args[1])
    db.update(args[1], total)
    return total


@command("increx", -2, reads=FIRST, writes=FIRST, differences=f"As in Redis 8.8: no `NX` or `XX`. {DECIMAL}")
def increx(db: Database, args: list[bytes]) -> Reply:
    name, options = args[1], parse_options(args[2:], _INCREX_OPTIONS)
    if "condition" in options:
        raise unsupported(options["condition"][0])
    kind, amount = options.get("increment", (b"byint", b"1"))
    is_float = kind == b"byfloat"
    delta = _operand(amount, is_float)
    widest = (
        (b"-inf", b"inf") if is_float else (format_integer(-MAX_INTEGER - 1), format_integer(MAX_INTEGER))
    )
    lowest = _operand(options.get("lbound", (b"", widest[0]))[1], is_float)
    highest = _operand(options.get("ubound", (b"", widest[1]))[1], is_float)
    if lowest > highest:
        raise Error("ERR LBOUND can't be greater than UBOUND")
    expiry, time = options.get("expiry", _UNSET)
    if "enx" in options and expiry not in TIMES:
        raise Error("ERR ENX flag requires an expiration")
    ttl_ms = time_to_live(db, args[0], expiry, integer(time), 1) if expiry in TIMES else 0
    value = db.get(name)
    old = _operand(b"0" if value is None else value, is_float)
    db.check_counter(name)
    exact = Decimal(decimal_sum(old, delta).decode())
    new = min(max(exact, lowest), highest)
    if new != exact and "saturate" not in options:
        return [_number_reply(db, decimal_sum(old, _ZERO), is_float), _number_reply(db, b"0", is_float)]
    total, added = decimal_sum(new, _ZERO), decimal_sum(new, old.copy_negate())
    keeps_expiry = "enx" in options and db.ttl_ms(name) > 0
    db.update(name, total)
    if expiry == b"persist":
        persist(db, args)
    elif expiry and not keeps_expiry:
        if ttl_ms > 0:
            db.expire(name, ttl_ms)
        else:
            db.delete(name)
    return [_number_reply(db, total, is_float), _number_reply(db, added, is_float)]


def _operand(arg: bytes, is_float: bool) -> Decimal:
    return decimal(arg) if is_float else Decimal(integer(arg))


def _number_reply(db: Database, number: bytes, is_float: bool) -> Reply:
    if not is_float:
        return integer(number, "ERR increment or decrement would overflow")
    return float(number) if db.version == 3 else number


def decimal(arg: bytes, error: str = "ERR value is not a valid float") -> Decimal:
    """Parses an operand of INCRBYFLOAT, which may be infinite."""
    if len(arg) >= _MAX_FLOAT_BYTES or not _FLOAT.fullmatch(arg):
        raise Error(error)
    return Decimal(arg.decode())


def decimal_sum(first: Decimal, second: Decimal) -> bytes:
    """Returns the sum as INCRBYFLOAT stores it: without an exponent, and with up to 17 decimal places."""
    total = _LONG_DOUBLE.add(first, second)
    if not total.is_finite():
        raise Error("ERR increment would produce NaN or Infinity")
    return format(total, "z.17f").rstrip("0").rstrip(".").encode()
