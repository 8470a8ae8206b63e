"""Applies the records that concern all nodes: invalidations by tag or prefix, and gaps.

That takes three steps in one term. All members stop the values that the records cover from travelling (HOLD).
Then the entries are removed. Then all members add the records to their outboxes (SHARE). Without the first
step, an outdated value could arrive just after the removal, and get a version above the range tombstone.

A gradual flush begins a term, in which the last step follows if all its members took part in the first.
Its entries no longer travel (`may_leave`), and each region begins a flush of its own.
"""

import asyncio
from collections.abc import Callable, Sequence
from random import Random
from zlib import crc32

from cacheservice.clock import Clock
from cacheservice.errors import (
    APPLIED,
    INVALIDATION_KEY,
    REFUSED,
    CacheServiceError,
    NotReady,
    ResourceExhausted,
)
from cacheservice.keys import DATABASE_0_TAG
from cacheservice.node.agreement.agreement import Agreement
from cacheservice.node.cluster.peers import Peers, attempt_ms
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.invalidation.coordination import Invalidations
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.outbox_records import GAP, PREFIX, TAG, OutboxRecord
from cacheservice.node.regions.arrival import is_repetition
from cacheservice.node.regions.calls import MEMBER_TIMEOUT_MS, Members
from cacheservice.node.regions.messages import Action, Request
from cacheservice.node.regions.modes import modes_in
from cacheservice.node.regions.outbox.outbox import Outbox
from cacheservice.node.tombstones.tombstones import (
    FLUSHED_KINDS,
    InvalidationResult,
    RangeKind,
    RangeTombstone,
)

RETRY_MS = 100


