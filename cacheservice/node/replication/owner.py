"""Executes operations on keys that this node owns.

It first makes sure that this node is up to date, then applies the operations and replicates the writes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass

from cacheservice.clock import Clock
from cacheservice.node.cluster.peers import Peers, RequestBudget, timeout_for_size_ms
from cacheservice.node.cluster.transport import PeerUnreachable, Transport
from cacheservice.node.deferred import Deferred
from cacheservice.node.operations import Change, Operation, Result, bytes_in, keys_of
from cacheservice.node.rebalancing.ownership import Ownership
from cacheservice.node.rebalancing.plan import batches
from cacheservice.node.replication.hints import Hints
from cacheservice.node.replication.own_operations import OwnOperations
from cacheservice.node.replication.replicator import CopyCounts, ReplicatedWrites, Replicator, Sent, Written
from cacheservice.node.shard.shard import Shard

HINTS_AT_A_TIME = 500


def _known(keys: dict[str, None], change_of: Callable[[str], Change | None]) -> Iterator[Change]:
    """Yields the changes of the keys, and removes those of which nothing is known any longer."""
    for key in list(keys):
        change = change_of(key)
        if change is None:
            del keys[key]
        else:
            yield change


async def replay(
    node_id: str,
    hints: Hints,
    change_of: Callable[[str], Change | None],
    transport: Transport,
    peers: Peers,
    timeout_ms: int,
) -> None:
    """Sends the node the changes that it missed, in their present state, until it does not answer."""
    while keys := hints.take(node_id, HINTS_AT_A_TIME):
        left = dict.fromkeys(keys)
        try:
            for batch, size in batches(_known(left, change_of)):
                await transport.replicate(node_id, batch, timeout_ms=timeout_for_size_ms(timeout_ms, size))
                for change in batch:
                    del left[change.key]
        except (PeerUnreachable, asyncio.CancelledError) as failure:
            for key in left:
                hints.add(node_id, key)
            if isinstance(failure, asyncio.CancelledError):
                raise
            peers.failed(failure, timeout_ms)
            return
        peers.answered(node_id)


@dataclass(frozen=True, slots=True)
class OwnerConfig:
    """A node's identity and timeouts. Times are in milliseconds."""

    node_id: str
    min_members: int = 0
    """Minimum number of nodes in the ring; with fewer, writes are refused."""
    replication_timeout_ms: int = 500
    """Time that a write waits for its replicas."""


