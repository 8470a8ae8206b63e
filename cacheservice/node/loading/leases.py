"""Leases decide who loads a missing or stale value from its origin, and what the waiting callers get.

They solve two problems. When a popular key is missing, all its readers would query the database at once. And
a slow reader could store a value that a writer has invalidated meanwhile, which would then stay in the cache.

For example, A and B miss a key. A gets the lease and reads the row, while B waits. C updates the row and
deletes the key, which voids the lease. A's old value is therefore not stored, and the key is loaded again.

`Loading` gets a lease from `take`, and must check `is_held_with` before it stores a loaded value. It must
report each write and deletion of a leased key to `written` or `deleted`, even if the key had no entry. Only
a key's primary knows its leases, so each new term must call `keep_only`. `maintain` must run regularly.

See Nishtala et al., "Scaling Memcache at Facebook" (NSDI 2013), and for the early refresh Vattani,
Chierichetti and Lowenstein, "Optimal Probabilistic Cache Stampede Prevention" (VLDB 2015).
docs/design/loading.md gives the reasons for these rules:

1. The callers that were waiting when a load began get its value or its failure, even if nothing is stored.
   B came after A's load began, and so waits for the next. Loads are numbered, and a caller's ticket is the
   number of the key's latest load when it came. So a load decides for the callers with a lower ticket.
2. Only two slow failures in a row pause a key, so that nobody may load it. An invalidation ends the pause.
3. When a load is overdue, one more may begin. The first value wins.

A load that is due may still be *queued*, for a permit at its origin (origins.py), or by load_limits.py.

A protected Redis `SET` has no token. For `lease_seconds` after it has taken a key over, a primary assumes
that such a write's load may have begun that long ago. If a settle window was open since then, the value is
cached only until that ends, and not at all if it has ended.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Final

from cacheservice.clock import Clock
from cacheservice.limits import PERMIT_MS, SHORT_LEASE_MS
from cacheservice.node.loading.last_changes import LastChanges
from cacheservice.node.loading.load_limits import LoadLimit
from cacheservice.node.loading.origins import NodeOrigin, Origins
from cacheservice.node.loading.waiting_nodes import WaitingNodes, key_hash
from cacheservice.node.memory.budgets import BudgetedTable, Budgets, text_bytes
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import (
    BLANK_TICKET,
    CANNOT_WAIT,
    CLIENT_BITS,
    EXCLUSIVE,
    JOINS_QUERY,
    NEEDS_NO_PERMIT,
    QUERY_SHIFT,
    SHORT_FIRST,
    TO_LOAD,
    TOKENLESS,
    WATCHES,
    AwaitedLoad,
    ErrorKind,
    Get,
    GetOutcome,
    GetResult,
    Lease,
    LoadFailure,
    Release,
    Value,
)
from cacheservice.node.tombstones.tombstones import RangeTombstones
from cacheservice.origin import AT_LIMIT, Permit
from cacheservice.wire.ages import MAX_AGE_MS

MAX_FAILURE_BYTES = 4 << 20
"""Memory limit in bytes for each of the tables of unstored and of queued loads."""
MAX_SHARED_BYTES = 12 << 20
"""Memory limit for the values that are kept for waiting callers. Without its value, a caller loads itself."""
LEASE_BYTES = 540
"""Approximate size of a row in any of these tables, without its texts, value and loads."""
LOAD_BYTES = 300
TEXT_BYTES = 80
TOO_MANY_LOADS = "too many other values are being loaded (max_loads_per_second)"
NOT_WRITTEN = (
    "its earlier readers have not written it yet; give its namespace stale_seconds or, if they never do,"
    " redis_load_wait_seconds = 0 (max_concurrent_loads)"
)
MIN_RETRY_MS: Final = 20
MAX_RETRY_MS: Final = 1_000
"""A caller that gets no permit is told to ask again after about as long as its key has waited.

So free permits mostly go to new callers, which still have the time to finish a load.
"""
FIRST_PAUSE_MS = 250
"""Time after a first outage in which callers get the old value, if there is one, instead of a lease."""
EARLIEST_LOADS = 37
"""Multiple of the load time that limits how early a value is refreshed, for a beta of 1.

