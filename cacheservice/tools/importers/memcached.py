"""Reads memcached servers, version 1.6 or later."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from itertools import islice
from typing import Final

from cacheservice.clock import Clock
from cacheservice.tools.importers.memcached_connection import MemcachedConnection, MemcachedItem
from cacheservice.tools.importers.memcached_keys import ListedKey, ListedKeys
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
