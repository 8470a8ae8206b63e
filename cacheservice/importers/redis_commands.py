"""Which keys the commands of a replication stream change."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import redis
from redis.utils import str_if_bytes

from cacheservice.importers.redis_server import AnyRedis

_STREAMS: Final = "@stream"
"""The category of commands that change nothing that can be imported."""
_NO_KEYS: Final = "has no key arguments"
"""Part of the error with which COMMAND GETKEYS answers for a command without keys. It has no code."""
_ONLY_TIME: Final = {"expire", "expireat", "pexpire", "pexpireat", "persist"}
_ELSEWHERE: Final = {b"copy", b"move"}
"""Commands that may write to another database than the selected one."""
_ANYTHING: Final = {b"swapdb", b"eval", b"evalsha"}
"""Commands that do not say which keys they change. A stream has scripts only if a server before Redis 7 is
set to repeat them on its replicas (`lua-replicate-commands no`)."""


@dataclass(slots=True)
class KeyChanges:
    """What has changed in a database."""

    keys: dict[bytes, bool] = field(default_factory=dict)
    """The changed keys, in the order of their first change. False if only the time to live has changed."""
    is_emptied: bool = False
    """Whether everything was removed, before these keys were changed."""
    is_unclear: bool = False
    """Whether any other key may have changed, too."""

    def add(self, keys: Sequence[bytes], *, has_value: bool) -> None:
        for key in keys:
            self.keys[key] = has_value or self.keys.get(key, False)

    def empty(self) -> None:
        self.keys.clear()
        self.is_emptied = True


class _KeyPlaces(NamedTuple):
    """Where a command has its keys."""

    first: int
    """0 if only the server can tell."""
    last: int
    """Negative if counted from the end."""
    step: int
    has_value: bool


class RedisCommands:
    """The commands of a server, and the database to which those of its stream belong."""

    def __init__(self, client: AnyRedis, selected: int | None = None) -> None:
        """`client` is connected to the database whose changes are wanted."""
        self.selected = selected
        """None as long as the stream has not said so. Its changes are then taken for those of our database:
        whoever reads a key finds out what it has there."""
        self._client = client
        self._own = client.get_connection_kwargs().get("db") or 0
        self._places: dict[bytes, _KeyPlaces] = {}
        for name, about in client.command().items():
            is_movable = "movablekeys" in about["flags"]
            first = 0 if is_movable else about["first_key_pos"]
            is_for_streams = _STREAMS in about["acl_categories"]
            if "write" in about["flags"] and (first or is_movable) and not is_for_streams:
                self._places[name.encode()] = _KeyPlaces(
                    first, about["last_key_pos"], about["step_count"], name not in _ONLY_TIME
                )

    def note(self, command: Sequence[bytes], changes: KeyChanges) -> None:
        """Adds what the command may have changed in our database."""
        name = command[0].lower()
        if name == b"select":
            self.selected = int(command[1])
            return
        is_own = self.selected in (None, self._own)
        if name == b"flushall" or (name == b"flushdb" and self.selected == self._own):
            changes.empty()
        elif name in _ANYTHING or (name == b"flushdb" and self.selected is None):
            changes.is_unclear = True
        elif (places := self._places.get(name)) is not None and (is_own or name in _ELSEWHERE):
            first, last, step, has_value = places
            keys = command[first : last % len(command) + 1 : step] if first else self._asked(command)
            if keys is None:
                changes.is_unclear = True
            else:
                changes.add(keys, has_value=has_value)

    def _asked(self, command: Sequence[bytes]) -> Sequence[bytes] | None:
        """Returns the keys as the server finds them; None if it does not tell, as while a script keeps it
        busy. What is not UTF-8 in them is lost, but it cannot be imported either."""
        try:
            return [str_if_bytes(key).encode() for key in self._client.command_getkeys(*command)]
        except redis.ResponseError as error:
            return () if _NO_KEYS in str(error) else None
