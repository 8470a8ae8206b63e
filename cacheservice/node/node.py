"""Routes each operation to a node that can execute it: this one, the owner of the key, or the next owner.

Batches handles the normal case directly, by itself and with ScatterGather. Everything else goes through
`execute`, which groups the operations by the node to ask. Owner executes those of this node's own keys, and
replicates the writes; `_execute_there` forwards the others. Operations whose node did not answer are retried
on the next owner.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TypeVar

from cacheservice.clock import Clock
from cacheservice.errors import (
    AnswerTooLarge,
    DeadlineExceeded,
    NoOwnerReachable,
    NotReady,
    WrongOwner,
    format_key,
)
from cacheservice.node.cluster.peers import (
    NOWHERE,
    ClusterView,
    Peers,
    RequestBudget,
    SettledRings,
    attempt_ms,
)
from cacheservice.node.cluster.transport import PeerUnreachable, Transport
from cacheservice.node.deferred import OWNERS, Deferred, MaybeDeferred, WaitingFor
from cacheservice.node.lease_waits import LeaseWaits
from cacheservice.node.operations import Get, GetResult, Operation, Result, Set, may_repeat
from cacheservice.node.rebalancing.handoff import Handoff
from cacheservice.node.rebalancing.ownership import Ownership, Warmup
from cacheservice.node.rebalancing.spare_replicas import SpareCopies
from cacheservice.node.rebalancing.transfer import HotCopies, Transfer
from cacheservice.node.replication.invalidations import Invalidations
from cacheservice.node.replication.owner import Owner, OwnerConfig
from cacheservice.node.replication.replica import Replica
from cacheservice.node.replication.replicator import Replicator
from cacheservice.node.routing import MAX_HOPS, RequestRouting, passed_on, unknown
from cacheservice.node.shard.events import Events
from cacheservice.node.shard.response_size import (
    ROW_BYTES,
    answer_bytes,
    end_of_part,
    is_pop,
    response_limit,
    too_large,
    within,
)
from cacheservice.node.shard.shard import Shard
from cacheservice.node.shard.sweeps import Sweeps
from cacheservice.node.shard.tombstones import TOMBSTONE_MS
from cacheservice.ring import Ring

CATCH_UP_PAUSE_MS = 250

T = TypeVar("T")

WRONG_OWNER_RETRY_MS = (20, 40, 80, 160, 320, 640)
"""Pauses before a request is rerouted that reached a node with a different ring. Gossip is usually faster."""


@dataclass(frozen=True, slots=True)
class NodeConfig(OwnerConfig):
    """A node's identity, timeouts and limits. Times are in milliseconds."""

    forward_timeout_ms: int = 1_000
    """Time to wait for an owner's answer before the next owner is asked."""
    breaker_pause_ms: int = 1_000
    """Interval at which a peer that did not answer is tried again."""
    handoff_bytes_per_second: int = 64 << 20
    """Maximum rate of the handoff to new owners."""
    most_waiting: int = 1_000
    """Maximum number of callers that wait for values that others are loading."""


