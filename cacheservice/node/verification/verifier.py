"""Chooses the hits to verify, and decides whether a difference shows a stale entry.

Only callers have a loader, and it may not outlive their call. So both loads run under leases that come with
hits: the first with a sampled one, and the second with the key's first hit after the grace period. The
method is that of Meta's Polaris (Pan and Lu, "Cache made consistent", 2022).
"""

from __future__ import annotations

import logging
from enum import IntEnum
from typing import Final

from cacheservice.errors import format_key
from cacheservice.keys import namespace_of
from cacheservice.node.budgets import BudgetedTable, text_bytes
from cacheservice.node.operations import Lease, Verification
from cacheservice.node.shard.leases import LoadLimits
from cacheservice.node.shard.namespaces import NamespacePolicy
from cacheservice.node.shard.observer import HitVerifier
from cacheservice.node.shard.shard import Shard
from cacheservice.node.shard.stats.traffic import counters_of
from cacheservice.ring import Ring
from cacheservice.store import created_at, expires_at, is_provisional, version_of

_log = logging.getLogger(__name__)

MAX_CHECK_BYTES: Final = 1 << 20
"""Memory for the verifications in progress. Beyond it, the oldest end unconfirmed."""
CHECK_BYTES: Final = 500
"""Approximate size of one, without its key."""
PATIENCE_MS: Final = 3_600_000
"""How long a verification waits for the hit that brings its second load."""
REVIEW_MS: Final = 1_000
"""Interval at which the verifications in progress are compared with the store."""


class Verdict(IntEnum):
    """The names, in lower case, are those of the API and the metrics; admin.proto describes them."""

    CURRENT = 0
    STALE = 1
    UNSTABLE = 2
    UNCONFIRMED = 3


class VerifiedHits:
    """The verified hits of one namespace since the node was created."""

    def __init__(self) -> None:
        self.by_verdict = [0] * len(Verdict)
        self.stale_at = 0
        """When the last stale entry was found, by Clock.now_ms."""


class _Check:
    """The verification of one version of a key."""

    def __init__(self, packed: bytes) -> None:
        self.version = version_of(packed)
        self.expires = expires_at(packed)
        self.hits = 1
        """The sampled hits on this version. All get one verdict, or hot keys would count too little."""
        self.token = b""
        self.due = 0
        """When the second load may begin; 0 until the first has found a difference."""
        self.digest = 0
        self.has_outlasted = False
        """Whether the version was still there when the second load was due."""