class RegionInvalidations:
    """Coordinates these steps, for a client or for another region."""

    def __init__(
        self,
        namespaces: Namespaces,
        random: Random,
        next_version: Callable[[], int],
        clock: Clock,
        outbox: Outbox,
        members: Members,
        peers: Peers,
        agreement: Agreement,
        invalidations: Invalidations,
        refill: Callable[[str], None],
    ) -> None:
        """`refill` starts warming from the named region, after a gap."""
        self._namespaces = namespaces
        self._random = random
        self._next_version = next_version
        self._clock = clock
        self._outbox = outbox
        self._members = members
        self._peers = peers
        self._agreement = agreement
        self._invalidations = invalidations
        self._refill = refill

    async def invalidate(
        self, kind: RangeKind, patterns: list[str], deadline: int, over_ms: int
    ) -> InvalidationResult:
        """Executes a client's invalidation here, and queues it for the other regions."""
        record_kind, here, removed = PREFIX if kind is RangeKind.PREFIX else TAG, self._outbox.here, 0
        hold, outcome = self._random.getrandbits(62), REFUSED
        while (left_ms := deadline - self._clock.now_ms()) > 0:
            term = self._members.ownership.term
            try:
                held = [OutboxRecord(record_kind, pattern, 0, 0, here, hold_id=hold) for pattern in patterns]
                await self._broadcast(Action.HOLD, held, term, deadline, 2 * left_ms)
                result = await self._invalidations.invalidate_here(
                    kind, patterns, self._left_ms(deadline), over_ms
                )
                removed, outcome = removed + result.removed, APPLIED
                stamps = {pattern: self._next_version() for pattern in patterns}
                records = [
                    OutboxRecord(record_kind, pattern, stamp, stamp, here, over_ms=over_ms, hold_id=hold)
                    for pattern, stamp in stamps.items()
                ]
                await self._share(records, term, deadline)
                return InvalidationResult(removed, result.unreachable)
            except PeerUnreachable as failure:
                if failure.node_id != self._members.node_id:
                    # An attempt gets at most half of the time, so it had no more than is left.
                    self._peers.failed(failure, self._left_ms(deadline))
                await self._agreement.changed(min(RETRY_MS, self._left_ms(deadline)))
            except CacheServiceError as error:
                if error.metadata.get(INVALIDATION_KEY) == REFUSED:  # That is true only of the last pass.
                    error.metadata[INVALIDATION_KEY] = outcome
                raise
        raise NotReady("not all nodes confirmed the invalidation in time", **{INVALIDATION_KEY: outcome})

    def repeat(self, tombstones: Sequence[RangeTombstone]) -> None:
        """Queues invalidations again after a merge: the other side may have sent their values since."""
        outbox = self._outbox
        for each in tombstones:
            if each.kind in (RangeKind.TAG, RangeKind.PREFIX, RangeKind.DATABASE_0, RangeKind.VOLATILE_TAG):
                kind, stamp = PREFIX if each.kind is RangeKind.PREFIX else TAG, self._next_version()
                name = DATABASE_0_TAG if each.kind is RangeKind.DATABASE_0 else each.pattern
                outbox.share(
                    outbox.add(OutboxRecord(kind, name, stamp, stamp, outbox.here), self._clock.now_ms())
                )
        for flush in self._invalidations.flusher.repeated():
            if flush.kind in (RangeKind.TAG, RangeKind.PREFIX):
                kind, stamp = PREFIX if flush.kind is RangeKind.PREFIX else TAG, self._next_version()
                record = OutboxRecord(kind, flush.pattern, stamp, stamp, outbox.here, over_ms=flush.over_ms)
                outbox.share(outbox.add(record, self._clock.now_ms()))

    async def apply(self, sent: Sequence[OutboxRecord], timeout_ms: int) -> list[int]:
        """Applies another region's records. Returns the positions of the gaps that are not repaired yet.

        Raises PeerUnreachable or Unavailable.
        """
        term, deadline = self._members.ownership.term, self._clock.now_ms() + timeout_ms
        records = [self._held(record) for record in sent]
        new = [position for position, record in enumerate(sent) if self._is_new(record)]
        unfinished = await self._broadcast(
            Action.HOLD, [records[each] for each in new], term, deadline, 2 * timeout_ms
        )
        refused = [position for index, position in enumerate(new) if index in unfinished]
        await self._remove([records[each] for each in new], deadline)
        done = [record for position, record in enumerate(records) if position not in refused]
        await self._share(done, term, deadline)
        if any(record.kind == GAP for record in done):
            for peer in self._outbox.peers:
                self._refill(peer.name)
        return refused

    def _held(self, record: OutboxRecord) -> OutboxRecord:
        """Returns the HOLD record for another region's record."""
        # All attempts for a record share one hold, so that the successful one ends those of failed ones.
        hold = record.stamp ^ crc32(record.path[0].encode())
        path = record.path + self._outbox.here
        return OutboxRecord(
            record.kind, record.name, record.stamp, 0, path, over_ms=record.over_ms, hold_id=hold
        )

    def _is_new(self, record: OutboxRecord) -> bool:
        slot = self._outbox.slot_of(record)
        return slot is None or not is_repetition(record, slot.record)

    async def _remove(self, records: list[OutboxRecord], deadline: int) -> None:
        patterns: dict[tuple[RangeKind, int], list[str]] = {}
        for record in records:
            if record.kind == TAG:
                kind = RangeKind.SHARED_DATABASE_0 if record.name == DATABASE_0_TAG else RangeKind.SHARED_TAG
                patterns.setdefault((kind, record.over_ms if kind in FLUSHED_KINDS else 0), []).append(
                    record.name
                )
            elif record.kind == PREFIX and modes_in(self._namespaces, record.name):
                patterns.setdefault((RangeKind.SHARED_PREFIX, record.over_ms), []).append(record.name)

        async def remove(kind: RangeKind, over_ms: int, names: list[str]) -> None:
            try:
                await self._invalidations.invalidate_here(kind, names, self._left_ms(deadline), over_ms)
            except ResourceExhausted:  # Waiting for other flushes to end would hold up all later records.
                if not over_ms:
                    raise
                await remove(kind, 0, names)

        await asyncio.gather(*(remove(*group, names) for group, names in patterns.items()))

    async def _share(self, records: list[OutboxRecord], held_in: int, deadline: int) -> None:
        current = self._members.ownership.configuration
        have_all_held = all(member.joined <= held_in for member in current.records.values())
        term = current.term if have_all_held and any(record.over_ms for record in records) else held_in
        await self._broadcast(Action.SHARE, records, term, deadline)

    async def _broadcast(
        self, action: Action, records: list[OutboxRecord], term: int, deadline: int, hold_ms: int = 0
    ) -> set[int]:
        """Returns the positions of the records that any member has refused."""
        timeout_ms = attempt_ms(self._left_ms(deadline), MEMBER_TIMEOUT_MS // 2)
        request = Request(action, self._outbox.region, records, hold_ms=hold_ms)
        responses = await self._members.broadcast(request, term, timeout_ms) if records else []
        return {position for response in responses for position in response.refused}

    def _left_ms(self, deadline: int) -> int:
        return max(1, deadline - self._clock.now_ms())
