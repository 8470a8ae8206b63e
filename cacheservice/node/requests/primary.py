"""Applies operations to this node's shard, and commits the writes among them.

A key's primary is the first of its owners that is a member and has missed no write.
Every write of a key by a client ends in `Primary.commit`.
"""

from collections.abc import Callable, Sequence
from functools import partial

from cacheservice.clock import Clock
from cacheservice.errors import (
    RECORDS_KEY,
    RETRY_KEY,
    AnswerTooLarge,
    CacheServiceError,
    DeadlineExceeded,
    NotOnDisk,
    NotReady,
    OutcomeUnknown,
    Postponed,
    TooFewReplicas,
    Unavailable,
    format_key,
)
from cacheservice.limits import MAX_BATCH
from cacheservice.node.batches.columns import Reads
from cacheservice.node.batches.response_size import (
    ROW_BYTES,
    fit_results,
    overflowing_positions,
    response_limit,
    too_large,
)
from cacheservice.node.changes import Change, bytes_in
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.peers import Peers, RequestBudget
from cacheservice.node.deferred import Deferred, MaybeDeferred, then
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.observer import CommitObserver, RecallBarrier
from cacheservice.node.operations import (
    EXCLUSIVE_LOCK,
    CollectionRead,
    CollectionWritten,
    Delete,
    DeleteCause,
    Get,
    GetOutcome,
    GetResult,
    Operation,
    ReadCollection,
    Release,
    Result,
    Set,
    SetResult,
    Transaction,
    TransactionResult,
    Write,
    WriteCollection,
    is_pop,
    is_read_modify_write,
    keys_of,
    result_bytes,
)
from cacheservice.node.replication.forked_writes import contested
from cacheservice.node.replication.replicator import Replicator
from cacheservice.node.replication.takeover import Acks, Reroute, Takeover
from cacheservice.node.replication.window import SMALL_BYTES, Window
from cacheservice.node.requests.barrier import after_recalls, waiting_namespace
from cacheservice.node.requests.lock_guard import LockGuard
from cacheservice.node.requests.routing import MAX_HOPS, mark_as_retry
from cacheservice.node.requests.window_queue import Part
from cacheservice.node.shard import merging, reading, writing
from cacheservice.node.shard.completions import is_definite_failure
from cacheservice.node.shard.shard import Shard
from cacheservice.node.transactions.transactions import Transactions


class _Applied:
    """What the operations of a request have done to the shard, and what is to be committed for them."""

    def __init__(
        self, budget: RequestBudget, operations: Sequence[Operation], began: int, results: list[Result]
    ) -> None:
        self.budget = budget
        self.operations = operations
        self.began = began
        self.results = results
        """The result of each operation so far. The outcome of the commit may still replace it."""
        self.changes: list[Change] = []
        self.positions: list[int] = []
        """For each change, the index of its operation."""
        self.unchanged: set[int] = set()
        """The indexes of operations that wrote nothing, whose changes only ask the replicas to confirm."""
        self.has_postponed = False
        self.charge = 0
        """Bytes of the changes and results that the request did not bring along; see `Window`."""

    def add(self, position: int, change: Change) -> None:
        self.changes.append(change)
        self.positions.append(position)


class _ResponseRoom:
    """Decides which results of a batch fit into its response. Sizes are in bytes."""

    def __init__(self, shard: Shard, max_response_bytes: int, operations: Sequence[Operation]) -> None:
        self.limit = response_limit(operations, max_response_bytes) - ROW_BYTES * len(operations)
        self.used = 0
        self.written = 0
        """The part of `used` that transactions have written."""
        self.is_full = False
        self._shard = shard
        self._sizes = reading.sizes(shard, operations) if len(operations) > 1 else [0]
        self._omitted: set[int] = set()
        if any(self._sizes):
            # A pop usually returns a small part of its list, so it counts only once its turn has come.
            reads = [0 if is_pop(each) else self._sizes[row] for row, each in enumerate(operations)]
            self._omitted.update(overflowing_positions(reads, max_response_bytes))

    def admits(self, position: int, operation: Operation, is_after_write: bool) -> bool:
        """Whether the next operation may be executed. An earlier write may have changed its result's size."""
        if self.is_full or position in self._omitted:
            return False
        if self._is_limited(position):
            size = reading.sizes(self._shard, (operation,))[0] if is_after_write else self._sizes[position]
            self.is_full = self.used + size > self.limit
        return not self.is_full

    def take(self, position: int, operation: Operation, result: Result) -> None:
        """Counts a result. Raises AnswerTooLarge for a collection read, whose size was unknown before."""
        size = result_bytes(operation, result)
        if (
            isinstance(result, CollectionRead)
            and self._is_limited(position)
            and self.used + size > self.limit
        ):
            raise too_large()
        self.used += size

    def _is_limited(self, position: int) -> bool:
        """The first large result always fits, so that a caller who retries the rest makes progress."""
        return self.used > ROW_BYTES * position


