"""The interface of loading, for the rest of the node and for the server.

A load goes through it in this order:

1. `read` finds that a key is missing or due for a refresh, and grants one caller the lease. The others get a
   ticket, with which they `poll`.
2. The holder queries the origin, and meanwhile may `renew` the lease. A deletion of the key must `void` it.
3. The holder writes the value. The shard asks `check` whether it may be stored, and reports the outcome to
   `loaded`. A holder without a value calls `release` instead.

`Loading` never looks into the store, so its callers pass what it needs of an entry. Times are readings of
`Clock.now_ms`.
"""

from collections.abc import Callable, Collection, Sequence
from random import Random
from typing import Final, NamedTuple, TypeVar

from cacheservice.clock import Clock
from cacheservice.node.loading.leases import EARLIEST_LOADS, MAX_SHARED_BYTES, Leases, version_in
from cacheservice.node.loading.load_limits import LoadLimit, LoadLimits
from cacheservice.node.loading.origins import OriginFigures
from cacheservice.node.loading.recent_loads import RecentLoads
from cacheservice.node.loading.settling import Settling
from cacheservice.node.memory.budgets import Budgets
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.operations import (
    BLANK_TICKET,
    EXCLUSIVE,
    REFRESH_DUE,
    SHORT_FIRST,
    TO_LOAD,
    AwaitedLoad,
    ErrorKind,
    Get,
    GetOutcome,
    GetResult,
    Lease,
    LoadFailure,
    NotStored,
    Release,
    Renew,
    Set,
    WriteCollection,
)
from cacheservice.node.tombstones.tombstones import RangeTombstone, RangeTombstones
from cacheservice.ring import Ring
from cacheservice.store import Entry, Packed, load_ms_of, ttl_of

__all__ = ["MAX_SHARED_BYTES", "KeyFigures", "LoadFigures", "Loading", "OriginFigures", "version_in"]

T = TypeVar("T")

_NOT_STORED: Final = {
    NotStored.CONDITION: "the write's condition did not hold",
    NotStored.NO_TTL: "the origin has no such value, and absent_ttl_seconds is 0",
}
_OLD_READS: Final = "the key may have changed since its loader's transaction or session began to read"


class LoadFigures(NamedTuple):
    """A node's loads, for statistics, metrics and `status`. `LeaseStats` describes the counters."""

    origins: list[OriginFigures]
    held: int
    """Number of keys with a lease, including void and expired ones."""
    provisional: int
    """Number of entries whose life was limited to a settle window."""
    granted: int
    early: int
    extra: int
    refused: int
    failed: int
    delayed: int
    not_cacheable: int


class KeyFigures(NamedTuple):
    """The loads of one key, for `explain`."""

    running_since: list[int]
    has_expired_lease: bool
    paused_ms: int | None
    ended_at: int | None
    """When the latest load ended, unless it stored its value. The other fields describe that load."""
    failures: int
    reason: str


