"""Remembers deletions and invalidations, so that a delayed older write cannot resurrect an entry.

A tombstone stands for a single key, a range tombstone for all entries with a tag or prefix. Requests do not
drop expired ones. Those stay in force until the node's background work calls `expire`.

Full tables drop tombstones early. A deletion does not depend on its tombstone, because it waits for the
values that it has overtaken (ordering/in_flight.py). An invalidation waits for none, so the highest
dropped version is kept for each application. For DOUBT_MS, an older entry of that application from another
node is *in doubt*:

- A tag casts doubt only on the entries that have it, by a fingerprint. Beyond 100,000 tags a second, all tags
  are in doubt.
- A prefix that covers no journaled, strict or noeviction namespace casts no doubt on their entries.

After a range tombstone was dropped, older loads store nothing, and entries in doubt are not accepted. A
returning node that has missed it compares its entries with those of the up-to-date owners, and drops the
evictable ones that have no such owner.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from cacheservice.clock import LOGICAL_BITS, Clock
from cacheservice.key_filters import filter_of, has_filter, prefix_of, tenant_in
from cacheservice.keys import is_in_database_0
from cacheservice.limits import MAX_KEY_BYTES
from cacheservice.node.memory.budgets import UNRESTRICTED, Budgets, text_bytes
from cacheservice.node.namespaces import Guarantee, NamespacePolicy, Namespaces
from cacheservice.node.tombstones.filtered import FilterIndex, covers_key, spares_namespace
from cacheservice.node.tombstones.recent_names import RecentNames
from cacheservice.node.tombstones.version_table import ROW_BYTES, VersionTable
from cacheservice.store import source_version_of, tags_of

TOMBSTONE_MS = 600_000
"""How long a deletion is remembered; longer than any replicated write can be in flight."""
MAX_RETAINED_BYTES = 256 << 20
"""Memory limit for the versions that are retained during a restore; see `Tombstones.retain`.

