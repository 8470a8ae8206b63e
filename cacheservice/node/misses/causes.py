"""Records why each entry is removed, and counts misses by that cause.

The table of removals has a fixed size, so it forgets old ones, except for a sample of the keys. A miss is
counted exactly if its key's removal is in the table, or cannot have been forgotten. Any other miss stays
unattributed until the next *draw*: the miss of a sampled key whose removal is as old, or which has none. A
draw is a fair sample of the unattributed misses, so they all get its cause.
"""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from cacheservice.clock import Clock
from cacheservice.key_filters import prefix_of
from cacheservice.keys import FOLLOWER_NAMESPACE, NamespaceCounts
from cacheservice.limits import TTL_FACTOR
from cacheservice.node.misses.gaps import Gaps
from cacheservice.node.misses.removals import MAX_EXTRA, SLOT_BYTES, MissCause, Removal, Removals
from cacheservice.node.misses.uncached import UncachedCalls
from cacheservice.node.operations import DeleteCause, UncachedReport
from cacheservice.node.shard.colocation import Colocation
from cacheservice.node.shard.observer import Deleter, ShardObserver
from cacheservice.node.shard.stats.traffic import CALLER, MAX_NAME_LENGTH
from cacheservice.node.tombstones.tombstones import OPT_IN_KINDS, RangeKind, RangeTombstone, plain_kind
from cacheservice.store import (
    PartitionedStore,
    Store,
    contents_bytes,
    created_at,
    expires_at,
    is_absent,
    is_provisional,
    value_start,
)

MEMORY_SHARE: Final = 256
"""The table of removals takes 1/MEMORY_SHARE of the store's memory, within the next two bounds."""
MIN_REMOVALS: Final = 1 << 15
MAX_REMOVALS: Final = 1 << 20
MAX_NOTES: Final = 256
"""Number of distinct callers and patterns of the latest deletions and invalidations that are kept."""
MAX_PATTERN_LENGTH: Final = 128
MAX_COMPARED_BYTES: Final = 1 << 20
"""Larger values count as changed, because hashing them would stall the removal of expired entries."""

# The bits of `Removal.detail`. The first marks a removal that has been a draw; the others are for expiries.
_WAS_DRAWN: Final = 1
_IS_COMPARED: Final = 2
_IS_UNCHANGED: Final = 4
_DIGEST_SHIFT: Final = 3
_DIGEST_MASK: Final = (1 << 14) - 1

_UNKNOWN: Final = int(MissCause.UNKNOWN)
_EXPIRED: Final = int(MissCause.EXPIRED)
_EVICTED: Final = int(MissCause.EVICTED)
_DELETED: Final = int(MissCause.DELETED)
_BY_TAG: Final = int(MissCause.INVALIDATED_TAG)
_BY_PREFIX: Final = int(MissCause.INVALIDATED_PREFIX)
_BY_FOLLOWER: Final = int(MissCause.INVALIDATED_FOLLOWER)
_NOT_SEEN: Final = int(MissCause.NOT_SEEN)
_NOTED: Final = (
    MissCause.DELETED,
    MissCause.INVALIDATED_TAG,
    MissCause.INVALIDATED_PREFIX,
    MissCause.INVALIDATED_FOLLOWER,
)


class MissCounts:
    """The misses of one namespace since the node was created."""

    def __init__(self) -> None:
        self.by_cause = [0] * len(MissCause)
        self.unattributed = 0
        """Misses whose removal may be forgotten, and that wait for the next draw."""
        self.avoidable = 0
        """Expiries that TTL_FACTOR times the time to live would have made hits."""
        self.compared = 0
        """Expiries of a value that followed another expired one."""
        self.unchanged = 0
        """The expiries counted in `compared` whose two values were equal."""


class Explanation(NamedTuple):
    """Why one key has no entry. `at` is a reading of Clock.now_ms, or 0; the texts may be empty."""

    cause: MissCause
    at: int = 0
    pattern: str = ""
    caller: str = ""


