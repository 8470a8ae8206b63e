"""The commands that the front end handles itself. Those that run on a key's primary are in resp/table.py."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeAlias

from cacheservice.resp.protocol import Error
from cacheservice.resp.table import check_length, lower_name, shown, wrong_arity

MAX_LOCAL_ARGUMENTS: Final = 20_000

Handler: TypeAlias = Callable[[Any, list[bytes]], Any]
"""Takes the Connection and the command with its name. Returns a Reply, or a Deferred or coroutine for one."""


class LocalCommand:
    def __init__(self, name: str, arity: int, differences: str, run: Handler) -> None:
        self.name = name
        self.arity = arity
        self.differences = differences
        self.run = run


LOCAL_COMMANDS: Final[dict[bytes, LocalCommand]] = {}
"""By lower-case name, such as b"ping" or b"client|id"."""
LOCAL_NAMES: Final[set[bytes]] = set()
"""The first words of LOCAL_COMMANDS."""
_WITH_SUBCOMMANDS: Final[set[bytes]] = set()


def command(name: str, arity: int, differences: str = "") -> Callable[[Handler], Handler]:
    """Registers a handler. It runs after all earlier commands of its connection, and before all later ones.

    `arity` counts the name, and is a minimum if negative. `differences` from Redis appear in the docs.
    """
    return partial(_register, name, arity, differences)


def _register(name: str, arity: int, differences: str, run: Handler) -> Handler:
    LOCAL_COMMANDS[name.encode()] = LocalCommand(name, arity, differences, run)
    first, _, subcommand = name.encode().partition(b"|")
    LOCAL_NAMES.add(first)
    if subcommand:
        _WITH_SUBCOMMANDS.add(first)
    return run


def find_local(args: list[bytes]) -> LocalCommand | None:
    """Returns the registered command, if any. Raises Error for a wrong subcommand or number of arguments."""
    name = lower_name(args[0])
    if name not in LOCAL_NAMES:
        return None
    found = LOCAL_COMMANDS.get(name)
    if len(args) > 1 and name in _WITH_SUBCOMMANDS:
        found = LOCAL_COMMANDS.get(name + b"|" + args[1][:128].lower(), found)
        if found is None:
            raise Error(f"ERR unknown subcommand '{shown(args[1])}'. Try {name.decode().upper()} HELP.")
    if found is None or (len(args) != found.arity if found.arity > 0 else len(args) < -found.arity):
        raise wrong_arity(found.name if found else name.decode())
    check_length(args, MAX_LOCAL_ARGUMENTS)
    return found
