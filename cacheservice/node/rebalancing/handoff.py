"""Brings the owners in the target ring up to date, while the present primaries keep serving.

A key's primary sends its entry; other holders do only if all up-to-date copies are lost. A node that may have
missed writes drops every entry that differs from the primary's, and so does any node with the entries of keys
that it has not owned so far. When all nodes are done, a new term makes the target ring the present one, and
each node drops the entries that it no longer owns.

Writes go to the new owners from the first term of a handoff on, so only the entries of that moment have to be
sent. One walk marks those that have a receiver, in a large cluster few. So each is visited once, although
reads reorder them between the passes, and an interrupted handoff goes on with the marks that are left:

    TAKEN                stays on this node and has no receiver, so the passes and the purge skip it
    _UNSENT              not visited yet
    _TO_CHECK, _REFUSED  to be visited again at the end
    NO_MARK              nothing to send, but the purge must look at it: it is sent, leaves, or is new

The partitions that never evict are a *stage* of their own, which comes first: a second fault would cost their
entries, and the others can be loaded again.

A node pauses while it lags itself. A key with an excluded owner keeps its mark, and its pass is repeated.
There is no final comparison of all keys, so a receiver must never confirm an entry that it has not stored.

A partial handoff (succession/delayed_rebalancing.py) sends only retained entries. It verifies and drops only
those, and the missed keys, so it walks no partition without retained entries. Only if replicas lack other
entries does a node that restarts gracefully also send these *sole copies*, for as long as it has time.

An earlier copy is kept only if the primary has the same version, since the value may have been deleted.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from cacheservice.clock import Clock
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.namespaces import Guarantee, Namespaces
from cacheservice.node.rebalancing.estimate import HandoffMeter
from cacheservice.node.rebalancing.hints import Hints
from cacheservice.node.rebalancing.missed_keys import MissedKeys
from cacheservice.node.rebalancing.plan import (
    MAX_BATCH_KEYS,
    Round,
    Selection,
    add_by_heir,
    drop_unowned,
    evictable_and_durable,
    mark_keys,
    not_in_sync,
    partitions_with,
    retained,
)
from cacheservice.node.rebalancing.refusals import Refusals
from cacheservice.node.rebalancing.survivors import Survivors
from cacheservice.node.rebalancing.transfer import TIMEOUT_MS, Transfer
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tasks import resolve
from cacheservice.ring import shared_ring
from cacheservice.store import PartitionedStore, Store
from cacheservice.store.marks import NO_MARK, TAKEN
from cacheservice.util.scheduler import Scheduler
from cacheservice.util.steps import Steps, chunks

_log = logging.getLogger(__name__)

T = TypeVar("T")

KEYS_PER_ROUND = 8_192
"""Maximum number of entries in a round of the handoff, after which it records its progress."""
BYTES_PER_ROUND = 16 << 20
DROPS_PER_STEP = 48
QUARTERS = 4
"""Number of parts in which the entries are sent, so that those most likely to be read arrive first."""
HOT_QUARTERS = 2
"""Number of quarters, from the hottest, whose entries may evict colder ones from a full new owner."""
SOLE_COPIES_DIVISOR = 4
"""Divisor for the share of the time left that a node gives its sole copies. Its snapshot matters more."""
RETRY_SECONDS = 0.25
FULL_RETRY_SECONDS = 5
"""Pause after a new owner had no room for entries that must not be lost."""
PAUSE_SECONDS = 0.4
"""Pause before entries are sent, so that nodes that join or leave together cause one handoff."""


_UNSENT = 1
_TO_CHECK = 2
"""The mark of a hot or durable entry. A new owner gets no reads yet, and may evict what it was sent first."""
_REFUSED = 3
"""The mark of an entry that is offered again after all others, when the new owner may have made room."""


@dataclass(frozen=True, slots=True)
class _Pass:
    """Sends the entries that have the `mark`, and are in the hottest `share` of the store."""

    mark: int
    share: float
    if_room: bool
    """Whether the entries may evict only spare replicas and colder entries."""
    are_used: bool = False
    """Whether the receiver counts its copies as used. They have gone cold, since reads go to the primary."""


_PASSES = (
    *(_Pass(_UNSENT, (part + 1) / QUARTERS, if_room=part >= HOT_QUARTERS) for part in range(QUARTERS)),
    _Pass(_TO_CHECK, 1 / QUARTERS, if_room=False, are_used=True),
    _Pass(_TO_CHECK, 1.0, if_room=False),
    _Pass(_REFUSED, 1.0, if_room=True),
)


@dataclass(slots=True)
class _HandoffStage:
    """Some partitions of the store, and how far the present handoff is with them."""

    store: PartitionedStore
    """Those whose entries the handoff moves."""
    whole: PartitionedStore
    is_verified: bool = False
    has_selected: bool = False
    position: int = 0
    """Where `_purge` or `_select` resumes."""
    passes_done: int = 0


class _Interrupted(Exception):
    """The term has ended, or must end first. The work resumes where it was, unless another handoff begins."""


class _NoRoom(Exception):
    """The node that the argument names has refused entries that must not be lost."""


class Handoff:
    """Does this node's part of each handoff. `run` must run in the background all the time."""

    def __init__(
        self,
        node_id: str,
        shard: Shard,
        clock: Clock,
        namespaces: Namespaces,
        scheduler: Scheduler,
        ownership: Ownership,
        transfer: Transfer,
        refusals: Refusals,
        missed: MissedKeys,
        survivors: Survivors,
        fallback_keys: Hints,
        is_paused: Callable[[], bool],
        may_lack_copies: Callable[[], bool],
        on_progress: Callable[[], None],
    ) -> None:
        """No entry is sent or dropped while `is_paused()`; call `wake` when that ends."""
        self.dropped_unowned = 0
        """Number of entries dropped because other nodes own them now."""
        self.refused = 0
        """Number of entries that no new owner accepted in the latest handoff, for lack of room."""
        self.verified = 0
        """The last `Configuration.handoff` in which this node has dropped its outdated entries."""
        self.completed = 0
        """The last `Configuration.handoff` in which this node has sent all its entries."""
        self.copied = 0
        """The same for its entries that never evict."""
        self.has_unowned = False
        """Whether this node may have entries of keys whose writes it no longer receives."""
        self.stops_at = 0
        """The `Clock.now_ms` by which a restarting node must have written its snapshot; otherwise 0."""
        self.meter = HandoffMeter(node_id, 0, transfer)
        self._node_id = node_id
        self._shard = shard
        self._clock = clock
        self._namespaces = namespaces
        self._scheduler = scheduler
        self._ownership = ownership
        self._transfer = transfer
        self._refusals = refusals
        self._missed = missed
        self._fallback_keys = fallback_keys
        self._survivors = survivors
        self._no_store = Store(1)
        self._retaining = PartitionedStore(self._no_store, partitions_with(shard, is_retained=True))
        """The partitions that a partial handoff walks."""
        self._is_paused = is_paused
        self._may_lack_copies = may_lack_copies
        self._on_progress = on_progress
        self._purged = 0
        """The last `Configuration.full_handoff` after which this node has dropped all unowned entries."""
        self._has_missed_no_write = False
        """Whether the handoff needs no walk to verify, because `_select` meets the few entries in doubt."""
        self._kept, self._rest = self._new_stages(ownership.configuration)
        self._after = self._stage(ownership.configuration, lambda _: True)
        """The purge after a handoff."""
        self._sole_position = 0
        """The position in the store at which `_send_sole_copies` resumes."""
        self._sole_until: int | None = None
        """The `Clock.now_ms` at which that gives up; None until it has begun."""
        self._wake = asyncio.Event()
        self.wake = self._wake.set

    @property
    def handed_off(self) -> int:
        """Number of entries sent to other nodes, including restored copies."""
        return self._transfer.accepted

    def term_began(self, before: Configuration) -> None:
        current = self._ownership.configuration
        if current.handoff != before.handoff:
            if self.has_unowned:  # This node may own some of these keys again.
                self._ownership.stale_below = current.first_version
            self.has_unowned |= before.is_moving and before.target != current.target
            is_member = self._ownership.joined > 0
            self._has_missed_no_write = before.is_placed and is_member and not self._ownership.stale_below
            self._kept, self._rest = self._new_stages(current)
            if self._has_missed_no_write:
                self.verified = current.handoff
                self._kept.is_verified = self._rest.is_verified = True
            self.refused = 0
            self.meter = HandoffMeter(self._node_id, current.handoff, self._transfer)
        if self._node_id in before.successors.node_ids and current.successors != before.successors:
            is_same = current.successors.since == before.successors.since
            self.has_unowned |= not (is_same and self._node_id in current.successors.node_ids)
        if not current.is_moving and (before.is_moving or current.handoff != before.handoff):
            self.has_unowned, self.verified = True, current.handoff
            self._after = self._stage(current, lambda _: True)
        self._survivors.term_began(before)
        self.wake()

    async def resume(self, saved: Configuration) -> None:
        """Continues the process that has begun a graceful restart in `saved`. Call it outside the ring.

        That process may have been a temporary replica for another node. Those copies are dropped, since its
        list is gone.
        """
        shard = self._shard
        if saved.rebalancing_delay is not None and len(saved.rebalancing_delay.absent_nodes) > 1:
            ring = shared_ring(saved.rebalancing_delay.ring)
            async for _, keys in self._steps(shard.store.keys_from()):
                for key in keys:
                    if not (
                        self._node_id in ring.owners(key, ring.replication_factor)
                        or self._namespaces.of(key).is_retained
                    ):
                        shard.drop_unowned(key)
        self._purged = saved.full_handoff

    def left_behind(self) -> int:
        """Returns the number of entries that the current handoff has yet to visit, at most."""
        current = self._ownership.configuration
        if not current.is_moving or not self._ownership.joined or self.completed == current.handoff:
            return 0
        return max(0, self.meter.entries_left) if self._rest.has_selected else len(self._shard.store)

    async def run(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            try:
                await self._work(self._ownership.configuration)
            except _Interrupted:
                continue
            except _NoRoom as full:
                self.meter.obstacle = f"{full} has no room"
                _log.warning(
                    "the handoff waits, because %s has no room for entries that would be lost: "
                    "add nodes, delete entries, or raise max_memory",
                    full,
                )
                with suppress(TimeoutError):
                    async with asyncio.timeout(FULL_RETRY_SECONDS):
                        await self._wake.wait()
                self.wake()
            except PeerUnreachable as failure:
                self.meter.obstacle = f"{failure.node_id} does not take entries"
                await asyncio.sleep(RETRY_SECONDS)
                self.wake()

    async def _work(self, current: Configuration) -> None:
        if not self._ownership.is_well or self._is_paused():
            return
        if not current.is_moving:
            if self.has_unowned:
                await self._purge(current.term, self._after, verifies=False)
                self.has_unowned = False
                self._on_progress()
            return
        if self.completed == current.handoff:
            return
        try:
            await self._copy_kept(current)
        except _NoRoom:  # The other entries need not wait for room.
            await self._advance(current, self._rest)
            raise
        if not (
            await self._advance(current, self._rest) and self.copied == current.handoff and current.is_whole
        ):
            return
        if current.is_partial and self.stops_at and self._may_lack_copies():
            await self._send_sole_copies(current.term)
        await self._send_tombstones(current.term)
        await self._send_completions(current.term, self._rest)
        await self._sync_disk()
        self._check(current.term)
        self.completed = current.handoff
        self._on_progress()

    async def _copy_kept(self, current: Configuration) -> None:
        """Does the stage of the partitions that never evict, and reports its end."""
        if self._survivors.is_due:
            if not current.is_whole:
                return
            await self._sift(current)
        if self.copied != current.handoff and await self._advance(current, self._kept) and current.is_whole:
            await self._send_completions(current.term, self._kept)
            self.copied = current.handoff
            self._on_progress()

    async def _sift(self, current: Configuration) -> None:
        """Drops the copies of merging keys that may be outdated; see survivors.py."""
        async for _, found in self._steps(self._kept.store.keys_from()):
            versions: dict[str, int] = {}
            async for part in self._steps(chunks(found, DROPS_PER_STEP)):
                self._check(current.term)
                versions |= self._survivors.sift(part)
            for node_id in sorted(current.members - {self._node_id}):
                held = await self._transfer.held(node_id, list(versions), current.term, are_used=False)
                self._check(current.term)
                for (key, version), theirs in zip(versions.items(), held, strict=True):
                    if theirs > version:
                        self._shard.discard(key)
        self._check(current.term)
        self._survivors.sifted = current.handoff

    async def _advance(self, current: Configuration, stage: _HandoffStage) -> bool:
        """Verifies, selects and sends the stage's entries. Returns False if some are postponed."""
        term = current.term
        if not stage.is_verified:
            await self._purge(term, stage, verifies=True)
            stage.is_verified = True
        if stage is self._kept:
            self._survivors.verified()
        if self.verified != current.handoff and self._kept.is_verified and self._rest.is_verified:
            self.verified, self.has_unowned = current.handoff, False
            self._on_progress()
        if not stage.has_selected:
            await self._select(term, stage)
        if self._kept.has_selected and self._rest.has_selected and not current.is_partial:
            self._ownership.stray_below = 0
        while stage.passes_done < len(_PASSES):
            if not await self._send_marked(term, stage, _PASSES[stage.passes_done]):
                for pass_ in _PASSES[stage.passes_done + 1 : QUARTERS]:
                    await self._send_marked(term, stage, pass_)
                return False
            if stage.passes_done == QUARTERS - 1 and stage is self._rest:
                # Only now, because other keys may have become hot.
                await self._run_marking(term, stage.store.mark_hottest(_TO_CHECK, 1 / QUARTERS))
            stage.passes_done += 1
        return True

    async def _select(self, term: int, stage: _HandoffStage) -> None:
        """Marks the entries that have a receiver, and verifies strays unless `_purge` has done so."""
        store = stage.store
        if not stage.position:
            if len(self._shard.store) and not self._kept.has_selected:
                await asyncio.sleep(PAUSE_SECONDS)
            await self._run_marking(term, store.mark_all(TAKEN))
        selection = Selection(self._shard, self._ownership, _UNSENT)
        async for position, keys in self._steps(store.keys_from(stage.position)):
            async for part in self._steps(chunks(keys, MAX_BATCH_KEYS)):
                self._check(term)
                self.meter.selected(selection.mark(self._moving(part)))
            if (unverified := selection.take_unverified()) and self._has_missed_no_write:
                await self._purge_keys(unverified, term, verifies=True)
            self._check(term)
            stage.position = position
            self.meter.advanced()
        self._check(term)
        stage.has_selected = True
        if count := len(store):
            later = 0 if self._rest.has_selected else len(self._rest.store)
            size = sum([part.bytes for part in store.parts.values()])
            self.meter.sending_begins(size // count, count / (count + later))

    def _new_stages(self, current: Configuration) -> tuple[_HandoffStage, _HandoffStage]:
        """Returns the stage of the partitions that never evict, and that of the others."""
        kept = self._stage(current, lambda part: not part.evicts)
        return kept, self._stage(current, lambda part: part.evicts)

    def _stage(self, current: Configuration, has: Callable[[Store], bool]) -> _HandoffStage:
        parts = {name: part for name, part in self._shard.store.parts.items() if has(part)}
        retaining = self._retaining.parts.values()
        moved = {name: part for name, part in parts.items() if part in retaining or not current.is_partial}
        return _HandoffStage(PartitionedStore(self._no_store, moved), PartitionedStore(self._no_store, parts))

    def _moving(self, keys: list[str]) -> list[str]:
        """Returns the keys whose entries the present handoff moves."""
        return retained(self._shard, keys) if self._ownership.configuration.is_partial else keys

    async def _sync_disk(self) -> None:
        is_partial = self._ownership.configuration.is_partial
        failure: str = await resolve(self._shard.disk.finish_handoff(TIMEOUT_MS, is_partial=is_partial))
        current = self._ownership.configuration
        stays = current.is_in_target(self._node_id)
        if failure and stays and len(current.records) > 1 and current.needs_disks:
            raise PeerUnreachable(self._node_id, failure, maybe_executed=False)

    def _check(self, term: int) -> None:
        if term != self._ownership.term:
            raise _Interrupted

    def _steps(self, items: Iterable[T]) -> Steps[T]:
        return Steps(self._scheduler, "handoff", items)

    async def _purge(self, term: int, stage: _HandoffStage, *, verifies: bool) -> None:
        """Drops the entries of keys that this node does not hold; with `verifies`, outdated entries too."""
        current, missed = self._ownership.configuration, self._missed.keys
        is_partial = current.is_partial and self._purged == current.full_handoff and not missed.has_gap
        store = stage.store if is_partial else stage.whole
        has_visited = self.completed == current.handoff and not current.is_partial
        stored = len(self._retaining if is_partial else self._shard.store)
        async for position, keys in self._steps(store.keys_from(stage.position, skips_taken=has_visited)):
            out_of_sync = await self._purge_keys(keys, term, verifies=verifies)
            stage.position = position
            self.meter.verified(len(keys), out_of_sync, stored)
        for keys in chunks(missed if is_partial and stage is not self._kept else (), MAX_BATCH_KEYS):
            await self._purge_keys(keys, term, verifies=verifies)
        await self._run_marking(term, store.mark_all(NO_MARK))
        self._check(term)
        stage.position = 0
        if not current.is_moving and current.rebalancing_delay is None:
            self._purged = current.full_handoff
            self._missed.clear()

    async def _purge_keys(self, keys: list[str], term: int, *, verifies: bool) -> int:
        """Returns the number of the keys for which this node is not in sync."""
        out_of_sync: list[str] = []
        async for part in self._steps(chunks(keys, MAX_BATCH_KEYS)):
            out_of_sync += not_in_sync(self._node_id, self._ownership, part)
        unverified: dict[str, dict[str, int]] = {}
        async for part in self._steps(chunks(out_of_sync, DROPS_PER_STEP)):
            self._check(term)
            if not all(self._ownership.holders(key).primary for key in part):
                raise _Interrupted
            spare = [key for key in part if not self._is_fallback(key)] if self._fallback_keys else part
            self.dropped_unowned += drop_unowned(self._shard, self._ownership, spare, unverified)
        for primary, versions in unverified.items() if verifies else ():
            await self._verify(primary, versions, term)
        self._check(term)
        return len(out_of_sync)

    def _is_fallback(self, key: str) -> bool:
        return key in self._fallback_keys and self._node_id not in self._ownership.holders(key).owners

    async def _verify(self, primary: str, versions: dict[str, int], term: int) -> None:
        """Discards the entries that differ from the primary's, unless a write has replaced them meanwhile."""
        differing = await self._transfer.differing(primary, list(versions), list(versions.values()), term)
        async for keys in self._steps(chunks(differing)):
            self._check(term)
            for key in keys:
                if self._shard.version(key) == versions[key]:
                    self._shard.discard(key)

    async def _run_marking(self, term: int, steps: Iterable[int]) -> int:
        """Returns the number of entries that the steps have marked. Only a new handoff interrupts them."""
        handoff = self._ownership.configuration.handoff
        self._check(term)
        count = sum([each async for each in self._steps(steps)])
        if handoff != self._ownership.configuration.handoff:
            raise _Interrupted
        return count

    async def _mark(self, keys: list[str], mark: int) -> None:
        async for part in self._steps(chunks(keys, MAX_BATCH_KEYS)):
            mark_keys(self._shard, part, mark)

    async def _send_marked(self, term: int, stage: _HandoffStage, pass_: _Pass) -> bool:
        """Does one pass, in rounds. Returns False if keys are postponed. The next call continues it."""
        marked = stage.store.take_marked(pass_.mark, pass_.share)
        keys: list[str] | None = []
        is_complete = True
        while keys is not None:
            round_ = Round(self._node_id, self._ownership)
            try:
                while len(round_.keys) < KEYS_PER_ROUND and round_.bytes < BYTES_PER_ROUND:
                    await self._scheduler.pause("handoff")
                    self._check(term)
                    if (keys := next(marked, None)) is None:
                        break
                    mark_keys(self._shard, keys, NO_MARK)
                    postponed = round_.add(self._moving(keys))
                    mark_keys(self._shard, postponed, pass_.mark)
                    is_complete = is_complete and not postponed
                    round_.measure(self._shard)
                refused = await self._send_round(term, round_, pass_)
            except _Interrupted, _NoRoom, PeerUnreachable:
                await self._mark(round_.keys, pass_.mark)
                raise
            self.meter.round_ended(0 if pass_.mark == _TO_CHECK else round_.visited, refused)
        return is_complete

    async def _send_round(self, term: int, round_: Round, pass_: _Pass) -> int:
        """Sends a round, and marks the entries that need another visit. Returns how many are _REFUSED."""
        self.meter.round_began(round_, is_repeat=pass_.mark != _UNSENT and self._rest.has_selected)
        refusals = await self._send(term, round_, if_room=pass_.if_room, are_used=pass_.are_used)
        if pass_.mark == _REFUSED:
            await self._settle_refusals(term, refusals)
            return 0
        if pass_.mark == _UNSENT:
            async for keys in self._steps(chunks(round_.keys, MAX_BATCH_KEYS)):
                mark_keys(self._shard, evictable_and_durable(self._shard, keys), _TO_CHECK)
        needed: dict[str, None] = {}
        async for part in self._steps(chunks(refusals)):
            needed.update((key, None) for node_id, key in part if self._is_needed(node_id, key))
        await self._mark(list(needed), _REFUSED)
        self._check(term)
        return len(needed)

    def _is_needed(self, node_id: str, key: str) -> bool:
        """False for a second copy of an ordinary entry, which anti-entropy sends when there is room."""
        policy = self._namespaces.of(key)
        return policy.is_retained or policy.is_strict or self._ownership.holders(key).targets[:1] == [node_id]

    async def _send_sole_copies(self, term: int) -> None:
        """Sends the heirs the entries that they lack, which take the room of spare replicas there."""
        shard, now = self._shard, self._clock.now_ms()
        if self._sole_until is None:
            self._sole_until = now + (self.stops_at - now) // SOLE_COPIES_DIVISOR
        async for position, keys in self._steps(shard.store.keys_from(self._sole_position)):
            if self._clock.now_ms() >= self._sole_until:
                break
            by_heir: dict[str, list[str]] = {}
            async for part in self._steps(chunks(keys, MAX_BATCH_KEYS)):
                add_by_heir(shard, self._ownership, part, by_heir)
            for heir, own in by_heir.items():
                for part in chunks(own, MAX_BATCH_KEYS):
                    self._check(term)
                    if self._clock.now_ms() < self._sole_until:
                        await self._transfer.send_missing(heir, part, term, if_room=True, are_used=False)
            self._check(term)
            self._sole_position = position
        self._sole_until = 0

    async def _send_tombstones(self, term: int) -> None:
        """Sends the tombstones of those keys whose remaining copies are being merged."""
        ownership = self._ownership
        if ownership.configuration.needs_disks:
            round_ = Round(self._node_id, ownership)
            async for keys in self._steps(chunks(self._shard.tombstones.keys())):
                self._check(term)
                round_.add([key for key in keys if ownership.holders(key).is_merging])
            await self._settle_refusals(term, await self._send(term, round_, if_room=True, are_used=False))

    async def _send_completions(self, term: int, stage: _HandoffStage) -> None:
        """Sends completion records to the new owners, also for keys that have no entry."""
        for keys in chunks(list(self._shard.completions.histories), MAX_BATCH_KEYS):
            by_node: dict[str, list[str]] = {}
            async for part in self._steps(chunks(keys)):
                self._check(term)
                for key in self._moving(part):
                    if self._shard.part(key).evicts != (stage is self._rest):
                        continue
                    holders = self._ownership.holders(key)
                    for target in holders.targets if holders.primary == self._node_id else ():
                        if target != self._node_id and target not in holders.after_hints:
                            by_node.setdefault(target, []).append(key)
            for node_id, wanted in by_node.items():
                self._check(term)
                self._ownership.drop_stale(wanted)
                await self._transfer.send_states(node_id, wanted, term)
        self._check(term)

    async def _send(
        self, term: int, round_: Round, *, if_room: bool, are_used: bool
    ) -> list[tuple[str, str]]:
        """Sends each node what it lacks. Returns the node and key of each refusal. Raises PeerUnreachable."""
        self._check(term)
        send = partial(self._transfer.send_missing, are_used=are_used)
        # A receiver would answer with the versions in its list, or of entries that it has yet to sift.
        is_merge = self._ownership.configuration.merges_noeviction and any(
            map(self._survivors.is_merging, round_.keys)
        )
        sends = [
            (self._transfer.send if is_merge else send)(node_id, keys, term, if_room=if_room)
            for (node_id, _), keys in round_.by_receiver.items()
        ]
        outcomes = await asyncio.gather(*sends, return_exceptions=True)
        self._check(term)
        refusals: list[tuple[str, str]] = []
        for (node_id, _), outcome in zip(round_.by_receiver, outcomes, strict=True):
            if isinstance(outcome, BaseException):
                raise outcome
            refusals += [(node_id, key) for key in outcome]
        return refusals

    async def _settle_refusals(self, term: int, refusals: list[tuple[str, str]]) -> None:
        """Goes on without these copies, and counts the entries that no owner has. Raises _NoRoom."""
        counts: Counter[str] = Counter()
        lost = 0
        async for part in self._steps(chunks(refusals)):
            self._check(term)
            for node_id, key in part:
                self._go_on_without(node_id, key)
                counts[key] += 1
                lost += counts[key] == len(self._ownership.holders(key).targets)
        self._check(term)
        self.refused += lost

    def _go_on_without(self, node_id: str, key: str) -> None:
        """Raises _NoRoom unless the handoff may end although the node lacks the key's entry."""
        if self._refusals.apply_to(key):
            if self._refusals.is_last_copy(node_id, key):
                raise _NoRoom(node_id)
            self._refusals.record(node_id, key)
        elif self._namespaces.of(key).guarantee is not Guarantee.VOLATILE:
            raise _NoRoom(node_id)
