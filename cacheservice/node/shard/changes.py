"""The change feed: notifies listeners of every write, deletion and invalidation in a shard."""

from collections.abc import Callable
from typing import Protocol

from cacheservice.node.tombstones.tombstones import RangeTombstone


class ChangeListener(Protocol):
    """Is called synchronously, before the change is committed. It must not raise or modify the shard."""

    def key_changed(self, key: str, version: int) -> None:
        """Reports that a client or another node has written or deleted a key."""

    def invalidated(self, tombstone: RangeTombstone) -> None:
        """Reports that the entries with a tag or prefix have been removed, or hidden."""


class ChangeFeed:
    """Passes the changes of one shard to any number of listeners."""

    def __init__(self) -> None:
        self.listeners: list[ChangeListener] = []
        """Append a listener to subscribe, and remove it to unsubscribe."""
        self.on_removal: list[Callable[[str], None]] = []
        """Likewise, for the key of each entry that is evicted, invalidated or dropped."""
        self.on_expiry: list[Callable[[str], None]] = []
        """Likewise, for the key of each entry that is removed because it has expired."""
        self.on_hidden: list[Callable[[list[RangeTombstone]], None]] = []
        """Likewise, for invalidations whose keys `on_removal` will not all get. `invalidated` follows."""

    def hidden(self, tombstones: list[RangeTombstone]) -> None:
        for notify in self.on_hidden:
            notify(tombstones)

    def key_changed(self, key: str, version: int) -> None:
        for listener in self.listeners:
            listener.key_changed(key, version)

    def invalidated(self, tombstone: RangeTombstone) -> None:
        for listener in self.listeners:
            listener.invalidated(tombstone)
