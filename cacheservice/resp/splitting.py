"""Splits commands whose keys have different hash tags, if they make sense without atomicity."""

from typing import Final

from cacheservice.node.shard.colocation import Colocation
from cacheservice.resp.database import key_of, sought_key
from cacheservice.resp.protocol import OK, Encoded, Reply, TooLarge
from cacheservice.resp.strings import COMPARISONS, pair_count
from cacheservice.resp.table import lookup, names_in
from cacheservice.resp.transaction import DELETIONS, check_command_count

MAX_PARTS: Final = 100_000
PART_BYTES: Final = 600
"""Approximate memory of one key's command and reply, without their contents."""

_ARGUMENTS_PER_KEY: Final = {b"mget": 1, b"mset": 2, b"del": 1, b"unlink": 1, b"exists": 1, b"touch": 1}
_MAX_OPTIONS: Final = 8
"""Maximum number of arguments after the pairs of MSETEX, which each part repeats."""
_NOT_BLIND: Final = frozenset([b"nx", b"xx", b"get", *COMPARISONS])
_BLIND_WRITES: Final = frozenset(
    [
        *(b"set", b"setex", b"psetex", b"mset", b"del", b"unlink"),
        *(b"expire", b"pexpire", b"expireat", b"pexpireat", b"persist"),
        *(b"hset", b"hmset", b"hdel", b"sadd", b"srem", b"zadd", b"zrem", b"lpush", b"rpush", b"ltrim"),
    ]
)


def may_split(commands: list[list[bytes]]) -> bool:
    """Whether the commands only read, like MGET, or only write blindly, like MSET."""
    return all(map(is_blind, commands)) or not any(map(_may_write, commands))


def _may_write(args: list[bytes]) -> bool:
    return args[0].lower() == b"eval" or len(names_in(args, lookup(args).writes)) > 0


def is_blind(args: list[bytes]) -> bool:
    name = args[0].lower()
    if name == b"set":
        return not any(arg.lower() in _NOT_BLIND for arg in args[3:])
    if name == b"msetex":
        options = args[2 + 2 * pair_count(args) :]
        return len(options) <= _MAX_OPTIONS and not any(arg.lower() in (b"nx", b"xx") for arg in options)
    return name in _BLIND_WRITES


class Split:
    """The commands as one transaction for each hash tag or colocated namespace, and their joined replies."""

    def __init__(self, commands: list[list[bytes]], database: int, colocation: Colocation) -> None:
        self.groups: list[list[list[bytes]]] = []
        self._commands = commands
        self._group_of: dict[str, int] = {}
        self._database = database
        self._colocation = colocation
        self._places: list[list[tuple[int, int]]] = []
        self._unplaced = [_part_count(args) for args in commands]
        self.part_count = sum(self._unplaced)
        if self.part_count > MAX_PARTS:
            raise TooLarge(
                f"ERR at most {MAX_PARTS} keys may have different hash tags, got {self.part_count}"
            )

    def add_next(self) -> None:
        """Adds one part to `groups`. Call it `part_count` times. Raises Error."""
        if not self._places or not self._unplaced[len(self._places) - 1]:
            self._places.append([])
        at = len(self._places) - 1
        self._unplaced[at] -= 1
        self._places[at].append(self._add(_part(self._commands[at], len(self._places[at]))))

    def replies(self, responses: list[list[bytes]]) -> list[Reply]:
        """Returns a reply for each original command, given the encoded replies of each group."""
        return [
            _joined(args[0].lower(), [responses[group][row] for group, row in places])
            for args, places in zip(self._commands, self._places, strict=True)
        ]

    def _add(self, args: list[bytes]) -> tuple[int, int]:
        found = lookup(args)
        written = names_in(args, found.writes)
        name = (written or names_in(args, found.reads) or [b""])[0]
        must_fit = bool(written) and found.name not in DELETIONS
        key = key_of(self._database, name) if must_fit else sought_key(self._database, name)
        group = self._group_of.setdefault(self._colocation.tag_of(key), len(self.groups))
        if group == len(self.groups):
            self.groups.append([])
        self.groups[group].append(args)
        check_command_count(self.groups[group])
        return group, len(self.groups[group]) - 1


def _part_count(args: list[bytes]) -> int:
    if args[0].lower() == b"msetex":
        return pair_count(args) or 1
    width = _ARGUMENTS_PER_KEY.get(args[0].lower())
    return 1 if width is None or (len(args) - 1) % width else (len(args) - 1) // width


def _part(args: list[bytes], index: int) -> list[bytes]:
    if args[0].lower() == b"msetex" and (count := pair_count(args)):
        return [args[0], b"1", args[2 + 2 * index], args[3 + 2 * index], *args[2 + 2 * count :]]
    width = _ARGUMENTS_PER_KEY.get(args[0].lower())
    if width is None:
        return args
    if (len(args) - 1) % width:
        return [args[0], args[1], b"", args[1]]  # Gets the same error, but with only one key.
    return [args[0], *args[1 + index * width : 1 + (index + 1) * width]]


def _joined(name: bytes, replies: list[bytes]) -> Reply:
    for reply in replies:
        if len(replies) == 1 or reply.startswith(b"-"):
            return Encoded(reply)
    if name == b"mget":
        return [Encoded(reply.removeprefix(b"*1\r\n")) for reply in replies]
    if name == b"msetex":
        return 1
    return OK if name == b"mset" else sum([int(reply[1:]) for reply in replies])
