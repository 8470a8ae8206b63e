"""Chooses the hits to verify, and decides whether a difference shows a stale entry.

Only callers have a loader, and it may not outlive their call. So both loads run under leases that come with
hits: the first with a sampled one, and the second with the key's first hit after the grace period. The
method is that of Meta's Polaris (Pan and Lu, "Cache made consistent", 2022).

Staleness is underestimated if entries live little longer than the grace period, if stale rows change again
within it, or if processes encode one value in different ways. A loader's error, or a result that `cache_if`
rejects, gets no verdict.
"""

import logging
from enum import IntEnum
from random import Random
from typing import Final

from cacheservice.clock import Clock
from cacheservice.errors import format_key
from cacheservice.node.loading.load_limits import LoadLimits
from cacheservice.node.memory.budgets import BudgetedTable, Budgets, text_bytes
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import Lease, Verification
from cacheservice.node.shard.observer import HitVerifier
from cacheservice.node.shard.shard import Shard
from cacheservice.ring import Ring
from cacheservice.store import created_at, is_provisional, source_version_of, tags_of

_log = logging.getLogger(__name__)

MAX_CHECK_BYTES: Final = 1 << 20
"""Memory for the verifications in progress. Beyond it, the oldest end unconfirmed."""
CHECK_BYTES: Final = 500
"""Approximate size of one, without its key and tags."""
TAG_BYTES: Final = 60
PATIENCE_MS: Final = 3_600_000
"""How long a verification waits for the hit that brings its second load."""
REVIEW_MS: Final = 1_000
"""Interval at which the verifications in progress are compared with the store."""
REVIEWS_PER_STEP: Final = 40
MAX_SAMPLED: Final = 100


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


class _Stage(IntEnum):
    FIRST_LOAD = 0
    GRACE = 1
    """The first load has found a difference, but an invalidation may be on its way."""
    SECOND_LOAD = 2
    """No invalidation has come in the grace period. The next hit runs the loader again."""


class _Check:
    """The verification of one value of a key."""

    def __init__(self, packed: bytes) -> None:
        self.created = created_at(packed)
        """Identifies the value. Its version also changes when it only gets a new time to live."""
        self.source_version = source_version_of(packed)
        self.tags = tags_of(packed)
        self.hits = 1
        """The sampled hits on this value. All get one verdict, or hot keys would count too little."""
        self.stage = _Stage.FIRST_LOAD
        self.token = b""
        self.grace_ends = 0
        self.digest = 0
        """The hash of the value that the first load has found."""


