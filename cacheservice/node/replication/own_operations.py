"""Executes operations on keys of which this node certainly has the latest versions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from cacheservice.errors import CacheServiceError, OutcomeUnknown, TooFewReplicas, format_key
from cacheservice.node.cluster.peers import NOWHERE, Peers, RequestBudget
from cacheservice.node.deferred import Deferred, MaybeDeferred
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
    may_repeat,
)
from cacheservice.node.rebalancing.ownership import Ownership
from cacheservice.node.replication.replicator import ReplicatedWrites, Written
from cacheservice.node.shard.journal import Journal
from cacheservice.node.shard.response_size import (
    ROW_BYTES,
    answer_bytes,
    beyond,
    is_pop,
    response_limit,
    too_large,
)
from cacheservice.node.shard.shard import Shard


class OwnOperations:
    """Applies operations, and replicates the writes among them."""

    def __init__(self, shard: Shard, peers: Peers, ownership: Ownership, writes: ReplicatedWrites) -> None:
        self._shard = shard
        self._peers = peers
        self._ownership = ownership
        self._writes = writes

    def begin(
        self, call: RequestBudget, operations: Sequence[Operation], unreachable: frozenset[str] = NOWHERE
    ) -> MaybeDeferred[list[Result]]:
        """Executes the operations in order. Nodes in `unreachable` get no copies."""
        answers: list[Result] = []
        changes: list[Change] = []
        positions: list[int] = []
        refusal = self._ownership.refusal()
        journal = self._shard.journal
        noted = 0 if journal is None else journal.awaited
        left_out: frozenset[int] = frozenset()
        sizes = [0]
        if len(operations) > 1:
            sizes = self._shard.sizes(operations)
            # A pop usually returns a small part of its list, so it counts only once its turn has come.
            reads = [0 if is_pop(each) else size for each, size in zip(operations, sizes, strict=True)]
            left_out = frozenset(beyond(reads, self._shard.max_answer_bytes))
        room = response_limit(operations, self._shard.max_answer_bytes) - ROW_BYTES * len(operations)
        used = 0
        is_full = False
        for position, operation in enumerate(operations):
            change = None
            answer: Result
            # The first large answer always fits, so that a caller who repeats the rest makes progress.
            is_limited = used > ROW_BYTES * position
            if is_limited and not is_full and position not in left_out:
                is_full = used + (self._shard.sizes((operation,))[0] if changes else sizes[position]) > room
            if is_full or position in left_out:
                answers.append(too_large())
                continue
            try:
                if refusal is None:
                    self._check_replicas(operation)
                    if journal is not None and not isinstance(operation, NO_WRITES):
                        journal.check(operation.key)
                    answer, change = self._shard.apply(operation)
                    if change is None and self._shard.tombstones.keeps:
                        self._changed_nothing(operation)
                else:
                    answer = self._read_alone(operation, refusal)
                if isinstance(answer, CollectionRead):
                    if is_limited and used + answer.size > room:
                        is_full = True
                        raise too_large()
                    if answer.copy_ttl_ms is not None and self._ownership.owns([operation.key]):
                        answer.owner_epoch = self._ownership.ring_epoch()
                used += answer_bytes(operation, answer)
            except CacheServiceError as error:
                answer = error.without_traceback()
            if change is not None:
                changes.append(change)
                positions.append(len(answers))
            answers.append(answer)
        done: MaybeDeferred[list[Result]] = answers
        if changes and self._ownership.has_replicas:
            waited_for = {
                operation.key
                for operation in operations
                if isinstance(operation, Set) and operation.min_replicas > 1
            }
            fills = {
                operation.key
                for operation in operations
                if isinstance(operation, (Set, WriteCollection)) and operation.lease_token
            }
            written = self._writes.make(call, changes, unreachable, waited_for, fills)
            done = Deferred(written, partial(_with_copies, operations, answers, positions))
        elif changes:
            alone = [(change.version, 0) for change in changes]
            done = _with_copies(operations, answers, positions, alone)
        if journal is None or journal.awaited == noted:
            return done
        left_ms = call.deadline - call.clock.now_ms()
        return journal.hold(done, left_ms, partial(_unsafe, journal, operations, positions))

    def _changed_nothing(self, operation: Operation) -> None:
        """If a write found no entry, one that is still in a snapshot must stay out: it lacks that write.

        But what has a journal must not be lost because its node is not back yet.
        """
        shard, key = self._shard, operation.key
        if not (isinstance(operation, NO_WRITES) or shard.holds(key) or shard.namespaces.of(key).journal):
            shard.tombstones.outdate(key, shard.reading())

    def _check_replicas(self, operation: Operation) -> None:
        """Refuses a write that requires more copies than there are nodes, before it is applied."""
        if not isinstance(operation, Set) or operation.min_replicas < 2:
            return
        holders = len(self._peers.view.ring.owners(operation.key, operation.min_replicas))
        if holders < operation.min_replicas:
            raise _too_few(operation, holders, "was not written, since it could only be")

    def _read_alone(self, operation: Operation, refusal: CacheServiceError) -> Result:
        """Answers a read while this node refuses writes.

        A miss is refused if the caller wants the lease, because it could not store the loaded value here.
        """
        if isinstance(operation, ReadCollection):
            return self._shard.apply(operation)[0]
        if not isinstance(operation, Get):
            raise refusal
        found = self._shard.get(replace(operation, lease=False))
        if operation.lease and found.outcome is GetOutcome.MISS:
            raise refusal
        return found


def _with_copies(
    operations: Sequence[Operation], answers: list[Result], positions: list[int], written: Written
) -> list[Result]:
    """Completes the answers at `positions`, which are those to writes."""
    for position, (version, copies) in zip(positions, written, strict=True):
        answers[position] = _written(operations[position], answers[position], version, 1 + copies)
    return answers


def _unsafe(
    journal: Journal,
    operations: Sequence[Operation],
    positions: Sequence[int],
    answers: list[Result],
    failure: str,
) -> list[Result]:
    """Replaces the answers to writes that should be on the disk, and are not, by errors.

    They have been made, so that callers must not simply repeat a counter or a condition.
    """
    written = [operations[position] for position in positions]
    for row, error in journal.lost([operation.key for operation in written], failure).items():
        answers[positions[row]] = error if may_repeat(written[row]) else OutcomeUnknown(error.message)
    return answers


def _written(operation: Operation, answer: Result, version: int, replicas: int) -> Result:
    """Returns the answer to a write that now has `version` on `replicas` nodes."""
    if isinstance(answer, (CacheServiceError, GetResult, ReleaseResult, RenewResult, CollectionRead)):
        return answer
    if isinstance(answer, CollectionWritten):
        return _collection_written(operation, answer, version, replicas)
    if not isinstance(answer, SetResult) or not isinstance(operation, Set):
        return replace(answer, version=version)
    if operation.lease_token and version != answer.version:
        return SetResult(False, version, reason=NotStored.LEASE_VOID)
    if replicas < operation.min_replicas:
        return _too_few(operation, replicas, "was written, but is only")
    return SetResult(answer.stored, version, replicas, answer.reason)


def _collection_written(
    operation: Operation, answer: CollectionWritten, version: int, replicas: int
) -> CollectionWritten:
    if isinstance(operation, WriteCollection) and operation.lease_token and version != answer.version:
        answer.outcome = CollectionOutcome.LEASE_VOID
    if answer.version:
        answer.version = version
    answer.replicas = replicas
    return answer


def _too_few(operation: Set, replicas: int, state: str) -> TooFewReplicas:
    return TooFewReplicas(
        f"{format_key(operation.key)} {state} on {replicas} of {operation.min_replicas} nodes",
        replicas=str(replicas),
        min_replicas=str(operation.min_replicas),
    )
