"""A bounded set of keys that other nodes must still hear about (hinted handoff).

DeCandia et al., "Dynamo: Amazon's Highly Available Key-value Store", SOSP 2007.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Final

from cacheservice.node.budgets import text_bytes

MAX_HINT_BYTES = 8 << 20
HINT_BYTES: Final = 120
"""Approximate size of a hint without its key."""


class Hints:
    """Keys, the oldest first. The value is looked up when it is sent.

    Keys beyond `max_bytes` are counted in `dropped`, and set `has_gap` until `clear` is called.
    """

    def __init__(self, max_bytes: int = MAX_HINT_BYTES) -> None:
        self.dropped = 0
        self.has_gap = False
        self.keys: dict[str, None] = {}
        self._max_bytes = max_bytes
        self._bytes = 0

    def add(self, key: str) -> None:
        if key not in self.keys:
            size = HINT_BYTES + text_bytes(key)
            if self._bytes + size > self._max_bytes:
                self.dropped += 1
                self.has_gap = True
                return
            self._bytes += size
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
                self._bytes -= HINT_BYTES + text_bytes(key)

    def clear(self) -> None:
        self.keys, self._bytes, self.has_gap = {}, 0, False

    def __len__(self) -> int:
        return len(self.keys)