class Verifier(HitVerifier):
    """Verifies the hits on the keys whose primary is this node. Times are those of Clock.now_ms."""

    def __init__(
        self,
        node_id: str,
        shard: Shard,
        clock: Clock,
        namespaces: Namespaces,
        budgets: Budgets,
        random: Random,
    ) -> None:
        self.is_on = any(policy.verify for policy in (namespaces.default, *namespaces.by_name.values()))
        self.by_namespace: dict[str, VerifiedHits] = {
            name: VerifiedHits() for name, policy in namespaces.by_name.items() if policy.verify
        }
        self._shard = shard
        self._node_id = node_id
        self._clock = clock
        self._namespaces = namespaces
        self._random = random
        self._first_loads = LoadLimits(namespaces, _half_rate)
        self._second_loads = LoadLimits(namespaces, _half_rate)
        self._unreviewed: list[str] = []
        self._sampled: dict[str, bool] = {}
        """The keys of which a hit in a near cache was sampled. Their next hit here stands in for it."""
        self._checks: BudgetedTable[str, _Check] = BudgetedTable(
            budgets, "verifications", MAX_CHECK_BYTES, self._evict
        )
        self._reviews_at = 0

    def ring_changed(self, ring: Ring) -> None:
        self._first_loads.ring_changed(ring, self._node_id)
        self._second_loads.ring_changed(ring, self._node_id)

    def lease_for(self, key: str, packed: bytes, short_first: bool, now: int) -> Lease | None:
        shard = self._shard
        share = self._namespaces.of(key).verify
        if not share:
            return None
        check = self._checks.rows.get(key)
        if check is not None and not self._review(key, check, packed, now):
            check = None
        is_sampled = self._sampled.pop(key, False) or self._random.random() < share
        if check is not None:
            if is_sampled and shard.loading.admits_verification(key, self._first_loads.of(key), now):
                check.hits += 1
            is_due = check.stage is _Stage.SECOND_LOAD
            return self._lease(key, check, self._second_loads, short_first, now) if is_due else None
        # These entries are known to be old, and are about to go.
        if not is_sampled or is_provisional(packed) or shard.range_tombstones.moment_of(key, packed):
            return None
        check = _Check(packed)
        lease = self._lease(key, check, self._first_loads, short_first, now)
        if lease is not None:
            size = CHECK_BYTES + text_bytes(key) + sum([TAG_BYTES + text_bytes(tag) for tag in check.tags])
            self._checks.put(key, check, key, size)
            self._checks.trim()
        return lease

    def wants_next_hit(self, key: str, hits: int) -> bool:
        share, check = self._namespaces.of(key).verify, self._checks.rows.get(key)
        if check is not None:
            return check.stage is _Stage.SECOND_LOAD
        if not share or self._random.random() < (1 - share) ** hits:
            return False
        if len(self._sampled) >= MAX_SAMPLED:
            del self._sampled[next(iter(self._sampled))]
        self._sampled[key] = True
        return True

    def has_granted(self, key: str, token: bytes) -> bool:
        check = self._checks.rows.get(key)
        return check is not None and token != b"" and check.token == token

    def report(self, key: str, token: bytes, found: Verification, now: int) -> bool:
        if not self.has_granted(key, token):
            return False
        check, packed = self._checks.rows[key], self._shard.store.peek(key, now)
        check.token = b""
        if not found.differs:
            self._conclude(key, Verdict.CURRENT, now)
        elif check.stage is _Stage.FIRST_LOAD:
            check.stage, check.digest = _Stage.GRACE, found.digest
            check.grace_ends = now + self._namespaces.of(key).verify_grace_ms
        elif self._review(key, check, packed, now):
            is_stale = found.digest == check.digest
            self._conclude(key, Verdict.STALE if is_stale else Verdict.UNSTABLE, now)
            if is_stale:
                age = (now - check.created) / 1_000
                _log.warning("%s is stale; it was written %.1f s ago", format_key(key), age)
            return is_stale
        return False

    def forget(self, name: str) -> None:
        self.by_namespace.pop(name, None)

    def maintain(self, now: int) -> bool:
        if now >= self._reviews_at and self._checks.rows and not self._unreviewed:
            self._reviews_at = now + REVIEW_MS
            self._unreviewed = list(self._checks.rows)
        for key in self._unreviewed[:REVIEWS_PER_STEP]:
            check = self._checks.rows.get(key)
            if check is not None:
                self._review(key, check, self._shard.store.peek(key, now), now)
        del self._unreviewed[:REVIEWS_PER_STEP]
        return len(self._unreviewed) > 0

    def _lease(
        self, key: str, check: _Check, limits: LoadLimits, short_first: bool, now: int
    ) -> Lease | None:
        lease = self._shard.loading.lease_to_verify(key, limits.of(key), short_first, now)
        if lease is not None:
            check.token = lease.token
        return lease

    def _review(self, key: str, check: _Check, packed: bytes | None, now: int) -> bool:
        """Returns whether a verification goes on. Ends it if its value or its first load is gone."""
        shard = self._shard
        if check.stage is _Stage.FIRST_LOAD:
            if shard.loading.is_running(key, check.token):
                return True
        elif packed is not None and created_at(packed) == check.created:
            # A gradual flush is an invalidation that may take its time.
            is_over = now >= check.grace_ends and not shard.range_tombstones.moment_of(key, packed)
            check.stage = _Stage.SECOND_LOAD if is_over else _Stage.GRACE
            if now < check.grace_ends + PATIENCE_MS:
                return True
        elif check.stage is _Stage.GRACE and (packed is not None or self._was_invalidated(key, check)):
            self._conclude(key, Verdict.CURRENT, now)
            return False
        self._give_up(key, now)
        return False

    def _was_invalidated(self, key: str, check: _Check) -> bool:
        """Whether the missing entry was deleted or invalidated, and did not just expire or get evicted."""
        shard = self._shard
        return (
            shard.tombstones.has(key) or shard.range_tombstones.above(key, check.tags) >= check.source_version
        )

    def _give_up(self, key: str, now: int) -> None:
        if self._checks.rows[key].stage is _Stage.FIRST_LOAD:
            self._checks.remove(key)
        else:
            self._conclude(key, Verdict.UNCONFIRMED, now)

    def _evict(self, key: str) -> None:
        self._give_up(key, self._clock.now_ms())

    def _conclude(self, key: str, verdict: Verdict, now: int) -> None:
        name = self._shard.recent_traffic.name_of(key)
        counts = self.by_namespace.get(name) or self.by_namespace.setdefault(name, VerifiedHits())
        counts.by_verdict[verdict] += self._checks.rows[key].hits
        if verdict is Verdict.STALE:
            counts.stale_at = now
        self._checks.remove(key)


def _half_rate(policy: NamespacePolicy) -> float:
    return policy.verify_loads_per_second / 2 if policy.verify else 0
