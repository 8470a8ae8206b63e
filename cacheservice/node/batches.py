"""Executes batches: reads, plain writes and deletions as columns, without an object per key.

If this node owns all keys, it executes the batch before the method returns; only the replicas may still have
to answer. Otherwise the method starts the requests to the other owners, and returns a deferred result.
"""

from __future__ import annotations

from asyncio import create_task
from collections.abc import Sequence
from functools import partial
from typing import TypeAlias

from cacheservice.node.deferred import Deferred, MaybeDeferred
from cacheservice.node.node import Node
from cacheservice.node.operations import (
    CollectionRead,
    Delete,
    Get,
    Operation,
    ReadCollection,
    Result,
    ValueJoin,
)
from cacheservice.node.rebalancing.ownership import Ownership
from cacheservice.node.replication.replicator import Written
from cacheservice.node.scatter_gather import ScatterGather, then
from cacheservice.node.shard.columns import Errors, Reads, Removals, Row, Writes, rows_of
from cacheservice.node.shard.journal import Journal
from cacheservice.node.shard.shard import Shard


class LocalBatches:
    """Executes batches whose keys all belong to this node. A batch sees the writes of earlier ones.

    Each method returns None, and does nothing, unless this node is certainly up to date for all keys, and can
    put them on its disk if it has to.
    """

    def __init__(self, node: Node) -> None:
        self._ownership: Ownership = node.ownership
        self._shard: Shard = node.shard
        self._replicate = node.replicate

    def get(
        self, keys: list[str], *, values_only: bool = False, lease: bool = False, as_held: bool = False
    ) -> Reads | None:
        """Reads the keys; see `Batches.get`."""
        if not self._ownership.owns(keys):
            return None
        return self._shard.get_many(keys, values_only=values_only, lease=lease, as_held=as_held)

    def set(self, rows: Sequence[Row], timeout_ms: int) -> MaybeDeferred[Writes] | None:
        keys = [row[0] for row in rows]
        journal = self._shard.journal
        if not self._ownership.may_write(keys) or (journal is not None and journal.refuses(keys)):
            return None
        noted = 0 if journal is None else journal.awaited
        has_replicas = self._ownership.has_replicas
        versions, errors, changes = self._shard.set_many(rows, with_changes=has_replicas)
        done: MaybeDeferred[Writes]
        if has_replicas:
            done = Deferred(self._replicate(changes, timeout_ms), partial(_writes, versions, errors))
        else:
            done = Writes(versions, [1 if version else 0 for version in versions], errors)
        if journal is None or journal.awaited == noted:
            return done
        return journal.hold(done, timeout_ms, partial(_unsafe_writes, journal, keys))

    def delete(self, keys: Sequence[str], timeout_ms: int) -> MaybeDeferred[Removals] | None:
        journal = self._shard.journal
        if not self._ownership.may_write(keys) or (journal is not None and journal.refuses(keys)):
            return None
        noted = 0 if journal is None else journal.awaited
        outcomes, changes = self._shard.delete_many(keys)
        done: MaybeDeferred[Removals]
        if self._ownership.has_replicas:
            done = Deferred(self._replicate(changes, timeout_ms), partial(_removals, outcomes))
        else:
            done = Removals(outcomes, [change.version for change in changes])
        if journal is None or journal.awaited == noted:
            return done
        return journal.hold(done, timeout_ms, partial(_unsafe_removals, journal, keys))


def _writes(versions: Sequence[int], errors: Errors, written: Written) -> Writes:
    replicated = iter(written)
    result = Writes([], [], errors)
    for version in versions:
        final, copies = next(replicated) if version else (0, -1)
        result.versions.append(final)
        result.replicas.append(1 + copies)
    return result


def _removals(outcomes: list[int], written: Written) -> Removals:
    return Removals(outcomes, [version for version, _ in written])


def _unsafe_writes(journal: Journal, keys: Sequence[str], writes: Writes, failure: str) -> Writes:
    """Replaces the results of writes that should be on the disk, and are not, by errors."""
    for row, error in journal.lost(keys, failure).items():
        writes.errors.setdefault(row, error)
        writes.versions[row] = writes.replicas[row] = 0
    return writes


def _unsafe_removals(journal: Journal, keys: Sequence[str], removals: Removals, failure: str) -> Removals:
    """Does the same for deletions."""
    for row, error in journal.lost(keys, failure).items():
        removals.errors[row] = error
        removals.outcomes[row] = removals.versions[row] = 0
    return removals