class MissCauses(ShardObserver):
    """Counts misses by namespace and cause."""

    def __init__(
        self,
        store: Store | PartitionedStore,
        clock: Clock,
        colocation: Colocation | None = None,
        namespaces: Iterable[str] = (),
    ) -> None:
        slots = store.max_bytes // MEMORY_SHARE // SLOT_BYTES
        self.removals = Removals(min(max(slots, MIN_REMOVALS), MAX_REMOVALS))
        self.gaps = Gaps(clock)
        self.by_namespace: dict[str, MissCounts] = {}
        self.uncached = UncachedCalls()
        self.is_follower: Callable[[str], bool] = lambda caller: caller == FOLLOWER_NAMESPACE
        """Whether a caller's name is that of `cacheservice follow`."""
        self.evictions = NamespaceCounts(namespaces)
        self.permanent_evictions = 0
        """Evicted entries of colocated namespaces that had no time to live, as jobs have none."""
        self.permanent_evicted_at: dict[str, int] = {}
        """When each colocated namespace has last lost one."""
        self._colocation = colocation
        self._store = store
        self._clock = clock
        self._notes: dict[tuple[str, str], int] = {}
        """A number for each pattern and caller, which is their removals' `extra`; the oldest first."""
        self._last_number = 0
        # The caller, pattern and note of the previous removal, which the next one usually shares.
        self._caller = self._pattern = ""
        self._note = 0
        self._is_by_follower = False

    # Removals.

    def evicted(self, key: str, packed: bytes | None) -> None:
        now, colocation = self._clock.now_ms(), self._colocation
        self.removals.put(key, _EVICTED, now)
        if packed is None:
            return
        self.evictions.add(key)
        if colocation is None or not colocation.names or expires_at(packed):
            return
        if name := colocation.placed_in(key):
            self.permanent_evictions += 1
            self.permanent_evicted_at[name] = now

    def dropped(self, key: str) -> None:
        self.removals.put(key, _UNKNOWN, self._clock.now_ms())

    def refused(self, key: str) -> None:
        self.removals.put(key, MissCause.TOO_LARGE, self._clock.now_ms())

    def expired(self, key: str, packed: bytes) -> None:
        """Records an expiry. Its `extra` is how much later TTL_FACTOR times the time to live would end."""
        at, created = expires_at(packed), created_at(packed)
        before = self.removals.get(key)
        if before is not None and before.cause == _EXPIRED and before.at == at:
            return  # It was kept after its expiry, and a read has already missed it.
        if is_absent(packed) or is_provisional(packed):  # Their time to live is not the application's.
            self.removals.put(key, _EXPIRED, at, _IS_COMPARED)
            return
        is_comparable = len(packed) <= MAX_COMPARED_BYTES and not contents_bytes(packed)
        digest: int = xxh3_64_intdigest(packed[value_start(packed) :]) & _DIGEST_MASK if is_comparable else 0
        detail, longer_end = digest << _DIGEST_SHIFT, created + TTL_FACTOR * (at - created)
        if before is not None and before.cause == _EXPIRED:
            is_unchanged = digest > 0 and before.detail >> _DIGEST_SHIFT == digest
            detail |= _IS_COMPARED | (_IS_UNCHANGED if is_unchanged else 0)
            if created < before.at + before.extra:  # That entry would have been there, and not loaded again.
                longer_end = before.at + before.extra
        self.removals.put(key, _EXPIRED, at, detail, min(max(0, longer_end - at), MAX_EXTRA))

    def deleted(self, key: str, by: Deleter, had_entry: bool, now: int) -> None:
        if not had_entry:
            self.removals.clear_extra(key, _EXPIRED)  # With a longer time to live, it would have gone now.
        elif by is Deleter.CLIENT:
            self._removed_by_caller(key, _DELETED, "", now)
        else:
            cause = MissCause.INVALIDATED_REGION if by is Deleter.REGION else MissCause.DELETED
            self.removals.put(key, cause, now)

    def discarded(self, key: str, cause: DeleteCause) -> None:
        self.removals.put(key, MissCause[cause.name], self._clock.now_ms())

    def invalidated(self, key: str, tombstone: RangeTombstone) -> None:
        if tombstone.kind in OPT_IN_KINDS:
            self.removals.put(key, MissCause.INVALIDATED_REGION, self._clock.now_ms())
        else:
            is_tag = plain_kind(tombstone.kind) is RangeKind.TAG
            cause = _BY_TAG if is_tag else _BY_PREFIX
            self._removed_by_caller(key, cause, tombstone.pattern, self._clock.now_ms())

    def _removed_by_caller(self, key: str, cause: int, pattern: str, now: int) -> None:
        caller: str = CALLER.get()
        if caller is not self._caller or pattern != self._pattern or not self._note:
            self._caller, self._pattern = caller, pattern
            self._note = self._number_of((prefix_of(pattern)[:MAX_PATTERN_LENGTH], caller[:MAX_NAME_LENGTH]))
            self._is_by_follower = self.is_follower(caller)
        cause = _BY_FOLLOWER if self._is_by_follower else cause
        self.removals.put(key, cause, now, 0, self._note)

    def _number_of(self, note: tuple[str, str]) -> int:
        if note not in self._notes:
            self._last_number = self._notes[note] = self._last_number % MAX_EXTRA + 1
        number = self._notes[note]
        if len(self._notes) > MAX_NOTES:
            del self._notes[_oldest_note(self._notes)]
        return number

    # Misses.

    def evicted_misses(self) -> int:
        """Returns the number of misses in the counted namespaces whose entry was evicted."""
        return sum([each.by_cause[_EVICTED] for each in self.by_namespace.values()])

    def missed(self, name: str, key: str, weight: int, now: int) -> None:
        counts = self.by_namespace.get(name) or self.by_namespace.setdefault(name, MissCounts())
        found = self._find(key, self._store.peek(key, now), now)
        forgotten_until = self.removals.forgotten_until(key)
        if found is None:
            # If nothing gets stored, further misses of this key must not outweigh the others that wait.
            self.removals.put(key, _UNKNOWN, now)
            counts.unattributed += weight
            return
        is_old = forgotten_until > 0 and found.at <= forgotten_until and not found.detail & _WAS_DRAWN
        if is_old and found.cause != MissCause.LOST and self.removals.is_sampled(key):
            self.removals.put(key, found.cause, found.at or now, found.detail | _WAS_DRAWN, found.extra)
            weight, counts.unattributed = weight + counts.unattributed, 0
        counts.by_cause[found.cause] += weight
        if found.cause == _EXPIRED:
            counts.avoidable += weight if now < found.at + found.extra else 0
            counts.compared += weight if found.detail & _IS_COMPARED else 0
            counts.unchanged += weight if found.detail & _IS_UNCHANGED else 0

    def bypassed(self, name: str, key: str, report: UncachedReport, now: int) -> None:
        self.uncached.add(name, key, report, now)

    def forget(self, name: str) -> None:
        self.by_namespace.pop(name, None)
        self.uncached.forget(name)

    def explain(self, key: str) -> Explanation:
        """Returns why a read of the key misses."""
        # At the time 0, the store also returns an expired entry that it has not removed yet.
        found = self._find(key, self._store.peek(key, 0), self._clock.now_ms())
        if found is None or found.cause in (_UNKNOWN, _NOT_SEEN):
            return Explanation(MissCause.UNKNOWN if found is None else MissCause(found.cause))
        notes = [note for note, number in self._notes.items() if number == found.extra]
        pattern, caller = notes[0] if notes and found.cause in _NOTED else ("", "")
        return Explanation(MissCause(found.cause), found.at, pattern, caller)

    def _find(self, key: str, packed: bytes | None, now: int) -> Removal | None:
        """Returns the key's last removal, or what takes its place. None if one may be forgotten."""
        if packed is not None:
            if not 0 < expires_at(packed) <= now:
                return Removal(_UNKNOWN, now, 0, 0)  # A negative entry, which is a miss to Redis's clients.
            self.expired(key, packed)
        found = self.removals.get(key)
        lost_at = self.gaps.lost_at(key, now)
        if lost_at and (found is None or found.at < lost_at):
            return Removal(MissCause.LOST, lost_at, 0, 0)
        if found is None and (self.removals.is_sampled(key) or not self.removals.forgotten_until(key)):
            return Removal(_UNKNOWN if self.gaps.has_taken_over(now) else _NOT_SEEN, 0, 0, 0)
        return found


def _oldest_note(notes: dict[tuple[str, str], int]) -> tuple[str, str]:
    """Returns the note to forget: the oldest with a pattern, since callers are few and patterns many."""
    for note in notes:
        if note[0]:
            return note
    return next(iter(notes))