random() is at most 1 - 2**-53, so the logarithm of the remainder is at least -36.7.
"""

MAX_VOID_LOADS: Final = 2
"""Maximum number of running loads of a key. A deletion voids them, but beyond this admits no new one."""
MAX_EXTRA_LOADS: Final = 2
"""Maximum number of extra leases on a node: those granted because another load of the key is overdue."""
# An extra load that becomes overdue itself no longer counts.
MAX_TOKENS: Final = 5
"""Maximum number of tokens per key that may still store a value, unless they hold permits under a limit."""
OUTRUN_LOAD_TIMES: Final = 2
"""Once a key is written, its other loads without a token have this multiple of the first one's time."""
RESERVED_MS: Final = 250
"""How long a lease is kept for a new caller, after one that had waited for it has run out of time."""
SHARED_MS: Final = 2_000
"""How long a loaded value is kept for waiting callers, which ask at least once a second."""
LATE_MS = 600_000
"""How long an expired lease may still store a value, and an unstored load is remembered."""
EXPIRATIONS_PER_STEP = 40
"""Maximum number of rows that one call of `maintain` drops."""

_WITHOUT_PERMIT: Final = EXCLUSIVE | NEEDS_NO_PERMIT | JOINS_QUERY
_TOKEN_VERSION_BYTES: Final = 8
_TOKEN_RANDOM_BITS: Final = 64


@dataclass(slots=True)
class LeaseStats:
    """Counters since the node was created."""

    granted: int = 0
    early: int = 0
    """Leases granted for entries that were still fresh."""
    refused: int = 0
    """Writes with a void or unknown token."""
    failed: int = 0
    """Loads that failed, or did not finish before the lease expired."""
    delayed: int = 0
    """Loads that were queued."""
    extra: int = 0
    """Leases granted because another load of the key was overdue."""
    not_cacheable: int = 0
    """Loaded values that were too large, or that their client did not store."""


class _Load:
    """One lease. Its load counts as running until `expires_at`."""

    def __init__(self, token: bytes, number: int, began: int, expires_at: int, overdue_at: int) -> None:
        self.token = token
        self.number = number
        self.began = began
        self.expires_at = expires_at
        self.overdue_at = overdue_at
        self.changed_at = 0
        """When the key had last changed before the grant, at the latest."""
        self.is_exclusive = False
        self.is_tokenless = False
        self.is_inherited = False
        """Whether its caller had waited before it got the lease."""
        self.is_awaited = False
        """Whether callers seem to have been waiting when the load began, so its value is kept for them."""
        self.is_void = False
        """Whether the key was deleted since. An invalidated tag or prefix shows only when the load ends."""
        self.permit: Permit | None = None
        """Its permit at its origin, until the loader has ended."""
        self.permit_ms = 0
        """How long it keeps that permit without a word from its caller; 0 if no word may come."""


class _KeyLoads:
    """The loads of one key that have not ended, the oldest first."""

    def __init__(self) -> None:
        self.loads: list[_Load] = []
        self.granted_at = 0

    def running(self, now: int) -> list[_Load]:
        return [load for load in self.loads if now < load.expires_at]


class UnstoredLoads:
    """What became of a key's loads since its last write. None of them has stored a value."""

    def __init__(self) -> None:
        self.reason = ""
        """The latest load's error, or why its value was not stored."""
        self.ended_at = 0
        self.failures = 0
        """Number of failures in a row, up to the latest load."""
        self.slow_failures = 0
        self.is_outage = False
        """Whether the latest failure was one, so that callers may get an old value for it."""
        self.failed_number = 0
        """The number of the latest load if it has failed; otherwise 0."""
        self.reserved_until = 0
        """Until then, only a caller that has not waited gets a lease."""
        self.paused_until = 0
        self.version = 0
        """The version of the failed load's lease. A later invalidation of key or `tags` ends the pause."""
        self.tags: tuple[str, ...] = ()
        self.number = 0
        """The number of the latest load that has set `decision`."""
        self.decision: AwaitedLoad | LoadFailure = AwaitedLoad.FAILED
        """What callers with a lower ticket get, unless there is a `_SharedValue` for them."""


class _SharedValue:
    """A loaded value for the callers with a ticket below `number`; None if the origin has none."""

    def __init__(self, number: int, kind: AwaitedLoad, value: bytes | None, ended_at: int) -> None:
        self.number = number
        self.kind = kind
        self.value = value
        self.ended_at = ended_at

    def result(self) -> GetResult:
        if self.value is None:
            return GetResult(GetOutcome.ABSENT, awaited_load=self.kind)
        outcome = GetOutcome.HIT if self.kind is AwaitedLoad.VALUE else GetOutcome.MISS
        return GetResult(outcome, self.value, awaited_load=self.kind)


