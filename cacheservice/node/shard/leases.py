"""Leases: only one caller at a time may load a missing or stale value from its origin.

Nishtala et al., "Scaling Memcache at Facebook" (NSDI 2013), with the early refresh of Vattani, Chierichetti
and Lowenstein, "Optimal Probabilistic Cache Stampede Prevention" (VLDB 2015).

The primary grants a lease, and replicates it with the state of its key, so that it survives a failover.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Final

from cacheservice.clock import Clock
from cacheservice.keys import namespace_of
from cacheservice.limits import SHORT_LEASE_MS
from cacheservice.node.budgets import BudgetedTable, Budgets, text_bytes
from cacheservice.node.operations import Lease, LeaseState, LoadFailure
from cacheservice.node.shard.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.shard.settling import LONG_AGO
from cacheservice.ring import Ring, colocated_in

MAX_LEASE_BYTES = 32 << 20
"""Maximum size of all leases. Beyond it, the oldest of the largest account are dropped, and their tokens no
longer store anything."""
MAX_FAILURE_BYTES = 4 << 20
"""Memory limit in bytes for each of the tables of failed loads, rate-limited loads and ended leases."""
LEASE_BYTES = 540
"""Approximate size of a lease, a failed load or a delayed load, without key and error."""
TOKEN_BYTES = 120
"""Approximate size of an expired token."""
TOO_MANY_LOADS = "too many other values are being loaded (max_loads_per_second)"
FIRST_PAUSE_MS = 250
"""Time after a first failed load during which the value is not loaded again.

It is long enough for all waiting callers to learn of the failure.
"""
EARLIEST_LOADS = 37
"""Multiple of the load time that limits how early a value is refreshed, for a beta of 1.