class Owner:
    """Executes operations on keys that this node owns."""

    def __init__(
        self,
        config: OwnerConfig,
        shard: Shard,
        clock: Clock,
        transport: Transport,
        peers: Peers,
        replicator: Replicator,
        ownership: Ownership,
        on_gap: Callable[[], None],
        learn_fences: Callable[[int], Awaitable[bool]],
    ) -> None:
        self._on_gap = on_gap
        self._learn_fences = learn_fences
        self.shard = shard
        self._replicator = replicator
        self._config = config
        self._node_id = config.node_id
        self.writes = ReplicatedWrites(
            config.node_id,
            config.replication_timeout_ms,
            shard,
            clock,
            peers,
            self._replicator,
            self.mend,
        )
        self.begin = OwnOperations(shard, peers, ownership, self.writes).begin
        """Same as `execute`, for keys of which this node certainly has the latest versions."""
        self._transport = transport
        self._peers = peers
        self._ownership = ownership

    async def execute(
        self, call: RequestBudget, operations: Sequence[Operation], unreachable: frozenset[str]
    ) -> list[Result]:
        """Executes the operations in order. Nodes in `unreachable` get no copies."""
        if not self._ownership.may_answer():
            await self._read_repair(call, operations)
        done = self.begin(call, operations, unreachable)
        if not isinstance(done, Deferred):
            return done
        await done.future
        return done.result()

    async def mend(self, sent: Sent, copies: list[CopyCounts]) -> Written:
        """Handles replicas that did not answer, or that have a later version.

        A later version shows that this node missed a write while it could not be reached. The change, which
        was in fact made after that write, gets a higher version and is sent again. But values in `fills` were
        loaded before that write, and give way to it.
        """
        changes, targets = sent.changes, sent.targets
        if any(made.missed for made in copies):
            await self._write_to_fallbacks(sent, copies)
        newer: dict[int, Change] = {}
        versions = [change.version for change in changes]
        for position, (change, made) in enumerate(zip(changes, copies, strict=True)):
            if made.latest > change.version and change.key in sent.fills:
                versions[position] = made.latest
                self.shard.drop(change.key, change.version)
                timeout_ms = sent.call.attempt_ms(self._config.replication_timeout_ms)
                await asyncio.gather(
                    *(self._fetch(node_id, [change.key], timeout_ms) for node_id in targets[position])
                )
            elif made.latest > change.version:
                outdone = self.shard.bump_version(change, made.latest)
                if outdone is not None:
                    newer[position] = outdone
                    versions[position] = outdone.version
        if newer:
            again = [targets[position] for position in newer]
            outdoing = list(newer.values())
            timeout_ms = sent.call.attempt_ms(self._config.replication_timeout_ms, bytes_in(outdoing))
            second = await self._replicator.replicate(outdoing, again, timeout_ms, sent.unreachable)
            for position, made in zip(newer, second, strict=True):
                copies[position] = made
        return [(version, made.count) for version, made in zip(versions, copies, strict=True)]

    async def replay_hints(self) -> None:
        """Sends nodes that can be reached again the writes that they missed. Must be called often."""
        self._ownership.note_activity()
        for node_id in self._replicator.hints.nodes():
            if not self._peers.is_avoided(node_id):
                await replay(
                    node_id,
                    self._replicator.hints,
                    self.shard.change,
                    self._transport,
                    self._peers,
                    self._config.replication_timeout_ms,
                )
                if self._replicator.hints.take_gap(node_id):
                    self._on_gap()

    async def _read_repair(self, call: RequestBudget, operations: Sequence[Operation]) -> None:
        """Read repair: fetches newer versions from the other holders, if this node may have missed some.

        Owners that did not answer recently are asked all the same, because a miss costs the caller a query;
        only those that gossip suspects are skipped.
        """
        by_node: dict[str, list[str]] = {}
        keys = [key for key in keys_of(operations) if not self._ownership.knows(key)]
        for key, node_ids in zip(keys, self._other_holders(keys), strict=True):
            for node_id in node_ids:
                if node_id not in self._peers.view.suspects:
                    by_node.setdefault(node_id, []).append(key)
        timeout_ms = call.attempt_ms(self._config.replication_timeout_ms)
        if self._ownership.lacks_fences and by_node:
            self._ownership.lacks_fences = not await self._learn_fences(timeout_ms)
        await asyncio.gather(*(self._fetch(*item, timeout_ms) for item in by_node.items()))

    async def _fetch(self, node_id: str, keys: list[str], timeout_ms: int) -> None:
        known = list(map(self.shard.version, keys))
        try:
            changes = await self._transport.fetch(node_id, keys, known, timeout_ms=timeout_ms)
        except PeerUnreachable as failure:
            self._peers.failed(failure, timeout_ms)
            return
        self._peers.answered(node_id)
        self.shard.merge_many(changes)

    def _other_holders(self, keys: Sequence[str]) -> list[list[str]]:
        return self._peers.view.other_holders(keys, self._node_id)

    async def _write_to_fallbacks(self, sent: Sent, copies: list[CopyCounts]) -> None:
        """Sends changes whose replica did not answer to the next nodes of the ring.

        They will own these keys if that replica is dead.
        """
        ring = self._peers.view.ring
        count = ring.replication_factor
        lost = sent.unreachable | self._peers.view.suspects
        positions: list[int] = []
        targets: list[list[str]] = []
        for position, (change, made) in enumerate(zip(sent.changes, copies, strict=True)):
            lacking = min(len(made.missed), count - 1 - made.count)
            if lacking > 0:
                then = ring.owners_without({*lost, *made.missed} - {self._node_id}, change.key, count)
                before = {*sent.targets[position], self._node_id}
                useful = [node_id for node_id in then if node_id not in before]
                positions.append(position)
                targets.append(useful[:lacking])
        chosen = [sent.changes[position] for position in positions]
        timeout_ms = sent.call.attempt_ms(self._config.replication_timeout_ms, bytes_in(chosen))
        made_there = await self._replicator.replicate(
            chosen, targets, timeout_ms, sent.unreachable, hints=False
        )
        for position, made in zip(positions, made_there, strict=True):
            copies[position].count += made.count
            copies[position].latest = max(copies[position].latest, made.latest)