A small node has less; see `Budgets.add_held`. More would hold up the node when their table grows.
"""
RETAINED_BYTES = 100
"""Approximate size of one retained version, without its key."""


class Tombstones:
    """The keys deleted in the last ten minutes, with the version of each deletion.

    They may be evicted earlier. That brings no old value back: a deletion waits for the values that it has
    overtaken (in_flight.py), and voids the key's leases. During a restore, more is remembered; see `retain`.
    """

    def __init__(self, clock: Clock, budgets: Budgets, namespaces: Namespaces) -> None:
        self.may_exist = False
        """False if there are certainly no tombstones.

        Checking the table itself costs more than looking up a key in the store.
        """
        self._clock = clock
        self._budgets = budgets
        self._namespaces = namespaces
        self._has_journaled = Guarantee.DURABLE in namespaces.guarantees
        now = clock.now_ms()
        self._others = VersionTable(budgets, "tombstones", now, TOMBSTONE_MS)
        self._journaled = VersionTable(budgets, "journaled tombstones", now, TOMBSTONE_MS, self._dropped)
        """The tombstones of durable keys. Other deletions must not evict them; see `may_be_deleted_since`."""
        self._others.budget.is_under_quotas = self._journaled.budget.is_under_quotas = True
        self._dropped_until: dict[str, int] = {}
        """By key prefix, the time of the latest journaled deletion whose tombstone was dropped."""
        self.is_retaining = False
        """Whether a snapshot is being restored, so that all writes and deletions must be remembered."""
        self._retained: dict[str, int] = {}
        """By key: the version up to which entries are out of date."""
        self._retained_budget = budgets.add_held("writes during a restore", MAX_RETAINED_BYTES)
        self._has_overflowed = False
        self._since = 0

    def __len__(self) -> int:
        return self._others.count + self._journaled.count

    def keys(self) -> list[str]:
        """Returns the keys of all tombstones, possibly including expired ones, in no particular order."""
        return self._journaled.names() + self._others.names()

    def add(self, keys: list[str], first_version: int, now: int) -> None:
        """Records deletions of the keys, which have consecutive versions."""
        others, journaled, accounts = self._others, self._journaled, self._budgets.accounts
        version = first_version
        for key in keys:
            is_journaled = self._has_journaled and self._namespaces.of(key).guarantee is Guarantee.DURABLE
            table = journaled if is_journaled else others
            table.put(key, version, now, accounts.of(key))
            if self.is_retaining:
                self.mark_outdated(key, version)
            version += 1
        others.trim()
        if self._has_journaled:
            journaled.trim()
        self.may_exist = True

    def version(self, key: str) -> int:
        """Returns the version of the key's removal; 0 if there is no tombstone."""
        retained = self._retained.get(key, 0) if self.is_retaining else 0
        if not self.may_exist:
            return retained
        return max(retained, self._others.version(key) or self._journaled.version(key))

    def has(self, key: str) -> bool:
        """Whether the key was deleted. During a restore, keys that were only written have a `version` too."""
        return self._others.time(key) is not None or self._journaled.time(key) is not None

    def forget(self, key: str) -> None:
        self._others.remove(key)
        self._journaled.remove(key)

    def expire(self) -> bool:
        """Drops a bounded number of expired tombstones; returns whether there may be more."""
        now = self._clock.now_ms()
        more = self._others.expire(now) | self._journaled.expire(now)
        self.may_exist = self._others.count + self._journaled.count > 0
        return more

    def _dropped(self, key: str, _version: int, time: int) -> None:
        prefix = self._budgets.accounts.prefix_of(key)
        self._dropped_until[prefix] = max(self._dropped_until.get(prefix, time), time)

    def may_be_deleted_since(self, key: str, time: int) -> bool:
        """Whether a journaled key has a tombstone from that time or later, or may have had one."""
        deleted_at = self._journaled.time(key)
        if deleted_at is not None:
            return deleted_at >= time
        return any(until >= time and key.startswith(prefix) for prefix, until in self._dropped_until.items())

    def retain(self, since: int) -> None:
        """Starts protecting against outdated entries from a snapshot that is being restored.

        Until `release`, new tombstones do not expire, and each write above version `since` marks the key's
        older versions as outdated: the new entry may be evicted or expire before the old one is read.
        """
        self.is_retaining = True
        self._since = since

    def release(self) -> None:
        """Discards the versions that were retained for a restore, and stops retaining new ones."""
        self.is_retaining = self._has_overflowed = False
        self._retained = {}
        self._retained_budget.resize(0)

    @property
    def has_retained_all(self) -> bool:
        """Whether every deletion and write since `retain` is remembered, within the memory limit."""
        return self.is_retaining and not self._has_overflowed

    def written(self, key: str, version: int) -> None:
        """Marks the key's older versions as outdated. During a restore, call it even for rejected writes."""
        if version > self._since:
            self.mark_outdated(key, version - 1)

    def mark_outdated(self, key: str, version: int) -> None:
        """Remembers until `release` that the key's entries up to that version are out of date."""
        known = self._retained.get(key, 0)
        if version > known and (known or self.has_retained_all):
            self._retained[key] = version
            self._retained_budget.charge(UNRESTRICTED, 0 if known else RETAINED_BYTES + text_bytes(key))
            self._has_overflowed |= self._retained_budget.is_exceeded()


RANGE_TOMBSTONE_MS = 600_000
"""Time for which an invalidation is remembered; longer than any entry can be in flight."""
DOUBT_MS = 10_000
"""Time after an invalidation in which an entry that it covers may still arrive from another node."""
# A request that takes longer has ended its term, and is refused.
RANGE_TOMBSTONE_BYTES = ROW_BYTES + 1
"""Approximate size of a range tombstone without its pattern."""


class RangeKind(IntEnum):
    """What a range tombstone matches (`plain_kind`), and which keys it `spares`. Files hold the numbers."""

    TAG = 1
    PREFIX = 2
    SHARED_TAG = 3
    """The SHARED kinds are like those without that word, but are among the OPT_IN_KINDS."""
    SHARED_PREFIX = 4
    UNCOPIED = 5
    """Covers all keys of the namespaces that opt in to it. Its pattern is empty."""
    VOLATILE_TAG = 6
    """Spares strict keys and those with `journal = "write"`, so it needs none of their holders."""
    DATABASE_0 = 7
    """Covers all keys except those of the other Redis databases. Its pattern is empty."""
    SHARED_DATABASE_0 = 8
    FLUSHED_TAG = 9
    """The FLUSHED kinds end a gradual flush. They cover only volatile keys, and each node makes its own."""
    FLUSHED_PREFIX = 10
    FLUSHED_SHARED_TAG = 11
    FLUSHED_SHARED_PREFIX = 12
    DURABLE_TAG = 13
    """The DURABLE kinds cover the keys that a gradual flush spares: those that are not volatile."""
    DURABLE_PREFIX = 14