class Primary:
    """Executes operations on this node. Unless they wait for room, the shard has changed on return."""

    def __init__(
        self,
        shard: Shard,
        namespaces: Namespaces,
        max_response_bytes: int,
        clock: Clock,
        peers: Peers,
        ownership: Ownership,
        replicator: Replicator,
    ) -> None:
        self._shard = shard
        self.max_response_bytes = max_response_bytes
        self._clock = clock
        self._peers = peers
        self._ownership = ownership
        self._replicator = replicator
        self._forked = replicator.forked
        self.observer = CommitObserver()
        self.barrier = RecallBarrier()
        self._namespaces = namespaces
        self.reroute: Reroute | None = None
        """Routes operations again after another node has taken over their keys. `Coordinator` sets it."""
        self.window: Window = replicator.window
        self.enqueue: Callable[[RequestBudget, Sequence[Operation], Part], Deferred[list[Result]]] | None = (
            None
        )
        """`WindowQueue.add`. `Coordinator` sets it."""
        self.transactions = Transactions(shard, clock, ownership, replicator.forked)
        self.lock_guard = LockGuard(shard, namespaces, clock, ownership)

    def apply(self, budget: RequestBudget, operations: Sequence[Operation]) -> MaybeDeferred[list[Result]]:
        """Applies the operations in order and commits their changes. Returns a result or an error for each.

        The caller must have checked `Ownership.may_serve`, or `may_read_locally` for plain reads. Strict
        reads, and read-modify-writes that change nothing, commit the key's present state: the replicas
        confirm that this node is still its primary.

        If a transaction is Postponed, so are the later ones. Operations for which the window has no room are
        applied later, in their order.
        """
        window = self.window
        max_charge = window.limit - window.used
        if max_charge <= 0 or window.waiting:
            if not window.may_overtake(operations, budget.hops_left < MAX_HOPS):
                return self._apply_later(budget, operations, 0, [])
            max_charge = 2 * SMALL_BYTES
        began = self._clock.now_ms()
        refusal = self._ownership.refusal() if began < budget.deadline else _too_late()
        if refusal is None and self._are_plain_writes(operations):
            return self._after_recalls(budget, operations, self._apply_plain(budget, operations, began))
        if refusal is None and len(operations) == 1 and not isinstance(operations[0], Transaction):
            return self._after_recalls(budget, operations, self._apply_alone(budget, operations, began))
        applied = _Applied(budget, operations, began, [])
        results = self._apply_batch(applied, refusal, max_charge)
        if applied.operations is operations:
            return results
        return self._apply_later(budget, operations, len(applied.operations), results)

    def is_committing(self) -> bool:
        """Whether any write waits for its replicas."""
        return self._replicator.writes_in_flight > 0

    def _apply_later(
        self,
        budget: RequestBudget,
        operations: Sequence[Operation],
        count: int,
        begun: MaybeDeferred[list[Result]],
    ) -> Deferred[list[Result]]:
        assert self.enqueue is not None
        return self.enqueue(budget, operations, (count, begun))

    def apply_part(self, budget: RequestBudget, operations: Sequence[Operation]) -> Part:
        """Applies operations whose turn has come in the `WindowQueue`, until the window is full again."""
        applied = _Applied(budget, operations, self._clock.now_ms(), [])
        refusal = self._ownership.refusal() if applied.began < budget.deadline else _too_late()
        results = self._apply_batch(applied, refusal, self.window.limit - self.window.used)
        return len(applied.operations), results

    def _are_plain_writes(self, operations: Sequence[Operation]) -> bool:
        """Whether `writing.apply_plain` may execute the operations, because `_apply_one` would do no more."""
        if self._forked.is_listing or not writing.are_plain(self._shard, operations):
            return False
        observer, disk = self.observer, self._shard.disk
        if observer.needs_changes and any(observer.follows(each.key) for each in operations):
            return False
        return not (disk.has_journal and disk.refuses(keys_of(operations)))

    def _apply_plain(
        self, budget: RequestBudget, operations: Sequence[Operation], began: int
    ) -> MaybeDeferred[list[Result]]:
        results, changes = writing.apply_plain(self._shard, operations, self._needs_commit())
        if not changes:
            return results
        applied = _Applied(budget, operations, began, results)
        applied.changes = changes
        applied.positions = [
            row
            for row, each in enumerate(results)
            if not isinstance(each, CacheServiceError) or writing.outdates(self._shard, operations[row], each)
        ]
        return self._commit_results(applied)

    def _apply_alone(
        self, budget: RequestBudget, operations: Sequence[Operation], began: int
    ) -> MaybeDeferred[list[Result]]:
        """Applies the only operation of a request, whose result need not share a message with others."""
        operation = operations[0]
        result: Result
        try:
            result, change = self._apply_one(operation)
            self._note_server(operation.key, result)
        except CacheServiceError as error:
            result, change = error.without_traceback(), None
        if change is None and not self._needs_confirmation(operation, result):
            return [result]
        if not (self._needs_commit() or isinstance(result, CacheServiceError)):
            return [_acknowledged(operation, result, 1)]
        applied = _Applied(budget, operations, began, [result])
        if change is None:
            self._add_confirmations(applied, 0)
        else:
            applied.add(0, change)
            if not isinstance(operation, Set):
                applied.charge = change.size
        if change is None or isinstance(operation, WriteCollection):
            applied.charge += result_bytes(operation, result)
        return self._commit_results(applied)

    def _apply_batch(
        self, applied: _Applied, refusal: CacheServiceError | None, max_charge: int
    ) -> MaybeDeferred[list[Result]]:
        """Applies operations of any kind, as far as their results fit into one response.

        Stops after `max_charge` bytes, and then shortens `applied.operations`.
        """
        room = _ResponseRoom(self._shard, self.max_response_bytes, applied.operations)
        for position, operation in enumerate(applied.operations):
            changes_before = len(applied.changes)
            if applied.charge >= max_charge and not room.is_full:
                # Only a coordinator knows whether it will repeat the first part, which the rest must follow.
                is_local, rest = applied.budget.hops_left == MAX_HOPS, applied.operations[position:]
                if is_local and room.used <= ROW_BYTES * position and _may_follow(rest):
                    applied.operations = applied.operations[:position]
                    break
                # The caller asks again for the rest. That is not worth it only to let others go first.
                max_charge = self.window.limit
                if is_local and not isinstance(operation, Transaction):
                    # A gRPC client's later batches would overtake the rest.
                    max_charge = self.max_response_bytes
                room.is_full = applied.charge >= max_charge
            if room.used >= self.window.limit and _is_left_for_next_piece(applied.budget, operation):
                room.is_full = True
            if not room.admits(position, operation, changes_before > 0):
                applied.results.append(too_large())
                continue
            result: Result
            try:
                result = self._apply_next(applied, position, room, refusal)
                room.take(position, operation, result)
                self._note_server(operation.key, result)
            except CacheServiceError as error:
                result = error.without_traceback()
                room.is_full = isinstance(error, AnswerTooLarge)
                applied.has_postponed = applied.has_postponed or isinstance(error, Postponed)
            applied.results.append(result)
            if len(applied.changes) == changes_before and self._needs_confirmation(operation, result):
                self._add_confirmations(applied, position)
        applied.charge += room.used - room.written
        return self._after_recalls(applied.budget, applied.operations, self._commit_results(applied))

    def waiting_namespace(self, operations: Sequence[Operation]) -> str:
        """Returns the namespace whose `RecallBarrier` may delay the operations on their primary, or ""."""
        return waiting_namespace(self._namespaces, operations) if self.barrier.is_on else ""

    def _after_recalls(
        self, budget: RequestBudget, operations: Sequence[Operation], results: MaybeDeferred[list[Result]]
    ) -> MaybeDeferred[list[Result]]:
        if not self.barrier.is_on:
            return results
        return after_recalls(self.barrier, self._shard, self._namespaces, budget, operations, results)

    def _apply_next(
        self, applied: _Applied, position: int, room: _ResponseRoom, refusal: CacheServiceError | None
    ) -> Result:
        """Executes one operation of a batch, and adds its changes to `applied`. Raises its error."""
        operation = applied.operations[position]
        if isinstance(operation, Transaction):
            return self._apply_transaction(applied, position, operation, room, refusal)
        if refusal is not None:
            return self._apply_read_only(operation, refusal)
        result, change = self._apply_one(operation)
        if change is not None:
            applied.add(position, change)
            if not isinstance(operation, Set):
                applied.charge += change.size
        return result

    def _apply_transaction(
        self,
        applied: _Applied,
        position: int,
        operation: Transaction,
        room: _ResponseRoom,
        refusal: CacheServiceError | None,
    ) -> Result:
        if applied.has_postponed:
            raise Postponed("an earlier transaction has to wait for its turn")
        # A replica accepts MAX_BATCH changes in one message, and each later operation needs one of them.
        max_keys = MAX_BATCH - len(applied.changes) - (len(applied.operations) - position - 1)
        if applied.changes and len(operation.keys) >= max_keys:
            raise too_large()
        max_bytes = room.limit - room.used if position else self.max_response_bytes
        try:
            result, changes = self.transactions.execute(
                operation, refusal, max_bytes, self.observer, max_keys
            )
        except CacheServiceError as error:
            if not writing.deletes_anyway(self._shard, operation, error):
                raise
            removals = [self._apply_one(Delete(key))[1] for key in operation.keys]
            result, changes = error.without_traceback(), [each for each in removals if each is not None]
        if not changes:
            return result
        for change in changes:
            applied.add(position, change)
        size = bytes_in(changes)
        room.used += size
        room.written += size
        applied.charge += size
        return result

    def _note_server(self, key: str, result: Result) -> None:
        """Notes in a read's result whether this is the node whose responses near caches may keep."""
        if isinstance(result, CollectionRead):
            if result.copy_ttl_ms is not None and self._ownership.is_first_owner(key):
                result.owner_epoch = self._ownership.ring_epoch()
        elif isinstance(result, GetResult) and not self._ownership.matches_gossip():
            result.from_replica = not self._ownership.is_first_owner(key)

    def _needs_commit(self) -> bool:
        """Whether a change concerns a replica, a journal or an observer."""
        return (
            self._ownership.needs_replication or self._shard.disk.has_journal or self.observer.needs_changes
        )

    def _commit_results(self, applied: _Applied) -> MaybeDeferred[list[Result]]:
        """Commits the changes of a batch, and returns its results, updated with the outcome of the commit."""
        if not applied.changes:
            return applied.results
        takeover = self._takeover(applied)
        acks = self.commit(applied.budget, applied.changes, takeover, applied.charge)
        return then(acks, partial(self._complete, applied, takeover))

    def _takeover(self, applied: _Applied) -> Takeover | None:
        """Returns what routes the operations again if another node takes over their keys, or None."""
        # A forwarded request just fails, and the node that the client called routes it again.
        budget = applied.budget
        if self.reroute is None or budget.hops_left < MAX_HOPS or not self._ownership.needs_replication:
            return None
        return Takeover(self.reroute, budget, partial(self._to_repeat, applied))

    def commit(
        self,
        budget: RequestBudget,
        changes: Sequence[Change],
        takeover: Takeover | None = None,
        charge: int = 0,
    ) -> MaybeDeferred[Acks]:
        """Replicates changes that were just applied, and waits until the journaled ones are durable.

        Both waits overlap, and end before the budget's deadline. `charge` is that of the `Window`.
        """
        timeout_ms = budget.deadline - self._clock.now_ms()
        replicated = None
        if self._ownership.needs_replication:
            replicated = self._replicator.replicate(changes, timeout_ms, takeover, charge)
        self.observer.committing(changes, replicated)
        alone: Acks = [1] * len(changes)
        acks: MaybeDeferred[Acks] = alone if replicated is None else Deferred(replicated)
        disk = self._shard.disk
        if not disk.has_journal:
            return acks
        keys = [change.key for change in changes]
        return disk.when_durable(keys, acks, timeout_ms, partial(self._with_disk_errors, budget, keys))

    def _with_disk_errors(
        self, budget: RequestBudget, keys: list[str], acks: Acks, errors: dict[int, NotOnDisk]
    ) -> Acks:
        """Replaces the acks of the changes that have not reached the disk by errors."""
        # A forwarded write has only the time of one attempt. If the disk is merely late, it may be retried.
        is_late = not self._shard.disk.refuses(keys)
        may_retry = budget.hops_left < MAX_HOPS and is_late
        for row, error in errors.items():
            # A pause makes the disk late too. What was not replicated may be rolled back, and needs a retry.
            if not is_late or isinstance(acks[row], int):
                acks[row] = NotReady(error.message) if may_retry else error
        return acks

    def get_many(
        self,
        keys: list[str],
        *,
        values_only: bool = False,
        lease: int = 0,
        is_forwarded: bool = False,
    ) -> Reads | None:
        """Reads the keys as columns; returns None unless this node is their primary and none is strict.

        `Coordinator.get_many` describes the options. Another node gets at most a window of values.
        """
        if not self._ownership.may_read_locally(keys, lease):
            return None
        reads = reading.get_many(
            self._shard,
            keys,
            values_only=values_only,
            lease=lease,
            max_bytes=self.window.limit if is_forwarded else 0,
        )
        if not (values_only or self._ownership.matches_gossip()):
            reads.from_replica = self._ownership.from_replica(self._peers.node_id, keys)
        return reads

    def get_value(self, key: str) -> bytes | Reads | None:
        """Reads one key like `get_many` with `values_only`. A plain hit is just the value."""
        return reading.get_value(self._shard, key, 0) if self._ownership.may_read_locally([key]) else None

    def _needs_confirmation(self, operation: Operation, result: Result) -> bool:
        """Whether replicas must confirm the key's state although the operation has changed nothing."""
        if isinstance(result, TransactionResult):  # Compiled, this test is much faster than those for errors.
            return is_read_modify_write(operation) or self._ownership.is_strict(operation.key)
        if isinstance(result, OutcomeUnknown) and RECORDS_KEY in result.metadata:
            return True  # A successor may have executed the write.
        if self._ownership.is_strict(operation.key):
            return not isinstance(result, (Unavailable, Postponed, AnswerTooLarge))
        if isinstance(result, CacheServiceError):
            return is_definite_failure(result) and is_read_modify_write(operation)
        return is_read_modify_write(operation)

    def _add_confirmations(self, applied: _Applied, position: int) -> None:
        """Adds the present state of an operation's keys to the changes, for the replicas to confirm."""
        operation, result = applied.operations[position], applied.results[position]
        applied.unchanged.add(position)
        for key in keys_of((operation,)):
            if not isinstance(result, CacheServiceError):
                applied.add(position, merging.confirmation(self._shard, key))
            elif self._ownership.is_primary(key):  # An invalid operation may name keys of other primaries.
                applied.add(position, merging.confirm_error(self._shard, operation, key, result))

    def _is_harmless_twice(self, applied: _Applied, position: int) -> bool:
        return position in applied.unchanged or writing.is_repeatable(
            self._shard, applied.operations[position]
        )

    def _to_repeat(self, applied: _Applied, unconfirmed: list[int]) -> dict[int, Operation]:
        """Returns the operations of the `unconfirmed` changes that are safe to execute again, by position."""
        again: dict[int, Operation] = {}
        for row in unconfirmed:
            position = applied.positions[row]
            operation = applied.operations[position]
            is_harmless = self._is_harmless_twice(applied, position)
            if is_harmless or mark_as_retry(applied.budget, operation, applied.began):
                again[position] = operation
        return again

    def _complete(self, applied: _Applied, takeover: Takeover | None, acks: Acks) -> list[Result]:
        """Returns the results, updated with the outcome of the commit."""
        operations, results = applied.operations, applied.results
        for index, position in enumerate(applied.positions):
            operation, ack = operations[position], acks[index]
            if isinstance(ack, int):
                results[position] = _acknowledged(operation, results[position], ack)
            elif isinstance(read := results[position], GetResult):
                if read.lease is not None:  # The read of a strict key has failed, so its lease is unused.
                    reading.release(self._shard, Release(operation.key, read.lease.token))
                results[position] = ack
            elif self._is_harmless_twice(applied, position):
                results[position] = ack
            else:
                results[position] = _outcome_unknown(ack)
        if takeover is None or not takeover.results:
            return results
        for position, result in takeover.results.items():
            results[position] = result
        return fit_results(operations, results, self.max_response_bytes)

    def _apply_one(self, operation: Operation) -> tuple[Result, Change | None]:
        shard, key = self._shard, operation.key
        if isinstance(operation, Set) and operation.lock == EXCLUSIVE_LOCK:
            self.lock_guard.check(operation)
        if self._ownership.is_contested and is_read_modify_write(operation):
            raise contested()
        if isinstance(operation, Set) and operation.min_replicas > 1:
            owners = len(self._peers.view.ring.owners(key, operation.min_replicas))
            if owners < operation.min_replicas:
                raise _too_few_replicas(operation, owners, "was not written, since it could only be")
        if isinstance(operation, Write):
            shard.disk.check(key)
            self.observer.begin_write(operation)
        is_listed = self._forked.is_listing and isinstance(operation, Write)
        if is_listed:
            self._forked.edited(key)
        try:
            result, change = writing.apply(shard, operation)
        except CacheServiceError as error:
            if writing.deletes_anyway(shard, operation, error):
                return error.without_traceback(), self._apply_one(Delete(key))[1]
            if not writing.outdates(shard, operation, error):
                raise
            return error.without_traceback(), self._apply_one(Delete(key, 0, DeleteCause.TOO_LARGE))[1]
        if is_listed and change is not None and not is_read_modify_write(operation):
            change.mark_replacing()
        if change is None and isinstance(operation, Write):
            shard.block_restore(key)
        if isinstance(operation, Write):
            change = self.observer.record(operation, key, change)
        return result, change

    def _apply_read_only(self, operation: Operation, refusal: CacheServiceError) -> Result:
        """Executes a read while this node refuses writes; raises `refusal` for other operations.

        A miss that asks for the lease is refused too, because the loaded value could not be stored here.
        """
        if self._ownership.has_too_few_members:
            raise refusal
        if isinstance(operation, ReadCollection):
            return writing.apply(self._shard, operation)[0]
        if not isinstance(operation, Get):
            raise refusal
        found = reading.get(
            self._shard, Get(operation.key, operation.known_version, in_loader=operation.in_loader)
        )
        if operation.lease and found.outcome is GetOutcome.MISS:
            raise refusal
        return found


