"""Removes the values that a command would have replaced, had its own not been too large.

Cache libraries log such an error and go on, and their readers would keep getting the old value.
"""

from __future__ import annotations

from typing import Final

from cacheservice.frontends.resp.execution import CommandContext, delete_names
from cacheservice.resp.protocol import Reply
from cacheservice.resp.strings import pair_count
from cacheservice.server.gateway import DeleteCause

_UNCONDITIONAL: Final = frozenset([b"ex", b"px", b"exat", b"pxat", b"keepttl", b"get"])
_CUT_OFF: Final = frozenset([(b"set", 2, 1), (b"set", 2, 3), (b"setex", 3, 1), (b"psetex", 3, 1)])
"""Commands by name, number of arguments before the value, and number of those from the value on."""


def outdated_names(args: list[bytes], max_value_bytes: int) -> list[bytes]:
    """Returns the keys of an unconditional write of strings, if any of its values is too large."""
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
    return pairs[::2] if is_unconditional and any(len(each) > max_value_bytes for each in pairs[1::2]) else []


def outdated_by_unread(args: list[bytes], missing: int) -> list[bytes]:
    """Like `outdated_names`, for the beginning of a command whose next argument exceeds max_message_bytes.

    Two arguments after the value of SET are taken for its time to live.
    """
    return args[1:2] if args and (args[0].lower(), len(args), missing) in _CUT_OFF else []


async def discard(context: CommandContext, names: list[bytes], error: Reply) -> Reply:
    """Deletes the keys unless they are retained, and returns the command's error."""
    await delete_names(context, names, DeleteCause.TOO_LARGE)
    return error
