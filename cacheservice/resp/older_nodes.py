"""Keeps DELEX, DIGEST and the newer conditions of SET safe beside nodes of the previous release."""

from typing import Final

from cacheservice.resp.table import unsupported

COMPARISONS_PROTOCOL: Final = 17
"""The first protocol between nodes that has them."""
NEW_COMMANDS: Final = frozenset([b"delex", b"digest"])
"""Unknown while an older node is a member. Clients try them once, and then use them for the keys of all."""


def check_forwarded(commands: list[list[bytes]]) -> None:
    """Raises Error for a SET that reads its key, if an older sender has checked only the right to write."""
    for args in commands:
        if args[0].lower() == b"set":
            options = [arg.lower() for arg in args[3:]]
            for option in (b"ifne", b"ifdeq", b"ifdne"):
                if option in options and b"ifeq" not in options:
                    raise unsupported(option)