class Leases:
    """The leases for the keys whose primary is this node. Times are those of Clock.now_ms."""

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
        self.stats = LeaseStats()
        self.last_changes = LastChanges(clock, namespaces, budgets)
        self.waiting_nodes = WaitingNodes()
        self.origins = Origins(namespaces, self.waiting_nodes)
        self.may_exist = False
        """False if no key has a load that runs, waits or was not stored. Writes need not be reported then."""
        self._clock = clock
        self._namespaces = namespaces
        self._random = random
        self._next_version = next_version
        self._range_tombstones = range_tombstones
        self._table: BudgetedTable[str, _KeyLoads] = BudgetedTable(budgets, "leases", on_evict=self._forget)
        """The tokens of an evicted row no longer store anything."""
        self._held = self._table.rows
        """In the order in which the keys' leases were last granted or renewed."""
        self._unstored: BudgetedTable[str, UnstoredLoads] = BudgetedTable(
            budgets, "unstored loads", MAX_FAILURE_BYTES
        )
        self._shared: BudgetedTable[str, _SharedValue] = BudgetedTable(
            budgets, "loaded values", MAX_SHARED_BYTES
        )
        self._delayed: BudgetedTable[str, tuple[int, int]] = BudgetedTable(
            budgets, "delayed loads", MAX_FAILURE_BYTES
        )
        """Keys whose load is queued, and when that has first and last happened."""
        self._extra: list[_Load] = []
        self._first_number: int = BLANK_TICKET + 1 + random.getrandbits(61)
        """Random, so that the ticket of another node, or from before a restart, is not taken for ours."""
        self._last_number = self._first_number

    # Granting

    def take(
        self,
        key: str,
        wanted: int,
        lease_ms: int,
        limit: LoadLimit | None = None,
        has_entry: bool = False,
        ticket: int = 0,
    ) -> Lease | LoadFailure | None:
        """Grants a lease, with the flags of `Get.lease`; returns None if the caller has to wait for a load.

        Returns a LoadFailure if the key is paused, or the load is queued. `has_entry` says whether
        the caller can use an old value then. It has a `ticket` if its read continues a wait.
        """
        now = self._clock.now_ms()
        if pause := self.pause_of(key, has_entry):
            return pause
        has_waited = ticket > BLANK_TICKET
        if has_waited and (past := self._unstored.rows.get(key)) and now < past.reserved_until:
            return None
        held = self._held.get(key) or _KeyLoads()
        running = held.running(now)
        for each in running:
            each.is_awaited |= self._precedes(ticket, each.number)
        is_extra = len(running) >= MAX_VOID_LOADS or any(not load.is_void for load in running)
        if wanted & WATCHES and not any(load.is_exclusive for load in running):
            is_extra = False  # It loads nothing. While loads overlap, no commit could store a value.
        if is_extra and not self._admits_extra(running, wanted, now):
            return self._load_beside(key, held, wanted, has_entry, now) if wanted & CANNOT_WAIT else None
        if delay := self._enqueue(key, wanted, limit, ticket, has_entry, now):
            return delay
        load = self._begin_load(key, held, len(running), wanted, lease_ms, ticket, now)
        if is_extra:
            self._extra.append(load)
            self.stats.extra += 1
        return Lease(load.token, lease_ms)

    def _begin_load(
        self, key: str, held: _KeyLoads, running: int, wanted: int, lease_ms: int, ticket: int, now: int
    ) -> _Load:
        """Adds a load with a new token to the key's. Each of `running` others doubles its time."""
        expired_at = held.loads[-1].expires_at if held.loads and not held.running(now) else None
        # A loader that keeps its process from renewing causes one more load, and not one each second.
        is_short = wanted & SHORT_FIRST and (expired_at is None or expired_at + lease_ms < now)
        expires_at = now + (min(lease_ms, SHORT_LEASE_MS) if is_short else lease_ms)
        if wanted & WATCHES:
            expires_at = now
        self._last_number += 1
        load = _Load(self._new_token(), self._last_number, now, expires_at, now + (lease_ms << running))
        load.is_exclusive, load.is_inherited = wanted & EXCLUSIVE > 0, ticket > BLANK_TICKET
        load.changed_at = self.last_changes.of_key(key)
        load.is_awaited = ticket > 0 or bool(held.loads) or key in self._unstored.rows
        while len(held.loads) >= MAX_TOKENS:
            oldest = min(held.loads, key=_expiry)
            is_counted = self.holds_permit(key, oldest.token) or (
                oldest.is_tokenless and now < oldest.expires_at
            )
            if self.origins.of(key).stated_limit and is_counted:
                break  # The limit bounds them.
            held.loads.remove(oldest)
        held.loads.append(load)
        self._put(key, held)
        if expired_at is not None and expired_at > held.granted_at:
            self.stats.failed += 1
        held.granted_at = now
        self.stats.granted += 1
        self._give_permit(key, load, wanted, lease_ms)
        return load

    def _give_permit(self, key: str, load: _Load, wanted: int, lease_ms: int) -> None:
        origin, began = self.origins.of(key), load.began / 1_000
        load.is_tokenless = wanted & TOKENLESS > 0
        if not wanted & _WITHOUT_PERMIT:
            load.permit = origin.begin(
                key, load.token, wanted >> QUERY_SHIFT, wanted & CLIENT_BITS, began, lease_ms / 1_000
            )
        origin.rule.leave_queue(key)
        if load.is_tokenless:
            origin.expect_write(load.token, began + self._namespaces.of(key).load_wait_ms / 1_000)
        else:
            load.permit_ms = PERMIT_MS if wanted & SHORT_FIRST else 0
            self._keep_with_lease(key, load, load.expires_at)

    def _keep_with_lease(self, key: str, load: _Load, until: float) -> None:
        """Keeps the load's permit until then, or for its `permit_ms`. A lease may have reached nobody."""
        now = self._clock.now_ms()
        if now < load.expires_at:
            until = min(until, float(now + load.permit_ms)) if load.permit_ms else until
            self._extend_permit(key, load.token, load.permit, until, now)

    def _extend_permit(self, key: str, token: bytes, permit: Permit | None, until: float, now: int) -> None:
        if permit is not None and now / 1_000 < permit.overdue_at:
            self.origins.of(key).rule.keep(token, permit, until / 1_000)

    def _new_token(self) -> bytes:
        random = self._random.getrandbits(_TOKEN_RANDOM_BITS)
        return self._next_version().to_bytes(_TOKEN_VERSION_BYTES) + random.to_bytes(_TOKEN_RANDOM_BITS // 8)

    def _admits_extra(self, running: list[_Load], wanted: int, now: int) -> bool:
        if now < running[-1].overdue_at or wanted & EXCLUSIVE or any(load.is_exclusive for load in running):
            return False
        self._extra = [load for load in self._extra if now < min(load.expires_at, load.overdue_at)]
        return len(self._extra) < MAX_EXTRA_LOADS

    def _load_beside(
        self, key: str, held: _KeyLoads, wanted: int, has_entry: bool, now: int
    ) -> Lease | LoadFailure | None:
        """Gives a caller a permit beside the key's load. One key gets about half of the permits.

        Returns None if it needs none: there is no limit, or a whole lease has passed without a write.
        """
        policy = self._namespaces.of(key)
        if not policy.max_concurrent_loads:
            return None
        origin, seconds = self.origins.of(key), now / 1_000
        at_limit = LoadFailure(AT_LIMIT, MIN_RETRY_MS, may_wait=True)
        if any(load.is_tokenless and load.expires_at <= now for load in held.loads):
            return at_limit if origin.rule.is_backed_up(seconds) else None
        if len(held.running(now)) > origin.limit() / 2:
            return LoadFailure(NOT_WRITTEN, MIN_RETRY_MS, may_wait=True)
        if has_entry or not origin.admits(wanted >> QUERY_SHIFT, wanted & CLIENT_BITS, seconds):
            return at_limit
        load = self._begin_load(key, held, 0, wanted, policy.lease_ms, BLANK_TICKET, now)
        return Lease(load.token, policy.lease_ms)

    def _enqueue(
        self, key: str, wanted: int, limit: LoadLimit | None, ticket: int, has_entry: bool, now: int
    ) -> LoadFailure | None:
        """Returns why a load has to wait; or else counts it towards `limit`."""
        query, since = wanted >> QUERY_SHIFT, self._delayed.rows.get(key, (now, now))[0]
        origin, client, seconds = self.origins.of(key), wanted & CLIENT_BITS, now / 1_000
        if not (wanted & _WITHOUT_PERMIT or origin.admits(query, client, seconds)):
            pause_ms = min(MIN_RETRY_MS + now - since, MAX_RETRY_MS)
            # A caller that gets an old value does not queue.
            is_new = not has_entry and (not ticket or key not in self._delayed.rows)
            is_backed_up = origin.enqueue(key, query, client, is_new, seconds)
            retry_ms = self._random.randint(pause_ms // 2, pause_ms)
            failure = LoadFailure(AT_LIMIT, retry_ms, True, is_backed_up)
        elif limit is not None and not wanted & JOINS_QUERY and (wait_ms := limit.wait_ms(now, query)):
            failure = LoadFailure(TOO_MANY_LOADS, wait_ms, may_wait=True)
        else:
            self._end_delay(key)
            return None
        if key not in self._delayed.rows:
            self.stats.delayed += 1
        self._delayed.put(key, (since, now), key, LEASE_BYTES + text_bytes(key))
        self._delayed.trim()
        self.may_exist = True
        return failure

    def _end_delay(self, key: str) -> bool:
        """Returns whether the key was queued."""
        if key not in self._delayed.rows:
            return False
        self._delayed.remove(key)
        self.origins.of(key).stop_sleeping(key_hash(key))
        return True

    def pause_of(self, key: str, has_entry: bool) -> LoadFailure | None:
        """Returns the failure for which loads of the key are paused; None if it may be loaded."""
        # Unless an old entry (`has_entry`) can answer an outage, only two slow failures in a row pause a key.
        past = self._unstored.rows.get(key)
        if past is None or not ((has_entry and past.is_outage) or past.slow_failures > 1):
            return None
        left_ms, invalidations = past.paused_until - self._clock.now_ms(), self._range_tombstones
        if left_ms <= 0 or invalidations.above(key, past.tags) >= past.version:
            return None
        if invalidations.flushed_by(key, past.tags, past.version):
            return None
        kind = ErrorKind.OUTAGE if past.is_outage else ErrorKind.OTHER
        return LoadFailure(past.reason, left_ms, error_kind=kind)

    def renew(self, key: str, token: bytes, lease_ms: int, permit_ms: int = 0) -> bool:
        """Extends the lease to `lease_ms` from now. Returns False if it is void, or has been passed on."""
        self.keep_permit(key, token, permit_ms)
        load, now = self._find(key, token), self._clock.now_ms()
        if load is None or (load.expires_at <= now and load is not self._held[key].loads[-1]):
            return False
        load.expires_at = now + lease_ms
        self._keep_with_lease(key, load, load.expires_at)
        self._put(key, self._held[key])
        return not load.is_void

    def keep_permit(self, key: str, token: bytes, permit_ms: int) -> None:
        """Notes that a loader is running, even if its lease has ended; see `Renew.permit_ms`."""
        load, now = self._find(key, token), self._clock.now_ms()
        if load is not None:
            load.permit_ms = permit_ms
        if permit_ms:
            permit = self.origins.of(key).rule.permits.get(token) if load is None else load.permit
            self._extend_permit(key, token, permit, float(now + permit_ms), now)

    def is_due_early(self, ttl_ms: int, load_ms: int, beta: float) -> bool:
        """Whether to refresh an entry before it expires in `ttl_ms`, decided at random (XFetch)."""
        # 1 - random() is in (0, 1], so its logarithm is defined.
        return -load_ms * beta * math.log(1 - self._random.random()) >= ttl_ms

    # Waiting

    def ticket(self, key: str, previous: int = 0) -> int:
        """Returns a caller's ticket: the number of the key's latest load, or its valid `previous` ticket."""
        if self._precedes(previous, self._last_number + 1):
            return previous
        held, past, shared = self._held.get(key), self._unstored.rows.get(key), self._shared.rows.get(key)
        latest = self._first_number if held is None else held.loads[-1].number
        return max(max(latest, 0 if past is None else past.number), 0 if shared is None else shared.number)

    def _precedes(self, ticket: int, number: int) -> bool:
        """Whether this node gave the ticket before the load with that number began."""
        return self._first_number <= ticket < number

    def shared_value(self, key: str, ticket: int) -> GetResult | None:
        """Returns the value of a load that began after the ticket was given, if one is kept."""
        shared = self._shared.rows.get(key)
        return shared.result() if shared is not None and self._precedes(ticket, shared.number) else None

    def awaited_failure(self, key: str, ticket: int) -> LoadFailure | None:
        """Returns the outage that has failed the key's latest load, if the caller has waited for it."""
        past = self._unstored.rows.get(key)
        if past is None or not past.is_outage or not self._precedes(ticket, past.failed_number + 1):
            return None
        return self.pause_of(key, True) or LoadFailure(past.reason, 0)

    def decision(
        self, key: str, ticket: int, wanted: int, limit: LoadLimit | None, lease_ms: int = 0
    ) -> GetResult | None:
        """Returns the result for a caller whose awaited load has ended without a value; otherwise None."""
        past, now = self._unstored.rows.get(key), self._clock.now_ms()
        if past is None or not self._precedes(ticket, past.number):
            return None
        decision = past.decision
        if isinstance(decision, LoadFailure):
            return GetResult(GetOutcome.MISS, load_failure=decision)
        if delay := self._enqueue(key, wanted, limit, ticket, False, now):
            return GetResult(GetOutcome.MISS, load_failure=delay, ticket=ticket)
        result, policy = GetResult(GetOutcome.MISS, awaited_load=decision), self._namespaces.of(key)
        if policy.max_concurrent_loads:  # Without a lease, nobody would report the end of this load.
            held = self._held.get(key) or _KeyLoads()
            lease_ms = lease_ms or policy.lease_ms
            load = self._begin_load(key, held, 0, wanted, lease_ms, ticket, now)
            result.lease, result.ticket = Lease(load.token, lease_ms), ticket
        return result

    def add_waiter(self, read: Get, failure: LoadFailure | None) -> None:
        """Has its node told when a load of the key ends, or when a permit is free after this `failure`."""
        name = key_hash(read.key)
        self.waiting_nodes.add(name, read.waiting_node)
        if failure is not None and failure.error == AT_LIMIT:
            self.origins.of(read.key).sleep(name, read.lease & CLIENT_BITS, self._clock.now_ms() / 1_000)

    def next_change_ms(self, key: str) -> int:
        """Returns the time until one of the key's loads expires or is overdue; 0 if none is running."""
        held, now = self._held.get(key), self._clock.now_ms()
        running = [] if held is None else held.running(now)
        if not running:
            return 0
        return min([time for time in [running[-1].overdue_at, *map(_expiry, running)] if time > now]) - now

    # Ending

    def loader_ended(self, key: str, token: bytes, has_returned: bool, waited_ms: int = 0) -> None:
        """Frees a load's permit. Call it before the lease ends, whatever became of that."""
        origin, load = self.origins.of(key), self._find(key, token)
        permit = origin.rule.permits.get(token)
        if load is not None:  # Only its lease knows a load that is overdue.
            permit, load.permit = load.permit, None
        if permit is not None:
            now = self._clock.now_ms()
            took_ms = max(0, now - round(permit.began * 1_000) - waited_ms)
            is_slow = took_ms >= self._namespaces.of(key).slow_failure_ms
            origin.end(token, now / 1_000, took_ms / 1_000, has_returned, is_slow)

    def share(self, key: str, token: bytes, kind: AwaitedLoad, value: Value | None, is_refused: bool) -> None:
        """Keeps a loaded value for the callers that were waiting when its load began.

        Call it before the value is stored or refused: even a stored one may be gone when they ask again.
        The holder of an exclusive lease, such as an import, has not asked the origin, and decides nothing.
        """
        load = self._find(key, token)
        if load is None or load.is_exclusive or not (is_refused or load.is_awaited):
            return
        known = self._shared.rows.get(key)
        size = LEASE_BYTES + text_bytes(key) + (0 if value is None else len(value))
        if self._shared.can_hold(size) and (known is None or known.number < load.number):
            kept = None if value is None else bytes(value)
            self._shared.put(key, _SharedValue(load.number, kind, kept, self._clock.now_ms()), key, size)
            self._shared.trim()

    def release(self, key: str, token: bytes) -> bool:
        """Ends a load that its caller gave up, so that another may load. False if the token is unknown."""
        load = self._give_up(key, token)
        if load is not None and load.is_inherited:
            # The other waiting callers have used up their time too, and would inherit the lease for ever.
            past = self._unstored.rows.get(key) or UnstoredLoads()
            self._record(key, past, load, past.reason if past.failures else "its caller gave up", None)
            past.reserved_until = self._clock.now_ms() + RESERVED_MS
        return load is not None

    def end_unstored(
        self, key: str, token: bytes, reason: str, decision: AwaitedLoad = AwaitedLoad.NOT_CACHEABLE
    ) -> bool:
        """Ends a load that stores no value, but has not failed. Returns False if the token is unknown."""
        load = self._give_up(key, token)
        if load is not None and not load.is_exclusive:
            past = self._unstored.rows.get(key) or UnstoredLoads()
            past.failures = past.slow_failures = past.failed_number = past.paused_until = 0
            self._record(key, past, load, reason, decision)
        return load is not None

    def fail(self, release: Release, policy: NamespacePolicy) -> bool:
        """Ends a load that has failed. Returns False if the token is unknown."""
        key, token, error = release.key, release.lease_token, release.error
        load, now = self._give_up(key, token), self._clock.now_ms()
        if load is None or load.is_exclusive:
            return load is not None
        past = self._unstored.rows.get(key) or UnstoredLoads()
        past.failures, past.failed_number = past.failures + 1, load.number
        past.is_outage = release.error_kind is ErrorKind.OUTAGE
        is_slow = max(0, now - load.began - release.waited_ms) >= policy.slow_failure_ms
        past.slow_failures = past.slow_failures + 1 if is_slow else 0
        pause_ms = 0 if load.is_void else FIRST_PAUSE_MS if past.failures == 1 else policy.retry_ms
        past.paused_until, past.version, past.tags = now + pause_ms, version_in(token), release.tags
        if past.slow_failures > 1:
            self._record(key, past, load, error, LoadFailure(error, pause_ms, error_kind=release.error_kind))
        else:  # After the first slow failure, one waiting caller tries again.
            self._record(key, past, load, error, None if past.slow_failures else AwaitedLoad.FAILED)
        self.stats.failed += 1
        return True

    def _give_up(self, key: str, token: bytes) -> _Load | None:
        load = self._end(key, token)
        if load is not None and load.permit is not None:  # Its loader is still running.
            self._keep_with_lease(key, load, math.inf)
        return load

    def _record(
        self,
        key: str,
        past: UnstoredLoads,
        load: _Load,
        reason: str,
        decision: AwaitedLoad | LoadFailure | None,
    ) -> None:
        past.reason, past.ended_at, past.reserved_until = reason, self._clock.now_ms(), 0
        if decision is not None and load.number > past.number:
            past.number, past.decision = load.number, decision
        error = past.decision.error if isinstance(past.decision, LoadFailure) else ""
        size = LEASE_BYTES + sum([TEXT_BYTES + text_bytes(each) for each in [key, reason, error, *past.tags]])
        self._unstored.put(key, past, key, size)
        self._unstored.trim()

    def written(self, key: str, version: int) -> None:
        """Ends the key's loads and forgets their failures, because an entry with this version was stored.

        A version below those of the leases ends nothing: it is only a copy of the entry that they refresh.
        """
        if version >= self.oldest_version(key):
            if key in self._held:
                self._end_tokenless(key, version)
            self._forget(key)
            self._unstored.remove(key)
            if self._end_delay(key):
                self._wake(key)
            self.may_exist = bool(self._held or self._unstored.rows or self._delayed.rows)

    def _end_tokenless(self, key: str, version: int) -> None:
        """Ends the oldest load without a token, unless the write had one, and shortens the others' permits.

        Their callers may be running the same query, or may have shared the writer's and never write.
        """
        held, now = self._held[key], self._clock.now_ms()
        loads = held.running(now) or held.loads
        tokenless = [load for load in loads if load.is_tokenless]
        if tokenless and all(version_in(load.token) != version for load in held.loads):
            self.loader_ended(key, tokenless[0].token, True)
        kept_ms = OUTRUN_LOAD_TIMES * (now - loads[0].began)
        for load in tokenless:
            self.origins.of(key).rule.shorten(load.token, (load.began + kept_ms) / 1_000)

    def deleted(self, key: str, version: int) -> None:
        """Voids the key's leases and ends its pause. The loads still count as running."""
        if version < self.oldest_version(key):
            return
        if held := self._held.get(key):
            for load in held.loads:
                load.is_void = True
            self._wake(key)
        if past := self._unstored.rows.get(key):
            past.paused_until = 0

    def keep_only(self, is_kept: Callable[[str], bool]) -> None:
        """Forgets the loads of all other keys, because another node may have been their primary."""
        for key in [*self._held, *self._unstored.rows, *self._shared.rows]:
            if not is_kept(key):
                for load in self._loads_of(key):  # Their loaders may report to another node.
                    self.origins.of(key).free(load.token, self._clock.now_ms() / 1_000)
                self._forget(key)
                self._unstored.remove(key)
                self._shared.remove(key)

    def maintain(self) -> bool:
        """Drops some rows whose time is over; returns whether there may be more.

        Leases are checked in the order of granting, so a long lease can delay the removal of later ones.
        """
        now, unstored, shared = self._clock.now_ms(), self._unstored.rows, self._shared.rows
        delayed = self._delayed.rows
        for _ in range(EXPIRATIONS_PER_STEP):
            if shared and shared[key := next(iter(shared))].ended_at + SHARED_MS <= now:
                self._shared.remove(key)
            elif self._held and not self._held[key := next(iter(self._held))].running(now - LATE_MS):
                self._forget(key)
            elif unstored and _is_over(unstored[key := next(iter(unstored))], now):
                self._unstored.remove(key)
            elif delayed and delayed[key := next(iter(delayed))][1] + SHARED_MS <= now:
                self._delayed.remove(key)
            else:
                return False
        return True

    # Questions

    @property
    def held(self) -> int:
        """Number of keys with a lease, including void and expired ones."""
        return len(self._held)

    def holds_permit(self, key: str, token: bytes) -> bool:
        return token in self.origins.of(key).rule.permits

    def lacking_permits(self, misses: list[tuple[Get, bool]]) -> dict[NodeOrigin, set[int | str]]:
        """Returns the origins of which this node must borrow permits first, with the queries or keys to load.

        `misses` is that of `Loading.must_borrow`.
        """
        now = self._clock.now_ms() / 1_000
        loads: dict[NodeOrigin, set[int | str]] = {}
        for read, has_entry in misses:
            origin, query = self.origins.of(read.key), read.lease >> QUERY_SHIFT
            if (
                origin.may_borrow(now)
                and not origin.has_admitted(query)
                and self._needs_permit(read, has_entry)
            ):
                loads.setdefault(origin, set()).add(query or read.key)
        return {origin: names for origin, names in loads.items() if len(names) > origin.spare(now)}

    def _needs_permit(self, read: Get, has_entry: bool) -> bool:
        """Whether a read that finds no fresh entry would begin a load, as far as that is easy to tell."""
        key, past = read.key, self._unstored.rows.get(read.key)
        if not read.lease & TO_LOAD or read.lease & _WITHOUT_PERMIT or self.pause_of(key, has_entry):
            return False
        if read.lease & CANNOT_WAIT or (past is not None and self._precedes(read.ticket, past.number)):
            return True
        now = self._clock.now_ms()
        return all(
            load.is_void or now >= min(load.expires_at, load.overdue_at) for load in self._loads_of(key)
        )

    def leased_keys(self) -> list[str]:
        """Returns the keys for which `is_held` is true."""
        return [key for key in self._held if self.is_held(key)]

    def is_held(self, key: str) -> bool:
        """Whether any token may still store a value, even one that has expired."""
        return self._oldest(key) is not None

    def is_held_with(self, key: str, token: bytes) -> bool:
        """Whether a value loaded with this token may be stored: the key was not written or removed since."""
        load = self._find(key, token)
        return load is not None and not load.is_void

    def has_changed_within(self, key: str, token: bytes, tags: Sequence[str], age_ms: int) -> bool:
        """Whether such an entry may have been outdated in the `age_ms` before the token was granted."""
        load = self._find(key, token)
        if load is None or age_ms >= MAX_AGE_MS:
            return True
        since = load.began - age_ms
        return load.changed_at >= since or self.last_changes.is_covered_since(key, tags, since)

    def is_load(self, key: str, token: bytes) -> bool:
        """Whether the token's holder asks the origin, and does not only hold a mutex."""
        load = self._find(key, token)
        return load is not None and not load.is_exclusive

    def oldest_version(self, key: str) -> int:
        """Returns the lowest version with which a loaded value may still be stored; 0 if none may."""
        load = self._oldest(key)
        return 0 if load is None else version_in(load.token)

    def running_since(self, key: str) -> list[int]:
        """Returns when each of the key's running loads began, the oldest first."""
        held = self._held.get(key)
        return [] if held is None else [load.began for load in held.running(self._clock.now_ms())]

    def began(self, key: str, token: bytes, default: int) -> int:
        """Returns when the token was granted; without a token, the oldest that may store a value."""
        load = self._find(key, token) if token else self._oldest(key)
        return default if load is None else load.began

    def load_ms(self, key: str, token: bytes, now: int) -> int:
        """Returns how long the token's holder has been loading; 0 if it is unknown, or only holds a mutex."""
        load = self._find(key, token)
        return 0 if load is None or load.is_exclusive else max(1, now - load.began)

    def unstored(self, key: str) -> UnstoredLoads | None:
        return self._unstored.rows.get(key)

    # The table

    def _loads_of(self, key: str) -> list[_Load]:
        held = self._held.get(key)
        return [] if held is None else held.loads

    def _find(self, key: str, token: bytes) -> _Load | None:
        for load in self._loads_of(key):
            if load.token == token:
                return load
        return None

    def _oldest(self, key: str) -> _Load | None:
        for load in self._loads_of(key):
            if not load.is_void:
                return load
        return None

    def _put(self, key: str, held: _KeyLoads) -> None:
        self._table.put(key, held, key, LEASE_BYTES + text_bytes(key) + LOAD_BYTES * len(held.loads))
        self.may_exist = True
        self._table.trim()

    def _end(self, key: str, token: bytes) -> _Load | None:
        load = self._find(key, token)
        if load is not None:
            held = self._held[key]
            held.loads.remove(load)
            self._wake(key)
            if load in self._extra:
                self._extra.remove(load)
            if not held.loads:
                self._table.remove(key)
        return load

    def _wake(self, key: str) -> None:
        if self.waiting_nodes.by_hash:
            self.waiting_nodes.wake(key_hash(key))

    def _forget(self, key: str) -> None:
        if held := self._held.get(key):
            for load in list(held.loads):
                if self.holds_permit(key, load.token):
                    self._keep_with_lease(key, load, math.inf)
                self._end(key, load.token)


def _expiry(load: _Load) -> int:
    return load.expires_at


def _is_over(past: UnstoredLoads, now: int) -> bool:
    return max(past.ended_at + LATE_MS, past.paused_until) <= now


def version_in(token: bytes) -> int:
    """Returns the version that a value stored with this token gets; 0 if the token is malformed."""
    if len(token) != _TOKEN_VERSION_BYTES + _TOKEN_RANDOM_BITS // 8:
        return 0
    return int.from_bytes(token[:_TOKEN_VERSION_BYTES])
