"""A connection to memcached, with the few commands that an import needs.

They are described in memcached's doc/protocol.txt: the listing of keys by the LRU crawler, and meta commands.
"""

from __future__ import annotations

import socket
import time
from base64 import b64encode
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

from cacheservice.client.many import parts
from cacheservice.tools.importers.source import SourceFailed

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
