"""The seams for features that watch a shard's entries and reads, and change none of them."""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum

from cacheservice.node.operations import DeleteCause, Lease, Verification
from cacheservice.node.shard.tombstones import RangeTombstone
from cacheservice.store import StoreObserver


class Deleter(IntEnum):
    """Where a deletion comes from."""

    CLIENT = 0
    """The caller of the present request."""
    PEER = 1
    """Another node of this cluster."""
    REGION = 2


class ShardObserver(StoreObserver):
    """Does nothing; a feature overrides the methods. They must not raise."""

    def deleted(self, key: str, by: Deleter, had_entry: bool) -> None:
        """Gets each deletion."""

    def discarded(self, key: str, cause: DeleteCause) -> None:
        """Follows `deleted` if a client library has deleted the key on its own."""

    def invalidated(self, key: str, tombstones: Sequence[RangeTombstone]) -> None:
        """Gets the key of an entry that was removed for one of the tombstones, which have the same kind."""

    def dropped(self, key: str) -> None:
        """Gets the key of an entry that other nodes hold instead, or that may have missed writes."""

    def refused(self, key: str) -> None:
        """Gets the key of a value that was too large to be stored."""

    def missed(self, name: str, key: str, weight: int, now: int) -> None:
        """Gets a sampled miss that stands for `weight` misses. `name` is `Traffic.name_of(key)`."""

    def forget(self, name: str) -> None:
        """Gets a `Traffic.name_of` that is no longer counted separately."""


class HitVerifier:
    """Verifies nothing; a feature overrides the methods, and sets `is_on`."""

    def __init__(self) -> None:
        self.is_on = False

    def lease_for(self, key: str, packed: bytes, short_first: bool, now: int) -> Lease | None:  # noqa: ARG002
        """Gets a hit on a fresh entry, by a caller that can verify it. Returns a lease if it is to."""
        return None

    def has_granted(self, key: str, token: bytes) -> bool:  # noqa: ARG002
        """Whether the token is that of such a lease."""
        return False

    def report(self, key: str, token: bytes, found: Verification, now: int) -> bool:  # noqa: ARG002
        """Gets the result of a load under such a lease. Returns whether the key's entry is stale."""
        return False

    def forget(self, name: str) -> None:
        """Like `ShardObserver.forget`."""

    def maintain(self, now: int) -> None:
        """Is called several times a second."""
