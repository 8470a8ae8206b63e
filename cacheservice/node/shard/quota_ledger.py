"""Counts an application's large entries as they are stored.

A quota limits the memory of the keys under an application's prefixes. `Quotas` (quotas.py) measures that in
the background, which is soon enough for values that must cross the network first. But a few short commands,
such as COPY of a large collection, could fill the store between two measurements, and evict others' entries.

So the shard reports each large entry to `add`. Once these exceed the quota by a quarter, that evicts the
application's coldest ones. Where nothing may be evicted, `kept_beyond_quota` tells when to refuse writes.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from cacheservice.node.shard.namespaces import Namespaces
from cacheservice.store import Store

LARGE_BYTES: Final = 1 << 10
"""Minimum size of the entries that are counted."""
MAX_ROWS: Final = 1_024
"""Number of counted entries that fit into a quota, at most. A larger quota counts only larger entries."""


class QuotaLedger:
    """A lower bound of what an application holds, so that nothing is evicted or refused within its quota.

    Most removals are not reported to it. It checks its rows against the store before it acts on them.
    """

    def __init__(
        self,
        application: str,
        prefixes: tuple[str, ...],
        max_bytes: int,
        evicted: Counter[str],
        namespaces: Namespaces,
    ) -> None:
        self.application = application
        self.prefixes = prefixes
        self.max_bytes = max_bytes
        self.written = 0
        """Bytes passed to `add` since `Quotas` last measured, of the entries that are too small for a row."""
        self._min_bytes = max(LARGE_BYTES, max_bytes // MAX_ROWS)
        self._evicted = evicted
        self._namespaces = namespaces
        self._rows: dict[str, tuple[Store, int]] = {}
        """The partition and size of each entry, the least recently written first."""
        self._total = self._kept = 0
        self._trim_at = self._max_total = max_bytes + max_bytes // 4
        """Up to here, `Quotas` chooses the victims, because it knows the small entries too."""

    def add(self, part: Store, key: str, size: int) -> None:
        """Counts an entry that is about to be stored. Evicts others if they are well beyond the quota.

        The new entry does not count for that, because it may only be moving from another key.
        """
        if size < self._min_bytes:
            self.written += size
            return
        self.remove(key)
        if self._total > self._trim_at:
            self._trim()
        self._put(part, key, size)

    def kept_beyond_quota(self) -> int:
        """Returns the bytes in partitions that never evict, if they exhaust the quota; or else 0."""
        if self._kept >= self.max_bytes:
            self._recount()
        return self._kept if self._kept >= self.max_bytes else 0

    def _trim(self) -> None:
        self._recount()
        if self._total > (self.max_bytes + self._max_total) // 2:
            for key in self._victims():
                if self._total <= self.max_bytes:
                    break
                self._rows[key][0].evict(key)
                self.remove(key)
                self._evicted[self.application] += 1
        self._trim_at = max(self._max_total, self._kept + self.max_bytes // 4)

    def _victims(self) -> list[str]:
        """Returns the keys that may be evicted, the coldest first, and journaled ones after all others."""
        rows = [(key, part) for key, (part, _) in self._rows.items() if part.evicts]
        ranks: dict[str, float] = {}
        for each in {part for _, part in rows}:
            ranks.update(each.ranks([key for key, part in rows if part is each]))
        return sorted(
            [key for key, _ in rows], key=lambda key: (self._namespaces.of(key).is_retained, -ranks[key])
        )

    def _recount(self) -> None:
        rows, self._rows = self._rows, {}
        self._total = self._kept = 0
        for key, (part, _) in rows.items():
            packed = part.peek(key, -1)
            size = 0 if packed is None else part.cost(key, packed)
            if size >= self._min_bytes:
                self._put(part, key, size)

    def _put(self, part: Store, key: str, size: int) -> None:
        self._rows[key] = part, size
        self._total += size
        self._kept += 0 if part.evicts else size

    def remove(self, key: str) -> None:
        """Stops counting an entry, which may still be in the store."""
        if key in self._rows:
            part, size = self._rows.pop(key)
            self._total -= size
            self._kept -= 0 if part.evicts else size
