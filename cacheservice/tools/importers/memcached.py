"""Reads memcached servers, version 1.6 or later."""

from __future__ import annotations

import socket
import sqlite3
import time
from base64 import b64encode
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from itertools import islice
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

from cacheservice.client.client import parts
from cacheservice.clock import Clock
from cacheservice.tools.importers.source import (
    MAX_SOURCE_VALUE_BYTES,
    TOO_LARGE,
    KeyBatch,
    Position,
    Selects,
    SourceFailed,
    SourceValue,
    batches_of,
)
from cacheservice.tools.importers.tally import KeyTally

CLIENT_FLAGS: Final = "client flags"
"""A number beside each value, in which many clients remember how they have encoded it."""
SERVERS_DISAGREE: Final = "servers have different values"

ANSWER_SECONDS: Final = 30.0
"""Time that the server has for each answer, and to finish another listing."""
_BUSY_PAUSE: Final = 0.2
_ASKED_AT_A_TIME: Final = 50
"""Number of keys that are asked for before their answers are read.

The server reads no further while nobody takes its answers, so the questions have to fit into the buffers of
the connection.
"""
_REFUSALS: Final = {
    "unauthenticated": "it asks for a password, which the import cannot give to memcached",
    "not allowed": "it does not list its keys, as it was started with -X",
    "crawler disabled": "it does not list its keys, as it was started with -o no_lru_crawler",
}
"""What errors mean, by words in them."""


class MemcachedSource:
    """The entries of several servers, one after the other.

    All servers first list their keys, because a key may be on several: clients do not always choose the same
    server for it. Such a key comes once, and only if these servers agree. Nothing tells which value is the
    later one: each server counts its CAS values by itself, and the time of the last access includes reads.

    A position names the servers that are done. The next one is read from the beginning.
    """

    def __init__(self, servers: Sequence[tuple[str, int]], selects: Selects, clock: Clock, page: int) -> None:
        """`servers` are hosts and ports. `page` is the number of keys that are looked at in one go."""
        self.other_databases: dict[int, int] = {}
        self.gaps: list[str] = []
        self.warnings: list[str] = []
        self._servers = servers
        self._selects = selects
        self._clock = clock
        self._page = page
        self._connections: list[MemcachedConnection] = []
        """In the order of the servers."""
        self._done = 0.0
        """Number of servers that are done, with the share of the current one."""

    def batches(self, start: Position | None) -> Iterator[KeyBatch]:
        finished: list[list[object]] = start["servers"] if start else []
        try:
            with closing(ListedKeys()) as listed:
                for number, server in enumerate(self._servers):
                    self._connections.append(MemcachedConnection(server))
                    listed.add(
                        number, self._connections[number].list_keys(), is_done=list(server) in finished
                    )
                listed.merge()
                yield from self._in_turns(listed, finished)
        except sqlite3.Error as error:
            raise SourceFailed(f"the keys cannot be kept in a temporary file: {error}") from error

    def progress(self) -> float:
        return self._done / len(self._servers)

    def close(self) -> None:
        for connection in self._connections:
            connection.close()

    def _in_turns(self, listed: ListedKeys, finished: list[list[object]]) -> Iterator[KeyBatch]:
        for number, server in enumerate(self._servers):
            before = {"servers": finished}
            if list(server) not in finished:
                finished = [*finished, list(server)]
            keys, total, seen = listed.of(number), listed.count(number), 0
            while page := list(islice(keys, self._page)):
                seen += len(page)
                self._done = number + seen / total
                yield from self._page_of(page, before, {"servers": finished} if seen == total else before)
            self._done = number + 1

    def _page_of(self, page: list[ListedKey], before: Position, after: Position) -> Iterator[KeyBatch]:
        """Yields the keys, which were found between these positions."""
        tally = KeyTally()
        wanted: list[tuple[bytes, int]] = []
        for key, size, servers in page:
            if not self._selects(key):
                tally.not_selected += 1
            elif size > MAX_SOURCE_VALUE_BYTES:
                tally.leave_out(TOO_LARGE, key)
            else:
                wanted.append((key, size * len(servers)))
        read = partial(self._read, {each.key: each.servers for each in page})
        return batches_of(wanted, read, tally, before, after)

    def _read(self, servers: Mapping[bytes, Sequence[int]], keys: list[bytes]) -> dict[bytes, SourceValue]:
        # From before the question on, so that no entry lives longer than in memcached.
        now = self._clock.now_ms()
        items: dict[bytes, list[MemcachedItem]] = {key: [] for key in keys}
        for number in {number for key in keys for number in servers[key]}:
            asked = [key for key in keys if number in servers[key]]
            for key, item in zip(asked, self._connections[number].get_many(asked), strict=True):
                if item is not None:
                    items[key].append(item)
        # What was removed or invalidated on one server is out of date on the others, too.
        return {key: _agreed(found, now) for key, found in items.items() if len(found) == len(servers[key])}


