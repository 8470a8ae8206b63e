"""Which keys the commands of a replication stream change."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from cacheservice.tools.importers.redis_connection import AnyRedis, answers, database_of, required

WITHOUT_EFFECT: Final = frozenset(
    {b"ping", b"multi", b"exec", b"publish", b"spublish", b"function", b"script", b"replconf"}
)
"""Replicated commands that change no key."""
KNOWN_MODULES: Final = (
    b"json.",
    b"bf.",
    b"cf.",
    b"cms.",
    b"topk.",
    b"tdigest.",
    b"ts.",
    b"vadd",
    b"vrem",
    b"vsetattr",
)
"""Prefixes of module commands that change only values of their own types. Others can change any key."""

_ONLY_TIME: Final = {b"expire", b"expireat", b"pexpire", b"pexpireat", b"persist"}
_IN_A_STREAM: Final = {b"xack", b"xclaim", b"xdel", b"xsetid", b"xtrim"}
"""Commands that change a stream which has been counted as left out already."""
_ELSEWHERE: Final = {b"copy", b"move"}
"""Commands that may write to another database than the selected one."""
_SCRIPTS: Final = {b"eval", b"evalsha", b"fcall"}
"""They can change keys that they do not name. A stream has scripts only if a server before Redis 7 is set to
repeat them on its replicas (`lua-replicate-commands no`)."""


@dataclass(slots=True)
class KeyChanges:
    """What has changed in a database."""

    keys: dict[bytes, bool] = field(default_factory=dict)
    """The changed keys, in the order of their first change. False if only the time to live has changed."""
    is_emptied: bool = False
    """Whether everything was removed, before these keys were changed."""
    not_understood: str = ""
    """The name of a command after which any other key may have changed, too."""

    def add(self, keys: Sequence[bytes], *, has_value: bool) -> None:
        for key in keys:
            self.keys[key] = has_value or self.keys.get(key, False)

    def empty(self) -> None:
        self.keys.clear()
        self.is_emptied = True


class _Description(NamedTuple):
    """What the server tells about a command."""

    name: bytes
    """The original one, if the command is renamed."""
    first: int
    """Position of the first key; 0 if only the server can find the keys."""
    last: int
    """Negative if counted from the end."""
    step: int
    names_its_keys: bool
    """Whether it changes no other keys than those among its arguments."""


def _described(reply: Sequence[Any]) -> _Description:
    """Reads an element of the reply to COMMAND."""
    name, _, flags, first, last, step, *_ = reply
    name = name.lower()
    is_of_a_module = b"module" in flags or b"." in name
    names_its_keys = name.startswith(KNOWN_MODULES) if is_of_a_module else name not in _SCRIPTS
    return _Description(name, 0 if b"movablekeys" in flags else first, last, step, names_its_keys)


class RedisCommands:
    """The commands of a server, and the database to which those of its stream belong.

    A command is understood if it is known to change no key, or if the server tells which keys it changes.
    """

    def __init__(self, client: AnyRedis, selected: int | None = None) -> None:
        """`client` is connected to the database whose changes are wanted."""
        self.selected = selected
        """None as long as the stream has not said so. Its changes are then taken for those of our database:
        whoever reads a key finds out what it has there."""
        self._client = client
        self._own = database_of(client)
        # Expired and evicted keys are replicated with these, even if they are switched off for clients.
        self._known = {name: _Description(name, 1, -1, 1, True) for name in (b"del", b"unlink")}
        self._known |= {each.name: each for each in map(_described, required(client, "COMMAND"))}

    def note(self, command: Sequence[bytes], changes: KeyChanges) -> None:
        """Adds what the command may have changed in our database."""
        name = command[0].lower()
        if name in WITHOUT_EFFECT:
            return
        about = self._known.get(name) or self._look_up(name)
        name = about.name if about else name
        if name == b"select":
            self.selected = int(command[1])
        elif name == b"flushall" or (name == b"flushdb" and self.selected == self._own):
            changes.empty()
        elif name in WITHOUT_EFFECT or (name == b"flushdb" and self.selected is not None):
            return
        elif about is None or not (keys := self._keys(command, about)):
            changes.not_understood = name[:64].decode(errors="replace").upper()
        elif self.selected in (None, self._own) or name in _ELSEWHERE:
            changes.add(keys, has_value=name not in _ONLY_TIME and name not in _IN_A_STREAM)

    def _look_up(self, name: bytes) -> _Description | None:
        """Asks about a command that is renamed, or whose module was loaded after we had connected."""
        [reply] = answers(self._client, [("COMMAND", "INFO", name)])
        if isinstance(reply, Exception) or not reply[0]:
            return None
        self._known[name] = _described(reply[0])
        return self._known[name]

    def _keys(self, command: Sequence[bytes], about: _Description) -> Sequence[bytes]:
        """Returns none if they are not known, as while a script keeps the server busy."""
        if not about.names_its_keys:
            return ()
        if about.first:
            return command[about.first : about.last % len(command) + 1 : about.step]
        [keys] = answers(self._client, [("COMMAND", "GETKEYS", *command)])
        return () if isinstance(keys, Exception) else keys
