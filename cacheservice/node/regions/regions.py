"""Wires the parts of replication between regions together, and handles their requests."""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from typing import Any, assert_never

from cacheservice.errors import InvalidArgument, NotReady
from cacheservice.key_filters import tenant_in
from cacheservice.node.changes import Change
from cacheservice.node.cluster.configuration import FINAL, Configuration
from cacheservice.node.cluster.peers import RequestBudget
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.node import Node
from cacheservice.node.observer import ClusterObserver
from cacheservice.node.outbox_records import GAP, TAG, WARMING, OutboxRecord
from cacheservice.node.regions.arrival import Arrival, removal
from cacheservice.node.regions.authority import Authority
from cacheservice.node.regions.calls import Link, Members
from cacheservice.node.regions.comparison import Comparison, differs
from cacheservice.node.regions.invalidations import RegionInvalidations
from cacheservice.node.regions.messages import (
    BATCH_RECORDS,
    TIMEOUT_MS,
    Action,
    MemberTransport,
    PeerStatus,
    RegionsConfig,
    RegionTransport,
    Request,
    Response,
)
from cacheservice.node.regions.modes import modes_in
from cacheservice.node.regions.older_regions import OlderRegions
from cacheservice.node.regions.outbox.outbox import PENDING, UNNEEDED, Outbox, Peer
from cacheservice.node.regions.outbox.recorder import Recorder
from cacheservice.node.regions.outbox_replication import OutboxReplication
from cacheservice.node.regions.sender import Sender
from cacheservice.node.regions.warming import Warming
from cacheservice.node.tasks import resolve
from cacheservice.node.tombstones.tombstones import InvalidationResult, RangeKind, RangeTombstone

_log = logging.getLogger(__name__)

INVALIDATIONS_PER_BATCH = 32
UNSENT_MS = 1_000
MAX_PATH = 7
MAX_UNLISTED = 8
"""Number of regions that records may name although they are no peers, as after the removal of one."""


