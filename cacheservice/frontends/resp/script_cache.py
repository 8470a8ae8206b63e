"""The sources of the Lua scripts that a node has seen."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from cacheservice.server.gateway import Budgets

SCRIPT_CACHE_BYTES: Final = 4 << 20
SCRIPT_BYTES: Final = 400
"""Approximate memory of a script without its source."""


class ScriptCache:
    """Sources by account and SHA-1 digest. The largest account loses its least recently used ones."""

    def __init__(self, budgets: Budgets) -> None:
        self._budget = budgets.add_held("scripts", SCRIPT_CACHE_BYTES)
        self._sources: dict[str, OrderedDict[bytes, bytes]] = {}

    def get(self, account: str, digest: bytes) -> bytes | None:
        own = self._sources.get(account)
        if own is None or digest not in own:
            return None
        own.move_to_end(digest)
        return own[digest]

    def put(self, account: str, digest: bytes, source: bytes) -> None:
        if self.get(account, digest) is None:
            self._sources.setdefault(account, OrderedDict())[digest] = source
            self._budget.charge(account, SCRIPT_BYTES + len(source))
        while self._budget.total > self._budget.limit:
            largest = self._budget.largest()
            _, evicted = self._sources[largest].popitem(last=False)
            self._budget.charge(largest, -SCRIPT_BYTES - len(evicted))

    def clear(self) -> None:
        self._sources.clear()
        for account, size in list(self._budget.held.items()):
            self._budget.charge(account, -size)
