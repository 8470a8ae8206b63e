"""Large collections that arrive in parts. They take the store's memory, but are no entries until complete."""

from __future__ import annotations

from typing import Final

from cacheservice.clock import Clock
from cacheservice.node.collections.large import Large
from cacheservice.store import PartitionedStore, Store

STAGED_MS: Final = 30_000
"""Time after its last part at which a staged collection is given up."""


class _Staged:
    def __init__(self, large: Large, expires: int) -> None:
        self.large = large
        self.expires = expires


class Staging:
    """The staged collections by key and sender. `expire` must be called regularly."""

    def __init__(self, store: Store | PartitionedStore, clock: Clock) -> None:
        self.bytes = 0
        """Memory of all staged collections."""
        self._store = store
        self._clock = clock
        self._by_key: dict[str, dict[str, _Staged]] = {}

    def get(self, key: str, sender: str) -> Large | None:
        staged = self._by_key.get(key, {}).get(sender)
        return None if staged is None else staged.large

    def all_of(self, key: str) -> list[Large]:
        return [staged.large for staged in self._by_key.get(key, {}).values()]

    def everything(self) -> list[tuple[str, Large]]:
        return [
            (key, staged.large) for key, by_sender in self._by_key.items() for staged in by_sender.values()
        ]

    def put(self, key: str, sender: str, large: Large) -> bool:
        """Replaces the sender's collection, and evicts for it. Without room, drops it and returns False."""
        old = self.get(key, sender)
        if not self._set_aside(key, large.memory - (0 if old is None else old.memory)):
            self.drop(key, sender)
            return False
        self._by_key.setdefault(key, {})[sender] = _Staged(large, self._clock.now_ms() + STAGED_MS)
        return True

    def drop(self, key: str, sender: str) -> None:
        by_sender = self._by_key.get(key)
        if by_sender is not None and sender in by_sender:
            self._set_aside(key, -by_sender.pop(sender).large.memory)
            if not by_sender:
                del self._by_key[key]

    def release(self, key: str, revision: int) -> None:
        """Drops what is staged with this revision, because it is about to be stored."""
        for sender, staged in list(self._by_key.get(key, {}).items()):
            if staged.large.revision == revision:
                self.drop(key, sender)

    def expire(self) -> None:
        now = self._clock.now_ms()
        for key, by_sender in list(self._by_key.items()):
            for sender in [each for each, staged in by_sender.items() if staged.expires <= now]:
                self.drop(key, sender)

    def _set_aside(self, key: str, size: int) -> bool:
        has_room = self._store.parts[self._store.part_of(key)].set_aside(size)
        self.bytes += size if has_room else 0
        return has_room
