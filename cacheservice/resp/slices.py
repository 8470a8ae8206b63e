"""Divides a command on many elements of a large collection into slices, each a command of its own.

Such a command handles only its first slice; see `Database.first_slice`. Within MULTI or a script, the primary
runs the others at once. Of a command that came alone it reports the progress, and the front end sends the
other slices one by one, so that the node serves other clients in between.
"""

import marshal
from struct import Struct
from typing import Final

from cacheservice.resp.protocol import Pairs, Reply, Set

SLICE_ELEMENTS = 1_000
"""Number of scattered elements that one step changes: 10 ms on a compiled node, and 100 ms on another."""

UNFINISHED: Final = b"\0"
"""Begins a reply that the front end has to finish. Every reply in RESP begins with a printable character."""
IN_PROGRESS: Final = UNFINISHED + b"P"
FOLLOW_UPS: Final = UNFINISHED + b"F"
_PROGRESS: Final = Struct("<2sQQ")

_PAIRED: Final = frozenset([b"hset", b"hmset", b"zadd"])
_COUNTED: Final = frozenset(
    b"hgetdel hgetex hexpire hpexpire hexpireat hpexpireat".split()
    + b"hpersist httl hpttl hexpiretime hpexpiretime".split()
)
"""The commands whose elements follow their number."""
_LISTING: Final = _PAIRED | _COUNTED | frozenset(b"hdel hmget sadd srem smismember zrem zmscore".split())
"""The commands that end with their elements."""
_POPS: Final = frozenset([b"spop", b"zpopmin", b"zpopmax"])
_REMOVALS: Final = frozenset([b"lrem", b"zremrangebyrank", b"zremrangebyscore", b"zremrangebylex"])


def may_be_sliced(args: list[bytes]) -> bool:
    """Whether a command may remain unfinished if it is the only one of its transaction."""
    name = args[0].lower()
    if name in _LISTING:
        return len(args) > SLICE_ELEMENTS
    return name in _REMOVALS or (name in _POPS and len(args) > 2)


def indivisible(commands: list[list[bytes]]) -> list[list[bytes]]:
    """Returns the commands of MULTI, followed by a PING if the primary would take them for a lone one."""
    return [commands[0], [b"ping"]] if len(commands) == 1 and may_be_sliced(commands[0]) else commands


def any_unfinished(replies: list[bytes]) -> bool:
    return any(reply[0] == 0 for reply in replies)


def with_progress(reply: bytes, done: int, total: int) -> bytes:
    """Marks an encoded reply as that of a command which has handled `done` of its `total` elements."""
    header: bytes = _PROGRESS.pack(IN_PROGRESS, done, total)
    return header + reply


def with_follow_ups(response: list[bytes]) -> bytes:
    """Packs a script's reply and its `Database.follow_ups` into one unfinished reply, within a front end."""
    return FOLLOW_UPS + marshal.dumps(response)


def split_follow_ups(reply: bytes) -> list[bytes]:
    response: list[bytes] = marshal.loads(reply.removeprefix(FOLLOW_UPS))
    return response


def split_progress(reply: bytes) -> tuple[bytes, int, int]:
    """Returns the arguments of `with_progress`. The numbers are 0 for any other reply."""
    if not reply.startswith(IN_PROGRESS):
        return reply, 0, 0
    _, done, total = _PROGRESS.unpack_from(reply)
    return reply[_PROGRESS.size :], done, total


class Remainder:
    """The slices after the first one of a command on `total` elements."""

    def __init__(self, args: list[bytes], total: int) -> None:
        self._args = args
        self._name = args[0].lower()
        self._width = 2 if self._name in _PAIRED else 1
        self._first = self._next = len(args) - total * self._width

    def after(self, done: int) -> list[bytes] | None:
        """Returns the next slice, if any. The last one has handled `done` elements; 0 if it has finished."""
        if self._name in _LISTING:
            return self._next_elements(done)
        if not done:
            return None
        args = self._args = list(self._args)
        if self._name == b"zremrangebyrank":  # A rank that counts from the far end of the range moves.
            first, last = int(args[2]), int(args[3])
            args[2] = str(first + done if first < 0 else first).encode()
            args[3] = str(last if last < 0 else last - done).encode()
        elif self._name in _POPS or (self._name == b"lrem" and args[2] != b"0"):
            count = int(args[2])
            args[2] = str(count + done if count < 0 else count - done).encode()
        return args

    def _next_elements(self, done: int) -> list[bytes] | None:
        start = self._next + done * self._width
        if start >= len(self._args):
            return None
        self._next = start + SLICE_ELEMENTS * self._width
        head, elements = self._args[: self._first], self._args[start : self._next]
        if self._name in _COUNTED:
            head[-1] = b"%d" % len(elements)
        return head + elements


def joined(first: Reply, second: Reply) -> Reply:
    """Returns the reply of a command, given those of two slices."""
    if isinstance(first, int) and isinstance(second, int):
        return first + second
    if isinstance(first, list) and isinstance(second, list):
        return first + second
    if isinstance(first, Set) and isinstance(second, Set):
        return Set([*first.items, *second.items])
    if isinstance(first, Pairs) and isinstance(second, Pairs):
        return Pairs([*first.items, *second.items])
    return second
