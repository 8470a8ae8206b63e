"""Results of the client's methods. A miss or an unmet condition is a result, not an exception."""

from dataclasses import dataclass
from enum import Enum
from typing import Generic, NamedTuple

from cacheservice.client.values.codecs import Value


class Outcome(Enum):
    """The outcome of a read: a fresh value, no entry, an expired value, or a cached absence."""

    HIT = "hit"
    MISS = "miss"
    STALE = "stale"
    ABSENT = "absent"
    """There is no value, and the cache knows that the origin has none either (negative caching)."""

    @property
    def has_value(self) -> bool:
        return self in _WITH_VALUE


_WITH_VALUE = (Outcome.HIT, Outcome.STALE)


@dataclass(frozen=True, slots=True)
class Lookup(Generic[Value]):
    """The result of a read with the entry's metadata. Durations are in seconds."""

    outcome: Outcome
    value: Value | None
    """The decoded value; None if the outcome is MISS or ABSENT."""
    version: int
    ttl: float | None
    """Remaining time to live in seconds; None if the entry never expires or is missing, 0 if it is stale."""
    age: float
    """Seconds since the value was written."""
    served_by: str
    """Id of the node that served the read from its store."""
    hops: int
    """Number of nodes that forwarded the request."""
    from_replica: bool
    """Whether the read was served by another node than the key's first one on the ring.

    That happens after a failover, during a handoff, and with "nearest", which may miss the latest writes.
    """
    size: int = 0
    """Size of the value as it was sent to the node, in bytes."""
    held_size: int = 0
    """Size of the value in the node's memory, in bytes: less than `size` if it is stored compressed."""

    @property
    def found(self) -> bool:
        return self.outcome.has_value

    @property
    def stale(self) -> bool:
        return self.outcome is Outcome.STALE


class SetResult(NamedTuple):
    """The result of a write. It is true if the value was stored."""

    stored: bool
    version: int
    """The new version, or if nothing was stored, the version of the existing entry (0 if there is none)."""
    replicas: int
    """Number of nodes that held the entry when the write was acknowledged, including its primary."""

    def __bool__(self) -> bool:
        return self.stored


class RateLimitResult(NamedTuple):
    """The decision of a rate limit. It is true if the request is allowed. Times are rounded up to 1 ms."""

    allowed: bool
    remaining: int
    """Number of tokens left in the rate limit's bucket. A request takes one by default."""
    retry_after: float
    """Seconds until the same request is allowed, unless others take tokens first; 0 if it was allowed."""
    reset_after: float
    """Seconds until the whole burst is available again."""

    def __bool__(self) -> bool:
        return self.allowed


class Invalidated(NamedTuple):
    """The result of an invalidation."""

    removed: int
    """Number of removed entries. Each counts once, regardless of how many nodes held it."""
    unreachable: tuple[str, ...]
    """Nodes that did not respond and may still hold matching entries. They are notified once reachable."""


class Warmed(NamedTuple):
    """The result of `Client.warm`: the number of keys with each outcome."""

    loaded: int
    """Number of values that were loaded, and are now cached."""
    cached: int
    """Number of keys that the cache had already."""
    absent: int
    """Number of keys for which the origin has no value."""
    failed: int
    errors: dict[str, Exception]
    """The errors of the first 1,000 keys that failed."""


@dataclass(slots=True, unsafe_hash=True)  # A frozen one takes longer to make than its fields to read.
class EntryInfo(Generic[Value]):
    """An entry in a scan. Durations are in seconds."""

    key: str
    size: int
    """Size of the value as it was sent to the node, or of a collection in its memory, in bytes."""
    version: int
    ttl: float | None
    """Remaining time to live in seconds; None if the entry never expires, 0 if it is stale."""
    age: float
    """Seconds since the value was written."""
    stale: float
    """Seconds after its expiry for which the entry is still served as stale."""
    load: float
    """Seconds that it took to load the value, as reported by its writer."""
    tags: tuple[str, ...]
    absent: bool
    """Whether the entry records that the origin has no such value."""
    value: Value | None
    """The decoded value; None without `scan(values=True)`, or if absent, a collection or undecodable."""
    collection: str = ""
    """sorted_set, hash, list or set if the entry is such a collection."""
    held_size: int = 0
    """Size of the value in the node's memory, in bytes: less than `size` if it is stored compressed."""
    expired: float = 0.0
    """Seconds since the entry expired, if it is kept to be served stale; otherwise 0."""
    element_count: int = 0
    """Number of a collection's members, fields or elements."""
