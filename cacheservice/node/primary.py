"""Applies operations to this node's shard, and commits the writes among them.

A node acts as a key's primary if it is the first of the key's owners, or if the owners before it cannot be
reached. Every write of a key by a client ends in `Primary.commit`.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial
from typing import TypeAlias

from cacheservice.clock import Clock
from cacheservice.errors import CacheServiceError, NotOnDisk, OutcomeUnknown, TooFewReplicas, format_key
from cacheservice.node.cluster.peers import NOWHERE, Peers, RequestBudget
from cacheservice.node.deferred import Deferred, MaybeDeferred, then
from cacheservice.node.operations import (
    NO_WRITES,
    Change,
    CollectionOutcome,
    CollectionRead,
    CollectionWritten,
    Get,
    GetOutcome,
    GetResult,
    NotStored,
    Operation,
    ReadCollection,
    ReleaseResult,
    RenewResult,
    Result,
    Set,
    SetResult,
    WriteCollection,
    is_idempotent,
)
from cacheservice.node.rebalancing.ownership import Ownership
from cacheservice.node.replication.replicator import Ack, ReplicatedWrites
from cacheservice.node.shard.columns import Errors, Reads, Row, Writes
from cacheservice.node.shard.journal import Journal
from cacheservice.node.shard.response_size import (
    ROW_BYTES,
    is_pop,
    overflowing_positions,
    response_limit,
    result_bytes,
    too_large,
)
from cacheservice.node.shard.shard import Shard

Acks: TypeAlias = list[Ack | NotOnDisk]
"""The result of a commit: for each change its acknowledgement, or the reason why it is not durable."""


class Primary:
    """Executes operations on this node. Each method has changed the shard by the time it returns."""

    def __init__(
        self, shard: Shard, clock: Clock, peers: Peers, ownership: Ownership, replication: ReplicatedWrites
    ) -> None:
        self._shard = shard
        self._clock = clock
        self._peers = peers
        self._ownership = ownership
        self._replication = replication

    def apply(
        self, budget: RequestBudget, operations: Sequence[Operation], unreachable: frozenset[str] = NOWHERE
    ) -> MaybeDeferred[list[Result]]:
        """Applies the operations in order and commits their changes. Returns a result or an error for each.

        The caller must have made sure that this node has the latest version of every key. Replicas in
        `unreachable` get hints instead of the changes.
        """
        results: list[Result] = []
        changes: list[Change] = []
        positions: list[int] = []
        fills: set[int] = set()
        refusal = self._ownership.refusal()
        omitted: frozenset[int] = frozenset()
        sizes = [0]
        if len(operations) > 1:
            sizes = self._shard.sizes(operations)
            # A pop usually returns a small part of its list, so it counts only once its turn has come.
            reads = [0 if is_pop(each) else size for each, size in zip(operations, sizes, strict=True)]
            omitted = frozenset(overflowing_positions(reads, self._shard.max_response_bytes))
        room = response_limit(operations, self._shard.max_response_bytes) - ROW_BYTES * len(operations)
        used = 0
        is_full = False
        for position, operation in enumerate(operations):
            change = None
            result: Result
            # The first large result always fits, so that a caller who retries the rest makes progress.
            is_limited = used > ROW_BYTES * position
            if is_limited and not is_full and position not in omitted:
                is_full = used + (self._shard.sizes((operation,))[0] if changes else sizes[position]) > room
            if is_full or position in omitted:
                results.append(too_large())
                continue
            try:
                if refusal is None:
                    result, change = self._apply_one(operation)
                else:
                    result = self._apply_read_only(operation, refusal)
                if isinstance(result, CollectionRead):
                    if is_limited and used + result.size > room:
                        is_full = True
                        raise too_large()
                    if result.copy_ttl_ms is not None and self._ownership.owns([operation.key]):
                        result.owner_epoch = self._ownership.ring_epoch()
                used += result_bytes(operation, result)
            except CacheServiceError as error:
                result = error.without_traceback()
            if change is not None:
                if isinstance(operation, (Set, WriteCollection)) and operation.lease_token:
                    fills.add(len(changes))
                changes.append(change)
                positions.append(position)
            results.append(result)
        if not changes:
            return results
        synchronous = {each.key for each in operations if isinstance(each, Set) and each.min_replicas > 1}
        acks = self.commit(budget, changes, unreachable, synchronous, fills)
        return then(acks, partial(_complete_results, operations, results, positions))

    def commit(
        self,
        budget: RequestBudget,
        changes: Sequence[Change],
        unreachable: frozenset[str] = NOWHERE,
        synchronous: Collection[str] = (),
        fills: Collection[int] = (),
    ) -> MaybeDeferred[Acks]:
        """Replicates changes that were just applied, and waits until the journaled ones are durable.

        Both waits overlap, and end before the budget's deadline. `ReplicatedWrites.replicate` describes the
        last three arguments.
        """
        acks: MaybeDeferred[Acks]
        if self._ownership.has_replicas:
            acks = Deferred(self._replication.replicate(budget, changes, unreachable, synchronous, fills))
        else:
            acks = [(change.version, 1) for change in changes]
        journal = self._shard.journal
        if journal is None:
            return acks
        keys = [change.key for change in changes]
        if not journal.needs_sync(keys):
            return acks
        timeout_ms = budget.deadline - self._clock.now_ms()
        return journal.wait_durable(acks, timeout_ms, partial(_with_disk_errors, journal, keys))

    def get_many(
        self,
        keys: list[str],
        *,
        values_only: bool = False,
        lease: bool = False,
        keep_compressed: bool = False,
    ) -> Reads | None:
        """Reads the keys as columns; returns None unless this node is their primary and up to date.

        `Coordinator.get_many` describes the options.
        """
        if not self._ownership.owns(keys):
            return None
        return self._shard.get_many(
            keys, values_only=values_only, lease=lease, keep_compressed=keep_compressed
        )

    def set_many(self, rows: Sequence[Row], timeout_ms: int) -> MaybeDeferred[Writes] | None:
        """Applies and commits unconditional writes, as columns.

        Returns None, and writes nothing, unless this node is the primary of all keys and accepts the writes.
        """
        keys = [row[0] for row in rows]
        journal = self._shard.journal
        if not self._ownership.may_write(keys) or (journal is not None and journal.refuses(keys)):
            return None
        needs_commit = self._ownership.has_replicas or journal is not None
        versions, errors, changes = self._shard.set_many(rows, with_changes=needs_commit)
        if not changes:
            return Writes(versions, [1 if version else 0 for version in versions], errors)
        budget = RequestBudget(self._clock, self._clock.now_ms() + timeout_ms, 0)
        return then(self.commit(budget, changes), partial(_complete_writes, versions, errors))

    def _apply_one(self, operation: Operation) -> tuple[Result, Change | None]:
        shard, key = self._shard, operation.key
        if isinstance(operation, Set) and operation.min_replicas > 1:
            owners = len(self._peers.view.ring.owners(key, operation.min_replicas))
            if owners < operation.min_replicas:
                raise _too_few_replicas(operation, owners, "was not written, since it could only be")
        if shard.journal is not None and not isinstance(operation, NO_WRITES):
            shard.journal.check(key)
        result, change = shard.apply(operation)
        if change is None and shard.tombstones.is_retaining:
            self._block_restore(operation)
        return result, change

    def _block_restore(self, operation: Operation) -> None:
        """Keeps a snapshot from restoring a key for which a write has just found no entry.

        The restored entry would lack the write. Journaled keys are exempt: they must not be lost only
        because the node that holds them has not restarted yet.
        """
        shard, key = self._shard, operation.key
        if not (isinstance(operation, NO_WRITES) or shard.holds(key) or shard.namespaces.of(key).journal):
            shard.tombstones.mark_outdated(key, shard.next_version())

    def _apply_read_only(self, operation: Operation, refusal: CacheServiceError) -> Result:
        """Executes a read while this node refuses writes; raises `refusal` for other operations.

        A miss that asks for the lease is refused too, because the loaded value could not be stored here.
        """
        if isinstance(operation, ReadCollection):
            return self._shard.apply(operation)[0]
        if not isinstance(operation, Get):
            raise refusal
        found = self._shard.get(Get(operation.key, operation.known_version))
        if operation.lease and found.outcome is GetOutcome.MISS:
            raise refusal
        return found


def _with_disk_errors(journal: Journal, keys: Sequence[str], acks: Acks, failure: str) -> Acks:
    for row, error in journal.errors(keys, failure).items():
        acks[row] = error
    return acks


def _complete_writes(versions: list[int], errors: Errors, acks: Acks) -> Writes:
    """Builds the result of `set_many`. `acks` has an element for each row whose version is not 0."""
    remaining = iter(acks)
    replicas = [0] * len(versions)
    for row in range(len(versions)):
        if versions[row]:
            ack = next(remaining)
            if isinstance(ack, tuple):
                versions[row], replicas[row] = ack
            else:
                versions[row], errors[row] = 0, ack
    return Writes(versions, replicas, errors)


def _complete_results(
    operations: Sequence[Operation], results: list[Result], positions: list[int], acks: Acks
) -> list[Result]:
    """Updates the results of the writes at `positions` with the outcome of their commit."""
    for position, ack in zip(positions, acks, strict=True):
        operation = operations[position]
        if isinstance(ack, tuple):
            results[position] = _acknowledged(operation, results[position], ack[0], ack[1])
        else:
            # The write has been applied, so the caller must not retry an increment or a condition.
            results[position] = ack if is_idempotent(operation) else OutcomeUnknown(ack.message)
    return results


def _acknowledged(operation: Operation, result: Result, version: int, replicas: int) -> Result:
    """Returns the result of a write that now has `version` on `replicas` nodes."""
    if isinstance(result, (CacheServiceError, GetResult, ReleaseResult, RenewResult, CollectionRead)):
        return result
    if isinstance(result, CollectionWritten):
        if isinstance(operation, WriteCollection) and operation.lease_token and version != result.version:
            result.outcome = CollectionOutcome.LEASE_VOID
        if result.version:
            result.version = version
        result.replicas = replicas
        return result
    if not isinstance(result, SetResult) or not isinstance(operation, Set):
        result.version = version
        return result
    if operation.lease_token and version != result.version:
        return SetResult(False, version, reason=NotStored.LEASE_VOID)
    if replicas < operation.min_replicas:
        return _too_few_replicas(operation, replicas, "was written, but is only")
    return SetResult(result.stored, version, replicas, result.reason)


def _too_few_replicas(operation: Set, replicas: int, state: str) -> TooFewReplicas:
    return TooFewReplicas(
        f"{format_key(operation.key)} {state} on {replicas} of {operation.min_replicas} nodes",
        replicas=str(replicas),
        min_replicas=str(operation.min_replicas),
    )
