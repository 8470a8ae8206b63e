"""Copies every write to the replicas before it is acknowledged."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Sequence
from functools import partial
from typing import Any, TypeAlias

from cacheservice.latency import CALL_WAITS, REPLICAS
from cacheservice.node.cluster.peers import NOWHERE, Peers, RequestBudget
from cacheservice.node.cluster.transport import PeerUnreachable, Transport
from cacheservice.node.operations import Change, bytes_in
from cacheservice.node.replication.hints import Hints
from cacheservice.node.shard.shard import Shard
from cacheservice.store.record import Record


class ReplicaStatus(Record):
    """The replicas' responses to one change.

    `count` replicas hold the change or a later one, the nodes in `missed` did not respond, and `latest` is
    the highest version reported.
    """

    def __init__(self, count: int = 0, missed: tuple[str, ...] = (), latest: int = 0) -> None:
        self.count = count
        self.missed = missed
        self.latest = latest


class Replicator:
    """Sends changes to replicas, in one request per replica, and collects their responses.

    A replica that does not respond in time, or is avoided, does not fail the write: it gets a hint, and
    receives the write later (hinted handoff). Changes that have a patch are sent as such first, and as a
    whole to replicas that lack the version before.
    """

    def __init__(self, transport: Transport, peers: Peers) -> None:
        self.failures = 0
        self.hints = Hints()
        self.has_async_writes = asyncio.Event()
        """Set when there are hints that can be sent at once."""
        self._transport = transport
        self._peers = peers

    def replicate(
        self,
        changes: Sequence[Change],
        targets: Sequence[Sequence[str]],
        timeout_ms: int,
        unreachable: Collection[str] = (),
        *,
        hints: bool = True,
    ) -> asyncio.Future[list[ReplicaStatus]]:
        """Sends each change to its targets; done when all have responded, after at most `timeout_ms`.

        Targets in `unreachable` are not tried. Without `hints`, missed changes are not remembered. The
        changes are already applied here, so replication continues even if nobody waits for it any more.
        """
        by_node: dict[str, list[int]] = {}
        for position, node_ids in enumerate(targets):
            for node_id in node_ids:
                by_node.setdefault(node_id, []).append(position)
        sending = _Round(changes, timeout_ms, hints)
        for node_id, positions in by_node.items():
            if node_id in unreachable or self._peers.is_avoided(node_id):
                self._missed(sending, node_id, positions)
                continue
            some = changes if len(positions) == len(changes) else [changes[row] for row in positions]
            self._send(sending, node_id, positions, [change.delta or change for change in some])
        if not sending.left:
            sending.done.set_result(sending.statuses)
        elif sending.waits is not None:
            sending.waits.begin(REPLICAS)
        return sending.done

    def replicate_async(self, node_ids: Sequence[str], key: str) -> None:
        """Replicates a key asynchronously: adds hints for the nodes, and wakes the hinted handoff."""
        for node_id in node_ids:
            self.hints.add(node_id, key)
        self.has_async_writes.set()

    def _send(self, sending: _Round, node_id: str, positions: list[int], changes: Sequence[Change]) -> None:
        sending.left += 1
        request = self._transport.replicate(node_id, changes, timeout_ms=sending.timeout_ms)
        response = request if isinstance(request, asyncio.Future) else asyncio.create_task(request)
        response.add_done_callback(partial(self._on_response, sending, node_id, positions, changes))

    def _on_response(
        self,
        sending: _Round,
        node_id: str,
        positions: list[int],
        changes: Sequence[Change],
        response: asyncio.Future[list[int]],
    ) -> None:
        error = asyncio.CancelledError() if response.cancelled() else response.exception()
        versions = response.result() if error is None else []
        if len(versions) == len(positions):
            self._peers.succeeded(node_id)
            self._confirmed(sending, node_id, positions, changes, versions)
        else:
            if isinstance(error, PeerUnreachable):
                self._peers.failed(error, sending.timeout_ms)
            elif error is not None and not sending.done.done():
                sending.done.set_exception(error)
            self._missed(sending, node_id, positions)
        sending.left -= 1
        if sending.left:
            return
        if sending.waits is not None:
            sending.waits.end(REPLICAS)
        if not sending.done.done():
            sending.done.set_result(sending.statuses)

    def _missed(self, sending: _Round, node_id: str, positions: list[int]) -> None:
        for position in positions:
            sending.statuses[position].missed += (node_id,)
            if sending.hints:
                self.failures += 1
                self.hints.add(node_id, sending.changes[position].key)

    def _confirmed(
        self,
        sending: _Round,
        node_id: str,
        positions: list[int],
        changes: Sequence[Change],
        versions: list[int],
    ) -> None:
        unpatched: list[int] = []
        for position, change, version in zip(positions, changes, versions, strict=True):
            status = sending.statuses[position]
            if version >= change.version:
                status.count += 1
                status.latest = max(status.latest, version)
            elif change.patch is not None:
                unpatched.append(position)
            else:
                self.failures += 1
        if unpatched:
            self._send(sending, node_id, unpatched, [sending.changes[position] for position in unpatched])


class _Round:
    """One round of requests to replicas, and the responses so far."""

    def __init__(self, changes: Sequence[Change], timeout_ms: int, hints: bool) -> None:
        self.changes = changes
        self.timeout_ms = timeout_ms
        self.hints = hints
        self.left = 0
        """Number of replicas that have not responded yet."""
        self.statuses = [ReplicaStatus() for _ in changes]
        self.waits = CALL_WAITS.get()
        """Latency accounting of the request that wrote the changes."""
        self.done: asyncio.Future[list[ReplicaStatus]] = asyncio.get_running_loop().create_future()


Ack: TypeAlias = tuple[int, int]
"""The final version of a write, and the number of nodes, this one included, that hold it or a later one."""


class InFlightWrite:
    """Changes that wait for their replicas. `targets` lists the replicas of each change."""

    def __init__(
        self,
        budget: RequestBudget,
        changes: Sequence[Change],
        targets: list[list[str]],
        unreachable: frozenset[str],
        fills: Collection[int],
    ) -> None:
        self.budget = budget
        self.changes = changes
        self.targets = targets
        self.unreachable = unreachable
        self.fills = fills
        self.acks: asyncio.Future[list[Ack]] = asyncio.get_running_loop().create_future()


RepairReplicas = Callable[[InFlightWrite, list[ReplicaStatus]], Coroutine[Any, Any, list[Ack]]]


class ReplicatedWrites:
    """Chooses the replicas of each write and waits up to `timeout_ms` for them.

    Calls `repair` if a replica fails or has a later version.
    """

    def __init__(
        self,
        timeout_ms: int,
        shard: Shard,
        peers: Peers,
        replicator: Replicator,
        repair: RepairReplicas,
    ) -> None:
        self._node_id = peers.node_id
        self._timeout_ms = timeout_ms
        self._namespaces = shard.namespaces
        self._any_async = shard.namespaces.any_async
        self._peers = peers
        self._replicator = replicator
        self._repair = repair
        self._repairs: set[asyncio.Task[list[Ack]]] = set()

    def replicate(
        self,
        budget: RequestBudget,
        changes: Sequence[Change],
        unreachable: frozenset[str] = NOWHERE,
        synchronous: Collection[str] = (),
        fills: Collection[int] = (),
    ) -> asyncio.Future[list[Ack]]:
        """Sends the changes to the replicas of their keys. Replicas in `unreachable` get hints instead.

        In a namespace with asynchronous replication, it waits only for the keys in `synchronous`. `fills`
        are the positions of the values that were loaded under a lease; see `Repair.repair_replicas`.
        """
        targets = self._targets([change.key for change in changes], synchronous)
        write = InFlightWrite(budget, changes, targets, unreachable, fills)
        timeout_ms = budget.attempt_ms(self._timeout_ms, bytes_in(changes))
        replicated = self._replicator.replicate(changes, targets, timeout_ms, unreachable)
        replicated.add_done_callback(partial(self._on_replicated, write))
        return write.acks

    def _on_replicated(self, write: InFlightWrite, replicated: asyncio.Future[list[ReplicaStatus]]) -> None:
        error = replicated.exception()
        if error is not None:
            _fail(write.acks, error)
            return
        statuses = replicated.result()
        acks: list[Ack] = []
        for change, status in zip(write.changes, statuses, strict=True):
            if status.missed or status.latest > change.version:
                task = asyncio.create_task(self._repair(write, statuses))
                self._repairs.add(task)
                task.add_done_callback(partial(self._on_repaired, write))
                return
            acks.append((change.version, 1 + status.count))
        if not write.acks.done():
            write.acks.set_result(acks)

    def _on_repaired(self, write: InFlightWrite, task: asyncio.Task[list[Ack]]) -> None:
        self._repairs.discard(task)
        if task.cancelled():
            write.acks.cancel()
        elif (error := task.exception()) is not None:
            _fail(write.acks, error)
        elif not write.acks.done():
            write.acks.set_result(task.result())

    def _targets(self, keys: Sequence[str], synchronous: Collection[str]) -> list[list[str]]:
        """Returns the other holders of each key; none if it is replicated asynchronously, by hints."""
        targets = self._peers.view.other_holders(keys, self._node_id)
        if self._any_async:
            for position, key in enumerate(keys):
                if key not in synchronous and self._namespaces.of(key).is_async:
                    self._replicator.replicate_async(targets[position], key)
                    targets[position] = []
        return targets


def _fail(acks: asyncio.Future[list[Ack]], error: BaseException) -> None:
    if not acks.done():
        acks.set_exception(error)
