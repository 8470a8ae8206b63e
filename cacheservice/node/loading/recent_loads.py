"""Remembers which keys were loaded lately, so that finding them takes no scan of the whole store."""

from bisect import bisect_left
from collections import deque
from itertools import islice
from typing import Final

from cacheservice.clock import Clock
from cacheservice.node.memory.budgets import UNRESTRICTED, Budgets, text_bytes

KEPT_MS: Final = 60_000
MAX_BYTES: Final = 4 << 20
TABLES_PART: Final = 16
"""It takes at most 1/TABLES_PART of the memory for all tables."""
ROW_BYTES: Final = 100
EXPIRATIONS_PER_STEP: Final = 500


class RecentLoads:
    def __init__(self, clock: Clock, budgets: Budgets) -> None:
        limit = min(MAX_BYTES, budgets.memory.max_table_bytes // TABLES_PART)
        self._clock = clock
        self._budget = budgets.add_table("recent loads", self._drop_oldest, limit)
        self._keys: deque[str] = deque()
        self._times: deque[int] = deque()
        self._complete_after = clock.now_ms()

    def add(self, key: str) -> None:
        self._keys.append(key)
        self._times.append(self._clock.now_ms())
        self._budget.charge(UNRESTRICTED, ROW_BYTES + text_bytes(key))
        while self._budget.is_exceeded():
            self._drop_oldest(UNRESTRICTED)

    def term_began(self) -> None:
        """Other nodes may have stored the earlier loads of this node's keys."""
        self._complete_after = self._clock.now_ms()

    def within(self, duration_ms: int) -> list[str] | None:
        """Returns the keys that were loaded in the last `duration_ms`; None if not all are known."""
        time = self._clock.now_ms() - duration_ms
        if time <= self._complete_after:
            return None
        return list(islice(self._keys, bisect_left(self._times, time), None))

    def expire(self) -> bool:
        """Drops some rows whose time is over; returns whether there may be more."""
        oldest = self._clock.now_ms() - KEPT_MS
        for _ in range(EXPIRATIONS_PER_STEP):
            if not self._times or self._times[0] >= oldest:
                return False
            self._drop_oldest(UNRESTRICTED)
        return True

    def _drop_oldest(self, account: str) -> bool:
        self._complete_after = max(self._complete_after, self._times.popleft())
        self._budget.charge(account, -ROW_BYTES - text_bytes(self._keys.popleft()))
        return True
