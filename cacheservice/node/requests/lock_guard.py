"""Refuses an exclusive lock where a partition could give it a second holder.

Default keys are served on both sides of a partition, as missing once their holders are given up, and may be
flushed after the merge. None of that is safe for a lock. Journaled and strict keys need no guard.

A lock that has gone missing in one of these ways cannot be renewed. So it is free once its time to live has
passed, which is taken to be the one that the next caller asks for.
"""

from cacheservice.clock import Clock
from cacheservice.errors import LockUnavailable, format_key, format_names
from cacheservice.node.cluster.availability import locks_refused
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.namespaces import Guarantee, Namespaces
from cacheservice.node.operations import Set
from cacheservice.node.shard.shard import Shard


class LockGuard:
    def __init__(self, shard: Shard, namespaces: Namespaces, clock: Clock, ownership: Ownership) -> None:
        self._shard = shard
        self._namespaces = namespaces
        self._clock = clock
        self._ownership = ownership
        self._term_began_at = 0
        self._silent_since: dict[str, int] = {}
        """When this node learned of each of `Configuration.silent_holders`."""

    def term_began(self) -> None:
        self._term_began_at = now = self._clock.now_ms()
        silent = self._ownership.configuration.silent_holders
        self._silent_since = {each: self._silent_since.get(each, now) for each in silent}

    def check(self, write: Set) -> None:
        """Raises LockUnavailable unless the primary may execute the write of an exclusive lock."""
        current, key = self._ownership.configuration, write.key
        if self._namespaces.of(key).guarantee is not Guarantee.VOLATILE:
            return
        if current.rivals:
            problem = locks_refused(current)
            raise LockUnavailable(f"{problem.reason}; {problem.action}")
        if not (self._silent_since or current.flushes) or self._shard.holds(key):
            return
        holders = [] if current.given_up is None else current.given_up.holders_of(key)
        if silent := [each for each in holders if each in self._silent_since]:
            since = max([self._silent_since[each] for each in silent])
            self._refuse_until(since + write.ttl_ms, key, f"its last copy is on {format_names(silent)}")
        for flush in current.flushes:
            # A renewal takes a lock out of a flush. One that a caller has asked for may end locks.
            if not flush.request and self._shard.range_tombstones.above(key) >= flush.version - 1:
                until = self._term_began_at - flush.elapsed_ms + min(write.ttl_ms, flush.over_ms)
                self._refuse_until(until, key, "the flush after a partition has reached it")

    def _refuse_until(self, until: int, key: str, why: str) -> None:
        left_ms = until - self._clock.now_ms()
        if left_ms > 0:
            raise LockUnavailable(
                f"the lock {format_key(key)} may be held: {why}; retry in {(left_ms + 999) // 1_000} s",
                retry_after_ms=str(left_ms),
            )
