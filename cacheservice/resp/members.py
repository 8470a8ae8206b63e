"""Parsing, sampling and scanning, which the commands of several types of collection share."""

from collections.abc import Callable
from typing import Final

from cacheservice.errors import InvalidArgument
from cacheservice.keys import escape, max_escaped_size
from cacheservice.limits import MAX_EDITED_ELEMENTS, MAX_ELEMENTS_AT_ONCE, MAX_MEMBER_BYTES
from cacheservice.node.collections.large import too_much_to_read
from cacheservice.resp.database import Database
from cacheservice.resp.glob import Glob
from cacheservice.resp.protocol import Error, Reply
from cacheservice.resp.table import MAX_INTEGER, SYNTAX, integer

MAX_PAGE: Final = 1_000
"""Maximum number of elements in a page, of a scan or between two checks of the CPU time."""

SAMPLES: Final = f"At most {MAX_ELEMENTS_AT_ONCE:,} elements."
SCANS: Final = f"At most {MAX_PAGE:,} a call, but all of a small collection. Starts over after a failover."

NOT_POSITIVE: Final = "ERR value is out of range, must be positive"
NO_KEYS: Final = "ERR numkeys should be greater than 0"
_SCAN_FLAGS: Final = {b"novalues": "HSCAN", b"noscores": "ZSCAN"}


def sought(name: bytes) -> bytes:
    """Returns the stored form of a member or field to look up. One that is too long matches nothing."""
    return escape(name if len(name) <= MAX_MEMBER_BYTES else name[: 2 * MAX_MEMBER_BYTES])


def every_other(args: list[bytes], first: int) -> list[bytes]:
    """Returns `args[first::2]`. Compiled, a slice with a step is several times slower."""
    return [args[at] for at in range(first, len(args), 2)]


def sought_slice(db: Database, key: bytes, names: list[bytes]) -> list[bytes]:
    """Returns the `Database.first_slice` of the members or fields to look up, as they are stored."""
    return [sought(names[at]) for at in range(db.first_slice(key, len(names)))]


def storable(name: bytes) -> bytes:
    """Returns the stored form of a member or field to write. Raises InvalidArgument if it is too long."""
    stored = sought(name)
    if len(stored) > MAX_MEMBER_BYTES:
        size = max(len(name), len(stored))
        raise InvalidArgument.of("member or field", f"at most {MAX_MEMBER_BYTES} bytes", f"{size} bytes")
    return stored


def storable_slice(db: Database, key: bytes, names: list[bytes]) -> list[bytes]:
    """Returns the `Database.first_slice` of the members or fields to write, but checks all of them.

    The stored form of a binary name has up to four times its size.
    """
    count = db.first_slice(key, len(names), names)
    for at in range(count, len(names)):
        if 4 * len(names[at]) > MAX_MEMBER_BYTES and max_escaped_size(names[at]) > MAX_MEMBER_BYTES:
            storable(names[at])
    stored: list[bytes] = []
    size = 0
    for at in range(count):
        stored.append(storable(names[at]))
        size += len(stored[at])
        if at >= MAX_EDITED_ELEMENTS:
            db.keyspace.check_size(size)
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


def members_per_page(db: Database) -> int:
    """Returns how many members fit into a page, and into half a message however long they are."""
    return max(1, min(MAX_PAGE, db.keyspace.max_bytes // (2 * MAX_MEMBER_BYTES)))


def sample_options(args: list[bytes], flag: bytes) -> tuple[int, bool]:
    """Parses HRANDFIELD or ZRANDMEMBER. Returns the count, and whether `flag` asks for pairs."""
    count, paired = signed_count(args[2]) if args[2:] else 1, has_flag(args[3:], flag)
    if paired and abs(count) > MAX_INTEGER // 2:
        raise Error("ERR value is out of range")
    return count, paired


def sample_size(size: int, count: int) -> int:
    """Returns how many of `size` elements to draw: up to `count` distinct ones, or -count that may repeat."""
    if size and -count > MAX_ELEMENTS_AT_ONCE:
        raise Error(f"ERR value is out of range, count must be at least {-MAX_ELEMENTS_AT_ONCE}")
    if min(count, size) > MAX_ELEMENTS_AT_ONCE:
        raise too_much_to_read(f"{min(count, size):,} elements", f"{MAX_ELEMENTS_AT_ONCE:,}")
    return -count if size and count < 0 else min(abs(count), size)


def random_rows(db: Database, size: int, count: int) -> list[int]:
    """Draws `sample_size` rows."""
    wanted = sample_size(size, count)
    if wanted > MAX_PAGE:
        db.check_time()
    return db.random.choices(range(size), k=wanted) if count < 0 else db.random.sample(range(size), wanted)


def read_sample(db: Database, rows: list[int], read: Callable[[int], list[Reply]]) -> list[Reply]:
    """Returns the items of all rows. Raises InvalidArgument if they take too many bytes or too much time."""
    known: dict[int, list[Reply]] = {}
    flat: list[Reply] = []
    size = 0
    for row in rows:
        if row not in known:
            known[row] = read(row)
            if len(known) % MAX_PAGE == 0:
                db.check_time()
        for item in known[row]:
            size += len(item) if isinstance(item, bytes) else 0
            flat.append(item)
        db.keyspace.check_size(size)
    return flat


def check_cursor(arg: bytes) -> None:
    digits = arg.removeprefix(b"+")
    if not digits.isdigit() or len(digits) > 20 or int(digits) > 2 * MAX_INTEGER + 1:
        raise Error("ERR invalid cursor")


class Scan:
    """The arguments of HSCAN, SSCAN or ZSCAN, whose cursor has been checked."""

    def __init__(self, db: Database, args: list[bytes]) -> None:
        self.paired = True
        """Whether to return values or scores."""
        pattern, count = b"*", 10
        rest = iter(args[3:])
        for arg in rest:
            option = arg.lower()
            if option in _SCAN_FLAGS:
                if args[0].upper().decode() != _SCAN_FLAGS[option]:
                    only = _SCAN_FLAGS[option]
                    raise Error(f"ERR {option.upper().decode()} option can only be used in {only}")
                self.paired = False
                continue
            value = next(rest, None)
            if value is not None and option == b"match":
                pattern = value
            elif value is None or option != b"count" or (count := integer(value)) < 1:
                raise Error(SYNTAX)
        self.pattern = Glob(pattern)
        self._cursors, self._key = db.keyspace.cursors, db.key(args[1])
        self.is_paged = db.collection(args[1]).large is not None
        self.after = self._cursors.use(self._key, int(args[2])) if self.is_paged else b""
        """The stored name after which the page begins."""
        self.count = min(count, members_per_page(db)) if self.is_paged else MAX_ELEMENTS_AT_ONCE

    def reply(self, last: bytes, items: list[bytes]) -> Reply:
        """`last` is the stored name after which the next page begins; b"" if there is none."""
        return [str(self._cursors.open(self._key, last) if last else 0).encode(), items]
