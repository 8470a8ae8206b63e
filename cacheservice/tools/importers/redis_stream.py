"""The changes of a running Redis or Valkey, from the stream that it sends to its replicas.

The stream has every change. After a lost connection it goes on where it has ended, or says that this is not
possible. Keyspace notifications are easier to get, but are lost while nobody listens or if the listener is
slow, and do not tell of FLUSHALL.

Only the keys are of interest: whoever copies one reads what it has now.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import hiredis
import redis

from cacheservice.tools.importers.aof import KNOWN_MODULES, WITHOUT_EFFECT
from cacheservice.tools.importers.redis_connection import (
    CUT_OFF,
    LOADING,
    AnyRedis,
    answers,
    database_of,
    is_refusal,
    other_databases,
    redis_client,
    redis_errors,
    required,
    status_of,
)
from cacheservice.tools.importers.source import SourceFailed, SourceRefused, SourceStale

SILENT_SECONDS: Final = 60.0
"""How long the server may say nothing. It sends a PING every ten seconds, unless it is set otherwise."""

_HOST: Final = "localhost"
_PORT: Final = 6379
_ACKNOWLEDGED_SECONDS: Final = 1.0
_READ_SECONDS: Final = 0.1
_RECEIVED_BYTES: Final = 256 * 1024
_END_MARK: Final = b"$EOF:"

_ONLY_TIME: Final = {b"expire", b"expireat", b"pexpire", b"pexpireat", b"persist"}
_IN_A_STREAM: Final = {b"xack", b"xclaim", b"xdel", b"xsetid", b"xtrim"}
"""Commands that change a stream which has been counted as left out already."""
_ELSEWHERE: Final = {b"copy", b"move"}
"""Commands that may write to another database than the selected one."""
_SCRIPTS: Final = {b"eval", b"evalsha", b"fcall"}
"""They can change keys that they do not name. A stream has scripts only if a server before Redis 7 is set to
repeat them on its replicas (`lua-replicate-commands no`)."""


class StreamEnd(NamedTuple):
    """Where a server's stream is at one moment."""

    history: str
    offset: int
    other_databases: dict[int, int]
    """Number of keys in each database that is not followed."""


def _forbidden(name: str, answer: str = "") -> SourceRefused:
    return SourceRefused(
        f"the server does not allow {name}{f' ({answer})' if answer else ''}: a mirror needs the rights"
        " +psync +replconf +info +command, and `cacheservice import` works without them"
    )