OPT_IN_KINDS: Final[frozenset[int]] = frozenset(
    (
        RangeKind.SHARED_TAG,
        RangeKind.SHARED_PREFIX,
        RangeKind.UNCOPIED,
        RangeKind.SHARED_DATABASE_0,
        RangeKind.FLUSHED_SHARED_TAG,
        RangeKind.FLUSHED_SHARED_PREFIX,
    )
)
"""The kinds that a `ClusterObserver` issues. Each covers only the namespaces that have it in `opted_in`."""
DATABASE_0_KINDS = (RangeKind.DATABASE_0, RangeKind.SHARED_DATABASE_0)
FLUSHED_KINDS = {
    RangeKind.TAG: RangeKind.FLUSHED_TAG,
    RangeKind.PREFIX: RangeKind.FLUSHED_PREFIX,
    RangeKind.SHARED_TAG: RangeKind.FLUSHED_SHARED_TAG,
    RangeKind.SHARED_PREFIX: RangeKind.FLUSHED_SHARED_PREFIX,
}
"""The kinds of invalidation that may be gradual, each with the kind of the range tombstone that ends it."""
_TAG_KINDS: Final = frozenset(
    (
        RangeKind.TAG,
        RangeKind.SHARED_TAG,
        RangeKind.VOLATILE_TAG,
        RangeKind.FLUSHED_TAG,
        RangeKind.FLUSHED_SHARED_TAG,
        RangeKind.DURABLE_TAG,
    )
)


def plain_kind(kind: RangeKind) -> RangeKind:
    """Returns TAG or PREFIX, whichever the pattern of such a range tombstone is."""
    return RangeKind.TAG if kind in _TAG_KINDS else RangeKind.PREFIX


def spares(kind: RangeKind, key: str, namespaces: Namespaces) -> bool:
    """Whether such a range tombstone leaves the key alone, even if its pattern matches."""
    if kind is RangeKind.TAG or kind is RangeKind.PREFIX:
        return False
    if kind is RangeKind.DATABASE_0:
        return not is_in_database_0(key)
    policy = namespaces.of(key)
    if kind in OPT_IN_KINDS:
        return kind not in policy.opted_in or (kind in DATABASE_0_KINDS and not is_in_database_0(key))
    if kind is RangeKind.VOLATILE_TAG or kind is RangeKind.FLUSHED_TAG or kind is RangeKind.FLUSHED_PREFIX:
        return policy.guarantee is not Guarantee.VOLATILE
    if kind is RangeKind.DURABLE_TAG or kind is RangeKind.DURABLE_PREFIX:
        return policy.guarantee is Guarantee.VOLATILE
    raise AssertionError(f"{kind!r} has no rule")


class RangeTombstone(NamedTuple):
    """Invalidates all entries that the pattern covers and whose `source_version_of` is not higher."""

    kind: RangeKind
    pattern: str
    """A tag, or a prefix of keys, which may have a filter (key_filters.py). The empty prefix covers all."""
    version: int


class RunningFlush(NamedTuple):
    """A gradual flush in progress: a range tombstone that takes effect for each key at another moment."""

    tombstone: RangeTombstone
    began: int
    """A reading of `Clock.now_ms`."""
    over_ms: int


def _moment(running: RunningFlush, key: str) -> int:
    """Returns the time at which a gradual flush invalidates the key."""
    # The seed makes the moment independent of the key's place in the ring.
    return running.began + 1 + xxh3_64_intdigest(key.encode("utf-8", "surrogatepass"), 1) % running.over_ms