class Loading:
    """The loads of the keys whose primary is this node, and the settle windows of all that it holds."""

    def __init__(
        self,
        clock: Clock,
        random: Random,
        next_version: Callable[[], int],
        range_tombstones: RangeTombstones,
        budgets: Budgets,
        namespaces: Namespaces,
    ) -> None:
        """`next_version` returns a version above all that were ever written here."""
        self._clock = clock
        self._next_version = next_version
        self._namespaces = namespaces
        self._range_tombstones = range_tombstones
        self._leases = Leases(clock, random, next_version, range_tombstones, budgets, namespaces)
        self._origins = self._leases.origins
        self._last_changes = self._leases.last_changes
        self._recent = RecentLoads(clock, budgets)
        self._aged_version = 0
        """The version of the latest fill with an age. It copies the origin, and so counts as no change."""
        self._limits = LoadLimits(namespaces, lambda policy: policy.max_loads_per_second)
        self._settling = Settling(clock, namespaces, budgets)
        # These spare the paths of hits and plain writes a call. They are read-only.
        self.refresh_horizon: float = EARLIEST_LOADS * namespaces.max_early_refresh
        """An entry is not refreshed while it has more than this multiple of its load time to live."""
        self.has_settle_windows = self._settling.is_on
        """Whether any namespace sets settle_seconds."""
        self.borrows = False
        """Whether this node borrows the permits of any origin, so that it may have to wait for them."""

    # For reads

    def read(
        self, key: str, packed: bytes | None, found: GetOutcome, now: int, wanted: int, lease_ms: int = 0
    ) -> tuple[GetOutcome, Lease | LoadFailure | None, int]:
        """Decides a first read that has `found` the entry `packed`. `wanted` has the flags of `Get.lease`.

        Returns what the caller is served; its lease, or the failure that prevents a load; and, after a miss,
        its ticket.
        """
        if packed is not None and (found is GetOutcome.HIT or found is GetOutcome.ABSENT):
            return found, self._refresh(key, packed, now, wanted, lease_ms), 0
        granted = self._take(key, packed is not None, now, wanted, lease_ms, 0)
        if packed is not None and _serves_old_value(found, granted):
            return GetOutcome.STALE, granted, 0
        return GetOutcome.MISS, granted, self._leases.ticket(key)

    def poll(self, read: Get, has_entry: bool, found: GetOutcome, now: int) -> GetResult:
        """Decides the repeated read of a waiting caller, which has `found` no fresh entry.

        If the outcome is STALE, the caller is to be served the expired entry, which the result lacks.
        """
        result = self._poll(read, has_entry, found, now)
        if read.waiting_node and result.is_awaited:
            self._leases.add_waiter(read, result.load_failure)
        return result

    def shared_bytes(self, read: Get) -> int:
        """Returns the size of the loaded value that `poll` would return, or 0."""
        kept = self._leases.shared_value(read.key, read.ticket)
        return 0 if kept is None else len(kept.value)

    def is_due_early(self, key: str, packed: bytes, now: int, wanted: int) -> bool:
        """Whether to refresh a fresh entry. It is drawn at random, unless `wanted` has REFRESH_DUE."""
        load_ms, ttl_ms = load_ms_of(packed), ttl_of(packed, now)
        if not (load_ms and ttl_ms):
            return False
        beta = self._namespaces.of(key).early_refresh
        if ttl_ms > EARLIEST_LOADS * load_ms * beta:
            return False  # No draw could win. Another's draw was for an entry that has been refreshed since.
        return wanted & REFRESH_DUE > 0 or self._leases.is_due_early(ttl_ms, load_ms, beta)

    def must_borrow(self, misses: list[tuple[Get, bool]]) -> bool:
        """Whether reads have to wait for `Waiting.borrow_for` first.

        `misses` has the reads that find no fresh entry, and for each whether it finds an expired one.
        """
        return len(misses) > 0 and len(self._leases.lacking_permits(misses)) > 0

    # For the holder of a lease

    def renew(self, renewal: Renew) -> bool:
        """Extends a lease. Returns False if it is void, or has been passed on."""
        lease_ms = self._namespaces.of(renewal.key).lease_ms
        return self._leases.renew(renewal.key, renewal.lease_token, lease_ms, renewal.permit_ms)

    def release(self, release: Release, *, is_verification: bool) -> bool:
        """Ends a load that has no value to store. Returns False if its token is unknown."""
        key, token, leases = release.key, release.lease_token, self._leases
        reason = "the value is too large" if release.too_large else release.not_cacheable
        if release.still_loading:
            leases.keep_permit(key, token, release.permit_ms)
        # An overdue load has no permit to keep, and only its lease still knows it.
        if not release.still_loading or not leases.holds_permit(key, token):
            has_returned = (bool(reason) or release.verification is not None) and not release.error
            leases.loader_ended(key, token, has_returned or release.is_answer, release.waited_ms)
        # A failed verification must not keep a load from being tried that is needed.
        if is_verification or not (release.error or reason):
            return leases.release(key, token)
        if release.is_answer:  # Its text is for its caller alone.
            reason = "its loader has answered with an error"
            return leases.end_unstored(key, token, reason, AwaitedLoad.FAILED)
        if release.error:
            return leases.fail(release, self._namespaces.of(key))
        is_known = leases.end_unstored(key, token, reason)
        leases.stats.not_cacheable += is_known
        return is_known

    def check(self, write: Set | WriteCollection, version: int) -> NotStored | None:
        """Returns why a loaded value must not be stored, or None.

        `version` is that of the key's entry or tombstone, or 0.
        """
        key, token, tags = write.key, write.lease_token, write.tags
        leased, invalidations = version_in(token), self._range_tombstones
        if leased <= max(version, invalidations.above(key, tags), invalidations.forgotten_for(key, tags)):
            return NotStored.LEASE_VOID if leased else NotStored.LEASE_UNKNOWN
        if not self._leases.is_held_with(key, token):
            return NotStored.LEASE_UNKNOWN
        if self._has_old_reads(write) or self._last_changes.is_listed_after(tags, leased):
            return NotStored.LEASE_VOID
        now = self._clock.now_ms()
        end = self._settling.window_end(key, tags, self._leases.began(key, token, now), write.age_ms)
        return NotStored.LEASE_VOID if end is not None and end <= now else None

    def _has_old_reads(self, write: Set | WriteCollection) -> bool:
        """Whether the value may have been outdated before its lease was granted."""
        key, token, tags, age_ms = write.key, write.lease_token, write.tags, write.age_ms
        if not age_ms:
            return False
        began = self._leases.began(key, token, 0)
        end = self._settling.window_end(key, tags, began, age_ms)
        return (end is not None and end <= began) or self._leases.has_changed_within(key, token, tags, age_ms)

    def loaded(self, write: Set | WriteCollection, refusal: NotStored | None) -> None:
        """Passes a loaded value to the callers that wait for it. Call it before the value is stored.

        If it will not be stored, because of `refusal`, the lease ends.
        """
        key, token, leases = write.key, write.lease_token, self._leases
        is_old = refusal is not None and self._has_old_reads(write)
        if isinstance(write, Set):
            leases.loader_ended(key, token, True)
            if not (write.collection or is_old) and refusal is not NotStored.CONDITION:
                value = None if write.absent else write.value
                leases.share(key, token, AwaitedLoad.VALUE, value, refusal is not None)
        elif write.loaded and not is_old:
            leases.share(key, token, AwaitedLoad.COLLECTION, write.loaded, refusal is not None)
        if refusal is not None:
            leases.stats.refused += 1
            before = ", or within settle_seconds before it" if self._settling.covers(key) else ""
            voided = f"the key was deleted or invalidated during the load{before}"
            leases.end_unstored(key, token, _OLD_READS if is_old else _NOT_STORED.get(refusal, voided))
        elif write.age_ms:
            self._aged_version = version_in(token)

    def store_collection(self, write: WriteCollection, store: Callable[[], T]) -> T:
        """Calls `store`, and ends the load even if its write is skipped or leaves no collection."""
        self._leases.loader_ended(write.key, write.lease_token, True)
        result = store()
        self._leases.end_unstored(write.key, write.lease_token, "the write left no collection")
        return result

    # For new entries

    def is_load(self, key: str, token: bytes) -> bool:
        """Whether the token's holder asks the origin. An import, for instance, does not."""
        return len(token) > 0 and self._leases.is_load(key, token)

    def add_load_times(self, key: str, entry: Entry, token: bytes) -> None:
        """Fills in `load_ms` and `stale_if_error_ms` of an entry that a load has produced, where they are 0.

        Under `load_wait_ms`, a write without a token counts as the result of the key's latest running load.
        """
        leases = self._leases
        if not leases.may_exist:
            return
        policy, now = self._namespaces.of(key), entry.created
        if token:
            load_ms, is_load = leases.load_ms(key, token, now), leases.is_load(key, token)
        else:
            began = leases.running_since(key) if policy.load_wait_ms else []
            load_ms, is_load = max(1, self._clock.now_ms() - began[-1]) if began else 0, len(began) > 0
        entry.load_ms = entry.load_ms or load_ms
        if load_ms:
            self._recent.add(key)
        if is_load and not (entry.stale_if_error_ms or entry.absent):
            entry.stale_if_error_ms = policy.fallback_ms

    def limit_to_window(self, key: str, entry: Entry, token: bytes, copied_at: int | None = None) -> None:
        """Shortens the life of a new entry whose load began in a settle window; see settling.py.

        An entry from another region counts as loaded when it arrived, at `copied_at`.
        """
        # Even a value that is written without a lease may have been loaded.
        began, earlier_ms = entry.created, 0
        if copied_at is not None:
            began = copied_at
        elif token or self._namespaces.of(key).load_wait_ms:
            began = self._leases.began(key, token, began)
            if not token:
                earlier_ms = max(0, self._settling.unknown_load_ms(key) - (entry.created - began))
        self._settling.limit(key, entry, began, earlier_ms)

    # For every change of the store, on primaries and replicas

    def written(self, key: str, version: int, packed: Packed) -> None:
        """Ends the key's loads, because this entry was stored."""
        if version != self._aged_version:
            self._last_changes.changed(key)
        if self.has_settle_windows:
            self._settling.stored(key, packed)
        if self._leases.may_exist:
            self._leases.written(key, version)

    def void(self, key: str, version: int) -> None:
        """Voids the key's leases, because a change with this version outdates what their holders read."""
        self._last_changes.changed(key)
        if self._leases.may_exist:
            self._leases.deleted(key, version)

    def changed(self, key: str, flushed_tags: Sequence[str] | None = None) -> None:
        """Opens the key's settle window, because its value has changed in the origin.

        A gradual flush passes the entry's tags. It only prolongs a window that is still open.
        """
        settling = self._settling
        if self.has_settle_windows and (
            flushed_tags is None or settling.window_end(key, flushed_tags, self._clock.now_ms()) is not None
        ):
            settling.changed(key)

    def invalidated(self, tombstone: RangeTombstone) -> None:
        """Opens the settle window of a tag or prefix. `check` finds the leases that it voids."""
        self._settling.invalidated(tombstone)
        self._last_changes.invalidated(tombstone)

    # For those that must not overtake a load: replication, restores, exports and transactions

    def leased_version(self, key: str) -> int:
        """Returns the lowest version with which a loaded value may still be stored; 0 if none may."""
        return self._leases.oldest_version(key) if self._leases.may_exist else 0

    def leased_keys(self) -> list[str]:
        """Returns the keys that have a `leased_version`."""
        return self._leases.leased_keys()

    def loaded_within(self, duration_ms: int) -> list[str] | None:
        """Returns the keys for which a load has stored an entry in that time; None if not all are known."""
        return self._recent.within(duration_ms)

    def listed_for_deletion(self, prefix: str, tags: Sequence[str]) -> None:
        """Outdates the loads that a listing cannot name: those with tags, and those without a lease yet."""
        for tag in tags:
            self._last_changes.tag_listed(tag, self._next_version())
        if not tags:
            self._last_changes.prefix_listed(prefix)

    def write_missed(self, key: str) -> bool:
        """Notes a write that has found no entry. Returns whether it must delete, to end a lease or pause."""
        self._last_changes.changed(key)
        return self._leases.is_held(key) or self._leases.pause_of(key, False) is not None

    # For the verifier, whose loads give way to those that are needed

    def admits_verification(self, key: str, own: LoadLimit | None, now: int) -> bool:
        """Counts a load towards the verifier's `own` limit, unless it exceeds that or delays a needed one."""
        if not self._origins.of(key).has_spare_permit(now / 1_000):
            return False
        needed = self._limits.of(key)
        return (needed is None or needed.is_idle(now)) and (own is None or not own.wait_ms(now))

    def lease_to_verify(self, key: str, own: LoadLimit | None, short_first: bool, now: int) -> Lease | None:
        """Grants a lease for a fresh entry, if no load of the key runs and `admits_verification`."""
        if self._leases.running_since(key) or not self.admits_verification(key, own, now):
            return None
        wanted, lease_ms = SHORT_FIRST if short_first else 0, self._namespaces.of(key).lease_ms
        lease = self._leases.take(key, wanted, lease_ms, self._limits.of(key), True)
        return Lease(lease.token, lease.lease_ms, verify=True) if isinstance(lease, Lease) else None

    def is_running(self, key: str, token: bytes) -> bool:
        """Whether a load of the key is running, and this token is not void."""
        return len(self._leases.running_since(key)) > 0 and self._leases.is_held_with(key, token)

    # For the node

    def ring_changed(self, ring: Ring, node_id: str, active: Collection[str]) -> None:
        """Gives this node its share of each limit. `active` nodes may have left the ring."""
        self._limits.ring_changed(ring, node_id)
        self._origins.ring_changed(ring, node_id, active)
        self._leases.waiting_nodes.set_nodes([node_id, *active])

    def term_began(
        self,
        is_holder: Callable[[str], bool],
        was_primary: Callable[[str], bool],
        is_primary: Callable[[str], bool],
        *,
        is_first: bool,
        is_unbroken: bool,
        may_have_split: bool,
        has_other_members: bool,
    ) -> None:
        """Forgets the loads of keys that may have had another primary, and begins to borrow anew.

        The first two tests are kept, and must go on describing this term after it has ended. `is_unbroken`
        says that this node was a member all the time since its previous term.
        """
        self._settling.term_began(is_holder, has_gap=may_have_split or not is_unbroken)
        self._settling.primaries_changed(was_primary, has_gap=not (is_first or is_unbroken))
        self._last_changes.term_began(was_primary, has_gap=is_first or may_have_split or not is_unbroken)
        self._recent.term_began()
        self._leases.keep_only(lambda key: is_unbroken and is_primary(key))
        self.borrows = has_other_members and len(self._origins.limited) > 0
        self._origins.term_began(borrows=has_other_members, is_unbroken=is_unbroken)

    def maintain(self) -> bool:
        """Forgets some loads whose time is over; returns whether there may be more. Call it regularly."""
        return self._leases.maintain() | self._recent.expire()

    # For operators

    def figures(self) -> LoadFigures:
        stats, now = self._leases.stats, self._clock.now_ms() / 1_000
        return LoadFigures(
            [origin.figures(name, now) for name, origin in self._origins.by_name.items()],
            held=self._leases.held,
            provisional=self._settling.provisional,
            granted=stats.granted,
            early=stats.early,
            extra=stats.extra,
            refused=stats.refused,
            failed=stats.failed,
            delayed=stats.delayed,
            not_cacheable=stats.not_cacheable,
        )

    def explain(self, key: str, has_entry: bool) -> KeyFigures:
        leases = self._leases
        running, past, pause = (
            leases.running_since(key),
            leases.unstored(key),
            leases.pause_of(key, has_entry),
        )
        return KeyFigures(
            running,
            has_expired_lease=not running and leases.is_held(key),
            paused_ms=None if pause is None else pause.retry_after_ms,
            ended_at=None if past is None else past.ended_at,
            failures=0 if past is None else past.failures,
            reason="" if past is None else past.reason,
        )

    # Granting

    def _poll(self, read: Get, has_entry: bool, found: GetOutcome, now: int) -> GetResult:
        key, leases = read.key, self._leases
        ticket = BLANK_TICKET if read.lease & EXCLUSIVE else read.ticket
        decided = leases.shared_value(key, ticket)
        # An old entry is served instead of an outage.
        failure = leases.awaited_failure(key, ticket) if has_entry else None
        if decided is None and failure is None and found is GetOutcome.MISS:
            decided = leases.decision(key, ticket, read.lease, self._limits.of(key), read.lease_ms)
        if decided is not None:
            if decided.lease is not None:
                decided.lease = self._with_settling(key, decided.lease, now)
            return decided
        granted = failure or self._take(key, has_entry, now, read.lease, read.lease_ms, ticket)
        is_served = has_entry and _serves_old_value(found, granted)
        result = GetResult(GetOutcome.STALE if is_served else GetOutcome.MISS)
        if isinstance(granted, LoadFailure):
            result.load_failure = granted
        else:
            result.lease = granted
        if read.lease and not is_served:
            result.ticket = leases.ticket(key, read.ticket)
        return result

    def _refresh(self, key: str, packed: bytes, now: int, wanted: int, lease_ms: int) -> Lease | None:
        """Returns the lease for an entry that is still fresh, if it is due and nobody else has it."""
        if not self.is_due_early(key, packed, now, wanted):
            return None
        if self._settling.window_end(key, (), now) is not None:
            return None  # The new entry would not outlive the window.
        lease = self._take(key, True, now, wanted, lease_ms, 0)
        if not isinstance(lease, Lease):
            return None
        self._leases.stats.early += 1
        return lease

    def _take(
        self, key: str, has_entry: bool, now: int, wanted: int, lease_ms: int, ticket: int
    ) -> Lease | LoadFailure | None:
        limit = self._limits.of(key) if wanted & TO_LOAD else None
        lease_ms = lease_ms or self._namespaces.of(key).lease_ms
        lease = self._leases.take(key, wanted, lease_ms, limit, has_entry, ticket)
        return self._with_settling(key, lease, now) if isinstance(lease, Lease) else lease

    def _with_settling(self, key: str, lease: Lease, now: int) -> Lease:
        """Tells the lease's holder if the key is in a settle window."""
        if self._settling.window_end(key, (), now) is None:
            return lease
        return Lease(lease.token, lease.lease_ms, recently_changed=True)


def _serves_old_value(found: GetOutcome, granted: Lease | LoadFailure | None) -> bool:
    """Whether a read that has found an expired entry gets it."""
    if isinstance(granted, LoadFailure):
        return granted.error_kind is ErrorKind.OUTAGE
    return found is GetOutcome.STALE
