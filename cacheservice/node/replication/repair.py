"""Brings diverged replicas back together: read repair, sloppy quorums and the replay of hints.

All three follow Dynamo (DeCandia et al., SOSP 2007).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence

from cacheservice.node.cluster.peers import Peers, RequestBudget, timeout_for_size_ms
from cacheservice.node.cluster.transport import PeerUnreachable, Transport
from cacheservice.node.operations import Change, Operation, bytes_in, keys_of
from cacheservice.node.rebalancing.ownership import Ownership
from cacheservice.node.rebalancing.plan import batches
from cacheservice.node.replication.hints import Hints
from cacheservice.node.replication.replicator import (
    Ack,
    InFlightWrite,
    ReplicaStatus,
    Replicator,
)
from cacheservice.node.shard.shard import Shard

HINTS_PER_BATCH = 500


def _current_changes(keys: dict[str, None], change_of: Callable[[str], Change | None]) -> Iterator[Change]:
    """Yields the current state of each key. Removes keys without an entry or a tombstone from `keys`."""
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
    """Sends a node the current state of each key for which it has a hint. Stops at the first failure."""
    while keys := hints.take(node_id, HINTS_PER_BATCH):
        left = dict.fromkeys(keys)
        try:
            for batch, size in batches(_current_changes(left, change_of)):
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
        peers.succeeded(node_id)


class Repair:
    """Repairs this node and its replicas after one of them has missed writes."""

    def __init__(
        self,
        shard: Shard,
        transport: Transport,
        peers: Peers,
        replicator: Replicator,
        ownership: Ownership,
        timeout_ms: int,
        on_hints_dropped: Callable[[], None],
        fetch_fences: Callable[[int], Awaitable[bool]],
    ) -> None:
        """`timeout_ms` limits each request to a peer. `on_hints_dropped` must start a full comparison."""
        self._node_id = peers.node_id
        self._shard = shard
        self._transport = transport
        self._peers = peers
        self._replicator = replicator
        self._ownership = ownership
        self._timeout_ms = timeout_ms
        self._on_hints_dropped = on_hints_dropped
        self._fetch_fences = fetch_fences

    async def repair_replicas(self, write: InFlightWrite, statuses: list[ReplicaStatus]) -> list[Ack]:
        """Completes a write whose replicas did not respond, or hold a later version.

        A later version shows that this node missed a write while it was unreachable. Its own write happened
        afterwards, so it gets a higher version and is sent again. A value in `write.fills` may have been
        loaded before the missed write, so it is dropped instead.
        """
        changes, targets = write.changes, write.targets
        if any(status.missed for status in statuses):
            await self._write_to_fallbacks(write, statuses)
        voided: list[int] = []
        newer: dict[int, Change] = {}
        versions = [change.version for change in changes]
        for position, (change, status) in enumerate(zip(changes, statuses, strict=True)):
            if status.latest > change.version and position in write.fills:
                versions[position] = status.latest
                self._shard.drop(change.key, change.version)
                voided.append(position)
            elif status.latest > change.version:
                bumped = self._shard.bump_version(change, status.latest)
                if bumped is not None:
                    newer[position] = bumped
                    versions[position] = bumped.version
        # Only now: a fetched entry would replace a later write of the batch before its version is bumped.
        for position in voided:
            keys, timeout_ms = [changes[position].key], write.budget.attempt_ms(self._timeout_ms)
            await asyncio.gather(*(self._fetch(node_id, keys, timeout_ms) for node_id in targets[position]))
        if newer:
            again = [targets[position] for position in newer]
            resent = list(newer.values())
            timeout_ms = write.budget.attempt_ms(self._timeout_ms, bytes_in(resent))
            second = await self._replicator.replicate(resent, again, timeout_ms, write.unreachable)
            for position, status in zip(newer, second, strict=True):
                statuses[position] = status
        return [(version, 1 + status.count) for version, status in zip(versions, statuses, strict=True)]

    async def replay_hints(self) -> None:
        """Sends nodes that can be reached again the writes that they missed. Must be called often."""
        self._ownership.note_activity()
        for node_id in self._replicator.hints.nodes():
            if not self._peers.is_avoided(node_id):
                await replay(
                    node_id,
                    self._replicator.hints,
                    self._shard.change,
                    self._transport,
                    self._peers,
                    self._timeout_ms,
                )
                if self._replicator.hints.take_gap(node_id):
                    self._on_hints_dropped()

    async def read_repair(self, budget: RequestBudget, operations: Sequence[Operation]) -> None:
        """Read repair: fetches newer versions from the other holders, if this node may have missed some.

        Owners that did not respond recently are asked all the same, because a miss costs the caller a query;
        only those that gossip suspects are skipped.
        """
        if self._ownership.is_up_to_date():
            return
        by_node: dict[str, list[str]] = {}
        keys = [key for key in keys_of(operations) if not self._ownership.knows(key)]
        for key, node_ids in zip(keys, self._peers.view.other_holders(keys, self._node_id), strict=True):
            for node_id in node_ids:
                if node_id not in self._peers.view.suspects:
                    by_node.setdefault(node_id, []).append(key)
        timeout_ms = budget.attempt_ms(self._timeout_ms)
        if self._ownership.lacks_fences and by_node:
            self._ownership.lacks_fences = not await self._fetch_fences(timeout_ms)
        await asyncio.gather(*(self._fetch(*item, timeout_ms) for item in by_node.items()))

    async def _fetch(self, node_id: str, keys: list[str], timeout_ms: int) -> None:
        known = list(map(self._shard.version, keys))
        try:
            changes = await self._transport.fetch(node_id, keys, known, timeout_ms=timeout_ms)
        except PeerUnreachable as failure:
            self._peers.failed(failure, timeout_ms)
            return
        self._peers.succeeded(node_id)
        self._shard.merge_many(changes)

    async def _write_to_fallbacks(self, write: InFlightWrite, statuses: list[ReplicaStatus]) -> None:
        """Sends changes whose replica did not respond to the next nodes of the ring.

        They will own these keys if that replica is dead.
        """
        ring = self._peers.view.ring
        count = ring.replication_factor
        lost = write.unreachable | self._peers.view.suspects
        positions: list[int] = []
        targets: list[list[str]] = []
        for position, (change, status) in enumerate(zip(write.changes, statuses, strict=True)):
            lacking = min(len(status.missed), count - 1 - status.count)
            if lacking > 0:
                successors = ring.owners_without({*lost, *status.missed} - {self._node_id}, change.key, count)
                before = {*write.targets[position], self._node_id}
                useful = [node_id for node_id in successors if node_id not in before]
                positions.append(position)
                targets.append(useful[:lacking])
        chosen = [write.changes[position] for position in positions]
        timeout_ms = write.budget.attempt_ms(self._timeout_ms, bytes_in(chosen))
        fallbacks = await self._replicator.replicate(
            chosen, targets, timeout_ms, write.unreachable, hints=False
        )
        for position, status in zip(positions, fallbacks, strict=True):
            statuses[position].count += status.count
            statuses[position].latest = max(statuses[position].latest, status.latest)
