"""A bounded set of keys that other nodes must still hear about (hinted handoff).

DeCandia et al., "Dynamo: Amazon's Highly Available Key-value Store", SOSP 2007.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Final

from cacheservice.node.budgets import UNRESTRICTED, Budgets, text_bytes

MAX_HINT_BYTES = 8 << 20
HINT_BYTES: Final = 120
"""Approximate size of a hint without its key."""


class Hints:
    """Keys, the oldest first. The value is looked up when it is sent.

    Keys beyond the budget are counted in `dropped`, and set `has_gap` until `clear` is called.
    """

    def __init__(self, budgets: Budgets, resource: str) -> None:
        self.dropped = 0
        self.has_gap = False
        self.keys: dict[str, None] = {}
        self._budget = budgets.add_held(resource, MAX_HINT_BYTES)

    def add(self, key: str) -> None:
        if key not in self.keys:
            size = HINT_BYTES + text_bytes(key)
            if size > self._budget.room(UNRESTRICTED):
                self.dropped += 1
                self.has_gap = True
                return
            self._budget.charge(UNRESTRICTED, size)
        self.keys[key] = None

    def record_gap(self) -> None:
        """Records that another node has missed changes of unknown keys."""
        self.has_gap = True

    def oldest(self, count: int) -> list[str]:
        return list(islice(self.keys, count))

    def remove(self, keys: Iterable[str]) -> None:
        for key in keys:
            if key in self.keys:
                del self.keys[key]
                self._budget.charge(UNRESTRICTED, -HINT_BYTES - text_bytes(key))

    def clear(self) -> None:
        self.keys, self.has_gap = {}, False
        self._budget.resize(0)

    def __len__(self) -> int:
        return len(self.keys)
