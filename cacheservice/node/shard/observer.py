"""The seams for features that watch a shard's entries and reads, and change none of them."""

from enum import IntEnum

from cacheservice.node.operations import DeleteCause, Lease, UncachedReport, Verification
from cacheservice.node.shard.changes import ChangeFeed
from cacheservice.node.shard.disk.disk import Disk
from cacheservice.node.tombstones.tombstones import RangeTombstone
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

    def deleted(self, key: str, by: Deleter, had_entry: bool, now: int) -> None:
        """Is called for each deletion, also if the key had no entry."""

    def discarded(self, key: str, cause: DeleteCause) -> None:
        """Is called after `deleted` if a client library, and not the application, has deleted the key."""

    def invalidated(self, key: str, tombstone: RangeTombstone) -> None:
        """Is called when an entry was removed for the range tombstone."""

    def dropped(self, key: str) -> None:
        """Is called when an entry was dropped: other nodes hold it instead, or it may have missed writes."""

    def refused(self, key: str) -> None:
        """Is called when a value was too large to be stored."""

    def missed(self, name: str, key: str, weight: int, now: int) -> None:
        """Is called for a sampled miss that stands for `weight` misses. `name` is `Traffic.name_of(key)`."""

    def bypassed(self, name: str, key: str, report: UncachedReport, now: int) -> None:
        """Is called on the key's primary with a client's report. `name` is as for `missed`."""

    def forget(self, name: str) -> None:
        """Is called when a namespace is no longer counted separately, because others are busier."""


class RemovalReporter(StoreObserver):
    """Passes the removals of one partition of the store on to the shard's observer, feed and disk."""

    def __init__(self, observer: ShardObserver, changes: ChangeFeed, disk: Disk) -> None:
        self._observer = observer
        self._changes = changes
        self._disk = disk

    def expired(self, key: str, packed: bytes) -> None:
        self._observer.expired(key, packed)
        for notify in self._changes.on_expiry:
            notify(key)

    def evicted(self, key: str, packed: bytes | None) -> None:
        self._observer.evicted(key, packed)
        self._made_room(key, packed is not None)

    def evicted_expired(self, key: str, packed: bytes) -> None:
        self._observer.expired(key, packed)
        self._made_room(key, True)

    def _made_room(self, key: str, had_entry: bool) -> None:
        self._disk.evicted(key)
        if had_entry and self._changes.on_removal:
            self.removed(key)

    def removed(self, key: str) -> None:
        for notify in self._changes.on_removal:
            notify(key)


class HitVerifier:
    """Has callers reload some hits, to find stale ones. A feature overrides the methods, and sets `is_on`."""

    def __init__(self) -> None:
        self.is_on = False

    def lease_for(self, key: str, packed: bytes, short_first: bool, now: int) -> Lease | None:  # noqa: ARG002
        """Returns a lease if the caller of this hit is to load the value and compare it; otherwise None."""
        return None

    def wants_next_hit(self, key: str, hits: int) -> bool:  # noqa: ARG002
        """Is called with hits that a near cache has served. Returns whether the next should come here."""
        return False

    def has_granted(self, key: str, token: bytes) -> bool:  # noqa: ARG002
        """Whether the token is that of a lease from `lease_for`."""
        return False

    def report(self, key: str, token: bytes, found: Verification, now: int) -> bool:  # noqa: ARG002
        """Records the result of a caller's comparison. Returns whether the key's entry is stale."""
        return False

    def forget(self, name: str) -> None:
        """Like `ShardObserver.forget`."""

    def maintain(self, now: int) -> bool:  # noqa: ARG002
        """Is called several times a second, and again soon if it returns True."""
        return False