class Node:
    """Routes operations by its current view, which `set_view` replaces when gossip reports a change."""

    def __init__(
        self,
        config: NodeConfig,
        shard: Shard,
        clock: Clock,
        transport: Transport,
        view: ClusterView,
        on_peer_failed: Callable[[str], None] = lambda _: None,
        on_settled: Callable[[], object] = lambda: None,
    ) -> None:
        self.shard = shard
        self._config = config
        self.node_id = config.node_id
        self.forward_timeout_ms = config.forward_timeout_ms
        self._clock = clock
        self.transport = transport
        self.peers = Peers(config.node_id, view, config.breaker_pause_ms, clock, on_peer_failed)
        self.settled_rings = SettledRings(view)
        shard.load_limits.ring_changed(view.ring, config.node_id)
        self._warmup = Warmup(config.node_id, view)
        self.ownership = Ownership(
            config.node_id,
            config.min_members,
            shard,
            clock,
            self.peers,
            self._warmup,
        )
        self.routing = RequestRouting(config.node_id, clock, self.peers, shard, self.ownership)
        self.stats = self.routing.stats
        self.ring_epoch = self.ownership.ring_epoch
        """Returns the epoch of the ring that this node routes by. Each answer has it, so it is compiled."""
        self._on_settled = on_settled
        self.events = Events(config.node_id, shard, clock, self.ring_epoch)
        self.sweeps = Sweeps(shard.store, shard.compression, clock)
        transfer = Transfer(shard, transport, clock, config.handoff_bytes_per_second, self._warmup.had_latest)
        self.handoff = Handoff(
            config.node_id,
            shard,
            transport,
            self._warmup,
            transfer,
            lambda node_id: self.invalidations.tell(node_id, config.forward_timeout_ms),
        )
        self.handoff.on_complete = self._has_handed_over
        self.on_view: Callable[[ClusterView], None] | None = None
        """Called with each new view."""
        self._restored_until = 0
        """Version up to which the restored snapshot has the writes; 0 unless the node has restored one."""
        self.hot_copies = HotCopies(shard, self.peers, transfer)
        self.replicator = Replicator(transport, self.peers)
        self.invalidations = Invalidations(
            config.node_id,
            shard,
            self.sweeps,
            transport,
            self.peers,
            clock,
            self.replicator.hints,
            self.handoff,
            self.events.fenced,
        )
        self.owner = Owner(
            config,
            shard,
            clock,
            transport,
            self.peers,
            self.replicator,
            self.ownership,
            self.handoff.start_over,
            self.invalidations.learn,
        )
        self.replicate = self.owner.writes.within
        """Replicates changes that this node has made as their owner; see ReplicatedWrites."""
        self._spare_copies = SpareCopies(shard, self.handoff.is_spare)
        self.replica = Replica(
            config.node_id,
            shard,
            self.peers,
            self.replicator.hints,
            self.handoff.stray_came,
            self._spare_copies,
            self._warmup,
        )
        shard.leases.is_primary = self.is_primary
        self.lease_waits = LeaseWaits(self._read_one, shard.leases, clock, config.most_waiting, shard.budgets)

    def now_ms(self) -> int:
        return self._clock.now_ms()

    @property
    def ring(self) -> Ring:
        return self.peers.view.ring

    def lists(self, ring: Ring, key: str, unreachable: Collection[str]) -> bool:
        """Whether this node is the primary of the key in that ring that is not `unreachable`."""
        owners = ring.owners(key, ring.replication_factor)
        return next((owner for owner in owners if owner not in unreachable), None) == self.node_id

    async def run_hinted_handoff(self) -> None:
        """Repeatedly sends other nodes the writes and invalidations that they missed; never returns."""
        has_news = self.replicator.has_news
        while True:
            has_news.clear()
            await self.catch_up()
            try:
                async with asyncio.timeout(CATCH_UP_PAUSE_MS / 1_000):
                    await has_news.wait()
            except TimeoutError:
                continue

    async def catch_up(self) -> None:
        """Sends other nodes the writes and invalidations that they missed. Must be called often."""
        await self.owner.replay_hints()
        await self.invalidations.spread(self.forward_timeout_ms)

    @property
    def is_settled(self) -> bool:
        """Whether this node has received everything that it owns from the other nodes."""
        return self._warmup.is_complete

    def awaited(self) -> list[str]:
        """Returns the nodes that may still hold entries that this one owns but lacks."""
        return self._warmup.awaited()

    def lost_nodes(self) -> list[str]:
        """Returns the nodes that died recently, if they may have held all copies of an entry."""
        dead = self.invalidations.dead_of_late()
        return dead if len(dead) >= self.ring.replication_factor else []

    def begin(
        self, operations: Sequence[Operation], timeout_ms: int, unreachable: frozenset[str] = NOWHERE
    ) -> MaybeDeferred[list[Result]] | None:
        """Same as `execute`, without a task.

        Returns None, and does nothing, unless this node owns all the keys and is certainly up to date.
        """
        if not self.ownership.owns([operation.key for operation in operations]):
            return None
        return self.owner.begin(self.routing.new_call(timeout_ms, MAX_HOPS), operations, unreachable)

    def start(
        self,
        operations: Sequence[Operation],
        timeout_ms: int,
        hops_left: int = MAX_HOPS,
        unreachable: frozenset[str] = NOWHERE,
    ) -> MaybeDeferred[list[Result]]:
        """Same as `execute`, with a task only where `begin` returns None."""
        done = self.begin(operations, timeout_ms, unreachable)
        if done is not None:
            return done
        work = self.execute(operations, timeout_ms=timeout_ms, hops_left=hops_left, unreachable=unreachable)
        return Deferred(asyncio.create_task(work))

    def may_read(self, keys: Collection[str]) -> bool:
        """Whether this node can read all the keys, as any of their owners, without asking another node."""
        ring = self.peers.view.ring
        for key in keys:
            owners = ring.owners(key, ring.replication_factor)
            if self.node_id not in owners or not (owners[0] == self.node_id or self.shard.holds(key)):
                return False
        return self.ownership.is_sure_of(keys)

    def is_primary(self, key: str) -> bool:
        return self.peers.view.ring.owns(self.node_id, (key,))

    def set_view(self, view: ClusterView) -> None:
        """Routes by `view` from now on. Requests in progress use it for their next attempts."""
        self.shard.load_limits.ring_changed(view.ring, self.node_id)
        self._spare_copies.view_changed(is_moving=view.before is not None)
        self.settled_rings.note(view, self.handoff.let_go)
        self.peers.set_view(view)
        # A node that returns gets what it missed from the handoff.
        self.replicator.hints.retain({*view.stays, *(member.node_id for member in view.ring.members)})
        self.routing.ring_changed(view.ring)
        self._warmup.view_changed(view)
        self.handoff.view_changed(view)
        if self.on_view is not None:
            self.on_view(view)
        self._see_whether_settled()

    def begin_restoring(self) -> None:
        """Must be called before this node restores a snapshot, and that before it enters the ring.

        For as long as removals are remembered, others may return with later snapshots.
        """
        self._warmup.needs_read_repair = True
        self.handoff.is_held = True
        self.shard.fences.keeps_all = True
        self._restored_until = 0
        self._see_what_to_keep()
        asyncio.get_running_loop().call_later(TOMBSTONE_MS / 1_000, self._warmup.trust)

    def serve_restored(self, until: int, *, has_rest: bool) -> None:
        """Must be called after `begin_restoring`, and before the node enters the ring.

        The snapshot has the writes up to version `until`. With `has_rest`, more of it is restored later.
        """
        self.shard.fences.keeps_all = False
        self._restored_until = until
        self._warmup.is_restoring = has_rest
        self._see_what_to_keep()

    def end_restoring(self) -> None:
        """Must be called after `serve_restored`, once nothing more comes from the snapshot."""
        self.handoff.is_held = False
        # It is not known which other nodes have the same entries.
        self.handoff.start_over()

    def handed_over(self, node_id: str, ring_epoch: int, absences: int) -> None:
        """Records that a node has handed over everything that it held for this one; see Warmup."""
        self._warmup.handed_over(node_id, ring_epoch, absences)
        self._see_whether_settled()

    async def await_leases(
        self, reads: Sequence[Get], answers: Sequence[Result], wait_ms: int, timeout_ms: int
    ) -> list[Result]:
        """Waits for values that other callers are loading, and returns the answers with these values."""

        async def wait(read: Get, answer: Result) -> Result:
            if not (read.lease and isinstance(answer, GetResult) and answer.is_awaited):
                return answer
            return await self.lease_waits.wait(read, wait_ms, timeout_ms) or answer

        if not wait_ms:
            return list(answers)
        return within(reads, await asyncio.gather(*map(wait, reads, answers)), self.shard.max_answer_bytes)

    async def _read_one(self, read: Get, timeout_ms: int) -> Result:
        [answer] = await self.execute((read,), timeout_ms=timeout_ms)
        return answer

    async def execute(
        self,
        operations: Sequence[Operation],
        *,
        timeout_ms: int,
        hops_left: int = MAX_HOPS,
        unreachable: frozenset[str] = NOWHERE,
    ) -> list[Result]:
        """Executes the operations; returns the answers in order, within about `timeout_ms`.

        Operations on the same key are executed in order, except for reads with `nearest`. `hops_left` and
        `unreachable` (nodes that must not be tried) are part of a request from another node.
        """
        call = self.routing.new_call(timeout_ms, hops_left)
        if len(operations) == 1 and self.is_primary(operations[0].key):
            return await self.owner.execute(call, operations, unreachable)
        # The size of a pop is unknown until its owner has removed the elements. So the operations go out in
        # parts, each with as many pops as would still fit into the answer if they emptied the largest lists.
        answers: list[Result] = []
        room = response_limit(operations, self.shard.max_answer_bytes) - ROW_BYTES * len(operations)
        while (start := len(answers)) < len(operations):
            max_pops = max(0 if start else 1, room // self.shard.max_collection_bytes)
            part = operations[start : end_of_part(operations, start, max_pops)]
            if not part:
                answers += [too_large() for _ in operations[start:]]
                break
            done = await self._execute_part(call, part, unreachable)
            room -= sum(answer_bytes(*each) for each in zip(part, done, strict=True) if is_pop(each[0]))
            answers += done
        return within(operations, answers, self.shard.max_answer_bytes)

    async def _execute_part(
        self, call: RequestBudget, operations: Sequence[Operation], unreachable: frozenset[str]
    ) -> list[Result]:
        answers: list[Result | None] = [None] * len(operations)
        pending = list(range(len(operations)))
        pauses = iter(WRONG_OWNER_RETRY_MS if call.hops_left == MAX_HOPS else ())
        while pending:
            tried = await self._round(call, operations, pending, answers, unreachable)
            unreachable |= tried
            pending = [position for position in pending if answers[position] is None]
            misrouted = [i for i, answer in enumerate(answers) if isinstance(answer, WrongOwner)]
            if not pending and misrouted:
                pause = next(pauses, None)
                if pause is None or self._clock.now_ms() + pause >= call.deadline:
                    break
                await asyncio.sleep(pause / 1_000)
                pending = misrouted
                unreachable = NOWHERE
        return [answer for answer in answers if answer is not None]

    async def _round(
        self,
        call: RequestBudget,
        operations: Sequence[Operation],
        pending: list[int],
        answers: list[Result | None],
        unreachable: frozenset[str],
    ) -> frozenset[str]:
        """Tries each pending operation once, on the best remaining node; returns nodes that did not answer.

        Operations that can be retried on another node have no answer afterwards.
        """
        groups: dict[str | None, list[int]] = {}
        for position in pending:
            node_id = self.routing.next_node(call, operations[position], unreachable)
            groups.setdefault(node_id, []).append(position)
        asked = [
            self._execute_group(call, node_id, operations, positions, answers, unreachable)
            for node_id, positions in groups.items()
        ]
        failed = await asyncio.gather(*asked) if len(asked) > 1 else [await asked[0]]
        return frozenset(node_id for node_id in failed if node_id)

    async def _execute_group(
        self,
        call: RequestBudget,
        node_id: str | None,
        operations: Sequence[Operation],
        positions: list[int],
        answers: list[Result | None],
        unreachable: frozenset[str],
    ) -> str | None:
        group = [operations[position] for position in positions]
        results: Sequence[Result | None]
        failed = None
        if node_id is None:
            results = [_no_owner(operation, unreachable) for operation in group]
        elif self._clock.now_ms() >= call.deadline:
            results = [DeadlineExceeded("the owner did not answer in time")] * len(group)
        elif node_id == self.node_id:
            done = await self.owner.execute(call, group, unreachable)
            results = list(map(self._with_origin, group, done))
        elif not call.hops_left:
            results = [_wrong_owner(self.node_id, operation) for operation in group]
        else:
            results = await self._execute_there(call, node_id, group, unreachable)
            failed = node_id if None in results else None
        for position, result in zip(positions, results, strict=True):
            answers[position] = result
        return failed

    async def _execute_there(
        self, call: RequestBudget, node_id: str, operations: Sequence[Operation], unreachable: frozenset[str]
    ) -> Sequence[Result | None]:
        forward = partial(
            self.transport.forward, node_id, hops_left=call.hops_left - 1, unreachable=unreachable
        )
        left_ms = call.deadline - self._clock.now_ms()
        sent_bytes = sum([len(operation.value) for operation in operations if isinstance(operation, Set)])
        try:
            request = partial(forward, operations)
            repeats = any(map(may_repeat, operations))
            answers = await self.ask(node_id, len(operations), left_ms, request, sent_bytes, repeats=repeats)
        except PeerUnreachable as failure:
            return [unknown(operation, failure) for operation in operations]
        results = list(map(_from_peer, answers))
        if cut := [row for row, answer in enumerate(answers) if isinstance(answer, AnswerTooLarge)]:
            left_ms = max(1, call.deadline - self._clock.now_ms())
            rest = [operations[row] for row in cut]
            request = partial(forward, rest, alone=True)
            try:
                answers = await self.ask(node_id, 0, left_ms, request, repeats=any(map(may_repeat, rest)))
                later = list(map(_from_peer, answers))
            except PeerUnreachable as failure:
                # The first answers stay: they may have popped elements.
                later = [unknown(operation, failure) for operation in rest]
            for row, result in zip(cut, later, strict=True):
                results[row] = result
        return results

    async def ask(
        self,
        node_id: str,
        size: int,
        timeout_ms: int,
        request: Callable[..., Awaitable[T]],
        sent_bytes: int = 0,
        *,
        repeats: bool = True,
    ) -> T:
        """Forwards `size` operations, with values of `sent_bytes`, to an owner: calls `request` with its
        `timeout_ms`.

        That leaves time for another owner, if the caller `repeats` any of them there; see `attempt_ms`.
        Raises PeerUnreachable if this one does not answer.
        """
        timeout_ms = attempt_ms(timeout_ms, self.forward_timeout_ms, sent_bytes, may_repeat=repeats)
        try:
            with WaitingFor(OWNERS):
                answer = await request(timeout_ms=timeout_ms)
        except PeerUnreachable as failure:
            self.routing.has_asked(node_id, size, timeout_ms, failure)
            raise
        self.routing.has_asked(node_id, size)
        return answer

    def _has_handed_over(self) -> None:
        if self._warmup.is_restoring and self.handoff.is_level and not self.handoff.is_held:
            self._warmup.has_compared()
            self._see_whether_settled()

    def _see_what_to_keep(self) -> None:
        """Has the shard remember what is written while this node or another may be reading a snapshot."""
        warmup = self._warmup
        if self._restored_until and (
            warmup.is_restoring or (warmup.needs_read_repair and not warmup.is_complete)
        ):
            self.shard.tombstones.keep(self._restored_until)
        else:
            self.shard.tombstones.release()

    def _see_whether_settled(self) -> None:
        self._see_what_to_keep()
        if self._warmup.is_complete:
            self.handoff.has_settled()
            self._on_settled()

    def _with_origin(self, operation: Operation, answer: Result) -> Result:
        """Marks the answer if this node gave it as a replica."""
        if not isinstance(answer, GetResult) or self.is_primary(operation.key):
            return answer
        return replace(answer, from_replica=True)


def _from_peer(answer: Result) -> Result | None:
    """Returns another node's answer; None if the next owner has to be asked."""
    return None if isinstance(answer, NotReady) else passed_on(answer)


def _no_owner(operation: Operation, unreachable: frozenset[str]) -> NoOwnerReachable:
    tried = ", ".join(sorted(unreachable)) or "none known"
    return NoOwnerReachable(
        f"no node that holds {format_key(operation.key)} could be reached (tried: {tried})"
    )


def _wrong_owner(node_id: str, operation: Operation) -> WrongOwner:
    return WrongOwner(f"{node_id} does not own {format_key(operation.key)}, and this was forwarded too often")
