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

from cacheservice.client.commands import parts
from cacheservice.clock import Clock
from cacheservice.tools.importers.source import (
    MAX_SOURCE_VALUE_BYTES,
    TOO_LARGE,
    KeyBatch,
    KeyFilter,
    Position,
    SourceFailed,
    SourceValue,
    split_batches,
)
from cacheservice.tools.importers.tally import KeyTally

CLIENT_FLAGS: Final = "client flags"
"""Report label for memcached's per-item flags, which often name a value's encoding and are not imported."""
SERVERS_DISAGREE: Final = "servers have different values"

RESPONSE_TIMEOUT_SECONDS: Final = 30.0
"""Timeout of each response, and of the wait for another client's key listing."""
_BUSY_PAUSE: Final = 0.2
_PIPELINE_DEPTH: Final = 50
"""Number of requests that are sent before their responses are read.

The requests must fit into the socket buffers, because the server stops reading while its output is blocked.
"""
_REFUSALS: Final = {
    "unauthenticated": "it asks for a password, which the import cannot give to memcached",
    "not allowed": "it does not list its keys, as it was started with -X",
    "crawler disabled": "it does not list its keys, as it was started with -o no_lru_crawler",
}
"""Explanations of memcached's errors, by a phrase in the error."""


class MemcachedSource:
    """Import source that reads several memcached servers in sequence.

    All keys are listed first, because a key may be on several servers. Such a key is imported only if its
    values are equal: neither CAS values nor access times show which one is newer.

    A position lists the finished servers. A partly read server is read again from the start.
    """

    def __init__(
        self, servers: Sequence[tuple[str, int]], selects: KeyFilter, clock: Clock, page: int
    ) -> None:
        """`servers` are (host, port) pairs. `page` is the maximum number of keys per batch."""
        self.other_databases: dict[int, int] = {}
        self.gaps: list[str] = []
        self.warnings: list[str] = []
        self._servers = servers
        self._selects = selects
        self._clock = clock
        self._page = page
        self._connections: list[MemcachedConnection] = []
        """One connection per server, in the same order."""
        self._done = 0.0
        """Number of finished servers, plus the fraction of the current server that has been read."""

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
                yield from self._batches_by_server(listed, finished)
        except sqlite3.Error as error:
            raise SourceFailed(f"the keys cannot be kept in a temporary file: {error}") from error

    def progress(self) -> float:
        return self._done / len(self._servers)

    def close(self) -> None:
        for connection in self._connections:
            connection.close()

    def _batches_by_server(self, listed: ListedKeys, finished: list[list[object]]) -> Iterator[KeyBatch]:
        for number, server in enumerate(self._servers):
            before = {"servers": finished}
            if list(server) not in finished:
                finished = [*finished, list(server)]
            keys, total, seen = listed.of(number), listed.count(number), 0
            while page := list(islice(keys, self._page)):
                seen += len(page)
                self._done = number + seen / total
                yield from self._page_batches(
                    page, before, {"servers": finished} if seen == total else before
                )
            self._done = number + 1

    def _page_batches(self, page: list[ListedKey], before: Position, after: Position) -> Iterator[KeyBatch]:
        """Filters one page of keys and splits it into batches. `before` and `after` are its checkpoints."""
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
        return split_batches(wanted, read, tally, before, after)

    def _read(self, servers: Mapping[bytes, Sequence[int]], keys: list[bytes]) -> dict[bytes, SourceValue]:
        # Read the clock before the request, so that no entry lives longer than in memcached.
        now = self._clock.now_ms()
        items: dict[bytes, list[MemcachedItem]] = {key: [] for key in keys}
        for number in {number for key in keys for number in servers[key]}:
            asked = [key for key in keys if number in servers[key]]
            for key, item in zip(asked, self._connections[number].get_many(asked), strict=True):
                if item is not None:
                    items[key].append(item)
        # A key that was deleted or invalidated on one server is stale on the others.
        return {
            key: _merge_items(found, now) for key, found in items.items() if len(found) == len(servers[key])
        }


def _merge_items(items: Sequence[MemcachedItem], now: int) -> SourceValue:
    """Merges one key's items from several servers. The earliest expiry wins; unequal values are skipped."""
    value, _, flags = items[0]
    if any((item.value, item.client_flags) != (value, flags) for item in items[1:]):
        return SourceValue(b"", 0, skip_reason=SERVERS_DISAGREE)
    expires_ms = min((now + item.ttl_seconds * 1_000 for item in items if item.ttl_seconds >= 0), default=0)
    return SourceValue(value, expires_ms, CLIENT_FLAGS if flags else "")


class MemcachedItem(NamedTuple):
    value: bytes
    ttl_seconds: int
    """Remaining time to live; -1 for no expiry."""
    client_flags: int
    """A number that the client has stored beside the value."""


