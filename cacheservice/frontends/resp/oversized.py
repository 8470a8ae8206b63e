"""Removes the values that a command would have replaced, had its own not been too large.

Cache libraries log such an error and go on, and their readers would keep getting the old value. For a plain
`Set`, the node does that itself. A transaction that is refused changes nothing, so a deletion follows it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from cacheservice.errors import CacheServiceError
from cacheservice.frontends.resp.batches import MAX_WINDOW_KEYS
from cacheservice.frontends.resp.execution import CommandContext, delete_names
from cacheservice.frontends.resp.many_keys import DELETIONS
from cacheservice.resp.database import sought_key
from cacheservice.resp.protocol import Encoded, Error, Reply, encode
from cacheservice.resp.splitting import is_blind
from cacheservice.resp.strings import pair_count
from cacheservice.server.gateway import DeleteCause

_UNCONDITIONAL: Final = frozenset([b"ex", b"px", b"exat", b"pxat", b"keepttl", b"get"])
_CUT_OFF: Final = frozenset([(b"set", 2, 1), (b"set", 2, 3), (b"setex", 3, 1), (b"psetex", 3, 1)])
"""Commands by name, number of arguments before the value, and number of those from the value on."""
_NO_ROOM: Final = re.compile(
    rb"-(OOM |ERR (value|a transaction[\w' ]*) must (be|have) at most|ERR [\w, ]+ bytes does not fit)"
)
"""The errors of all limits on size. A reply may come from another node, already encoded."""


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
    return isinstance(reply, (Error, Encoded)) and _NO_ROOM.match(encode(reply, 2)) is not None


def outdated_by_replies(commands: list[list[bytes]], replies: Iterable[Reply]) -> list[bytes]:
    """Returns the keys whose last replacement among the commands was refused for lack of room."""
    outdated: dict[bytes, bool] = {}
    for args, reply in zip(commands, replies, strict=False):
        if (is_refused := lacked_room(reply)) or not encode(reply, 2).startswith(b"-"):
            outdated.update(dict.fromkeys(replaced_names(args), is_refused))
    return [name for name, is_outdated in outdated.items() if is_outdated]


def outdated_by_unread(args: list[bytes], missing: int) -> list[bytes]:
    """Like `outdated_names`, for the beginning of a command whose next argument exceeds max_message_bytes.

    Two arguments after the value of SET are taken for its time to live.
    """
    if args and args[0].lower() == b"mset":
        return args[1::2] if (len(args) + missing) % 2 else []
    return args[1:2] if args and (args[0].lower(), len(args), missing) in _CUT_OFF else []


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
            await delete_names(context, some, DeleteCause.TOO_LARGE)
    return error


async def discard_before(context: CommandContext, names: list[bytes], finish: Callable[[], Reply]) -> Reply:
    await discard(context, names, None)
    return finish()
