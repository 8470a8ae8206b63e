"""Removes the values that a command would have replaced, had its own not been too large.

Cache libraries log such an error and go on, and their readers would keep getting the old value. For a plain
`Set`, the node does that itself. A transaction that is refused changes nothing, so a deletion follows it.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from cacheservice.errors import CacheServiceError, Overloaded
from cacheservice.frontends.resp.batches import MAX_WINDOW_KEYS
from cacheservice.frontends.resp.execution import CommandContext, delete_names
from cacheservice.frontends.resp.many_keys import DELETIONS
from cacheservice.resp.database import sought_key
from cacheservice.resp.protocol import Encoded, Error, Reply, TooLarge, encode
from cacheservice.resp.splitting import is_blind
from cacheservice.resp.strings import pair_count
from cacheservice.server.gateway import DeleteCause

_DELETE_ATTEMPTS: Final = 5
_UNCONDITIONAL: Final = frozenset([b"ex", b"px", b"exat", b"pxat", b"keepttl", b"get"])


def find_values(start: list[bytes]) -> slice:
    """See `Parser.find_values`. The other arguments suffice for `replaced_names` and `are_unconditional`."""
    name = start[0].lower()
    if name == b"set":
        return slice(2, 3)
    if name == b"mset":
        return slice(2, None, 2)
    if name == b"msetex":
        return slice(3, 2 + 2 * int(start[1][:10]) if start[1].isdigit() else 0, 2)
    return slice(0) if name in (*DELETIONS, b"watch") else slice(2, None)


def outdated_names(args: list[bytes], max_value_bytes: int) -> list[bytes]:
    """Returns the keys of an unconditional write of strings, if any of its values is too large."""
    pairs = _replacements(args)
    return pairs[::2] if any(len(each) > max_value_bytes for each in pairs[1::2]) else []


def _replacements(args: list[bytes]) -> list[bytes]:
    """Returns the keys and values, in turns, of an unconditional write of strings."""
    name, count = args[0].lower(), len(args)
    if (name == b"set" and count >= 3) or (name == b"getset" and count == 3):
        pairs, options = args[1:3], args[3:]
    elif name in (b"setex", b"psetex") and count == 4:
        pairs, options = args[1::2], []
    elif name == b"mset" and count % 2:
        pairs, options = args[1:], []
    elif name == b"msetex" and count > 1:
        end = 2 + 2 * pair_count(args)
        pairs, options = args[2:end], args[end:]
    else:
        return []
    is_unconditional = all(each.isdigit() or each.lower() in _UNCONDITIONAL for each in options)
    return pairs if is_unconditional else []


def replaced_names(args: list[bytes]) -> list[bytes]:
    """Returns the keys that the command replaces or deletes, whatever they hold."""
    return args[1:] if args[0].lower() in DELETIONS else _replacements(args)[::2]


def are_unconditional(commands: list[list[bytes]]) -> bool:
    return all(is_blind(args) or args[0].lower() == b"publish" or _replacements(args) for args in commands)


def lacked_room(reply: Reply) -> bool:
    """Whether a limit on size has refused a command. Of a primary's encoded error, only the code is known."""
    if isinstance(reply, TooLarge):
        return True
    return isinstance(reply, (Error, Encoded)) and encode(reply, 2).startswith(b"-OOM ")


def is_error(reply: Reply) -> bool:
    return isinstance(reply, (Error, Encoded)) and encode(reply, 2).startswith(b"-")


def outdated_by_replies(
    commands: list[list[bytes]], replies: Iterable[Reply], max_value_bytes: int
) -> list[bytes]:
    """Returns the keys whose last replacement among the commands was refused for lack of room."""
    outdated: dict[bytes, bool] = {}
    for args, reply in zip(commands, replies, strict=False):
        is_refused = is_error(reply)
        if not is_refused or lacked_room(reply) or outdated_names(args, max_value_bytes):
            outdated.update(dict.fromkeys(replaced_names(args), is_refused))
    return [name for name, is_outdated in outdated.items() if is_outdated]


async def refuse(context: CommandContext, names: list[bytes], error: Reply) -> Reply:
    """Like `discard`, in place of a command that no primary has seen. Raises the deletion's error."""
    await delete_names(context, names, DeleteCause.TOO_LARGE)
    return error


async def discard(context: CommandContext, names: list[bytes], error: Reply) -> Reply:
    """Deletes the keys unless they are retained, and returns the command's error."""
    for start in range(0, len(names), MAX_WINDOW_KEYS):
        await context.gateway.scheduler.pause("command")
        some = names[start : start + MAX_WINDOW_KEYS]
        some = [name for name in some if not context.gateway.is_retained(sought_key(context.database, name))]
        with suppress(CacheServiceError):  # The caller gets an error in any case.
            await _delete_in_turn(context, some)
    return error


async def _delete_in_turn(context: CommandContext, names: list[bytes]) -> None:
    """Waits for the caller's requests_per_second, which the deletions before these may have used up."""
    for _ in range(_DELETE_ATTEMPTS):
        try:
            await delete_names(context, names, DeleteCause.TOO_LARGE)
        except Overloaded as error:
            await asyncio.sleep(int(error.metadata.get("retry_after_ms", 0)) / 1_000)
        else:
            return


async def discard_before(context: CommandContext, names: list[bytes], finish: Callable[[], Reply]) -> Reply:
    await discard(context, names, None)
    return finish()
