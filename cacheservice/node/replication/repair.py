"""Brings owners back together after an exclusion (hinted handoff) or a partition (reconciliation)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator, Sequence

from cacheservice.clock import LOGICAL_BITS, Clock
from cacheservice.errors import NotReady, ResourceExhausted, format_key
from cacheservice.node.cluster.configuration import SEPARATELY_FOUNDED
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.peers import timeout_for_size_ms
from cacheservice.node.cluster.transport import PeerUnreachable, Transport
from cacheservice.node.operations import Change
from cacheservice.node.rebalancing.plan import MAX_BATCH_KEYS, batches
from cacheservice.node.rebalancing.transfer import TIMEOUT_MS
from cacheservice.node.replication.hints import Hints
from cacheservice.node.replication.replicator import Replicator
from cacheservice.node.shard.namespaces import Guarantee
from cacheservice.node.shard.shard import Shard
from cacheservice.store import Entry, pack

_log = logging.getLogger(__name__)


class HintedHandoff:
    """Has the primary of each hinted key send its current state to all replicas.

    The state is an entry or its absence, so a successor that has expired or was evicted still replaces the
    value before it.
    """

    def __init__(
        self, node_id: str, shard: Shard, transport: Transport, ownership: Ownership, replicator: Replicator
    ) -> None:
        self._node_id = node_id
        self._shard = shard
        self._transport = transport
        self._ownership = ownership
        self._replicator = replicator
        self._hints = replicator.hints

    async def deliver(self) -> None:
        """Delivers the hints, once no node is excluded. Raises PeerUnreachable; the rest is then kept."""
        ownership = self._ownership
        while self._hints and ownership.is_serving() and ownership.configuration.is_whole:
            keys = self._hints.oldest(MAX_BATCH_KEYS)
            primary = ownership.holders(keys[0]).primary
            keys = [key for key in keys if ownership.holders(key).primary == primary]
            if primary == self._node_id:
                ownership.drop_stale(keys)
                batch, size = next(batches(map(self._shard.full_state_of, keys)))
                self._hints.remove(change.key for change in batch)
                acks = await self._replicator.replicate(batch, timeout_for_size_ms(TIMEOUT_MS, size))
                if not all(isinstance(ack, int) for ack in acks):
                    return
                continue
            term = ownership.term
            if primary:  # A key without one gets a full comparison when it has one again.
                await self._transport.pass_hints(primary, keys, term=term, timeout_ms=TIMEOUT_MS)
            if term == ownership.term:  # In a later term, this node may have written the keys itself.
                self._hints.remove(keys)

    def term_began(self) -> None:
        """Adds hints for the leases of keys with a returning owner, which has forgotten its copies."""
        ownership = self._ownership
        if ownership.configuration.is_lagging and ownership.configuration.is_whole:
            for key in self._shard.leases.leased_keys():
                holders = ownership.holders(key)
                if holders.primary == self._node_id and len(holders.in_sync) < len(holders.owners):
                    self._hints.add(key)

    def take_over(self, keys: Iterable[str]) -> None:
        """Adds hints from another node. Raises NotReady if this node may have reported that it has none."""
        if not self._ownership.is_serving():
            raise NotReady("the cluster's configuration is changing")
        for key in keys:
            self._hints.add(key)


class Reconciliation:
    """Offers the writes of the losing side of a partition to the winning side's primaries.

    The more recent write of a key wins. Ages are compared, not versions, so clocks need not agree. A deleted,
    expired or evicted entry is offered as a negative entry.

    An edit may carry contents that the other side has removed. So if both sides have changed a volatile key,
    and the more recent write may be an edit, the key is deleted.
    """

    def __init__(
        self,
        node_id: str,
        shard: Shard,
        clock: Clock,
        transport: Transport,
        ownership: Ownership,
        replicator: Replicator,
    ) -> None:
        self._node_id = node_id
        self._shard = shard
        self._clock = clock
        self._transport = transport
        self._ownership = ownership
        self._replicator = replicator
        self._diverged_at = 0
        """The version from which the cluster lacks this node's writes; 0 if it has them all."""
        self.withheld_below = 0
        """Volatile entries below this version are not offered to a cluster that was founded separately."""

    @property
    def is_pending(self) -> bool:
        """Whether this node has writes to offer. They must not be overwritten or dropped until then."""
        return self._diverged_at > 0

    @property
    def has_gap(self) -> bool:
        """Whether this node has forgotten a write or an invalidation that it made without a majority."""
        placed = self._ownership.served_under.placements.get(Guarantee.VOLATILE)
        lost_fence = (
            placed is not None and placed.is_minority and self._shard.fences.forgotten > placed.forks[-1]
        )
        return lost_fence or self._replicator.forked.has_gap

    def offer_all(self) -> None:
        """Has all entries offered once the node is a member, because they come from files without a vote."""
        self._diverged_at = SEPARATELY_FOUNDED

    def term_began(self) -> int:
        """Returns the version from which the new term lacks this node's writes; 0 if it has them all."""
        current, own = self._ownership.configuration, self._ownership.served_under.placements
        if not self._ownership.joined:
            return 0
        points = (own[each].diverged_at(current.placements[each]) for each in own.keys() & current.placements)
        since = min(filter(None, points), default=0)
        self._diverged_at = min(filter(None, (self._diverged_at, since)), default=0)
        if not (self._diverged_at or self._ownership.is_minority):
            self._replicator.forked.clear()
        return since

    async def deliver(self, *, is_restoring: bool) -> None:
        """Offers the pending writes. Call it until none `is_pending`. Raises PeerUnreachable or NotReady."""
        forked = self._replicator.forked
        if since := self._diverged_at:
            await self._offer_keys(forked)
            # The list of keys may be incomplete. Volatile entries are dropped then, but journaled ones stay.
            if since == SEPARATELY_FOUNDED or Guarantee.DURABLE in self._ownership.served_under.placements:
                if is_restoring:
                    return
                await self._offer(self._recent_deletions(since))
                for _, found in self._shard.store.walk():
                    changes = self._shard.changes_in(found)
                    await self._offer(each for each in changes if self._is_offered(each, since))
                    await asyncio.sleep(0)
            forked.clear()
            self._diverged_at = 0

    def _is_offered(self, change: Change, since: int) -> bool:
        if self._shard.namespaces.of(change.key).guarantee is Guarantee.VOLATILE:
            since = max(since, self.withheld_below)
        return since <= change.version < self._ownership.stale_below

    async def _offer_keys(self, hints: Hints) -> None:
        keys = list(hints.times)
        for start in range(0, len(keys), MAX_BATCH_KEYS):
            part = keys[start : start + MAX_BATCH_KEYS]
            states = map(self._shard.state_of, part)
            await self._offer(
                each if each.size else _deletion(each, hints.times[each.key]) for each in states
            )
            hints.remove(part)

    def _recent_deletions(self, since: int) -> Iterator[Change]:
        offset = self._clock.now_ms() - self._clock.wall_ms()
        removals = (
            each for each in self._shard.removals() if since <= each.version < self._ownership.stale_below
        )
        return (_deletion(each, (each.version >> LOGICAL_BITS) + offset) for each in removals)

    async def _offer(self, changes: Iterable[Change]) -> None:
        adds = self._diverged_at == SEPARATELY_FOUNDED
        for batch, size in batches(changes):
            by_primary: dict[str, list[Change]] = {}
            for change in batch:
                by_primary.setdefault(self._ownership.holders(change.key).primary, []).append(change)
            for primary, offers in by_primary.items():
                if primary and primary != self._node_id:
                    timeout_ms = timeout_for_size_ms(TIMEOUT_MS, size)
                    await self._transport.offer(primary, offers, adds=adds, timeout_ms=timeout_ms)
                elif not primary and not self._ownership.configuration.is_whole:
                    raise PeerUnreachable(offers[0].key, "has no primary yet", maybe_executed=False)

    def apply(self, offers: Sequence[Change], *, adds: bool) -> list[Change]:
        """Applies the offers that are more recent than this primary's entries; returns the changes to commit.

        A missing entry may have had a later write, so it stays missing unless it is journaled, or the offers
        come from a separately founded cluster (`adds`). Such a cluster began its keys anew, so it replaces no
        durable entry; only files from before this cluster was founded do.

        Raises NotReady unless this node is the primary.
        """
        if not self._ownership.may_serve([offer.key for offer in offers]):
            raise NotReady("this node is not the primary of these keys")
        shard, changes, discarded = self._shard, [], []
        for offer in offers:
            key, theirs, ours = offer.key, offer.entry, shard.state_of(offer.key).entry
            guarantee = shard.namespaces.of(key).guarantee
            if theirs is None or guarantee is Guarantee.STRICT:
                continue
            # Either side may have loaded from a lagging origin, unaware of the other's settle window.
            lag_ms = 0 if adds else shard.namespaces.of(key).settle_ms
            is_fork = guarantee is Guarantee.VOLATILE and not adds
            survivor: Entry | None = None if lag_ms else theirs
            if ours is not None:
                if not lag_ms:
                    survivor = self._survivor(ours, theirs) if is_fork else max(ours, theirs, key=_valid_at)
                if ours.version == theirs.version or survivor is ours:
                    continue
            is_durable = guarantee is Guarantee.DURABLE
            if adds:
                founded = self._ownership.configuration.volatile.forks[0]
                if is_durable and ours is not None and offer.version > founded:
                    discarded.append(key)
                    continue
                may_create = shard.version(key) < offer.version
            else:
                may_create = is_durable and not shard.tombstones.may_be_deleted_since(key, _valid_at(theirs))
            if ours is None and not may_create:
                shard.block_restore(key)
                if shard.leases.is_held(key):  # Its holder may have read the origin before that write.
                    shard.leases.settle(key, shard.next_version())
                changes.append(shard.state_of(key))  # A replica may have an entry that was evicted here.
                continue
            now, written = self._clock.now_ms(), theirs.origin or offer.version
            if guarantee is Guarantee.VOLATILE:  # The other side's clock may be ahead of this side's fences.
                written = min(written, (self._clock.wall_ms() - now + _valid_at(theirs)) << LOGICAL_BITS)
            fenced = shard.fences.above(key, theirs.tags)
            if is_fork and ours is not None and theirs.origin != ours.version:
                fenced = max(fenced, shard.fences.forgotten_for(key, theirs.tags))
            is_deleted = survivor is None or theirs.absent or fenced >= written
            theirs.version = version = shard.next_version()
            # Each of the other side's holders offers the entry. The origin shows that it has been taken.
            theirs.origin = offer.version if is_fork and offer.version < version else 0
            try:
                stored = None if is_deleted else shard.put(key, version, pack(theirs))
            except ResourceExhausted:
                stored = None
            if stored is None:
                shard.remove(key, version)
            shard.completions.lose(key, version, now)
            changes.append(Change(key, version, stored, completions=shard.completions.unchanged(key, now)))
        if discarded:
            _log.warning(
                "discarding %d writes of a separately founded cluster, because this one has journaled "
                "entries for their keys, such as %s",
                len(discarded),
                ", ".join(map(format_key, discarded[:10])),
            )
        return changes

    def _survivor(self, ours: Entry, theirs: Entry) -> Entry | None:
        """Returns the entry that cannot hold anything that the other one has replaced, if there is one."""
        if ours.origin == theirs.version:
            return ours
        if theirs.origin == ours.version:
            return theirs
        is_known = self._shard.origins.is_known(ours)
        if is_known and (ours.origin or ours.version) >= self._ownership.first_version:
            return ours  # It was begun after the partition had healed.
        if _valid_at(theirs) > _valid_at(ours):
            return None if theirs.origin else theirs
        return ours if is_known and not ours.origin else None


def _valid_at(entry: Entry) -> int:
    """Returns when the entry was written or, if it was loaded, when the load began."""
    return entry.created - (0 if entry.collection else entry.load_ms)


def _deletion(removal: Change, time: int) -> Change:
    return Change.of(removal.key, Entry(b"", removal.version, time, absent=True))
