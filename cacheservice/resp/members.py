"""Parsing, sampling and scanning, which the commands of several types of collection share."""

from __future__ import annotations

from typing import Final

from cacheservice.errors import InvalidArgument
from cacheservice.keys import escape
from cacheservice.limits import MAX_ELEMENTS_AT_ONCE, MAX_MEMBER_BYTES
from cacheservice.node.collections.encoding import count_in
from cacheservice.resp.database import Database
from cacheservice.resp.glob import Glob
from cacheservice.resp.keys import ONE_TAG
from cacheservice.resp.protocol import Error
from cacheservice.resp.table import MAX_INTEGER, SYNTAX, integer

MAX_COMBINED_MEMBERS: Final = MAX_ELEMENTS_AT_ONCE
"""Maximum number of members that a union, intersection or difference may have to visit."""

COMBINES: Final = f"{ONE_TAG} They may have {MAX_COMBINED_MEMBERS:,} members together."
SAMPLES: Final = f"A negative count must be at least -{MAX_ELEMENTS_AT_ONCE:,}."
SCANS: Final = "Returns all matches at once with cursor 0, as Redis does for small collections."

NOT_POSITIVE: Final = "ERR value is out of range, must be positive"
NO_KEYS: Final = "ERR numkeys should be greater than 0"
_SCAN_FLAGS: Final = {b"novalues": "HSCAN", b"noscores": "ZSCAN"}


def sought(name: bytes) -> bytes:
    """Returns the stored form of a member or field to look up. One that is too long matches nothing."""
    return escape(name[: 2 * MAX_MEMBER_BYTES])


def storable(name: bytes) -> bytes:
    """Returns the stored form of a member or field to write. Raises InvalidArgument if it is too long."""
    stored = sought(name)
    if len(stored) > MAX_MEMBER_BYTES:
        size = max(len(name), len(stored))
        raise InvalidArgument.of("member or field", f"at most {MAX_MEMBER_BYTES} bytes", f"{size} bytes")
    return stored


def at_least(minimum: int, arg: bytes, error: str) -> int:
    number = integer(arg, error)
    if number < minimum:
        raise Error(error)
    return number


def signed_count(arg: bytes) -> int:
    """Parses an int64 whose absolute value is one too."""
    number = integer(arg)
    if number < -MAX_INTEGER:
        raise Error(f"ERR value is out of range, value must between {-MAX_INTEGER} and {MAX_INTEGER}")
    return number


def is_first(arg: bytes, first: bytes, second: bytes) -> bool:
    """Parses a choice of two words, such as LEFT and RIGHT."""
    if arg.lower() not in (first, second):
        raise Error(SYNTAX)
    return arg.lower() == first


def has_flag(rest: list[bytes], flag: bytes) -> bool:
    """Parses the last arguments of a command, which are `flag` or nothing."""
    if rest and (len(rest) > 1 or rest[0].lower() != flag):
        raise Error(SYNTAX)
    return bool(rest)


def rows_between(first: int, last: int, size: int) -> tuple[int, int]:
    """Converts inclusive indexes, which if negative count from the end, to 0 <= start <= stop <= size."""
    start = min(size, max(0, first + size if first < 0 else first))
    return start, max(start, min(size, (last + size if last < 0 else last) + 1))


def counted_keys(args: list[bytes]) -> list[bytes]:
    """Returns the keys of `COMMAND numkeys key ...`; none if the number is wrong."""
    count = int(args[1]) if args[1].isdigit() and len(args[1]) < 10 else 0
    return args[2 : 2 + count] if 2 + count <= len(args) else []


def multi_pop_options(args: list[bytes], first: bytes, second: bytes) -> tuple[bool, int]:
    """Parses LMPOP or ZMPOP. Returns whether to pop at the end named `first`, and how many elements."""
    at = 2 + at_least(1, args[1], NO_KEYS)
    if at >= len(args):
        raise Error(SYNTAX)
    at_first, rest, count = is_first(args[at], first, second), args[at + 1 :], 1
    if len(rest) > 1 and rest[0].lower() == b"count":
        count, rest = at_least(1, rest[1], "ERR count should be greater than 0"), rest[2:]
    if rest:
        raise Error(SYNTAX)
    return at_first, count


def cardinality_limit(options: list[bytes]) -> int:
    """Parses the LIMIT of SINTERCARD or ZINTERCARD."""
    limit = 0
    for at in range(0, len(options), 2):
        if options[at].lower() != b"limit" or at + 1 == len(options):
            raise Error(SYNTAX)
        limit = at_least(0, options[at + 1], "ERR LIMIT can't be negative")
    return limit or MAX_INTEGER


def check_combined(db: Database, names: list[bytes]) -> None:
    """Raises InvalidArgument if the collections together have too many members, or bytes for a message."""
    inputs = [db.collection(name) for name in names]
    db.keyspace.check_size(sum([len(stored.packed) - stored.start for stored in inputs]))
    members = sum([count_in(stored.packed, stored.start) for stored in inputs])
    if members > MAX_COMBINED_MEMBERS:
        raise InvalidArgument.of("the members of all keys", f"at most {MAX_COMBINED_MEMBERS}", str(members))


def sample_options(args: list[bytes], flag: bytes) -> tuple[int, bool]:
    """Parses HRANDFIELD or ZRANDMEMBER. Returns the count, and whether `flag` asks for pairs."""
    count, paired = signed_count(args[2]) if args[2:] else 1, has_flag(args[3:], flag)
    if paired and abs(count) > MAX_INTEGER // 2:
        raise Error("ERR value is out of range")
    return count, paired


def random_rows(db: Database, size: int, count: int) -> list[int]:
    """Returns up to `count` distinct rows or, if it is negative, -count rows that may repeat."""
    if count >= 0 or not size:
        return db.random.sample(range(size), min(abs(count), size))
    if -count > MAX_ELEMENTS_AT_ONCE:
        raise Error(f"ERR value is out of range, count must be at least {-MAX_ELEMENTS_AT_ONCE}")
    return db.random.choices(range(size), k=-count)


def check_cursor(arg: bytes) -> None:
    digits = arg.removeprefix(b"+")
    if not digits.isdigit() or len(digits) > 20 or int(digits) > 2 * MAX_INTEGER + 1:
        raise Error("ERR invalid cursor")


def scan_options(args: list[bytes]) -> tuple[Glob, bool]:
    """Parses HSCAN, SSCAN or ZSCAN. Returns the pattern, and whether to return values or scores."""
    pattern, paired = b"*", True
    rest = iter(args[3:])
    for arg in rest:
        option = arg.lower()
        if option in _SCAN_FLAGS:
            if args[0].upper().decode() != _SCAN_FLAGS[option]:
                raise Error(f"ERR {option.upper().decode()} option can only be used in {_SCAN_FLAGS[option]}")
            paired = False
            continue
        value = next(rest, None)
        if value is not None and option == b"match":
            pattern = value
        elif value is None or option != b"count" or integer(value) < 1:
            raise Error(SYNTAX)
    return Glob(pattern), paired