class Applied(NamedTuple):
    """A node's confirmation that it no longer serves the entries of some range tombstones."""

    removed: Mapping[str, int]
    """Number of entries removed so far whose primary is this node, by tag or prefix."""
    disk_error: str = ""
    """Set if its disk fails, and may still have covered entries with `journal = "write"`."""
    is_unsaved: bool = False
    """Whether a disk error kept them out of its journal, even if they cover no entry there."""
    is_starting: bool = False
    """Whether it cannot log them before it has read its files. Its former process must then be excluded."""
    term: int = 0
    """Its term after it has recorded them."""
    is_relaying: bool = False
    """Its `RangeTombstoneSender.has_backlog`."""


@dataclass(frozen=True, slots=True)
class InvalidationResult:
    """Result of an invalidation."""

    removed: int
    """Removed entries, each counted only by its primary. Too low if a sweep has outlasted the call."""
    unreachable: tuple[str, ...]
    """Nodes that may still hold some entries; they get the range tombstone as soon as they respond."""


def covered_policies(tombstone: RangeTombstone, namespaces: Namespaces) -> list[NamespacePolicy]:
    """Returns the policies of all keys that the range tombstone may cover."""
    pattern = "" if tombstone.kind in _TAG_KINDS else tombstone.pattern
    prefix = prefix_of(pattern)
    keys = [prefix, *[f"{name}:" for name in namespaces.by_name if name.startswith(prefix)]]
    if has_filter(pattern) and not tenant_in(pattern):
        keys = [key for key in keys if not spares_namespace(filter_of(pattern), key, namespaces)]
    return [namespaces.of(key) for key in keys if not spares(tombstone.kind, key, namespaces)]


def range_tombstone_bytes(tombstone: RangeTombstone) -> int:
    """Returns the memory that a range tombstone is charged."""
    return RANGE_TOMBSTONE_BYTES + text_bytes(tombstone.pattern)


_RUN_LENGTH = 256
_KINDS_BY_MARK = {chr(kind): kind for kind in RangeKind}
"""A range tombstone's row is named by the mark of its kind, and its pattern."""


def _from_rows(rows: list[tuple[str, int]]) -> list[RangeTombstone]:
    return [RangeTombstone(_KINDS_BY_MARK[name[0]], name[1:], version) for name, version in rows]


def _travels(kind: RangeKind) -> bool:
    """Whether such a range tombstone is sent to other nodes. One that ends a gradual flush is not."""
    # The other side of a partition would lose all its covered entries at once.
    return kind not in FLUSHED_KINDS.values()


def group_of(kind: RangeKind, pattern: str) -> tuple[int, RangeKind]:
    """Returns the length of a prefix, or -1 for a tag, with the kind. A filter is longer than any key."""
    if kind in _TAG_KINDS:
        return -1, kind
    return MAX_KEY_BYTES + 1 if has_filter(pattern) else len(pattern), kind


def _key_class(policy: NamespacePolicy) -> str:
    """Tells the keys that may be dropped in doubt from those that a node has to wait for."""
    return "\0retained" if policy.is_retained else "\0default"


