"""The table of the commands that work on keys, and helpers to parse their arguments."""

import re
from collections.abc import Callable
from typing import Any, Final, TypeAlias, TypeVar

from cacheservice.resp.protocol import Error, Reply, TooLarge

Keys: TypeAlias = slice | Callable[[list[bytes]], list[bytes]]
"""Selects key names from a command's arguments, of which the command's name is the first."""
Run = TypeVar("Run", bound=Callable[[Any, list[bytes]], Reply])

NONE: Final = slice(0, 0)
FIRST: Final = slice(1, 2)
ALL: Final = slice(1, None)

SYNTAX: Final = "ERR syntax error"
NOT_AN_INTEGER: Final = "ERR value is not an integer or out of range"
MAX_INTEGER: Final = 2**63 - 1
MAX_ARGUMENTS: Final = 120_000
"""A command's arguments are checked without a pause, so this bounds that time."""
_INTEGER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_SHOWN_BYTES: Final = 128


class Command:
    """A command that runs on the primary of its keys. `command` describes the fields."""

    def __init__(
        self,
        name: str,
        arity: int,
        reads: Keys,
        writes: Keys,
        differences: str,
        run: Callable[[Any, list[bytes]], Reply],
    ) -> None:
        self.name = name
        self.lower_name = name.encode()
        self.is_script = name.startswith("eval")
        selectors = [each for each in (reads, writes) if each is not NONE]
        self.has_one_key = len(selectors) > 0 and all(each is FIRST for each in selectors)
        """Whether its only key is its first argument."""
        self.arity = arity
        self.reads = reads
        self.writes = writes
        self.differences = differences
        self.run = run


COMMANDS: Final[dict[bytes, Command]] = {}
"""The commands by their names in lower case. It is complete once `resp.transaction` is imported."""
_BY_USUAL_SPELLING: Final[dict[bytes, Command]] = {}
"""The same, and in upper case too. Converting a name costs more than finding it here."""


def command(
    name: str, arity: int, *, reads: Keys = NONE, writes: Keys = NONE, differences: str = ""
) -> Callable[[Run], Run]:
    """Registers a function of a `Database` and the arguments. If it raises, its writes are undone.

    Its first argument is the name in lower case, however the client has spelled it.

    `arity` counts the name too; -N means at least N. `reads` and `writes` are the keys that need these
    rights. The right to write suffices to learn whether a key exists, and its type and size, so a
    write whose outcome depends on a collection's members also reads, as in `required_rights`.
    `differences` from Redis appear in the reference.
    """

    def register(run: Run) -> Run:
        found = Command(name, arity, reads, writes, differences, run)
        COMMANDS[found.lower_name] = found
        _BY_USUAL_SPELLING[found.lower_name] = _BY_USUAL_SPELLING[found.lower_name.upper()] = found
        return run

    return register


def lower_name(name: bytes) -> bytes:
    """Returns the name of any command in lower case."""
    found = _BY_USUAL_SPELLING.get(name)
    return name.lower() if found is None else found.lower_name


def lookup(args: list[bytes]) -> Command:
    """Returns the command to run. Raises Error for an unknown name or a wrong number of arguments."""
    found = _BY_USUAL_SPELLING.get(args[0]) or COMMANDS.get(args[0].lower())
    if found is None:
        raise unknown_command(args)
    check_arity(found, args)
    return found


def unknown_command(args: list[bytes]) -> Error:
    rest = ""
    for arg in args[1:_SHOWN_BYTES]:
        if len(rest) < _SHOWN_BYTES:
            rest += f"'{shown(arg[: _SHOWN_BYTES - len(rest)])}' "
    return Error(f"ERR unknown command '{shown(args[0])}', with args beginning with: {rest}")


def check_arity(found: Command, args: list[bytes]) -> None:
    if len(args) != found.arity and not 0 < -found.arity <= len(args):
        raise wrong_arity(found.name)
    check_length(args, MAX_ARGUMENTS)


def check_length(args: list[bytes], limit: int) -> None:
    if len(args) > limit:
        raise TooLarge(f"ERR '{shown(args[0])}' must have at most {limit} arguments, got {len(args)}")


def names_in(args: list[bytes], keys: Keys) -> list[bytes]:
    if keys is NONE:  # Compiled, the two usual cases are cheaper without a slice.
        return []
    if keys is FIRST and len(args) > 1:
        return [args[1]]
    return args[keys] if isinstance(keys, slice) else keys(args)


def has_names(args: list[bytes], keys: Keys) -> bool:
    return keys is FIRST or (keys is not NONE and len(names_in(args, keys)) > 0)


def wrong_arity(name: str) -> Error:
    return Error(f"ERR wrong number of arguments for '{name}' command")


def unsupported(option: bytes) -> Error:
    """Returns the error for an option that Redis has. A syntax error would not be counted as a refusal."""
    return Error(f"ERR the option {option.upper().decode()} is not supported")


def shown(arg: bytes) -> str:
    """Returns an argument for an error reply, shortened."""
    return arg[:_SHOWN_BYTES].decode("utf-8", "surrogateescape")


def short_number(arg: bytes) -> int:
    """Parses up to nine digits without leading zeros, or returns -1. Compiled, `int` is much slower."""
    if not 0 < len(arg) <= 9 or (arg[0] == ord("0") and len(arg) > 1):
        return -1
    number = 0
    for at in range(len(arg)):
        digit = arg[at] - ord("0")
        if not 0 <= digit <= 9:
            return -1
        number = 10 * number + digit
    return number


def integer(arg: bytes, error: str = NOT_AN_INTEGER) -> int:
    """Parses an int64 as strictly as Redis: without spaces, a plus sign or leading zeros."""
    if (number := short_number(arg)) >= 0:
        return number
    if _INTEGER.fullmatch(arg) and -MAX_INTEGER - 1 <= (number := int(arg)) <= MAX_INTEGER:
        return number
    raise Error(error)
