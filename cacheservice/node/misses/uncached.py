"""Keeps what clients report of calls that ran without the cache, or whose results were not stored."""

from collections import OrderedDict
from typing import Final

from cacheservice.node.operations import UncachedReason, UncachedReport

MAX_KEYS: Final = 2_000
"""Keys whose last report is remembered. Each takes about 200 bytes, however long it is."""
MAX_CALLS: Final = (1 << 64) - 1


class UncachedCalls:
    """The calls by namespace and reason since the node was created, and the last report of recent keys."""

    def __init__(self) -> None:
        self.by_namespace: dict[str, dict[UncachedReason, int]] = {}
        """Has only the names that `Traffic` counts separately, which bounds it."""
        self._last: OrderedDict[int, tuple[UncachedReason, int]] = OrderedDict()
        """By the hash of the key; the oldest first."""

    def add(self, name: str, key: str, report: UncachedReport, now: int) -> None:
        counts = self.by_namespace.setdefault(name, {})
        counts[report.reason] = min(counts.get(report.reason, 0) + report.calls, MAX_CALLS)
        key_hash = hash(key)
        self._last.pop(key_hash, None)
        self._last[key_hash] = (report.reason, now)
        if len(self._last) > MAX_KEYS:
            self._last.popitem(last=False)

    def last_of(self, key: str) -> tuple[UncachedReason, int] | None:
        """Returns the reason of the key's last report, and the reading of Clock.now_ms when it came."""
        return self._last.get(hash(key))

    def forget(self, name: str) -> None:
        self.by_namespace.pop(name, None)