class Verifier(HitVerifier):
    """Verifies the hits on the keys whose primary is this node. Times are those of Clock.now_ms."""

    def __init__(self, shard: Shard) -> None:
        namespaces = shard.namespaces
        self.is_on = any(policy.verify for policy in (namespaces.default, *namespaces.by_name.values()))
        self.by_namespace: dict[str, VerifiedHits] = {
            name: VerifiedHits() for name, policy in namespaces.by_name.items() if policy.verify
        }
        self._shard = shard
        self._first_loads = LoadLimits(namespaces, _half_rate)
        self._second_loads = LoadLimits(namespaces, _half_rate)
        self._checks: BudgetedTable[str, _Check] = BudgetedTable(
            shard.budgets, "verifications", MAX_CHECK_BYTES
        )
        self._reviews_at = 0

    def ring_changed(self, ring: Ring) -> None:
        self._first_loads.ring_changed(ring, self._shard.node_id)
        self._second_loads.ring_changed(ring, self._shard.node_id)

    def lease_for(self, key: str, packed: bytes, short_first: bool, now: int) -> Lease | None:
        shard = self._shard
        share = shard.namespaces.of(key).verify
        if not share:
            return None
        check = self._checks.rows.get(key)
        if check is not None and not self._review(key, check, packed, now):
            check = None
        is_sampled = shard.random.random() < share
        if check is not None:
            if is_sampled and _admits(self._first_loads, key, now):
                check.hits += 1
            return self._lease(key, check, short_first, now) if check.has_outlasted else None
        # These entries are known to be old, and are about to go.
        if not is_sampled or is_provisional(packed) or shard.range_tombstones.moment_of(key, packed):
            return None
        check = _Check(packed)
        lease = self._lease(key, check, short_first, now)
        if lease is not None:
            self._checks.put(key, check, key, CHECK_BYTES + text_bytes(key))
            while self._checks.is_overdrawn():
                self._give_up(self._checks.victim(), now)
        return lease

    def report(self, key: str, token: bytes, found: Verification, now: int) -> bool:
        check = self._checks.rows.get(key)
        if check is None or check.token != token:
            return False
        check.token = b""
        if not found.differs:
            self._conclude(key, Verdict.CURRENT, now)
            return False
        is_first = not check.due
        if is_first:
            check.due, check.digest = now + self._shard.namespaces.of(key).verify_grace_ms, found.digest
        packed = self._shard.store.peek(key, now)
        if not self._review(key, check, packed, now) or is_first or packed is None:
            return False
        if found.digest != check.digest:
            self._conclude(key, Verdict.UNSTABLE, now)
            return False
        self._conclude(key, Verdict.STALE, now)
        _log.warning(
            "%s is stale; it was written %.1f s ago", format_key(key), (now - created_at(packed)) / 1e3
        )
        return True

    def maintain(self, now: int) -> None:
        if now >= self._reviews_at and self._checks.rows:
            self._reviews_at = now + REVIEW_MS
            for key, check in list(self._checks.rows.items()):
                self._review(key, check, self._shard.store.peek(key, now), now)

    def _lease(self, key: str, check: _Check, short_first: bool, now: int) -> Lease | None:
        """Grants the key's lease, unless the load would exceed its rate, or take the place of another."""
        shard = self._shard
        needed = shard.load_limits.of(key)
        if shard.leases.is_loading(key) or (needed is not None and not needed.is_idle(now)):
            return None
        if not _admits(self._second_loads if check.due else self._first_loads, key, now):
            return None
        lease_ms = shard.namespaces.of(key).lease_ms
        lease = shard.leases.take(key, shard.next_version, lease_ms, needed, short_first)
        if not isinstance(lease, Lease):
            return None
        check.token = lease.token
        return Lease(lease.token, lease.lease_ms, verify=True)

    def _review(self, key: str, check: _Check, packed: bytes | None, now: int) -> bool:
        """Ends the verification if its entry is gone, or its load is. Returns whether it goes on."""
        if not check.due:
            if self._shard.leases.is_loading(key) and self._shard.leases.is_held_with(key, check.token):
                return True
        elif packed is not None and version_of(packed) == check.version:
            # A gradual flush is an invalidation that may take its time.
            is_flushed = self._shard.range_tombstones.moment_of(key, packed) is not None
            check.has_outlasted = now >= check.due and not is_flushed
            if now < check.due + PATIENCE_MS:
                return True
        elif not (check.has_outlasted or 0 < check.expires <= now):
            self._conclude(key, Verdict.CURRENT, now)  # The invalidation has come in time.
            return False
        self._give_up(key, now)
        return False

    def _give_up(self, key: str, now: int) -> None:
        if self._checks.rows[key].due:
            self._conclude(key, Verdict.UNCONFIRMED, now)
        else:
            self._checks.remove(key)

    def _conclude(self, key: str, verdict: Verdict, now: int) -> None:
        counts = counters_of(self.by_namespace, namespace_of(key), VerifiedHits)
        counts.by_verdict[verdict] += self._checks.rows[key].hits
        if verdict is Verdict.STALE:
            counts.stale_at = now
        self._checks.remove(key)


def _half_rate(policy: NamespacePolicy) -> float:
    return policy.verify_loads_per_second / 2 if policy.verify else 0


def _admits(limits: LoadLimits, key: str, now: int) -> bool:
    limit = limits.of(key)
    return limit is None or not limit.wait_ms(now)