def _agreed(items: Sequence[MemcachedItem], now: int) -> SourceValue:
    """Returns the value of a key for which servers have these items. It expires with the first of them."""
    value, _, flags = items[0]
    if any((item.value, item.client_flags) != (value, flags) for item in items[1:]):
        return SourceValue(b"", 0, unfit=SERVERS_DISAGREE)
    expires_ms = min((now + item.ttl_seconds * 1_000 for item in items if item.ttl_seconds >= 0), default=0)
    return SourceValue(value, expires_ms, CLIENT_FLAGS if flags else "")


# A connection to memcached, with the few commands that an import needs.
#
# See memcached's doc/protocol.txt: the listing of keys by the LRU crawler, and meta commands.


class MemcachedItem(NamedTuple):
    value: bytes
    ttl_seconds: int
    """Remaining time to live; -1 for no expiry."""
    client_flags: int
    """A number that the client has stored beside the value."""


class MemcachedConnection:
    """All methods, and opening it, raise SourceFailed."""

    def __init__(self, address: tuple[str, int]) -> None:
        self._name = f"{address[0]}:{address[1]}"
        self._address = address
        with self._errors():
            self._connect()

    def list_keys(self) -> Iterator[tuple[bytes, int]]:
        """Yields each key, with the size of its entry in bytes.

        Has to be iterated to its end without delay: until then the server cannot enlarge its hash table.
        """
        # Servers before 1.6.9 know only `all`, which may miss keys that are in use at that moment.
        for kind in (b"hash", b"all"):
            line = self._begin_listing(kind)
            if not line.startswith(b"BADCLASS"):
                break
        with self._errors():
            while line.startswith(b"key="):
                yield self._listed(line)
                line = self._line()
        if not line.startswith((b"END", b"NOTSTARTED")):
            raise self._unexpected(line)

    def get_many(self, keys: list[bytes]) -> list[MemcachedItem | None]:
        """Reads the items; None where there is none, or where it is invalidated or still being loaded.

        The first to read an invalidated item has the duty to load it anew, and others wait for that. This
        gives the duty back, so that the next reader gets it.
        """
        with self._errors():
            try:
                return self._get_all(keys)
            except ConnectionError:
                # The server, or something on the way, may end a connection while other servers are read.
                self.close()
                self._connect()
                return self._get_all(keys)

    def close(self) -> None:
        self._answers.close()
        self._socket.close()

    def _connect(self) -> None:
        self._socket = socket.create_connection(self._address, ANSWER_SECONDS)
        self._answers = self._socket.makefile("rb", 1024 * 1024)

    def _get_all(self, keys: list[bytes]) -> list[MemcachedItem | None]:
        return [item for some in parts(keys, _ASKED_AT_A_TIME) for item in self._get_some(some)]

    def _get_some(self, keys: Sequence[bytes]) -> list[MemcachedItem | None]:
        self._send(b"mg %s v t f c u\r\n" % _named(key) for key in keys)
        items: list[MemcachedItem | None] = []
        won: list[bytes] = []
        for key in keys:
            code, *fields = self._line().split()
            if code == b"EN":
                items.append(None)
                continue
            if code != b"VA":
                raise self._unexpected(b" ".join([code, *fields]))
            value = self._exactly(int(fields[0]))
            ttl, flags, cas = (int(field[1:]) for field in fields[1:4])
            states = fields[4:]
            if b"W" in states:
                won.append(b"md %s I C%d\r\n" % (_named(key), cas))
            is_invalid = b"X" in states
            is_placeholder = b"Z" in states and not value
            items.append(None if is_invalid or is_placeholder else MemcachedItem(value, ttl, flags))
        self._send(won)
        for _ in won:
            self._line()
        return items

    def _begin_listing(self, kind: bytes) -> bytes:
        """Returns the first line of the listing, or of the refusal.

        Waits while the server is busy with another listing, or enlarges its hash table.
        """
        until = time.monotonic() + ANSWER_SECONDS
        while True:
            with self._errors():
                self._send([b"lru_crawler metadump %s\r\n" % kind])
                line = self._line()
                if line == b"OK\r\n":  # Older servers begin without it.
                    line = self._line()
            if not line.startswith((b"BUSY", b"ERROR locked")) or time.monotonic() > until:
                return line
            time.sleep(_BUSY_PAUSE)

    def _listed(self, line: bytes) -> tuple[bytes, int]:
        """Reads a line such as `key=a exp=-1 size=73 flags=0`. Its fields differ between versions."""
        try:
            fields = dict(field.split(b"=", 1) for field in line.split())
            return unquote_to_bytes(fields[b"key"]), int(fields[b"size"])
        except (KeyError, ValueError):
            raise self._unexpected(line) from None

    def _send(self, commands: Sequence[bytes] | Iterator[bytes]) -> None:
        self._socket.sendall(b"".join(commands))

    def _line(self) -> bytes:
        line: bytes = self._answers.readline()
        if not line.endswith(b"\n"):
            raise ConnectionError("the server has closed the connection")
        return line

    def _exactly(self, size: int) -> bytes:
        """Reads a value and the line break after it."""
        data: bytes = self._answers.read(size + 2)
        if len(data) != size + 2:
            raise ConnectionError("the server has closed the connection")
        return data[:size]

    def _unexpected(self, line: bytes) -> SourceFailed:
        answer = line[:100].decode(errors="replace").strip()
        meaning = next((f": {text}" for words, text in _REFUSALS.items() if words in answer), "")
        return SourceFailed(f"{self._name} answers {answer!r}{meaning}")

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (OSError, ValueError, IndexError) as error:
            raise SourceFailed(f"{self._name}: {error}") from error


