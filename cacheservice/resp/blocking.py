"""The blocking pops as they run on a primary, where they never wait: in MULTI, a script, or when woken."""

from math import ceil
from typing import Final

from cacheservice.resp import lists, sorted_sets
from cacheservice.resp.database import Database
from cacheservice.resp.members import counted_keys, is_first, multi_pop_options
from cacheservice.resp.protocol import NULL_ARRAY, Error, Reply
from cacheservice.resp.table import FIRST, MAX_INTEGER, command

BLOCKING_COMMANDS: Final[tuple[bytes, ...]] = (
    b"blpop",
    b"brpop",
    b"blmove",
    b"brpoplpush",
    b"blmpop",
    b"bzpopmin",
    b"bzpopmax",
    b"bzmpop",
)
_BEFORE_TIMEOUT: Final = slice(1, -1)


class BlockingPop:
    """The arguments of a blocking pop. Raises Error for invalid ones, in the order in which Redis does."""

    def __init__(self, args: list[bytes]) -> None:
        name = args[0].lower()
        self.kind = "sorted_set" if name.startswith(b"bz") else "list"
        self.moves = name in (b"blmove", b"brpoplpush")
        self.names = args[1:2] if self.moves else args[1:-1]
        """The keys to pop from."""
        self.at_front = name in (b"blpop", b"bzpopmin")
        self._before, self._after = args[:1], args[2:] if self.moves else args[-1:]
        timeout = args[-1]
        if name == b"blmove":
            self.at_front = is_first(args[3], b"left", b"right")
            is_first(args[4], b"left", b"right")
        elif name.endswith(b"mpop"):
            first, second = (b"left", b"right") if self.kind == "list" else (b"min", b"max")
            self.at_front = multi_pop_options(args[1:], first, second)[0]
            self.names, timeout = _counted_keys(args), args[1]
            self._before, self._after = [*args[:2], b"1"], args[3 + len(self.names) :]
        self.timeout_ms = _timeout_ms(timeout)
        """0 for no limit."""

    def on_key(self, name: bytes) -> list[bytes]:
        """Returns the command with only one of its `names`."""
        return [*self._before, name, *self._after]

    def reversal(self, reply: bytes) -> list[bytes]:
        """Returns the command that puts back what a pop has taken, given its encoded reply. Not for moves."""
        name, *taken = _scalars(reply)
        if self.kind == "list":
            return [b"lpush" if self.at_front else b"rpush", name, *taken[::-1]]
        return [b"zadd", name, b"nx", *taken[::-1]]


def _timeout_ms(arg: bytes) -> int:
    milliseconds = sorted_sets.parse_score(arg, "ERR timeout is not a float or out of range") * 1_000
    if milliseconds > float(MAX_INTEGER):
        raise Error("ERR timeout is out of range")
    if milliseconds <= -1:
        raise Error("ERR timeout is negative")
    return ceil(milliseconds)


def _counted_keys(args: list[bytes]) -> list[bytes]:
    return counted_keys(args[1:])


def _scalars(reply: bytes) -> list[bytes]:
    """Returns the strings and doubles in an encoded reply of nested arrays."""
    found: list[bytes] = []
    at = 0
    while at < len(reply):
        end = reply.index(b"\r\n", at)
        line, at = reply[at:end], end + 2
        if line.startswith(b"$"):
            found.append(reply[at : at + int(line[1:])])
            at += len(found[-1]) + 2
        elif line.startswith(b","):
            found.append(line[1:])
    return found


@command("blpop", -3, reads=_BEFORE_TIMEOUT, writes=_BEFORE_TIMEOUT)
@command("brpop", -3, reads=_BEFORE_TIMEOUT, writes=_BEFORE_TIMEOUT)
@command("bzpopmin", -3, reads=_BEFORE_TIMEOUT, writes=_BEFORE_TIMEOUT)
@command("bzpopmax", -3, reads=_BEFORE_TIMEOUT, writes=_BEFORE_TIMEOUT)
def pop(db: Database, args: list[bytes]) -> Reply:
    parsed = BlockingPop(args)
    for name in parsed.names:
        if db.kind(name):
            if parsed.kind == "list":
                return [name, lists.take(db, name, parsed.at_front, 1)[0]]
            return [name, *sorted_sets.take(db, name, parsed.at_front, 1)]
    return NULL_ARRAY


@command("blmpop", -5, reads=_counted_keys, writes=_counted_keys)
@command("bzmpop", -5, reads=_counted_keys, writes=_counted_keys)
def multi_pop(db: Database, args: list[bytes]) -> Reply:
    is_list = BlockingPop(args).kind == "list"
    return lists.lmpop(db, args[1:]) if is_list else sorted_sets.zmpop(db, args[1:])


@command("blmove", 6, reads=FIRST, writes=slice(1, 3))
@command("brpoplpush", 4, reads=FIRST, writes=slice(1, 3))
def move(db: Database, args: list[bytes]) -> Reply:
    BlockingPop(args)
    return lists.lmove(db, args[:-1])