class MemcachedConnection:
    """A blocking connection that lists and reads memcached's items. All methods raise SourceFailed.

    It uses `lru_crawler metadump` and the meta commands of memcached's doc/protocol.txt.
    """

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
                yield self._parse_metadump_line(line)
                line = self._line()
        if not line.startswith((b"END", b"NOTSTARTED")):
            raise self._unexpected(line)

    def get_many(self, keys: list[bytes]) -> list[MemcachedItem | None]:
        """Reads the keys' items; None for an item that is missing, invalidated or still being loaded.

        memcached gives the first reader of an invalidated item the right to recache it (flag W). This method
        invalidates such an item again, so that the next reader gets that right.
        """
        with self._errors():
            try:
                return self._get_all(keys)
            except ConnectionError:
                # The server or a proxy may close an idle connection while other servers are read.
                self.close()
                self._connect()
                return self._get_all(keys)

    def close(self) -> None:
        self._responses.close()
        self._socket.close()

    def _connect(self) -> None:
        self._socket = socket.create_connection(self._address, RESPONSE_TIMEOUT_SECONDS)
        self._responses = self._socket.makefile("rb", 1024 * 1024)

    def _get_all(self, keys: list[bytes]) -> list[MemcachedItem | None]:
        return [item for some in parts(keys, _PIPELINE_DEPTH) for item in self._get_pipelined(some)]

    def _get_pipelined(self, keys: Sequence[bytes]) -> list[MemcachedItem | None]:
        self._send(b"mg %s v t f c u\r\n" % _encode_key(key) for key in keys)
        items: list[MemcachedItem | None] = []
        won: list[bytes] = []
        for key in keys:
            code, *fields = self._line().split()
            if code == b"EN":
                items.append(None)
                continue
            if code != b"VA":
                raise self._unexpected(b" ".join([code, *fields]))
            value = self._read_value(int(fields[0]))
            ttl, flags, cas = (int(field[1:]) for field in fields[1:4])
            states = fields[4:]
            if b"W" in states:
                won.append(b"md %s I C%d\r\n" % (_encode_key(key), cas))
            is_invalid = b"X" in states
            is_placeholder = b"Z" in states and not value
            items.append(None if is_invalid or is_placeholder else MemcachedItem(value, ttl, flags))
        self._send(won)
        for _ in won:
            self._line()
        return items

    def _begin_listing(self, kind: bytes) -> bytes:
        """Starts a metadump, and returns the first line of its output or error.

        Waits while the server is busy with another listing, or enlarges its hash table.
        """
        until = time.monotonic() + RESPONSE_TIMEOUT_SECONDS
        while True:
            with self._errors():
                self._send([b"lru_crawler metadump %s\r\n" % kind])
                line = self._line()
                if line == b"OK\r\n":  # Older servers send no OK line.
                    line = self._line()
            if not line.startswith((b"BUSY", b"ERROR locked")) or time.monotonic() > until:
                return line
            time.sleep(_BUSY_PAUSE)

    def _parse_metadump_line(self, line: bytes) -> tuple[bytes, int]:
        """Returns key and size from a line such as `key=a exp=-1 size=73 flags=0`."""
        try:
            fields = dict(field.split(b"=", 1) for field in line.split())
            return unquote_to_bytes(fields[b"key"]), int(fields[b"size"])
        except (KeyError, ValueError):
            raise self._unexpected(line) from None

    def _send(self, commands: Sequence[bytes] | Iterator[bytes]) -> None:
        self._socket.sendall(b"".join(commands))

    def _line(self) -> bytes:
        line: bytes = self._responses.readline()
        if not line.endswith(b"\n"):
            raise ConnectionError("the server has closed the connection")
        return line

    def _read_value(self, size: int) -> bytes:
        """Reads a value and the line break after it."""
        data: bytes = self._responses.read(size + 2)
        if len(data) != size + 2:
            raise ConnectionError("the server has closed the connection")
        return data[:size]

    def _unexpected(self, line: bytes) -> SourceFailed:
        response = line[:100].decode(errors="replace").strip()
        meaning = next((f": {text}" for words, text in _REFUSALS.items() if words in response), "")
        return SourceFailed(f"{self._name} responded with {response!r}{meaning}")

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (OSError, ValueError, IndexError) as error:
            raise SourceFailed(f"{self._name}: {error}") from error


def _encode_key(key: bytes) -> bytes:
    """Encodes a key for a meta command: in base64 with flag `b` if it has spaces or control characters."""
    if any(byte <= 0x20 or byte == 0x7F for byte in key):
        return b64encode(key) + b" b"
    return key


class ListedKey(NamedTuple):
    key: bytes
    size: int
    """Size in bytes of the key's largest item on any server."""
    servers: tuple[int, ...]
    """Indexes of the servers that have the key."""


class ListedKeys:
    """Index of the keys on all memcached servers, kept in a temporary SQLite file to bound memory.

    Call `add` for each server, then `merge`, then `count` and `of`. Methods raise sqlite3.Error.
    """

    def __init__(self) -> None:
        # An empty name creates a temporary file. Any thread may close the connection.
        self._database = sqlite3.connect("", check_same_thread=False)
        self._database.execute("CREATE TABLE listed (key BLOB, size INT, server INT, turn INT)")

    def add(self, server: int, keys: Iterable[tuple[bytes, int]], *, is_done: bool) -> None:
        """Records a server's keys and sizes. `is_done` marks a server that an earlier run imported."""
        turn = None if is_done else server
        rows = ((key, size, server, turn) for key, size in keys)
        self._database.executemany("INSERT INTO listed VALUES (?, ?, ?, ?)", rows)

    def merge(self) -> None:
        """Assigns each key to the first unfinished server that has it."""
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
