"""Reads memcached servers, version 1.6 or later."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice
from tempfile import TemporaryFile
from typing import Final

from cacheservice.clock import Clock
from cacheservice.importers.memcached_connection import MemcachedConnection
from cacheservice.importers.source import (
    MAX_SOURCE_VALUE_BYTES,
    TOO_LARGE,
    KeyBatch,
    Position,
    Selects,
    SourceValue,
    batches_of,
)
from cacheservice.importers.tally import KeyTally

CLIENT_FLAGS: Final = "client flags"
"""A number beside each value, in which many clients remember how they have encoded it."""


class MemcachedSource:
    """The entries of several servers, one after the other.

    Each server first lists all its keys, which takes it a moment; they then wait in a temporary file. A
    position names the servers that are done. The next one is read from the beginning.
    """

    def __init__(self, servers: Sequence[tuple[str, int]], selects: Selects, clock: Clock, page: int) -> None:
        """`servers` are hosts and ports. `page` is the number of keys that are looked at in one go."""
        self.other_databases: dict[int, int] = {}
        self._servers = servers
        self._selects = selects
        self._clock = clock
        self._page = page
        self._connections: list[MemcachedConnection] = []
        """Values of an earlier server may still have to be read when the next one is listed."""
        self._done = 0.0
        """Number of servers that are done, with the share of the current one."""

    def batches(self, start: Position | None) -> Iterator[KeyBatch]:
        finished: list[list[object]] = start["servers"] if start else []
        for number, server in enumerate(self._servers):
            if list(server) in finished:
                continue
            before, finished = finished, [*finished, list(server)]
            connection = MemcachedConnection(server)
            self._connections.append(connection)
            with TemporaryFile() as lines:
                lines.writelines(
                    b"%s %d\n" % (key.hex().encode(), size) for key, size in connection.list_keys()
                )
                size = lines.tell()
                lines.seek(0)
                while page := list(islice(lines, self._page)):
                    at = lines.tell()
                    self._done = number + at / size
                    after = {"servers": finished if at == size else before}
                    yield from self._page_of(connection, page, {"servers": before}, after)

    def progress(self) -> float:
        return self._done / len(self._servers)

    def close(self) -> None:
        for connection in self._connections:
            connection.close()

    def _page_of(
        self, connection: MemcachedConnection, page: list[bytes], before: Position, after: Position
    ) -> Iterator[KeyBatch]:
        """Yields the keys in the lines, which were found between these positions."""
        tally = KeyTally()
        wanted: list[tuple[bytes, int]] = []
        for digits, number in map(bytes.split, page):
            key, size = bytes.fromhex(digits.decode()), int(number)
            if not self._selects(key):
                tally.not_selected += 1
            elif size > MAX_SOURCE_VALUE_BYTES:
                tally.leave_out(TOO_LARGE, key)
            else:
                wanted.append((key, size))
        return batches_of(wanted, partial(self._read, connection), tally, before, after)

    def _read(self, connection: MemcachedConnection, keys: list[bytes]) -> dict[bytes, SourceValue]:
        # From before the question on, so that no entry lives longer than in memcached.
        now = self._clock.now_ms()
        values: dict[bytes, SourceValue] = {}
        for key, item in zip(keys, connection.get_many(keys), strict=True):
            if item is not None:
                expires_ms = now + item.ttl_seconds * 1_000 if item.ttl_seconds >= 0 else 0
                lost = CLIENT_FLAGS if item.client_flags else ""
                values[key] = SourceValue(item.value, expires_ms, lost)
        return values
