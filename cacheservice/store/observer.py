"""The seam for a feature that follows the removals that a store decides on itself."""


class StoreObserver:
    """Does nothing; a feature overrides the methods. They must neither raise nor use the store."""

    def expired(self, key: str, packed: bytes) -> None:
        """Gets an entry that was removed because it may no longer be served."""

    def evicted(self, key: str, packed: bytes | None) -> None:
        """Gets an entry that was removed to make room; None if one was not even stored for lack of it."""

    def evicted_expired(self, key: str, packed: bytes) -> None:
        """Gets an entry that was removed to make room, but had expired anyway."""
        self.expired(key, packed)

    def removed(self, key: str) -> None:
        """Gets the key of an entry that `Store.drop` has removed, for a reason that only its caller knows."""