Join: TypeAlias = tuple[int, ValueJoin]
"""The position of an operation, and what is to be added to its response."""


def _joined(
    answers: list[Result], joins: Sequence[tuple[ValueJoin, CollectionRead, int]], reads: Reads
) -> list[Result]:
    """Puts the values read into the answers, each of which takes the number given of them."""
    start = 0
    for join, answer, count in joins:
        end = start + count
        answer.values = values = reads.values[start:end]
        if not all(values):
            errors = {place - start: error for place, error in reads.errors.items() if start <= place < end}
            join.mark_lacking(answer.response, reads.outcomes[start:end], errors)
        start = end
    return answers


class Batches:
    """Operations on many keys at a time, on whichever nodes own them."""

    def __init__(self, node: Node) -> None:
        self._own = LocalBatches(node)
        self._node = node
        self._ownership = node.ownership
        self._spread = ScatterGather(node, self._own)

    def get(
        self,
        keys: list[str],
        timeout_ms: int,
        *,
        values_only: bool = False,
        nearest: bool = False,
        lease: bool = False,
        wait_ms: int = 0,
        as_held: bool = False,
    ) -> MaybeDeferred[Reads]:
        """Reads the keys. With `lease`, the callers would load missing values, or wait while others do.

        With `as_held`, compressed values stay so if this node answers at once.
        """
        if not (lease and (wait_ms or self._ownership.refusal())):
            reads = self._own.get(keys, values_only=values_only, lease=lease, as_held=as_held)
            if reads is not None:
                return reads
        if nearest and not lease and self._node.may_read(keys):
            return self._get_here(keys, values_only, as_held)
        if not (nearest or lease):
            return Deferred(create_task(self._spread.get(keys, timeout_ms, values_only=values_only)))
        operations = [Get(key, nearest=nearest, lease=lease) for key in keys]
        singly = self._spread.get_singly(operations, timeout_ms, values_only=values_only, wait_ms=wait_ms)
        return Deferred(create_task(singly))

    def set(
        self,
        keys: Sequence[str],
        values: Sequence[bytes],
        ttl_ms: Sequence[int],
        stale_ms: Sequence[int],
        timeout_ms: int,
    ) -> MaybeDeferred[Writes]:
        """Writes the values.

        `ttl_ms` and `stale_ms` have an element per key, one for all keys, or none for 0.
        """
        rows = rows_of(keys, values, ttl_ms, stale_ms)
        done = self._own.set(rows, timeout_ms)
        if done is not None:
            return done
        return Deferred(create_task(self._spread.set(rows, timeout_ms)))

    def delete(self, keys: Sequence[str], timeout_ms: int) -> MaybeDeferred[Removals]:
        done = self._own.delete(keys, timeout_ms)
        if done is not None:
            return done
        return Deferred(create_task(self._spread.delete(list(map(Delete, keys)), timeout_ms)))

    def execute(self, operations: Sequence[Operation], timeout_ms: int) -> MaybeDeferred[list[Result]]:
        """Executes operations of any kind, those on the same key in order; see `Node.execute`.

        Then it adds the values that some responses are to have, wherever their keys are.
        """
        done = self._node.start(operations, timeout_ms)
        joins = [
            (row, operation.join)
            for row, operation in enumerate(operations)
            if isinstance(operation, ReadCollection) and operation.join is not None
        ]
        if not joins:
            return done
        join = partial(self._join, joins, timeout_ms)
        return Deferred(create_task(then(done, join))) if isinstance(done, Deferred) else join(done)

    def _join(
        self, joins: Sequence[Join], timeout_ms: int, answers: list[Result]
    ) -> MaybeDeferred[list[Result]]:
        keys: list[str] = []
        responses = []
        for row, join in joins:
            answer = answers[row]
            if isinstance(answer, CollectionRead):
                wanted = join.keys(answer.response)
                keys += wanted
                responses.append((join, answer, len(wanted)))
        reads = self.get(keys, timeout_ms, values_only=True)
        if isinstance(reads, Deferred):
            return Deferred(create_task(then(reads, partial(_joined, answers, responses))))
        return _joined(answers, responses, reads)

    def _get_here(self, keys: list[str], values_only: bool, as_held: bool) -> Reads:
        reads = self._node.shard.get_many(keys, values_only=values_only, as_held=as_held)
        if not values_only:
            reads.from_replica = [not self._node.is_primary(key) for key in keys]
        return reads