class RangeTombstones:
    """The tag and prefix invalidations of the last ten minutes, with the highest version for each pattern.

    They may be evicted earlier. `forgotten_for` and `is_in_doubt` then tell what they may have covered.
    """

    def __init__(
        self,
        clock: Clock,
        budgets: Budgets | None = None,
        namespaces: Namespaces | None = None,
        unswept: Callable[[str, Sequence[str]], int] | None = None,
    ) -> None:
        """`unswept` is `Unswept.above`: a range tombstone holds during its sweep, even if it is dropped."""
        self._namespaces = namespaces or Namespaces()
        self._budgets = budgets or Budgets()
        self.forgotten = 0
        """Highest version of the invalidations that are no longer remembered; see `forgotten_for`."""
        self.forgotten_noeviction = 0
        """The same for the prefixes that may have covered volatile `noeviction` keys."""
        self.dropped_until = 0
        """Highest serial number of those among them that other nodes may need."""
        self._delayed_at: int | None = None
        """Since when rebalancing is delayed. What the absent nodes may have missed does not expire."""
        self._forgotten: dict[tuple[RangeKind, str], int] = {}
        """Highest version of the dropped range tombstones, by kind and by their application's key prefix."""
        self._doubted_until: dict[tuple[RangeKind, str], int] = {}
        """With the same keys as `_forgotten`: until when an entry that those covered may still arrive."""
        self._doubted_names = RecentNames(DOUBT_MS, self._budgets.memory.charge_held)
        """Their tags, and the `_key_class` of their prefixes. An entry is in doubt only if both say so."""
        self._highest = 0
        self._overflows_until = clock.now_ms()
        self.running_flushes: list[RunningFlush] = []
        self.flushed_until = 0
        """Gradual flushes cover the keys whose moment is at or before this time. `Flusher` advances it."""
        self._clock = clock
        self._unswept = unswept
        self._table = VersionTable(self._budgets, "fences", clock.now_ms(), RANGE_TOMBSTONE_MS, self._dropped)
        self._runs: dict[int, list[str]] = {}
        """The names of the rows in their order, by serial number divided by _RUN_LENGTH."""
        self._groups: dict[tuple[int, RangeKind], int] = {}
        """The number of rows by `group_of`, the shortest prefixes first.

        So the lookups for a key depend on its length and its tags, however many range tombstones there are.
        """
        self.filtered: FilterIndex[str] = FilterIndex(self._namespaces)
        """The names of the rows whose prefixes have a filter."""

    @property
    def added(self) -> int:
        """Number of range tombstones that have ever been recorded, and so the serial number of the last."""
        return self._table.added

    def serial(self, tombstone: RangeTombstone) -> int:
        """Returns the serial number of the range tombstone, or of one that has replaced it; or else 0."""
        return self._table.serial(chr(tombstone.kind) + tombstone.pattern)

    def versions_of_tenants(self) -> list[int]:
        """Returns the versions of the range tombstones whose patterns are those of tenants."""
        return [self._table.version(name) for name in self.filtered.tenants.items()]

    @property
    def keeps_all(self) -> bool:
        """Whether none may be dropped, because a restore in progress may bring invalidated entries."""
        return self._table.budget.is_exempt

    def retain(self) -> None:
        """Keeps all range tombstones until `release`, also beyond their budget."""
        self._table.budget.is_exempt = True
        self._table.trim()

    def release(self) -> None:
        """Drops the range tombstones that exceed their budget, now and from now on."""
        self._table.budget.is_exempt = False
        self._table.trim()

    def delay_changed(self, *, is_delayed: bool) -> None:
        """Notes that a rebalancing delay has begun now, or that none is left."""
        self._delayed_at = self._clock.now_ms() if is_delayed else None

    def reset_flushes(self, now: int) -> None:
        """Lets the moments up to `now` pass, and forgets all flushes. The caller adds those that go on."""
        self.flushed_until = now
        self.running_flushes = []

    def add_flush(self, running: RunningFlush) -> None:
        """Covers the keys of a gradual flush whose moments have passed, until `reset_flushes`."""
        self.running_flushes.append(running)

    def add(self, tombstone: RangeTombstone) -> bool:
        """Records an invalidation; returns False if it, or a later one of its tag or prefix, is known."""
        table, name = self._table, chr(tombstone.kind) + tombstone.pattern
        now = self._clock.now_ms()
        if table.time(name) is None:
            if self._is_surplus(tombstone, now):
                self._note_forgotten(tombstone)
                return True
            group = group_of(tombstone.kind, tombstone.pattern)
            if group not in self._groups:
                self._groups = dict(sorted([*self._groups.items(), (group, 0)]))
            self._groups[group] += 1
            if tombstone.kind not in _TAG_KINDS:
                self.filtered.add(tombstone.pattern, name)
        elif table.version(name) >= tombstone.version:
            return False
        else:
            self._unlist(name, table.serial(name))
        self._highest = max(self._highest, tombstone.version)
        table.put(name, tombstone.version, now, self._budgets.accounts.of(tombstone.pattern))
        self._runs.setdefault(table.added // _RUN_LENGTH, []).append(name)
        table.trim()
        return True

    def _unlist(self, name: str, serial: int) -> None:
        run = self._runs[serial // _RUN_LENGTH]
        run.remove(name)
        if not run:
            del self._runs[serial // _RUN_LENGTH]

    def _is_surplus(self, tombstone: RangeTombstone, now: int) -> bool:
        """Whether a range tombstone that is new here need not be stored, because the table is full.

        That holds for an old one if a later one of its application was evicted: `forgotten_for` stands for
        both. Storing it would only evict a newer one, and another node may be sending thousands of them.
        """
        if now >= self._overflows_until or self.keeps_all or not self._is_old(tombstone.version):
            return False
        return tombstone.version <= self._forgotten.get(self._scope_of(tombstone.kind, tombstone.pattern), 0)

    def _is_old(self, version: int) -> bool:
        """Whether a version is DOUBT_MS or more behind the latest range tombstone's."""
        # A new node gets all range tombstones at once, so only their versions tell their age.
        return (self._highest - version) >> LOGICAL_BITS >= DOUBT_MS

    def above(self, key: str, tags: Sequence[str] = ()) -> int:
        """Returns the version up to which an entry with that key and these tags is invalid, or 0."""
        highest = 0
        for running in self.running_flushes:
            if self.matches(running.tombstone, key, tags) and _moment(running, key) <= self.flushed_until:
                # The entries that last until the end have this source version; see `SourceVersions`.
                highest = max(highest, running.tombstone.version - 1)
        if self.forgotten and self._unswept is not None:
            highest = max(highest, self._unswept(key, tags))
        key_length = len(key)
        for length, kind in self._groups:
            if length > key_length:
                break
            if length >= 0:
                version = self._table.version(chr(kind) + key[:length])
            else:
                version = 0
                for tag in tags:
                    version = max(version, self._table.version(chr(kind) + tag))
            if version > highest and not spares(kind, key, self._namespaces):
                highest = version
        if not self.filtered.is_empty:
            for name in self.filtered.covering(key):
                if not spares(_KINDS_BY_MARK[name[0]], key, self._namespaces):
                    highest = max(highest, self._table.version(name))
        return highest

    def covers(self, key: str, packed: bytes) -> bool:
        """Whether the entry is invalid."""
        return self.above(key, tags_of(packed)) >= source_version_of(packed)

    def moment_of(self, key: str, packed: bytes) -> int | None:
        """Returns the time from which a gradual flush makes the entry invalid; None if none does."""
        source = source_version_of(packed)
        earliest: int | None = None
        for running in self.running_flushes:
            if source < running.tombstone.version and self.matches(running.tombstone, key, tags_of(packed)):
                moment = _moment(running, key)
                earliest = moment if earliest is None else min(earliest, moment)
        return earliest

    def flushed_by(self, key: str, tags: Sequence[str], source: int) -> int:
        """Returns the lowest version of the flushes in progress that will remove such an entry, or 0."""
        lowest = 0
        for running in self.running_flushes:
            if source <= running.tombstone.version and self.matches(running.tombstone, key, tags):
                lowest = min(lowest or running.tombstone.version, running.tombstone.version)
        return lowest

    def matches(self, tombstone: RangeTombstone, key: str, tags: Sequence[str]) -> bool:
        kind, pattern = tombstone.kind, tombstone.pattern
        is_match = pattern in tags if kind in _TAG_KINDS else covers_key(pattern, key, self._namespaces)
        return is_match and not spares(kind, key, self._namespaces)

    def forgotten_for(self, key: str, tags: Sequence[str]) -> int:
        """Returns the highest version of the dropped range tombstones that may cover the key or tags, or 0.

        This is tracked per application, so that one application's losses do not affect another's entries.
        """
        highest = 0
        for (kind, prefix), version in self._forgotten.items():
            if spares(kind, key, self._namespaces):
                continue
            names = tags if plain_kind(kind) is RangeKind.TAG and prefix else (key,)
            if version > highest and any(name.startswith(prefix) for name in names):
                highest = version
        return highest

    def has_doubts(self) -> bool:
        """Whether `is_in_doubt` may be true of any entry."""
        if self._doubted_until:
            now = self._clock.now_ms()
            self._doubted_until = {scope: end for scope, end in self._doubted_until.items() if now < end}
        return len(self._doubted_until) > 0

    def is_in_doubt(self, key: str, packed: bytes) -> bool:
        """Whether an entry from another node may be invalid, by a range tombstone that was evicted so early
        that the entry may have been on its way. Call `has_doubts` first."""
        tags = [tag for tag in tags_of(packed) if self._doubted_names.may_have(tag)]
        keys = [key] if self._doubted_names.may_have(_key_class(self._namespaces.of(key))) else []
        for kind, prefix in self._doubted_until:
            names = tags if kind in _TAG_KINDS else keys
            if (
                source_version_of(packed) <= self._forgotten[kind, prefix]
                and any(name.startswith(prefix) for name in names)
                and not spares(kind, key, self._namespaces)
            ):
                return True
        return False

    def matches_later(self, key: str, tags: Sequence[str], serial: int, version: int) -> bool:
        """Whether a range tombstone above this serial number and this version matches the key or a tag."""
        names = self.filtered.covering(key)
        for length, kind in self._groups:
            for pattern in tags if length < 0 else [key[:length]]:
                names.append(chr(kind) + pattern)
        for name in names:
            if self._table.serial(name) > serial and self._table.version(name) > version:
                kind = _KINDS_BY_MARK[name[0]]
                if _travels(kind) and not spares(kind, key, self._namespaces):
                    return True
        return False

    def page(self, after: int, until: int, count: int) -> tuple[list[RangeTombstone], int]:
        """Returns the first `count` for other nodes, with serial numbers above `after` and up to `until`.

        Also returns the `after` of the next page, which is `until` if there is none.
        """
        rows: list[tuple[str, int]] = []
        for number, run in self._runs.items():
            if after // _RUN_LENGTH <= number <= until // _RUN_LENGTH:
                for name in run:
                    serial = self._table.serial(name)
                    if after < serial <= until and _travels(_KINDS_BY_MARK[name[0]]):
                        rows.append((name, self._table.version(name)))
                        if len(rows) == count:
                            return _from_rows(rows), serial
        return _from_rows(rows), until

    @property
    def size(self) -> int:
        """The sum of `range_tombstone_bytes` over the table."""
        return self._table.budget.total

    def __iter__(self) -> Iterator[RangeTombstone]:
        return iter(_from_rows(self._table.versions()))

    def __len__(self) -> int:
        return self._table.count

    def expire(self) -> bool:
        """Drops a bounded number of expired range tombstones; returns whether there may be more."""
        now = self._clock.now_ms()
        self._doubted_names.expire(now)
        if self._delayed_at is not None:  # An absent node may have been excluded for a while before.
            now = min(now, self._delayed_at + RANGE_TOMBSTONE_MS // 2)
        return self._table.count > 0 and self._table.expire(now)

    def _dropped(self, name: str, version: int, time: int) -> None:
        self._unlist(name, self._table.last_dropped)
        kind, pattern = _KINDS_BY_MARK[name[0]], name[1:]
        scope = self._scope_of(kind, pattern)
        self._forgotten[scope] = max(self._forgotten.get(scope, 0), version)
        self._note_forgotten(RangeTombstone(kind, pattern, version))
        if _travels(kind):
            self.dropped_until = max(self.dropped_until, self._table.last_dropped)
        if self._clock.now_ms() < time + DOUBT_MS:
            self._overflows_until = max(self._overflows_until, time + DOUBT_MS)
            if not self._is_old(version):
                self._doubted_until[scope] = max(self._doubted_until.get(scope, time), time + DOUBT_MS)
                for each in self._names_of(kind, pattern):
                    self._doubted_names.add(each, self._clock.now_ms())
        if kind not in _TAG_KINDS:
            self.filtered.remove(pattern, name)
        group = group_of(kind, pattern)
        self._groups[group] -= 1
        if not self._groups[group]:
            del self._groups[group]

    def _note_forgotten(self, tombstone: RangeTombstone) -> None:
        self.forgotten = max(self.forgotten, tombstone.version)
        if tombstone.kind not in _TAG_KINDS and _travels(tombstone.kind):
            for policy in covered_policies(tombstone, self._namespaces):
                if policy.placed_by is Guarantee.NOEVICTION:
                    self.forgotten_noeviction = max(self.forgotten_noeviction, tombstone.version)

    def _names_of(self, kind: RangeKind, pattern: str) -> list[str]:
        if kind in _TAG_KINDS:
            return [pattern]
        covered = covered_policies(RangeTombstone(kind, pattern, 0), self._namespaces)
        return [_key_class(policy) for policy in covered]

    def _scope_of(self, kind: RangeKind, pattern: str) -> tuple[RangeKind, str]:
        return kind, self._budgets.accounts.prefix_of(pattern)
