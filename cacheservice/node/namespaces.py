"""Per-namespace policies for time to live, loading, replication, journaling and compression."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any
from zlib import crc32

from cacheservice.errors import InvalidArgument, format_key
from cacheservice.keys import namespace_of


class JournalMode(IntEnum):
    """When a write becomes durable on the nodes that hold it."""

    NONE = 0
    """Writes become durable with the next snapshot."""
    SECOND = 1
    """Writes become durable within a second."""
    WRITE = 2
    """Writes become durable before they are acknowledged."""


class Guarantee(IntEnum):
    """What happens to a namespace's keys when many nodes are unreachable; see docs/consistency.md."""

    VOLATILE = 0
    """The reachable nodes keep serving. A key whose up-to-date owners are all dead becomes a miss."""
    DURABLE = 1
    """A key is refused while all its up-to-date owners are unreachable, because their disks may return."""
    STRICT = 2
    """Like DURABLE, but only a majority ever serves, and reads are confirmed by the replicas."""
    NOEVICTION = 3
    """Names the placement that volatile keys without eviction get after a fault; see `placed_by`."""


@dataclass(frozen=True, slots=True)
class NamespacePolicy:
    """Policy for the keys of a namespace. A duration or limit of 0 is disabled."""

    default_ttl_ms: int = 0
    """Time to live of an entry that is written without one."""
    loaded_ttl_ms: int = 0
    """Time to live of a loaded value that is written without one. Only set if `default_ttl_ms` is not."""
    max_ttl_ms: int = 0
    """Maximum time to live; entries with a longer one, or none, get this one."""
    ttl_jitter: float = 0
    """Maximum fraction by which the time to live of an entry is shortened at random."""
    stale_ms: int = 0
    """Default time after expiry for which an entry is served as stale."""
    stale_if_error_ms: int = 0
    """Time after expiry for which an entry is kept for an outage of its origin; see `fallback_ms`."""
    absent_ttl_ms: int = 0
    """Default time to live of an entry that records that there is no value (negative caching)."""
    early_refresh: float = 1.0
    """How early values are refreshed, relative to the time of a load (beta of XFetch); 0 for never."""
    lease_ms: int = 10_000
    """Time that a caller has to load a value before another one may load it."""
    retry_ms: int = 10_000
    """Time for which a value is not loaded again after its load has failed slowly twice in a row."""
    slow_failure_ms: int = 500
    """Duration from which a failed load counts as slow."""
    origin: str = ""
    """Name of the database or service that the values come from. Its namespaces agree on its limit."""
    max_concurrent_loads: int = 0
    """Maximum number of the origin's loads at a time, on all nodes together."""
    max_loads_per_second: float = 0
    """Maximum number of loads that callers may begin in a second, on all nodes together."""
    load_wait_ms: int = 0
    """Time for which a caller that knows nothing of leases waits for another caller's load."""
    settle_ms: int = 0
    """Time after a deletion or invalidation in which a load may still return the old value."""
    verify: float = 0
    """Share of the hits whose values are loaded again, and compared."""
    verify_grace_ms: int = 5_000
    """Time that an invalidation may take. A hit counts as stale only if it differs for longer than this."""
    verify_loads_per_second: float = 20
    """Maximum number of loads for verification in a second, on all nodes together."""
    journal: JournalMode = JournalMode.NONE
    is_compressed: bool = False
    """Whether values are compressed with a dictionary if that saves enough."""
    is_strict: bool = False
    """Whether all operations on a key are linearizable, and entries are never evicted."""
    is_noeviction: bool = False
    """Whether writes are refused when the namespace's memory is full, so that entries are never evicted."""
    near_cache: bool = False
    """Whether clients keep exact copies, for whose recalls writes wait."""
    counter_refusal: str = ""
    """If set, counters, rate limits and locks are refused. It completes the message "key must be"."""
    nx_refusal: str = ""
    """Likewise for Redis's SET NX, which may take a lock."""
    opted_in: frozenset[int] = frozenset()
    """Those of `tombstones.OPT_IN_KINDS` that cover these keys."""
    needs_whole_changes: bool = False
    """Whether the change of a touch must contain the value, although replicas get only a patch."""
    restores_backups: bool = True
    """Whether entries are restored from a snapshot that was copied from another data folder."""
    observer_setting: Any = None
    """Belongs to the node's `CommitObserver`. The core never reads it."""

    @property
    def evicts(self) -> bool:
        """Whether entries may be removed for lack of memory."""
        return not (self.is_strict or self.is_noeviction)

    @property
    def fallback_ms(self) -> int:
        """The default `stale_if_error_ms` of a loaded value. Without eviction, it would block new entries."""
        return self.stale_if_error_ms if self.evicts else 0

    @property
    def is_retained(self) -> bool:
        """Whether entries may exist nowhere else, so that no failed write may cost one."""
        return not self.evicts or self.journal is not JournalMode.NONE

    @property
    def guarantee(self) -> Guarantee:
        if self.is_strict:
            return Guarantee.STRICT
        return Guarantee.DURABLE if self.journal is JournalMode.WRITE else Guarantee.VOLATILE

    @property
    def placed_by(self) -> Guarantee:
        """The placement that says who holds the keys. If a term lacks NOEVICTION's, VOLATILE's applies."""
        guarantee = self.guarantee
        return Guarantee.NOEVICTION if self.is_noeviction and guarantee is Guarantee.VOLATILE else guarantee

    def ttl_ms(self, asked_ms: int, draw: float) -> int:
        """Returns the time to live for a write with `asked_ms` (0: none); `draw` is random, 0 to 1."""
        ttl_ms = asked_ms or self.default_ttl_ms

        if self.max_ttl_ms and not 0 < ttl_ms <= self.max_ttl_ms:
            ttl_ms = self.max_ttl_ms
        return max(1, ttl_ms - int(ttl_ms * self.ttl_jitter * draw)) if ttl_ms else 0


