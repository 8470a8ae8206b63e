"""Invalidates entries by tag or prefix on all nodes, even while entries move between them.

An invalidation becomes a range tombstone: a version above every write acknowledged before. Each node records
it, hides its matching entries up to that version, and rejects older ones that were still in flight.
See sender.py and catch_up.py for how it reaches them, and sweeper.py for how they free the memory.

The exceptions:

- Excluded nodes that may be all owners of a key could still write it, so the coordinator waits for LAPSE_MS,
  unless they have stopped or know of their exclusion. Nodes on several machines that are cut off together may
  renew each other's read leases for longer, until a heartbeat to another machine fails.
- It fails while journaled or strict keys that it may cover are unavailable, or default keys in a minority, or
  if two members' clocks differ by more than ten years.
- A node that is still reading its files logs range tombstones afterwards, so its confirmation does not count.
- A node whose journal has failed still removes the entries from memory. The invalidation fails only if that
  disk may have covered entries, and the node is not excluded. For a prefix, the namespaces decide. For a tag,
  its part before the first colon does: `product:7` needs no disk if journaled entries only have `user:1`.

A node that fails during an invalidation may be the only one that has its range tombstone. This is the atomic
commit problem (Skeen, 1981), and solving it on the nodes would cost every invalidation a disk write on every
node. So clients repeat it. The repeat has the higher version, and leaves the first nothing to remove.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Coroutine, Hashable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import groupby
from math import inf
from typing import Any

from cacheservice.clock import Clock
from cacheservice.errors import (
    APPLIED,
    INVALIDATION_KEY,
    REFUSED,
    CacheServiceError,
    DeadlineExceeded,
    NoOwnerReachable,
    NotOnDisk,
    NotReady,
    ResourceExhausted,
    format_key,
)
from cacheservice.key_filters import has_filter, parse, prefix_of, tenant_in
from cacheservice.node.agreement.agreement import Agreement
from cacheservice.node.cluster.configuration import Configuration, Flush
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.peers import Peers
from cacheservice.node.cluster.timeouts import HEARTBEAT_MS, READ_LEASE_MS
from cacheservice.node.cluster.transport import BroadcastHeader, PeerUnreachable, Transport
from cacheservice.node.deferred import Deferred
from cacheservice.node.invalidation.batcher import BatchResult, Invalidation, InvalidationBatcher
from cacheservice.node.invalidation.catch_up import CatchUp, hold_all_copies
from cacheservice.node.invalidation.emptying import Emptying, emptying
from cacheservice.node.invalidation.flusher import Flusher
from cacheservice.node.invalidation.older_nodes import OlderNodes
from cacheservice.node.invalidation.sender import Broadcast, RangeTombstoneSender, Span
from cacheservice.node.invalidation.sweeper import Sweeper
from cacheservice.node.invalidation.sweeps import Sweeps
from cacheservice.node.namespaces import Guarantee
from cacheservice.node.observer import ClusterObserver, RecallBarrier
from cacheservice.node.rebalancing.pending_hints import PendingHints
from cacheservice.node.shard.shard import Shard
from cacheservice.node.shard.stats.traffic import CALLER
from cacheservice.node.tombstones.stored_form import has_short_form
from cacheservice.node.tombstones.tombstones import (
    FLUSHED_KINDS,
    OPT_IN_KINDS,
    RANGE_TOMBSTONE_MS,
    Applied,
    InvalidationResult,
    RangeKind,
    RangeTombstone,
    covered_policies,
    plain_kind,
)
from cacheservice.node.tombstones.unswept import Sweep
from cacheservice.store.prefixes import Prefixes
from cacheservice.util.scheduler import Scheduler

MAX_COORDINATED = 2_000
"""A node begins no invalidation for an account while it coordinates this many of its tags and prefixes."""
MAX_FILTERS = 256
"""Limits the different filters of one prefix among the range tombstones. A write is checked against each."""
MAX_SYNC_MS = 10_000
"""Limits the wait for the disk after a peer has sent range tombstones. Normally, it times out first."""
SWEEP_WAIT_DIVISOR = 4
"""A node waits for its sweeps for this part of a request's timeout, which is half of the caller's time."""
SWEEPS_PER_STEP = 32
LAPSE_MS = READ_LEASE_MS + HEARTBEAT_MS
"""Time after their exclusion for which nodes may serve. They confirm each other until a heartbeat fails."""
_DURABLE_KINDS = {RangeKind.TAG: RangeKind.DURABLE_TAG, RangeKind.PREFIX: RangeKind.DURABLE_PREFIX}


@dataclass(frozen=True, slots=True)
class _Announcement:
    """Range tombstones that the nodes expect; see source_versions.py. Times are by `Clock.now_ms`."""

    tombstones: list[RangeTombstone]
    processes: dict[str, int]
    """The `MemberRecord.process` of each node that was asked."""
    unreachable: list[str]
    open_until: int
    """The announcement expires on no node before this time."""
    closed_at: int
    """It has expired on all nodes at this time. A failure must not be reported earlier."""


class _Admission:
    """Lets the invalidations of one account begin, first come first served, up to MAX_COORDINATED."""

    def __init__(self) -> None:
        self._patterns = 0
        self._turn = asyncio.Lock()
        self._finished = asyncio.Event()

    async def enter(self, patterns: int, timeout_ms: int) -> None:
        try:
            async with asyncio.timeout(timeout_ms / 1_000), self._turn:
                while self._patterns >= MAX_COORDINATED:
                    self._finished.clear()
                    await self._finished.wait()
        except TimeoutError:
            raise NotReady("not invalidated: too many other invalidations are in progress") from None
        self._patterns += patterns

    def leave(self, patterns: int) -> None:
        self._patterns -= patterns
        self._finished.set()


@contextmanager
def before_any_effect(*, is_first: bool = True) -> Iterator[None]:
    """Marks errors as REFUSED if `is_first`: nothing was invalidated, so clients need not repeat the call."""
    try:
        yield
    except CacheServiceError as error:
        if is_first:
            error.metadata[INVALIDATION_KEY] = REFUSED
        raise


class Invalidations:
    """Handles invalidations that clients request from this node, and those that other nodes send."""

    def __init__(
        self,
        node_id: str,
        shard: Shard,
        scheduler: Scheduler,
        sweeps: Sweeps,
        transport: Transport,
        peers: Peers,
        clock: Clock,
        ownership: Ownership,
        agreement: Agreement,
        hints: PendingHints,
        forward_timeout_ms: int,
    ) -> None:
        self.older = OlderNodes(shard, peers, ownership)
        self.sender = RangeTombstoneSender(
            shard.range_tombstones,
            clock,
            transport,
            peers,
            ownership,
            agreement,
            self.older,
            hints.record_gap,
        )
        self.catch_up = CatchUp(
            node_id,
            shard,
            shard.namespaces,
            scheduler,
            sweeps,
            transport,
            ownership,
            agreement,
            self.sender,
            self.older,
            hints,
            self._apply_missed,
        )
        self._sweeper = Sweeper(shard, shard.budgets, sweeps, ownership.is_primary)
        self.flusher = Flusher(
            shard,
            shard.namespaces,
            shard.budgets,
            scheduler,
            clock,
            ownership,
            agreement,
            self._sweeper.begin,
        )
        self.observer = ClusterObserver()
        self.barrier = RecallBarrier()
        self._forward_timeout_ms = forward_timeout_ms
        self._ownership = ownership
        self._agreement = agreement
        self._clock = clock
        self._dead_since: dict[str, int] = {}
        self._node_id = node_id
        self._shard = shard
        self._scheduler = scheduler
        self._sweeps = sweeps
        self._transport = transport
        self._peers = peers
        self._unawaited_sync: asyncio.Future[str] | None = None
        self._admissions: defaultdict[str, _Admission] = defaultdict(_Admission)
        self._batcher = InvalidationBatcher(self._invalidate_batch, clock)

    def record(self, tombstone: RangeTombstone) -> None:
        """Records a range tombstone that was made or restored here, so that the other nodes get it, too."""
        after = self._shard.range_tombstones.added
        self._shard.add_range_tombstone(tombstone)
        self.sender.relay(Span(after, self._shard.range_tombstones.added))
        if not self._shard.disk.is_open:
            self.catch_up.restored(tombstone)

    def open_disk(self) -> None:
        """Logs the range tombstones that have arrived since the start. Call it once the logs are attached."""
        self._unawaited_sync = self._shard.disk.open()

    def term_began(self, before: Configuration, *, is_unbroken: bool) -> None:
        current = self._ownership.configuration
        self._shard.source_versions.term_began(
            current.first_version,
            is_split=self._may_have_other_side(),
            has_new_member=not before.keeps_members_of(current),
        )
        self.catch_up.term_began(before, is_unbroken=is_unbroken)
        self.sender.term_began(before, is_unbroken=is_unbroken)
        self.flusher.term_began()

    def _may_have_other_side(self) -> bool:
        """Whether other nodes may be serving separately. A majority assumes that of any node it has lost."""
        current = self._ownership.configuration
        return current.may_be_split or not current.is_whole or bool(self.recently_dead())

    def repeat(self, since: int) -> list[RangeTombstone]:
        """Repeats the invalidations from version `since` on, after this node's side has lost a partition.

        The winning side's versions may be higher, whichever write came first. Returns the repetitions.
        The configuration repeats gradual flushes.
        """
        repeated = [
            RangeTombstone(tombstone.kind, tombstone.pattern, self._ownership.first_version)
            for tombstone in self._shard.range_tombstones
            if tombstone.version >= since
            and self._covered(tombstone) == {Guarantee.VOLATILE}
            and tombstone.kind not in FLUSHED_KINDS.values()
        ]
        for tombstone in repeated:
            self.record(tombstone)
            self._sweeper.begin([tombstone])
        return repeated

    def invalidate(
        self, kind: RangeKind, patterns: str | Sequence[str], timeout_ms: int, over_ms: int = 0
    ) -> Coroutine[Any, Any, InvalidationResult]:
        """Removes the entries with any of the tags or prefixes from all nodes.

        A concurrent write may survive, unless it derives from a removed entry.
        Like a write, it needs all members: raises Unavailable unless each has responded, or was excluded,
        within `timeout_ms`. Several patterns take as many calls between nodes as one.
        Raises NotOnDisk if the entries are removed, but a failing disk may still have journaled ones.

        With `over_ms`, volatile entries go by a gradual flush, which has only begun when this returns. They
        are not counted. Raises ResourceExhausted if there are too many such flushes.
        """
        self._ownership.has_clients = True
        patterns = [patterns] if isinstance(patterns, str) else list(patterns)
        if kind is RangeKind.PREFIX:
            with before_any_effect():
                for pattern in filter(has_filter, patterns):
                    if not tenant_in(pattern):
                        self._check_filter(pattern)
        return self.observer.invalidate(kind, patterns, timeout_ms, over_ms, self.invalidate_here)

    def emptying(self, *, only_database_0: bool = False) -> Emptying:
        """Returns what to `invalidate` in order to empty the cache. Raises FailedPrecondition."""
        namespaces = self._shard.namespaces
        reported = set(self._agreement.reports.retention_digests.values())
        differ = bool(reported - {namespaces.retention_digest()})
        with before_any_effect():
            return emptying(namespaces, only_database_0=only_database_0, settings_differ=differ)

    def _check_filter(self, pattern: str) -> None:
        """Raises unless the filter is valid, and has room."""
        parse(pattern)
        if self._shard.range_tombstones.filtered.count_others(pattern) >= MAX_FILTERS:
            bound = f"at most {MAX_FILTERS} different filters in {RANGE_TOMBSTONE_MS // 60_000} minutes"
            raise ResourceExhausted(
                f"not invalidated: {format_key(prefix_of(pattern))} may have {bound}",
                field="prefix",
                bound=bound,
            )

    def invalidate_here(
        self, kind: RangeKind, patterns: list[str], timeout_ms: int, over_ms: int = 0
    ) -> Coroutine[Any, Any, InvalidationResult]:
        """Like `invalidate`, but the observer does not learn of it."""
        asked = Invalidation(kind, patterns, timeout_ms, self._clock.now_ms() + timeout_ms)
        return self._flush(asked, over_ms) if over_ms else self._invalidate(asked)

    async def _flush(self, asked: Invalidation, over_ms: int) -> InvalidationResult:
        """Removes the entries that are not volatile at once, and begins a gradual flush of the others.

        In this order, clients that repeat a failed call do not fill the configuration with flushes.
        """
        kind, patterns = asked.kind, asked.patterns
        gradual = [RangeTombstone(FLUSHED_KINDS[kind], pattern, 0) for pattern in dict.fromkeys(patterns)]
        with before_any_effect():
            self._require_available(gradual)
        result, durable = InvalidationResult(0, tuple(self.recently_dead())), _DURABLE_KINDS.get(kind)
        has_durable = any(self._covered(RangeTombstone(durable, each, 0)) for each in patterns if durable)
        if durable and has_durable:
            result = await self._invalidate(asked._replace(kind=durable))
        request = self._shard.random.randrange(1, 1 << 62)
        flushes = [
            Flush(kind, each.pattern, over_ms, 0, 0, request, self._account_for(kind, each.pattern))
            for each in filter(self._covered, gradual)
        ]
        try:
            if flushes:
                await self.flusher.begin(flushes, asked.give_up_at)
        except CacheServiceError as error:  # No client needs to hold back its writes for volatile keys.
            error.metadata[INVALIDATION_KEY] = APPLIED if has_durable else REFUSED
            raise
        return result

    def _account_for(self, kind: RangeKind, pattern: str) -> str:
        """Returns the account for a gradual flush. An observer does not tell who has asked for one."""
        is_local = kind is plain_kind(kind)
        return self._shard.account() if is_local else self._shard.budgets.accounts.of(pattern)

    async def _invalidate(self, asked: Invalidation) -> InvalidationResult:
        admission = self._admissions[self._shard.account()]
        with before_any_effect():
            self._sweeper.check_room(is_from_peer=False)
            await admission.enter(len(asked.patterns), asked.timeout_ms // 2)
        try:
            return await self._batcher.invalidate(asked, self._batch_group(asked.kind, asked.patterns))
        finally:
            admission.leave(len(asked.patterns))

    def _batch_group(self, kind: RangeKind, patterns: list[str]) -> Hashable:
        """Returns a value that is equal for the invalidations that may share a batch."""
        alone, namespace = object(), ""
        if all(map(tenant_in, patterns)):
            namespace = ":"  # No namespace has this name.
        elif plain_kind(kind) is RangeKind.PREFIX:
            # Another namespace may be unavailable, or be in a larger partition of the store.
            namespace, colon, _ = Prefixes(map(prefix_of, patterns)).common.partition(":")
            if not colon:
                return alone
        # The other callers of a batch would have to wait for a long sweep.
        return (kind, CALLER.get(), namespace) if self._sweeps.covers_few(kind, patterns) else alone

    async def _invalidate_batch(self, batch: Invalidation, next_may_begin: asyncio.Event) -> BatchResult:
        try:
            return await self._coordinate(batch, next_may_begin)
        except NoOwnerReachable as error:
            # A tag may cover any key. Those that are still served must not stay stale for the others' sake.
            is_refused = batch.kind is RangeKind.TAG and error.metadata.get(INVALIDATION_KEY) == REFUSED
            if is_refused and self._covered(RangeTombstone(RangeKind.VOLATILE_TAG, "", 0)):
                with suppress(CacheServiceError):
                    await self._coordinate(batch._replace(kind=RangeKind.VOLATILE_TAG), next_may_begin)
            raise

    async def _coordinate(self, batch: Invalidation, next_may_begin: asyncio.Event) -> BatchResult:
        deadline, give_up_at = batch.deadline, batch.give_up_at
        removed, is_first = Counter[str](), True
        announced = [RangeTombstone(batch.kind, pattern, 0) for pattern in batch.patterns]
        while self._clock.now_ms() < give_up_at:
            with before_any_effect(is_first=is_first):
                # Otherwise retries would fill the nodes with announcements.
                await self._until_possible(announced, give_up_at)
                announcement = await self._announce(announced, deadline, give_up_at)
                if announcement is None:
                    continue
                await self._until_possible(announced, give_up_at)
            if plain_kind(batch.kind) is RangeKind.TAG:
                next_may_begin.set()
            if announcement.closed_at <= deadline and self._clock.now_ms() < announcement.open_until:
                result, is_complete = await self._execute(announcement, deadline, give_up_at)
                removed, is_first = removed + result.removed, False
                if is_complete:
                    return BatchResult(removed, result.unreachable)
            else:
                await asyncio.sleep(0.001)  # With a millisecond left, no announcement is long enough.
        with before_any_effect(is_first=is_first):
            if self._clock.now_ms() >= deadline:
                raise DeadlineExceeded("the deadline passed before the invalidation was complete")
            raise NotReady("not all nodes confirmed the invalidation in time")

    async def _announce(
        self, announced: list[RangeTombstone], deadline: int, give_up_at: int
    ) -> _Announcement | None:
        """Announces the range tombstones to all nodes, and chooses their version. Removes nothing.

        Returns None if a node has missed the announcement, but responds again.
        """
        closed_at = began = self._clock.now_ms()
        timeout_ms = min(self._forward_timeout_ms, max(1, (deadline - began) // 3))
        # An announcement must expire before the caller gives up, however long it takes to arrive.
        open_ms = min(RANGE_TOMBSTONE_MS, max(0, deadline - began - timeout_ms))
        unreachable: dict[str, bool] = {}  # True if the node was silent. One that refused would do so again.

        async def ask(node_id: str, above: int, within_ms: int, tombstones: list[RangeTombstone]) -> int:
            nonlocal closed_at
            try:
                version = await self._transport.next_version(
                    node_id,
                    above=above,
                    within_ms=within_ms,
                    range_tombstones=tombstones,
                    timeout_ms=timeout_ms,
                )
            except PeerUnreachable as failure:
                # This round gets a third of the caller's time, and other requests half. It counts as they
                # would, so that a hanging node is excluded within one attempt of a client.
                self._peers.failed(failure, timeout_ms * 3 // 2)
                unreachable[node_id] = failure.maybe_executed
                return 0
            closed_at = max(closed_at, self._clock.now_ms() + within_ms)
            return version

        async def highest_version(above: int, within_ms: int, tombstones: list[RangeTombstone]) -> int | None:
            asked = [node_id for node_id in self.sender.processes() if node_id not in unreachable]
            versions = await asyncio.gather(*(ask(each, above, within_ms, tombstones) for each in asked))
            while responsive := await self._until_excluded(list(unreachable), give_up_at):
                if any(unreachable[each] for each in responsive):
                    return None
            return self.next_version(max(versions, default=0), 0, [])

        processes = self.sender.processes()
        if self._ownership.is_serving():
            silent = self._peers.unreachable.keys() - self._ownership.configuration.members
            unreachable |= dict.fromkeys(sorted(silent & processes.keys()), True)
        self.next_version(0, open_ms, announced)
        version = await highest_version(0, open_ms, announced)
        # All clocks must pass the version first, or a range tombstone that is late would remove later writes.
        if version is None or await highest_version(version, 0, []) is None:
            return None
        tombstones = [RangeTombstone(each.kind, each.pattern, version) for each in announced]
        return _Announcement(tombstones, processes, sorted(unreachable), began + open_ms, closed_at)

    async def _execute(
        self, announcement: _Announcement, deadline: int, give_up_at: int
    ) -> tuple[BatchResult, bool]:
        """Applies the range tombstones on all nodes. Returns the result, and False if a pass must follow."""
        # That is so if the announcement has expired or missed a member, because an edit may have escaped.
        tombstones, unreachable = announcement.tombstones, announcement.unreachable
        covered = self._require_available(tombstones)
        after = self._shard.range_tombstones.added
        self._add(tombstones)
        left_ms = deadline - self._clock.now_ms()
        durable = self._shard.disk.wait_for_range_tombstones(tombstones, max(1, left_ms))
        others = [node_id for node_id in self.sender.processes() if node_id not in unreachable]
        sweep, fail_at = self._sweeper.begin(tombstones), max(give_up_at, announcement.closed_at)
        publish_at = self._clock.now_ms() + left_ms // 2 // SWEEP_WAIT_DIVISOR
        try:
            with self.sender.broadcast(after) as broadcast:
                remote = await self._send(broadcast, others, tombstones, deadline, fail_at)
        except BaseException:
            self._sweeper.publish_now([sweep])
            raise
        is_open = self._clock.now_ms() < announcement.open_until
        is_complete = is_open and self._has_reached_all(announcement, remote)
        await self._sweeper.publish([sweep], publish_at - self._clock.now_ms())
        durable = self._with_swept_keys(durable, tombstones, deadline - self._clock.now_ms())
        applied = {self._node_id: await self._applied(Counter(sweep.removed), tombstones, durable), **remote}
        if any(each.is_unsaved for each in applied.values()):
            saved = {node_id for node_id, each in applied.items() if not each.is_unsaved}
            await self._save_version(tombstones[0].version, saved, fail_at)
        if await self._await_refused_keys(covered, give_up_at, is_complete=is_complete):
            is_complete = False  # The node that has returned needs a pass too.
        if is_complete and Guarantee.VOLATILE in covered:
            await self._outlast_leases(applied, give_up_at)
        for node_id, each in applied.items():
            if each.disk_error and is_complete:
                reason = f"invalidated, but not on the disk of {node_id}: {each.disk_error}"
                raise NotOnDisk(reason, **{INVALIDATION_KEY: APPLIED})
        removed: Counter[str] = Counter()
        for each in applied.values():
            removed.update(each.removed)
        excluded = [node_id for node_id in others if node_id not in remote]
        unreachable = list(dict.fromkeys([*unreachable, *excluded, *self.recently_dead()]))
        return BatchResult(removed, tuple(unreachable)), is_complete

    async def _send(
        self,
        broadcast: Broadcast,
        node_ids: list[str],
        tombstones: list[RangeTombstone],
        deadline: int,
        fail_at: int,
    ) -> dict[str, Applied]:
        """Sends range tombstones until each node has applied them or is excluded. Returns the responses.

        Raises NotReady if a node is still awaited at `fail_at`.
        """
        term, asked = self._ownership.term, node_ids
        applied: dict[str, Applied] = {}
        while True:
            timeout_ms = max(1, (deadline - self._clock.now_ms()) // 2)
            applied |= await self.sender.send_now(broadcast, asked, tombstones, timeout_ms)
            failed = [node_id for node_id in node_ids if node_id not in applied]
            if not (asked := await self._until_excluded(failed, fail_at, term)):
                break
        # A member of a later term may have fetched from one of these nodes just before that has confirmed.
        while self._ownership.term < broadcast.confirmed_in:
            if self._clock.now_ms() >= fail_at:
                raise NotReady("not all nodes confirmed the invalidation in time")
            await self._agreement.changed(fail_at - self._clock.now_ms())
        return applied

    async def _outlast_leases(self, confirmed: Collection[str], give_up_at: int) -> None:
        """Waits while excluded nodes may still read and write keys among themselves. Raises NotReady."""
        while True:
            unaware = {
                node_id: for_ms
                for node_id, for_ms in self._agreement.absences.unaware().items()
                if not (node_id in confirmed or self._peers.has_stopped(node_id))
            }
            left_ms = LAPSE_MS - min(unaware.values(), default=LAPSE_MS)
            if left_ms <= 0 or not hold_all_copies(self._ownership.configuration, set(unaware)):
                return
            if self._clock.now_ms() >= give_up_at:
                reason = f"not invalidated everywhere: {', '.join(sorted(unaware))} may still serve; retry"
                raise NotReady(reason, **{INVALIDATION_KEY: APPLIED})
            self._agreement.tell_term(unaware)
            await self._agreement.changed(min(left_ms, HEARTBEAT_MS // 10, give_up_at - self._clock.now_ms()))

    async def _await_refused_keys(
        self, covered: set[Guarantee], give_up_at: int, *, is_complete: bool
    ) -> bool:
        """Waits until no key of these guarantees is refused. Returns whether any was.

        Raises NoOwnerReachable if keys stay refused. `is_complete` says whether the pass reached all members.
        """

        def refuses_keys() -> bool:
            # In a majority, others know of it too, and holders of default keys fetch it before they serve.
            current = self._ownership.configuration
            awaited = covered if current.volatile.is_minority else covered - {Guarantee.VOLATILE}
            return any(map(current.refuses_keys, awaited))

        if not refuses_keys():
            return False
        if await self._outlast_stall(refuses_keys, give_up_at):
            return True
        is_applied = is_complete and all(map(self._may_invalidate, covered))
        # Their versions are unknown, and a disk could bring them back once the range tombstone expires.
        raise NoOwnerReachable(
            "not invalidated everywhere: some keys are unavailable; start the missing nodes and retry",
            **({INVALIDATION_KEY: APPLIED} if is_applied else {}),
        )

    async def _save_version(self, version: int, saved: set[str], deadline: int) -> None:
        """Ensures that any majority restarts above a range tombstone that only the `saved` nodes have.

        Otherwise it could remove their later writes. A new term puts a higher version into the votes,
        which need no free space.
        """
        ownership = self._ownership
        voters = (dict(placed.voters[-1]).keys() for placed in ownership.configuration.placements.values())
        if all(len(each) == 1 or 2 * len(each & saved) >= len(each) for each in voters):
            return
        while ownership.first_version <= version:
            if self._clock.now_ms() >= deadline:
                raise NotReady("invalidated, but most disks fail, and no new term has begun in time")
            self._agreement.end_term(ownership.term, self._node_id)
            await self._agreement.changed(deadline - self._clock.now_ms())

    async def _outlast_stall(self, is_refused: Callable[[], bool], give_up_at: int) -> bool:
        """Waits while `is_refused`, for half of the time at most, if an excluded node may only be stalled.

        Returns whether the refusal has ended.
        """
        until = (self._clock.now_ms() + give_up_at) // 2
        while is_refused():
            current, left_ms = self._ownership.configuration, until - self._clock.now_ms()
            excluded = current.records.keys() - current.members
            if left_ms <= 0 or not any(map(self._peers.may_be_stalled, excluded)):
                return False
            await self._agreement.changed(left_ms)
        return True

    async def _until_possible(self, tombstones: list[RangeTombstone], give_up_at: int) -> None:
        """Like `_require_available`, but waits for stalled nodes. Older nodes must also have room."""
        await self._outlast_stall(
            lambda: not all(map(self._may_invalidate, self._guarantees(tombstones))), give_up_at
        )
        self._require_available(tombstones)
        # To refuse those of another region would hold up all its later ones.
        own = [each for each in tombstones if each.kind not in OPT_IN_KINDS]
        self.older.check_room(own, self.observer.older_destinations())

    def _guarantees(self, tombstones: list[RangeTombstone]) -> set[Guarantee]:
        are_prefixes = tombstones and plain_kind(tombstones[0].kind) is RangeKind.PREFIX
        distinct = tombstones if are_prefixes else tombstones[:1]
        return {guarantee for tombstone in distinct for guarantee in self._covered(tombstone)}

    def _require_available(self, tombstones: list[RangeTombstone]) -> set[Guarantee]:
        """Returns the guarantees that range tombstones of one kind cover. Raises Unavailable."""
        if not (self._ownership.term and self._shard.disk.is_open):
            raise NotReady(
                "not invalidated: this node has not joined a cluster yet; retry, or check its seeds"
            )
        covered = self._guarantees(tombstones)
        if not all(map(self._may_invalidate, covered)):
            raise NoOwnerReachable(
                "not invalidated: some journaled or strict keys lack their majority or their holders; "
                "start the missing nodes and retry"
            )
        return covered

    def _may_invalidate(self, guarantee: Guarantee) -> bool:
        """Whether keys with this guarantee may be invalidated now."""
        # A range tombstone may reach unavailable keys at any later time. Only volatile keys allow that.
        current = self._ownership.configuration
        if guarantee is Guarantee.VOLATILE:
            return current.has_quorum(guarantee)
        return not current.refuses_keys(guarantee)

    def _has_reached_all(self, announcement: _Announcement, confirmed: Collection[str]) -> bool:
        """Whether all present members got the announcement, and have confirmed its range tombstones."""
        current = self._ownership.configuration
        return all(
            each in confirmed and current.joined(each, announcement.processes.get(each, 0))
            for each in current.members - {self._node_id}
        )

    async def _until_excluded(self, node_ids: Sequence[str], deadline: int, term: float = inf) -> list[str]:
        """Waits until each node is excluded, or has joined again after `term`.

        Returns earlier with any that respond to pings: they will not be excluded, and must be asked again.
        Only a member may go on without an excluded node: the cluster awaits no other node's backlog.
        """

        def is_awaited(node_id: str) -> bool:
            record = self._ownership.configuration.records.get(node_id)
            return record is not None and (0 < record.joined <= term or not self._ownership.is_serving())

        ask_again_at = self._clock.now_ms() + HEARTBEAT_MS
        while missing := sorted(filter(is_awaited, node_ids)):
            if self._clock.now_ms() >= deadline:
                raise NotReady(
                    f"{', '.join(missing)} did not confirm the invalidation in time; "
                    "if this persists, check the disks and clocks"
                )
            responsive = [each for each in missing if each not in self._agreement.unreachable]
            if responsive and self._clock.now_ms() >= ask_again_at:
                return responsive
            await self._agreement.changed(min(HEARTBEAT_MS, deadline - self._clock.now_ms()))
        return []

    def next_version(self, above: int, within_ms: int, tombstones: Sequence[RangeTombstone]) -> int:
        """Records an announcement, and returns a version above `above`; see `Transport.next_version`.

        Raises NotReady if this node could not apply the announced `tombstones`.
        """
        version = self._shard.version_above(above)
        if version <= above:
            raise NotReady(f"not invalidated: the clock of {self._node_id} is over ten years behind another")
        self._shard.source_versions.announcements.add(tombstones, version, within_ms, self._shard.account())
        return version

    async def apply(
        self,
        tombstones: Sequence[RangeTombstone],
        timeout_ms: int = MAX_SYNC_MS,
        header: BroadcastHeader | None = None,
    ) -> Applied:
        """Applies tag and prefix invalidations from another node, which waits for `timeout_ms`.

        Raises NotReady for a version that this node's clock cannot follow, a slow disk, or too many sweeps.
        """
        sweeps = await self._begin_sweeps(tombstones, header)
        # A known range tombstone may still be on its way to the disk.
        durable = self._shard.disk.wait_for_range_tombstones(tombstones, MAX_SYNC_MS)
        # Clients may also still have copies of its entries.
        running = filter(None, map(self._shard.unswept.sweep_of, tombstones))
        await self._sweeper.publish([*sweeps, *running], timeout_ms // SWEEP_WAIT_DIVISOR)
        removed: Counter[str] = Counter()
        for sweep in sweeps:
            removed.update(sweep.removed)
        durable = self._with_swept_keys(durable, tombstones, MAX_SYNC_MS)
        applied = await self._applied(removed, tombstones, durable)
        return applied._replace(term=self._ownership.term, is_relaying=self.sender.has_backlog)

    async def _apply_missed(self, tombstones: Sequence[RangeTombstone]) -> None:
        """Like `apply`, but default keys do not wait for the disk; see `is_syncing`."""
        if sweeps := await self._begin_sweeps(tombstones, None):
            self._unawaited_sync = self._shard.disk.sync()
            wait_ms = 0 if self._agreement.is_lease_withheld else self._forward_timeout_ms
            await self._sweeper.publish(sweeps, wait_ms // SWEEP_WAIT_DIVISOR)

    async def _begin_sweeps(
        self, tombstones: Sequence[RangeTombstone], header: BroadcastHeader | None
    ) -> list[Sweep]:
        if tombstones:
            self._sweeper.check_room(is_from_peer=True)
        elif header is not None:
            self._note_broadcast(header, [], [])
        sweeps: list[Sweep] = []
        for _, group in groupby(tombstones, lambda tombstone: (tombstone.kind, tombstone.version)):
            together = list(group)
            new = self._add(together)
            if header is not None:
                self._note_broadcast(header, together, new)
            if new:
                sweeps.append(self._sweeper.begin(new))
                if len(sweeps) % SWEEPS_PER_STEP == 0:
                    await self._scheduler.pause("repair")
            elif together[0].version > self._shard.latest_version:
                raise NotReady("this node's clock is too far behind to apply the invalidation")
        return sweeps

    def _note_broadcast(
        self, header: BroadcastHeader, tombstones: list[RangeTombstone], new: list[RangeTombstone]
    ) -> None:
        """Records who will bring range tombstones that were just added to the other members."""
        table = self._shard.range_tombstones
        span = Span(max(0, table.added - len(new)), table.added)
        if header.is_for_relay:
            self.sender.relay(span)
            if not tombstones:  # The sender asks whether all is settled, also what this node had before.
                self.sender.give_up_on_outsiders()
            return
        if len(new) < len(tombstones) and (serials := list(filter(None, map(table.serial, tombstones)))):
            span = Span(min(serials) - 1, max(serials))
            self.catch_up.unsettle(header.began_in, span.after)
        self.sender.received(header, span if tombstones else None)

    def _add(self, tombstones: list[RangeTombstone]) -> list[RangeTombstone]:
        """Records range tombstones, and returns the new ones."""
        return [each for each in tombstones if self._shard.add_range_tombstone(each)]

    def _with_swept_keys(
        self, durable: Deferred[str] | None, tombstones: Sequence[RangeTombstone], timeout_ms: int
    ) -> Deferred[str] | None:
        """Extends a wait for the disk to what a sweep has recorded since; see stored_form.py."""
        if durable is None or not any(map(has_short_form, tombstones)):
            return durable
        return self._shard.disk.wait_for_range_tombstones(tombstones, max(1, timeout_ms))

    async def _applied(
        self, removed: Counter[str], tombstones: Sequence[RangeTombstone], durable: Deferred[str] | None
    ) -> Applied:
        """Waits for near caches and the disk, and confirms. Raises NotReady if the disk is slow."""
        if self.barrier.is_on:
            await self.barrier.before_invalidation(tombstones)
        disk = self._shard.disk
        if durable is None:
            return Applied(removed, is_starting=not disk.is_open)
        if disk.is_slow and self._ownership.configuration.has_left_behind(self._node_id):
            self._unawaited_sync = disk.sync()
            return Applied(removed, is_unsaved=True)
        if not (failure := disk.failure):
            await durable.future
            if (failure := durable.result()) and not disk.failure:
                raise NotReady(f"invalidated, but not yet on the disk of {self._node_id}: {failure}")
        is_needed = failure and not self._ownership.configuration.has_left_behind(self._node_id)
        disk_error = failure if is_needed and any(map(disk.may_hold, tombstones)) else ""
        return Applied(removed, disk_error, is_unsaved=bool(failure))

    @property
    def is_syncing(self) -> bool:
        """Whether the disk still lacks range tombstones that it received while excluded or starting."""
        return self._unawaited_sync is not None and not self._unawaited_sync.done()

    async def run(self, on_fetched: Callable[[], None]) -> None:
        """Sends and fetches the range tombstones that members lack; never returns."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self.catch_up.run(self._forward_timeout_ms, on_fetched))
            await self.sender.run(self._forward_timeout_ms)

    def on_heartbeat(self) -> None:
        self.sender.on_heartbeat()
        self._shard.source_versions.announcements.prune()
        if not self._may_have_other_side():
            self._shard.source_versions.split_ended()
        self.recently_dead()

    def _covered(self, tombstone: RangeTombstone) -> set[Guarantee]:
        """Returns the guarantees of the keys that the range tombstone may cover."""
        covered = {policy.guarantee for policy in covered_policies(tombstone, self._shard.namespaces)}
        return self._ownership.configuration.placements.keys() & covered

    def recently_dead(self) -> list[str]:
        """Returns the nodes that were declared dead within the last RANGE_TOMBSTONE_MS.

        They may still serve others, even if this node cannot reach them.
        """
        now = self._clock.now_ms()
        self._dead_since = {node_id: self._dead_since.get(node_id, now) for node_id in self._peers.view.dead}
        return [node_id for node_id, since in self._dead_since.items() if now - since < RANGE_TOMBSTONE_MS]