def _too_late() -> CacheServiceError:
    return DeadlineExceeded("the deadline passed before the operation could be executed")


def _may_follow(rest: Sequence[Operation]) -> bool:
    """Whether the rest of a batch may be applied on its own, which would not know what room a pop has."""
    return not any(isinstance(each, Transaction) or is_pop(each) for each in rest)


def _is_left_for_next_piece(budget: RequestBudget, operation: Operation) -> bool:
    """Whether a response that has a window of results ends here; see `Forwarder._forward_in_pieces`."""
    return budget.hops_left < MAX_HOPS and not (isinstance(operation, Get) and operation.known_version)


def _outcome_unknown(ack: CacheServiceError) -> OutcomeUnknown:
    error = OutcomeUnknown(f"{ack.message}; the operation may have been executed")
    if isinstance(ack, NotReady):
        error.metadata[RETRY_KEY] = "true"
    return error


def _acknowledged(operation: Operation, result: Result, replicas: int) -> Result:
    """Returns the result of a write that `replicas` nodes now hold."""
    if isinstance(result, CollectionWritten):
        result.replicas = replicas
    elif isinstance(result, SetResult) and isinstance(operation, Set) and result.stored:
        if replicas < operation.min_replicas:
            return _too_few_replicas(operation, replicas, "was written, but is only")
        result.replicas = replicas
    return result


def _too_few_replicas(operation: Set, replicas: int, state: str) -> TooFewReplicas:
    return TooFewReplicas(
        f"{format_key(operation.key)} {state} on {replicas} of {operation.min_replicas} nodes",
        replicas=str(replicas),
        min_replicas=str(operation.min_replicas),
    )