@dataclass(frozen=True, slots=True)
class Namespaces:
    """The policies by namespace, and the default for all others."""

    default: NamespacePolicy = NamespacePolicy()
    by_name: Mapping[str, NamespacePolicy] = field(default_factory=dict)

    @property
    def guarantees(self) -> frozenset[Guarantee]:
        """The guarantees of all namespaces."""
        return frozenset([policy.guarantee for policy in (self.default, *self.by_name.values())])

    def guarantees_digest(self) -> int:
        """Returns a 32-bit checksum that is equal on nodes that give each key the same guarantee."""
        default = self.default.guarantee
        others = [
            (name, each.guarantee.value) for name, each in self.by_name.items() if each.guarantee != default
        ]
        return crc32(ascii((default.value, sorted(others))).encode())

    def retention_digest(self) -> int:
        """Returns a 32-bit checksum, never 0, that is equal on nodes that retain the same keys."""
        default = self.default.is_retained
        others = [name for name, each in self.by_name.items() if each.is_retained != default]
        return crc32(ascii((default, sorted(others))).encode()) or 1

    def near_cache_names(self) -> frozenset[str]:
        """Returns the namespaces whose `near_cache` differs from the default's, and "" if that is true."""
        default = self.default.near_cache
        names = [name for name, each in self.by_name.items() if each.near_cache != default]
        return frozenset([*names, ""] if default else names)

    def noeviction_names(self, prefix: str = "") -> list[str]:
        """Returns the volatile `noeviction` namespaces that may have the prefix; "" is the default one."""
        names = [name for name in self.by_name if f"{name}:".startswith(prefix[: len(name) + 1])]
        if ":" not in prefix or not names:
            names.append("")
        return sorted([name for name in names if self.of(f"{name}:").placed_by is Guarantee.NOEVICTION])

    def noeviction_digest(self) -> int:
        """Returns a 32-bit checksum of `noeviction_names`; 0 if there are none."""
        names = self.noeviction_names()
        others = sorted(self.by_name.keys() - names) if "" in names else []
        return crc32(ascii((names, others)).encode()) or 1 if names else 0

    @property
    def any_strict(self) -> bool:
        """Whether any namespace has strict consistency."""
        return self.default.is_strict or any(policy.is_strict for policy in self.by_name.values())

    @property
    def any_load_wait(self) -> bool:
        """Whether any namespace takes leases for callers that know nothing of them."""
        return any(policy.load_wait_ms for policy in (self.default, *self.by_name.values()))

    @property
    def any_compressed(self) -> bool:
        """Whether the values of any namespace are compressed."""
        return self.default.is_compressed or any(policy.is_compressed for policy in self.by_name.values())

    def strictest_journal(self) -> JournalMode:
        """Returns the highest `journal` of all keys."""
        return max([policy.journal for policy in (self.default, *self.by_name.values())])

    @property
    def max_early_refresh(self) -> float:
        """The highest `early_refresh` of all policies."""
        return max(policy.early_refresh for policy in (self.default, *self.by_name.values()))

    @property
    def has_no_expiry_policy(self) -> bool:
        """Whether no policy changes the time to live or the stale periods that a write specifies."""
        return not any(
            policy.default_ttl_ms or policy.max_ttl_ms or policy.ttl_jitter or policy.stale_ms
            for policy in (self.default, *self.by_name.values())
        )

    def check_counter(self, key: str) -> None:
        """Raises InvalidArgument if the key's namespace refuses counters, rate limits and locks."""
        if refusal := self.of(key).counter_refusal:
            raise InvalidArgument.of("key", refusal, format_key(key))

    def check_expiring_fields(self, key: str) -> None:
        """Raises InvalidArgument for a strict key, because hash fields expire by the primary's wall clock."""
        if self.of(key).is_strict:
            bound = "outside strict namespaces for hash fields with their own time to live"
            raise InvalidArgument.of("key", bound, format_key(key))

    def check_same_guarantee(self, first: str, others: Iterable[str]) -> None:
        """Raises InvalidArgument for keys whose holders may differ in spite of their common hash tag."""
        for key in others:
            if self.of(key).guarantee is not self.of(first).guarantee:
                bound = "in namespaces with the same consistency and journal"
                raise InvalidArgument.of("keys", bound, f"{format_key(first)} and {format_key(key)}")

    def awaits_disk(self, key: str) -> bool:
        """Whether writes of the key are acknowledged only once they are on the disk."""
        return self.of(key).journal is JournalMode.WRITE

    def wait_class(self, key: str) -> str:
        """Returns a text that differs for keys whose operations must not share a message, and so a wait.

        Even reads of strict keys wait for replicas. Writes wait for the near caches of their own namespace.
        """
        policy = self.of(key)
        if policy.near_cache:
            return f" near {namespace_of(key)}:"
        return " strict" if policy.is_strict else ""

    def of(self, key: str) -> NamespacePolicy:
        """Returns the policy for `key`; its namespace is the part before the first ":"."""
        # `namespace_of`, inlined for speed.
        colon = key.find(":") if self.by_name else -1
        return self.default if colon < 0 else self.by_name.get(key[:colon], self.default)