class Regions(ClusterObserver):
    """One node's part in the replication between regions. `run` must run in the background all the time."""

    def __init__(
        self, config: RegionsConfig, node: Node, transport: MemberTransport, region_transport: RegionTransport
    ) -> None:
        """Becomes the observer of the node, which must not be running yet."""
        shard, clock, scheduler, ownership = node.shard, node.clock, node.scheduler, node.ownership
        agreement, primary, invalidations = node.agreement, node.primary, node.invalidations
        self._shard = shard
        self._namespaces = namespaces = node.namespaces
        self._clock = clock
        self._ownership = ownership
        self._agreement = agreement
        self._primary = primary
        self._missed = node.replicator.missed
        self._given_up = node.replicator.given_up
        self._authority = Authority(clock)
        self._has_joined = False
        self._unlisted: set[str] = set()
        self._unsent_to: frozenset[str] = frozenset()
        self._paused_at = clock.now_ms()
        self._was_empty = False
        self.outbox = outbox = Outbox(config, clock)
        self._members = members = Members(node.node_id, ownership, transport, self.handle_member)
        links = {peer.name: Link(peer, region_transport, clock) for peer in outbox.peers}
        self._older_nodes = invalidations.older
        self._older_regions = OlderRegions(outbox.region, links.values(), clock)
        self.outbox_replication = OutboxReplication(
            shard,
            namespaces,
            scheduler,
            clock,
            outbox,
            members,
            primary,
            config.backup_bytes,
            lambda: node.reconciliation.is_pending,
            agreement.reconsider,
        )
        node.observe(Recorder(shard, namespaces, clock, outbox, self.outbox_replication.backups), self)
        self._comparison = Comparison(
            shard, namespaces, scheduler, clock, outbox, members, links, invalidations, self._authority
        )
        self._warming = warming = Warming(
            shard, namespaces, scheduler, clock, outbox, members, links, config.warm_bytes_per_second
        )
        self._invalidations = RegionInvalidations(
            namespaces,
            node.random,
            shard.next_version,
            clock,
            outbox,
            members,
            node.peers,
            agreement,
            invalidations,
            warming.begin,
        )
        self._senders = [
            Sender(
                shard,
                clock,
                outbox,
                self._authority,
                link,
                queue,
                max_records,
                may_send,
                ownership.is_cluster_stopping,
                warming.begin,
            )
            for link in links.values()
            for queue, max_records, may_send in (
                (link.peer.keys, BATCH_RECORDS, ownership.is_serving),
                (link.peer.others, INVALIDATIONS_PER_BATCH, lambda: members.is_leader),
            )
        ]

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.outbox_replication.run())
            tasks.create_task(self._comparison.run())
            tasks.create_task(self._warming.run())
            for sender in self._senders:
                tasks.create_task(sender.run())

    def term_began(
        self, before: Configuration, *, has_served: bool, repeated: Sequence[RangeTombstone]
    ) -> None:
        current = self._ownership.configuration
        self._authority.term_began(before, current)
        is_first = self._ownership.joined > 0 and not self._has_joined
        self._has_joined |= is_first
        # Others become holders by a handoff or a restore. The founding term may never have been committed.
        is_holder = current.volatile.is_present(self._members.node_id, current.records)
        is_founder = is_first and is_holder and not (has_served or current.lost_in)
        has_disk = has_served or (self._agreement.recovered.restored > 0 and not is_founder)
        is_lost = self._handle_lost_records(before, is_restored=is_first and has_disk and not self._was_empty)
        self.outbox_replication.term_began(before)
        self._invalidations.repeat(repeated)
        if is_founder or is_lost:
            for peer in self.outbox.peers:
                self._warming.begin(peer.name)

    def _handle_lost_records(self, before: Configuration, *, is_restored: bool) -> bool:
        """Returns whether unsent records may have been lost with their nodes, and reports such a loss.

        `is_restored` says that this node has just restarted, and may have had records when it stopped.
        """
        current = self._ownership.configuration
        is_new_handoff = self._ownership.joined > 0 and (is_restored or current.handoff != before.handoff)
        if not (is_new_handoff and self.outbox_replication.has_lost_holders(is_restored=is_restored)):
            return False
        # Records are known to be lost only if a link was behind. Mere doubt must not empty the other regions.
        has_stopped = is_restored and self._agreement.recovered.restored == FINAL
        if behind := [peer for peer in self.outbox.peers if has_stopped or peer.name in current.unsent_to]:
            self.outbox.lose(behind)
        elif not before.is_moving:
            _log.warning("other regions may lack the changes that the lost nodes made in their last second")
        return True

    def invalidate(
        self,
        kind: RangeKind,
        patterns: list[str],
        timeout_ms: int,
        over_ms: int,
        invalidate_here: Callable[[RangeKind, list[str], int, int], Coroutine[Any, Any, InvalidationResult]],
    ) -> Coroutine[Any, Any, InvalidationResult]:
        """Executes an invalidation, and queues it for other regions unless it covers only local keys."""
        prefixes = patterns if kind is RangeKind.PREFIX else [""]
        if any(modes_in(self._namespaces, prefix) for prefix in prefixes):
            return self._invalidate_everywhere(kind, patterns, self._clock.now_ms() + timeout_ms, over_ms)
        return invalidate_here(kind, patterns, timeout_ms, over_ms)

    async def _invalidate_everywhere(
        self, kind: RangeKind, patterns: list[str], deadline: int, over_ms: int
    ) -> InvalidationResult:
        if any(map(tenant_in, patterns)):
            await self._older_regions.refresh((deadline - self._clock.now_ms()) // 4)
        return await self._invalidations.invalidate(kind, patterns, deadline, over_ms)

    def older_destinations(self) -> list[str]:
        return [f"region {name}" for name in sorted(self._older_regions.names)]

    @property
    def has_backlog(self) -> bool:
        return self.outbox_replication.has_backlog

    @property
    def is_empty(self) -> bool:
        """Whether this node knows that it holds no change that another region lacks, even as a replica."""
        has_records = self.outbox_replication.backups.size or any(each.records for each in self.status())
        return (self._has_joined or self._was_empty) and not (has_records or self.has_backlog)

    def restarted(self, *, was_empty: bool) -> None:
        self._was_empty = was_empty

    def unsent_to(self) -> frozenset[str]:
        """Returns the regions that have lacked a change of this node for UNSENT_MS.

        Time without a quorum does not count: no node sends then, however well the links work.
        """
        now, ownership = self._clock.now_ms(), self._ownership
        if not ownership.has_read_lease():
            self._paused_at = now
        behind = {peer.name for peer in self.outbox.peers if self._status_of(peer).lag_ms >= UNSENT_MS}
        self._unsent_to = frozenset(
            behind if now - self._paused_at >= UNSENT_MS else behind & self._unsent_to
        )
        return self._unsent_to

    def status(self) -> list[PeerStatus]:
        return list(map(self._status_of, self.outbox.peers))

    async def handle(self, request: Request, timeout_ms: int) -> Response:
        """Executes a request of another region. Raises InvalidArgument or Unavailable."""
        peer, timeout_ms = self._peer(request.region), min(timeout_ms, TIMEOUT_MS)
        is_for_all = self._check(request)
        give_up_at = self._clock.now_ms() + timeout_ms // 10
        while not self._ownership.is_serving():
            if (left_ms := give_up_at - self._clock.now_ms()) <= 0:
                raise self._ownership.not_serving()
            await self._agreement.changed(left_ms)
        try:
            if request.action is Action.PULL:
                return await self._warming.serve(request)
            if is_for_all:
                response = Response(await self._invalidations.apply(request.records, timeout_ms))
            else:
                response = await self._members.route(request, timeout_ms // 2)
        except PeerUnreachable as failure:
            raise NotReady(str(failure)) from None
        if request.action is Action.DELIVER:
            await self._authority.outwait_deposed()
            peer.status.received += len(request.records) - len(response.refused)
        return replace(response, indexes_tenants=not self._older_nodes.members())

    async def handle_member(self, sender: str, request: Request, term: int, timeout_ms: int) -> Response:
        """Executes a request of a node of this cluster. Raises NotReady in any other term."""
        # A trim stores nothing, so a stopping cluster accepts it. That spares it a gap at its next start.
        if request.action is not Action.TRIM or term != self._ownership.term:
            self._agreement.admit(sender, term)
        records = request.records
        match request.action:
            case Action.PULL:
                if self._ownership.configuration.may_be_split:
                    raise NotReady("the cluster may be split by a partition")
                return await self._warming.page(request.cursor)
            case Action.HOLD:
                return Response(
                    [
                        position
                        for position, record in enumerate(records)
                        if not self._hold(record, request.hold_ms)
                    ]
                )
            case Action.SHARE:
                self.outbox_replication.accept(records)
                for record in records:
                    if record.kind == GAP:
                        self._comparison.end(record)
            case Action.TRIM:
                self.outbox_replication.backups.trim(sender, dict(request.acked_below))
            case Action.DELIVER | Action.COMPARE | Action.FILL:
                refused = await self._execute_as_primary(request, timeout_ms)
                return Response(refused, {self._agreement.process: self._clock.now_ms()})
            case _:
                assert_never(request.action)
        return Response()

    def _peer(self, region: str) -> Peer:
        if region not in self.outbox.by_name:
            raise InvalidArgument.of("region", f"one of {', '.join(self.outbox.by_name)}", region)
        return self.outbox.by_name[region]

    def _check(self, request: Request) -> bool:
        """Rejects what no region sends. Returns whether the records concern all nodes."""
        if request.action > Action.PULL:
            raise InvalidArgument.of("action", "DELIVER, COMPARE or PULL", request.action.name)
        kinds = {record.kind for record in request.records}
        is_for_all = max(kinds, default=0) >= TAG
        if is_for_all and (min(kinds) < TAG or WARMING in kinds or request.action is not Action.DELIVER):
            raise InvalidArgument.of("records", "all of keys, or all invalidations and gaps", "others")
        named = {record.name for record in request.records if record.kind == GAP} if is_for_all else set()
        for path in {record.path for record in request.records}:
            if len(path) > MAX_PATH:
                raise InvalidArgument.of("records.path", f"at most {MAX_PATH} regions", str(len(path)))
            if path[-1] != request.region or self.outbox.region in path:
                bound = f"a path that ends at {request.region} and avoids {self.outbox.region}"
                raise InvalidArgument.of("records.path", bound, ", ".join(path))
            named.update(path)
        self._admit_regions(named)
        return is_for_all

    def _admit_regions(self, named: set[str]) -> None:
        """Limits the names of unlisted regions, because each takes memory that no other limit covers."""
        unlisted = self._unlisted | named.difference(self.outbox.by_name, self.outbox.here)
        if len(unlisted) > MAX_UNLISTED:
            bound = f"of at most {MAX_UNLISTED} regions that the setting regions does not list"
            raise InvalidArgument.of("records", bound, str(len(unlisted)))
        self._unlisted = unlisted

    def _hold(self, record: OutboxRecord, hold_ms: int) -> bool:
        """Executes a HOLD record. Returns False for a gap that this node has not repaired yet."""
        if record.kind >= GAP:
            self._missed.record_gap()  # An absent node's entries would escape the comparison.
            self._given_up.discard()
            return self._comparison.request(record)
        self.outbox.hold(record, self._clock.now_ms() + hold_ms)
        return True

    async def _execute_as_primary(self, request: Request, timeout_ms: int) -> list[int]:
        """Applies or compares the records of this node's keys. Returns the positions of refused ones."""
        shard, records, now = self._shard, request.records, self._clock.now_ms()
        if not self._ownership.may_serve([record.name for record in records]):
            raise NotReady("this node is not the primary of these keys")
        if request.action is Action.COMPARE:
            return [
                position
                for position, record in enumerate(records)
                if differs(shard, self._namespaces, record.name, request.fingerprints[record.name], now)
            ]
        if (refusal := self._ownership.refusal()) is not None:
            raise refusal
        if request.region == self.outbox.region:  # The removals of a comparison, which do not travel.
            return await self._commit(
                [removal(shard, record.name, now) for record in records], now + timeout_ms
            )
        read_at = request.clocks.get(self._agreement.process, UNNEEDED)
        is_suspect = any(request.region not in path for path in self._comparison.paths())
        peer, current = self._peer(request.region), self._ownership.configuration
        arrival = Arrival(
            shard, self._namespaces, self.outbox, peer, read_at, now, is_suspect, current.listed_since
        )
        arrival.apply(records, request.entries, request.action is Action.FILL)
        if request.action is Action.DELIVER and current.may_be_split:
            for change in arrival.changes:
                change.mark_replacing()
        failed = await self._commit(arrival.changes, now + timeout_ms)
        return arrival.refused + [arrival.positions[each] for each in failed]

    async def _commit(self, changes: Sequence[Change], deadline: int) -> list[int]:
        """Commits the changes, and returns the positions of those that must not be acknowledged."""
        if not changes:
            return []
        acks = await resolve(self._primary.commit(RequestBudget(self._clock, deadline, 0), changes))
        return [position for position, ack in enumerate(acks) if not isinstance(ack, int)]

    def _status_of(self, peer: Peer) -> PeerStatus:
        now, warming = self._clock.now_ms(), self._warming.pending(peer.name)
        return replace(
            peer.status,
            records=len(peer.pending) - (warming is not None),
            queued_bytes=peer.size - (warming.size if warming else 0),
            lag_ms=now - next((since for slot, since in peer.pending.items() if slot is not warming), now),
            has_gap=self.outbox.compared_at(peer) == PENDING,
            is_comparing=any(path[0] == peer.name for path in self._comparison.paths()),
            is_warming=warming is not None,
        )


def regions_of(node: Node) -> Regions | None:
    """Returns None if the node's settings list no other regions."""
    return node.observer if isinstance(node.observer, Regions) else None


async def handle_member(node: Node, sender: str, request: Request, term: int, timeout_ms: int) -> Response:
    """Executes another member's request; see `Regions.handle_member`.

    A node without regions ignores the others' bookkeeping, so that a rolling restart can turn them on.
    """
    if (regions := regions_of(node)) is not None:
        return await regions.handle_member(sender, request, term, timeout_ms)
    if request.action < Action.HOLD:
        raise NotReady(f"{node.node_id} has no regions in its settings")
    return Response()