class ReplicationStream:
    """The stream of one server. Its methods block, and raise SourceFailed."""

    def __init__(self, url: str, password: str | None = None) -> None:
        """For the arguments, see RedisSource."""
        self.offset = 0
        """Number of bytes of the server's stream before what `read` returns next."""
        self.history = ""
        """The server's id of the stream, whose offsets count from its beginning."""
        self._selected: int | None = None
        """The database that the stream had selected there."""
        self._has_gap = True
        """Whether changes before `offset` may be missing, and nobody was told."""
        self._client: AnyRedis = redis_client(url, password)
        self._connection: Any = None
        self._commands: RedisCommands | None = None
        self._data = b""
        """What has been received and is not in `_reader` yet."""
        self._reader = hiredis.Reader()
        self._heard = self._acknowledged = 0.0

    @property
    def address(self) -> str:
        """The server and the database."""
        found = self._client.get_connection_kwargs()
        place = found.get("path") or f"{found.get('host', _HOST)}:{found.get('port', _PORT)}"
        return f"{place}/{found.get('db') or 0}"

    def connect(self) -> bool:
        """Returns whether the stream goes on where it has ended. If not, changes may be missing before its
        beginning, as they are the first time."""
        self.close()
        with redis_errors():
            end = self.latest()
            if not self.history:
                # If the server has had replicas before, it goes on from there. Otherwise it forks first.
                self.history, self.offset, _ = end
            self._connection = self._client.connection_pool.make_connection()
            self._connection.connect()
            self._reader, self._data = hiredis.Reader(), b""
            self._send("REPLCONF", "capa", "eof", "capa", "psync2")
            self._answer_to("REPLCONF")
            # So that the server need not send its entries; we ask for those by ourselves. Redis 6 sends them.
            self._send("REPLCONF", "rdb-filter-only", "")
            self._line()
            self._send("PSYNC", self.history, str(self.offset + 1))
            answer, *rest = self._answer_to("PSYNC").split()
            if answer != b"+CONTINUE":
                history, offset = rest
                self.history, self.offset = history.decode(), int(offset)
                self._selected, self._has_gap = None, True
                self._skip_entries()
            elif rest:
                self.history = rest[0].decode()
            self._commands = RedisCommands(self._client, self._selected)
            self._connection._sock.settimeout(_READ_SECONDS)
            self._acknowledge()
        goes_on, self._has_gap = not self._has_gap, False
        return goes_on

    def read(self) -> KeyChanges:
        """Returns what has changed, after a tenth of a second at most.

        After an error, the changes come once more from the next connection.
        """
        assert self._commands is not None
        changes, offset = KeyChanges(), self.offset
        with redis_errors():
            if time.monotonic() - self._acknowledged >= _ACKNOWLEDGED_SECONDS:
                self._acknowledge()
            try:
                self._reader.feed(self._data or self._receive())
            except TimeoutError:
                if time.monotonic() - self._heard > SILENT_SECONDS:
                    raise
            self._data = b""
            while (command := self._reader.gets()) is not False:
                if not (isinstance(command, list) and command):
                    raise SourceFailed(f"its stream has something other than a command: {command!r:.100}")
                offset += _size(command)
                if command[0] == b"REPLCONF":  # It asks how far we are.
                    self._acknowledged = 0.0
                else:
                    self._commands.note(command, changes)
        self.offset, self._selected = offset, self._commands.selected
        return changes

    def latest(self) -> StreamEnd:
        """Returns where the server is now. Raises SourceStale if its own data is not current."""
        with redis_errors():
            status = status_of(self._client)
            if status.is_cluster:
                raise SourceFailed("a Redis Cluster cannot be followed, only imported")
            if not status.info:
                raise _forbidden("INFO")
            if not {"master_replid", "master_repl_offset"} <= status.info.keys():
                raise SourceFailed("the server offers no replication stream, so it can only be imported")
            others = other_databases(self._client, status) or {}
            return StreamEnd(status.info["master_replid"], int(status.info["master_repl_offset"]), others)

    def close(self) -> None:
        if self._connection is not None:
            self._connection.disconnect()
            self._connection = None

    def _skip_entries(self) -> None:
        """Skips the RDB file that comes before a new stream."""
        header = self._line()
        if header.startswith(_END_MARK):
            mark = header.removeprefix(_END_MARK)
            while mark not in self._data:
                self._data = self._data[-len(mark) :] + self._receive()
            self._data = self._data.partition(mark)[2]
            return
        left = int(header[1:])
        while left > len(self._data):
            left -= len(self._data)
            self._data = self._receive()
        self._data = self._data[left:]

    def _acknowledge(self) -> None:
        """Says how far we are. The server gives up replicas that say nothing, and waits for those that are
        behind when it is shut down."""
        self._send("REPLCONF", "ACK", str(self.offset))
        self._acknowledged = time.monotonic()

    def _send(self, *command: str) -> None:
        self._connection._sock.sendall(b"".join(self._connection.pack_command(*command)))

    def _answer_to(self, name: str) -> bytes:
        line = self._line()
        if not line.startswith(b"-"):
            return line
        error = line[1:].decode(errors="replace").partition(", with args")[0]
        if error.startswith(("NOMASTERLINK", "LOADING")):
            raise SourceStale(LOADING if error.startswith("LOADING") else CUT_OFF)
        if error.startswith("NOAUTH"):
            raise redis.AuthenticationError(error)
        if error.startswith("NOPERM") or is_refusal(redis.ResponseError(error)):
            raise _forbidden(name, error)
        raise SourceFailed(f"it does not send its changes, which a mirror needs: {name} fails with {error}")

    def _line(self) -> bytes:
        """Returns the next line that is not empty: the server sends empty ones while it is busy."""
        while True:
            line, end, rest = self._data.partition(b"\n")
            if not end:
                self._data += self._receive()
                continue
            self._data = rest
            if line := line.strip():
                return line

    def _receive(self) -> bytes:
        data: bytes = self._connection._sock.recv(_RECEIVED_BYTES)
        if not data:
            raise ConnectionResetError("the server has closed the connection")
        self._heard = time.monotonic()
        return data


def _size(command: Sequence[bytes]) -> int:
    """Returns how many bytes the command takes in the stream."""
    sizes = [len(part) for part in command]
    return 3 + len(str(len(sizes))) + sum(5 + len(str(size)) + size for size in sizes)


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