def _named(key: bytes) -> bytes:
    """Returns the key as commands name it: in base64, with a flag, if it would end the command."""
    if any(byte <= 0x20 or byte == 0x7F for byte in key):
        return b64encode(key) + b" b"
    return key


class ListedKey(NamedTuple):
    key: bytes
    size: int
    """Size of its largest entry in bytes."""
    servers: tuple[int, ...]
    """The numbers of those that have it."""


class ListedKeys:
    """Keeps them in temporary files, so that memory does not depend on their number.

    First `add` all servers, then `merge`, then ask. Methods raise sqlite3.Error, as when the disk is full.
    """

    def __init__(self) -> None:
        # Without a name, it is a file that is removed with the connection. Any thread may close it.
        self._database = sqlite3.connect("", check_same_thread=False)
        self._database.execute("CREATE TABLE listed (key BLOB, size INT, server INT, turn INT)")

    def add(self, server: int, keys: Iterable[tuple[bytes, int]], *, is_done: bool) -> None:
        """Takes keys with their sizes. A server that `is_done` gets no turn."""
        turn = None if is_done else server
        rows = ((key, size, server, turn) for key, size in keys)
        self._database.executemany("INSERT INTO listed VALUES (?, ?, ?, ?)", rows)

    def merge(self) -> None:
        """Gives each key to the turn of the first server that has it."""
        self._database.executescript("""
            CREATE TABLE merged AS
                SELECT key, max(size) AS size, group_concat(DISTINCT server) AS servers, min(turn) AS turn
                FROM listed GROUP BY key;
            CREATE INDEX turns ON merged (turn);
        """)

    def count(self, turn: int) -> int:
        return int(
            self._database.execute("SELECT count(*) FROM merged WHERE turn = ?", (turn,)).fetchone()[0]
        )

    def of(self, turn: int) -> Iterator[ListedKey]:
        rows = self._database.execute("SELECT key, size, servers FROM merged WHERE turn = ?", (turn,))
        for key, size, servers in rows:
            yield ListedKey(key, size, tuple(map(int, servers.split(","))))

    def close(self) -> None:
        self._database.close()
