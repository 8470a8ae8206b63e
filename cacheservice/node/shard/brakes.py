"""A node's brakes by namespace, within a bound of memory. cacheservice/brake.py has the rule."""

from __future__ import annotations

from math import ceil, inf
from typing import Final

from cacheservice.brake import LIFT_SECONDS, Brake, Place
from cacheservice.keys import namespace_of
from cacheservice.node.budgets import BudgetedTable, Budgets, text_bytes
from cacheservice.node.shard.namespaces import Namespaces

MAX_BRAKE_BYTES: Final = 8 << 20
"""Memory limit for all brakes. Beyond it, the namespaces that have loaded least recently begin anew."""
BRAKE_BYTES: Final = 800
PLACE_BYTES: Final = 240
"""Approximate sizes of a brake without its name and places, and of a place with its token."""


class _Row:
    def __init__(self, brake: Brake, lease_ms: int) -> None:
        self.brake = brake
        self.lease_ms = lease_ms
        self.used_at = 0
        self.last_query = 0
        """The id of the query that took the latest place. Its other keys need none."""


class Brakes:
    """Has a brake only for namespaces with running or lost loads. Times are those of Clock.now_ms.

    A place is named by the token of its lease, and outlasts that lease if the key is written meanwhile.
    """

    def __init__(self, namespaces: Namespaces, budgets: Budgets) -> None:
        self._namespaces = namespaces
        self._table: BudgetedTable[str, _Row] = BudgetedTable(
            budgets, "brakes", MAX_BRAKE_BYTES, on_evict=self._remove
        )
        self._limited: set[str] = set()
        """The namespaces that have a limit, or had one when they were last used."""

    def admits(self, key: str, query: int, now: int) -> bool:
        """Whether the key may be loaded. `query` is the id that the keys of one query share, or 0."""
        namespace = namespace_of(key)
        row = self._table.rows.get(namespace)
        if row is None or (query and query == row.last_query) or row.brake.admits(now / 1_000):
            return True
        self._limited.add(namespace)
        return False

    def is_futile(self, key: str, since: int, now: int) -> bool:
        """Whether the callers of a key that has been held back `since` then are to fail."""
        row = self._table.rows.get(namespace_of(key))
        return row is not None and row.brake.is_futile(since / 1_000, now / 1_000)

    def begin(self, key: str, token: bytes, query: int, now: int) -> Place | None:
        """Gives an admitted load its place. Returns None if it needs none."""
        row = self._row(key, now)
        if row is None or (query and query == row.last_query):
            return None
        row.last_query = query
        place = row.brake.begin(token, now / 1_000)
        self._put(key, row, now)
        return place

    def place_of(self, key: str, token: bytes) -> Place | None:
        """Returns the place of a load that is not overdue."""
        row = self._table.rows.get(namespace_of(key))
        return None if row is None else row.brake.places.get(token)

    def end(self, key: str, token: bytes, took_ms: int, has_returned: bool, now: int) -> None:
        if row := self._row(key, now):
            row.brake.end(token, now / 1_000, took_ms / 1_000, has_returned)
            self._put(key, row, now)

    def limit(self, namespace: str, now: int) -> int:
        """Returns how many loads may run at a time; 0 for any number."""
        row = self._table.rows.get(namespace)
        limit = inf if row is None else row.brake.limit(now / 1_000)
        return 0 if limit == inf else ceil(limit)

    def braking(self, now: int) -> frozenset[str]:
        """Returns the namespaces that have a limit."""
        self._limited = {name for name in self._limited if self.limit(name, now)}
        return frozenset(self._limited)

    def drop_unused(self, now: int) -> bool:
        """Drops the oldest brake if it can have neither a limit nor a place left. Returns whether it did."""
        for namespace, row in self._table.rows.items():
            is_unused = now >= row.used_at + row.lease_ms + LIFT_SECONDS * 1_000
            if is_unused:
                self._remove(namespace)
            return is_unused
        return False

    def _row(self, key: str, now: int) -> _Row | None:
        row = self._table.rows.get(namespace_of(key))
        if row is None and (policy := self._namespaces.of(key)).has_brake:
            brake = Brake(now / 1_000, policy.slow_failure_ms / 1_000, policy.lease_ms / 1_000)
            return _Row(brake, policy.lease_ms)
        return row

    def _put(self, key: str, row: _Row, now: int) -> None:
        namespace, row.used_at = namespace_of(key), now
        if row.brake.is_blank():
            self._remove(namespace)
            return
        if row.brake.limit(now / 1_000) < inf:
            self._limited.add(namespace)
        size = BRAKE_BYTES + text_bytes(namespace) + PLACE_BYTES * len(row.brake.places)
        self._table.put(namespace, row, key, size)
        self._table.trim()

    def _remove(self, namespace: str) -> None:
        self._table.remove(namespace)
        self._limited.discard(namespace)