random() is at most 1 - 2**-53, so the logarithm of the remainder is at least -36.7.
"""

MAX_EARLIER_TOKENS = 4
"""Maximum number of expired tokens per key that may still store a value; the latest ones count."""
LATE_MS = 600_000
"""How long the token of an expired lease may still store a value, if nobody requests the lease again."""
EXPIRATIONS_PER_STEP = 500
"""Maximum number of leases that one call of `maintain` drops."""

_TOKEN_VERSION_BYTES = 8
_TOKEN_RANDOM_BITS = 64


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
    """Loads that had to wait because too many others had begun."""


@dataclass(slots=True)
class _ActiveLease:
    token: bytes
    until: int
    began: tuple[int, ...]
    """For `token` and each of `earlier`, a time before its holder began to load."""
    earlier: tuple[bytes, ...] = ()
    """Expired tokens of the same key, the latest first.

    The key has not been written, removed or invalidated since, or this lease would have ended. So the values
    that their holders load are just as good, and waiting callers get one sooner.
    """
    ended: asyncio.Event | None = None
    """Set when the lease ends. Created for the first waiter, because it is larger than the other fields."""
    copied_at: int = 0
    """On a replica, the `LeaseState.version` of this copy."""

    @property
    def since(self) -> int:
        """The version at which the oldest valid lease token was granted. The key is unchanged since."""
        return version_in(self.earlier[-1] if self.earlier else self.token)

    def began_with(self, token: bytes, default: int) -> int:
        tokens = [self.token, *self.earlier]
        return self.began[tokens.index(token)] if token in tokens else default


@dataclass(slots=True)
class _FailedLoad:
    error: str
    times: int
    """Number of consecutive failures."""
    retry_at: int


class Leases:
    """The leases for the keys that this node owns. Times are those of Clock.now_ms."""

    def __init__(self, clock: Clock, random: Random, budgets: Budgets | None = None) -> None:
        self.stats = LeaseStats()
        self.may_exist = False
        """False if there are no leases or failed loads, so that writes can skip `settle`."""
        self._clock = clock
        self._random = random
        budgets = budgets or Budgets()
        self._table: BudgetedTable[str, _ActiveLease] = BudgetedTable(budgets, "leases", MAX_LEASE_BYTES)
        self._held = self._table.rows
        """Leases by key, in the order in which they were last granted or renewed."""
        self._failed: BudgetedTable[str, _FailedLoad] = BudgetedTable(
            budgets, "failed loads", MAX_FAILURE_BYTES
        )
        self._delayed: BudgetedTable[str, None] = BudgetedTable(budgets, "delayed loads", MAX_FAILURE_BYTES)
        """Keys whose load is delayed by the rate limit, so that each is counted once."""
        self._ended: BudgetedTable[str, int] = BudgetedTable(budgets, "ended leases", MAX_FAILURE_BYTES)
        """On a replica, the version of each key's last ended lease, which a late renewal must not revive."""
        self._witnessed_above = 0
        """A lease above this version reaches this node before its holder learns of it."""

    @property
    def held(self) -> int:
        """Number of leases, including expired ones whose tokens may still store a value."""
        return len(self._held)

    def take(
        self,
        key: str,
        next_version: Callable[[], int],
        lease_ms: int,
        limit: LoadLimit | None = None,
        short_first: bool = False,
    ) -> Lease | LoadFailure | None:
        """Grants the lease; returns None if another caller has it.

        Returns a LoadFailure if nobody may load the value yet, for example because of `limit`. `next_version`
        returns a version above all that were ever written here.

        With `short_first`, the lease is short until it is renewed, unless the previous one has just expired.
        A loader that keeps its process from renewing thus causes one more load, and not one each second.
        """
        now = self._clock.now_ms()
        held = self._held.get(key)
        if held is not None and now < held.until:
            return None
        failed = self._failed.rows.get(key)
        if failed is not None and now < failed.retry_at:
            return LoadFailure(failed.error, failed.retry_at - now)
        if limit is not None and (wait_ms := limit.wait_ms(now)):
            return self._delay(key, wait_ms)
        earlier: tuple[bytes, ...] = ()
        began: tuple[int, ...] = (now,)
        if held is not None:
            # The lease has expired, so the next caller does not wait for its dead or slow holder.
            earlier = (held.token, *held.earlier)[:MAX_EARLIER_TOKENS]
            began = (now, *held.began[:MAX_EARLIER_TOKENS])
            self._end(key)
            self.stats.failed += 1
        random = self._random.getrandbits(_TOKEN_RANDOM_BITS)
        token = next_version().to_bytes(_TOKEN_VERSION_BYTES) + random.to_bytes(_TOKEN_RANDOM_BITS // 8)
        is_short = short_first and (held is None or held.until + lease_ms < now)
        first_ms = min(lease_ms, SHORT_LEASE_MS) if is_short else lease_ms
        self._put(key, _ActiveLease(token, now + first_ms, began, earlier))
        self._delayed.remove(key)
        self.stats.granted += 1
        return Lease(token, lease_ms)

    def is_held(self, key: str) -> bool:
        """Whether any token may still store a value, even one that has expired."""
        return key in self._held

    def is_loading(self, key: str) -> bool:
        """Whether a caller holds the key's lease, and it has not expired."""
        held = self._held.get(key)
        return held is not None and self._clock.now_ms() < held.until

    def age_ms(self, key: str, lease_ms: int) -> int:
        """Returns the time since the key's lease of `lease_ms` was granted or renewed; 0 if none is valid."""
        held, now = self._held.get(key), self._clock.now_ms()
        if held is None or held.until <= now:
            return 0
        return max(1, now - max(held.until - lease_ms, held.began[0]))  # The lease may be a short one.

    def began(self, key: str, token: bytes, default: int) -> int:
        """Returns a time before the token's load began; without a token, before any load of the key did."""
        held = self._held.get(key)
        if held is None:
            return default
        return held.began_with(token, default) if token else min(held.began)

    def is_held_with(self, key: str, token: bytes) -> bool:
        """Whether a value loaded with this token may be stored: the key was not written or removed since."""
        held = self._held.get(key)
        return held is not None and (held.token == token or token in held.earlier)

    def renew(self, key: str, token: bytes, lease_ms: int) -> bool:
        """Extends the lease to `lease_ms` from now; returns False if the token does not hold it."""
        held = self._held.get(key)
        if held is None or held.token != token:
            return False
        held.until = self._clock.now_ms() + lease_ms
        self._put(key, held)
        return True

    def maintain(self) -> bool:
        """Drops some leases that expired LATE_MS ago or earlier; returns whether there may be more.

        Leases are checked in the order of granting, so a long lease can delay the removal of later ones.
        """
        cutoff = self._clock.now_ms() - LATE_MS
        for _ in range(EXPIRATIONS_PER_STEP):
            if not self._held:
                return False
            key = next(iter(self._held))
            if self._held[key].until > cutoff:
                return False
            self._end(key)
        return True

    def end_with(self, key: str, version: int) -> None:
        """Ends the lease and forgets failures, because the key was written or removed.

        Waiting callers read it again. A `version` from before the lease is only a copy of the stale entry.
        """
        held = self._held.get(key)
        if held is not None:
            if version < held.since:
                return
            self._end(key)
        self._failed.remove(key)
        self.may_exist = bool(self._held or self._failed.rows)

    def leased_keys(self) -> list[str]:
        return list(self._held)

    def state_of(self, key: str, version: int) -> LeaseState:
        """Returns the key's lease, or its absence, for the replicas. `version` must be a new one."""
        held = self._held.get(key)
        if held is None:
            return LeaseState(version)
        return LeaseState(version, (held.token, *held.earlier), max(0, held.until - self._clock.now_ms()))

    def follow(self, key: str, state: LeaseState | None, version: int) -> None:
        """Copies a key's load lease from its primary. `version` is the key's version after the change."""
        held = self._held.get(key)
        if state is not None and state.tokens:
            token, until = state.tokens[0], self._clock.now_ms() + state.left_ms
            began = tuple([self.began(key, each, self._first_seen(each)) for each in state.tokens])
            copy = _ActiveLease(token, until, began, state.tokens[1:], None, state.version)
            is_newer = held is None or held.copied_at < state.version
            if is_newer and copy.since > max(version, self._ended.rows.get(key, 0)):
                if held is not None and held.ended is not None:
                    held.ended.set()  # The lease may now end sooner than its waiters expect.
                self._put(key, copy)
        elif held is not None and (version if state is None else state.version) >= held.since:
            self._end(key)
            self._ended.put(key, version_in(held.token), key, LEASE_BYTES + text_bytes(key))
            self._ended.trim()

    def _first_seen(self, token: bytes) -> int:
        return self._clock.now_ms() if version_in(token) > self._witnessed_above else LONG_AGO

    def term_began(self, first_version: int, is_kept: Callable[[str], bool]) -> None:
        """Keeps only the leases of the keys whose writes this node has received, and still receives."""
        self._witnessed_above = max(self._witnessed_above, first_version)
        for key in list(self._ended.rows):
            self._ended.remove(key)  # The new primary may not have heard of the end, and its state counts.
        for key in [key for key in self._held if not is_kept(key)]:
            self._end(key)

    def release(self, key: str, token: bytes, error: str, retry_ms: int) -> bool:
        """Ends the lease, because the load failed with `error`, or was given up if `error` is empty.

        Returns False if the token does not hold the lease any more. Earlier tokens may still store a value.
        """
        held, now = self._held.get(key), self._clock.now_ms()
        if held is None or held.token != token:
            return False
        if error:
            self._record_failure(key, error, now, retry_ms)
        self._end(key)
        if held.earlier:
            self._put(key, _ActiveLease(held.earlier[0], now, held.began[1:], held.earlier[1:]))
        return True

    def refuse(self, key: str, token: bytes) -> None:
        """Counts a loaded value that was not stored, and ends the lease if the token holds it."""
        self.stats.refused += 1
        self.release(key, token, "", 0)

    def end_of(self, key: str) -> tuple[asyncio.Event, int] | None:
        """Returns an event that is set when the key's lease ends, and the milliseconds until it expires.

        Returns None if nobody holds it.
        """
        held = self._held.get(key)
        left_ms = held.until - self._clock.now_ms() if held else 0
        if held is None or left_ms <= 0:
            return None
        if held.ended is None:
            held.ended = asyncio.Event()
        return held.ended, left_ms

    def is_due_early(self, ttl_ms: int, load_ms: int, beta: float) -> bool:
        """Whether to refresh an entry before it expires in `ttl_ms`, decided at random (XFetch)."""
        # 1 - random() is in (0, 1], so its logarithm is defined.
        return -load_ms * beta * math.log(1 - self._random.random()) >= ttl_ms

    def _put(self, key: str, held: _ActiveLease) -> None:
        self._table.put(key, held, key, LEASE_BYTES + text_bytes(key) + TOKEN_BYTES * len(held.earlier))
        self.may_exist = True
        while self._table.is_overdrawn():
            victim = self._table.victim()
            self._witnessed_above = max(self._witnessed_above, version_in(self._held[victim].token))
            self._end(victim)

    def _delay(self, key: str, wait_ms: int) -> LoadFailure:
        if key not in self._delayed.rows:
            self.stats.delayed += 1
        self._delayed.put(key, None, key, LEASE_BYTES + text_bytes(key))
        self._delayed.trim()
        return LoadFailure(TOO_MANY_LOADS, wait_ms, may_wait=True)

    def _record_failure(self, key: str, error: str, now: int, retry_ms: int) -> None:
        before = self._failed.rows.get(key)
        times = before.times + 1 if before else 1
        pause_ms = FIRST_PAUSE_MS if times == 1 else retry_ms
        size = LEASE_BYTES + text_bytes(key) + text_bytes(error)
        self._failed.put(key, _FailedLoad(error, times, now + pause_ms), key, size)
        self._failed.trim()
        self.stats.failed += 1

    def _end(self, key: str) -> None:
        ended = self._held[key].ended
        self._table.remove(key)
        if ended is not None:
            ended.set()


def version_in(token: bytes) -> int:
    """Returns the version that a value stored with this token gets; 0 if the token is malformed."""
    if len(token) != _TOKEN_VERSION_BYTES + _TOKEN_RANDOM_BITS // 8:
        return 0
    return int.from_bytes(token[:_TOKEN_VERSION_BYTES])


SLACK_MS: Final = 50
"""Burst tolerance of the load rate limit. Waiting callers poll, so without it the time until the next poll
would be lost for each load."""
_SECOND_MS: Final = 1_000
_LONGEST_POLL_MS: Final = 2_000
"""Time within which a caller whose load was delayed asks again."""
_LONG_AGO: Final = -1e18


class LoadLimit:
    """Rate limiter for the loads of a namespace (GCRA, the generic cell rate algorithm of ITU-T I.371).

    The limit holds for every one-second window; the sustained rate is 5 % below it.
    """

    def __init__(self, rate: float) -> None:
        """`rate` is the maximum number of loads per second on all nodes together."""
        self._rate = rate
        self._pause_ms = 0.0
        self._last = _LONG_AGO
        """Scheduled time of the last load in ms, which may have begun up to SLACK_MS earlier."""
        self._delayed_at = _LONG_AGO
        self.set_share(1)

    def set_share(self, share: float) -> None:
        """Sets this node's fraction of the cluster-wide load rate, from 0 to 1."""
        rate = self._rate * share
        if rate >= 1:
            self._pause_ms = (_SECOND_MS + SLACK_MS) / int(rate)
        else:
            self._pause_ms = _SECOND_MS / rate if rate else math.inf

    def is_idle(self, now: int) -> bool:
        """Whether a load would be admitted without slack, and no caller is still waiting for its turn."""
        return now >= max(self._last + self._pause_ms, self._delayed_at + _LONGEST_POLL_MS)

    def wait_ms(self, now: int) -> int:
        """Admits a load and returns 0, or returns the milliseconds until one is admitted, at most 1,000."""
        scheduled = self._last + self._pause_ms
        if now < scheduled - SLACK_MS:
            self._delayed_at = float(now)
            return math.ceil(min(scheduled - SLACK_MS - now, _SECOND_MS))
        self._last = max(scheduled, now)
        return 0


class LoadLimits:
    """This node's load rate limiters by namespace. Namespaces without settings share one."""

    def __init__(self, namespaces: Namespaces, rate_of: Callable[[NamespacePolicy], float]) -> None:
        """`rate_of` returns a namespace's loads per second on all nodes together; 0 for no limit."""
        self._default = _limit(rate_of(namespaces.default))
        self._by_name = {name: _limit(rate_of(policy)) for name, policy in namespaces.by_name.items()}
        self._all = [limit for limit in (self._default, *self._by_name.values()) if limit is not None]

    def ring_changed(self, ring: Ring, node_id: str) -> None:
        """Scales each rate limit to the share of the hash space that this node is the primary of.

        The primary of a colocated namespace gets its whole rate.
        """
        if self._all:
            share = ring.shares().get(node_id, 0.0)
            for name, limit in [("", self._default), *self._by_name.items()]:
                if limit is not None:
                    has_all = colocated_in(f"{name}:", ring.colocated) and ring.owns(node_id, [f"{name}:"])
                    limit.set_share(1.0 if has_all else share)

    def of(self, key: str) -> LoadLimit | None:
        if not self._all:
            return None
        return self._by_name.get(namespace_of(key), self._default)


def _limit(rate: float) -> LoadLimit | None:
    return LoadLimit(rate) if rate else None
