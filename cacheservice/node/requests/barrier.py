"""Holds the results of writes back until the `RecallBarrier` lets them pass. The commit goes on meanwhile."""

from collections.abc import Sequence
from functools import partial

from cacheservice.errors import RETRY_KEY, CacheServiceError, NotReady, OutcomeUnknown
from cacheservice.keys import namespace_of
from cacheservice.node.cluster.peers import RequestBudget
from cacheservice.node.deferred import Deferred, MaybeDeferred
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.observer import RecallBarrier
from cacheservice.node.operations import Operation, Result, Revoke, Transaction, is_postponed, is_write
from cacheservice.node.shard import writing
from cacheservice.node.shard.shard import Shard
from cacheservice.util.eager_future import EagerFuture

_TOO_EARLY = "the write was applied, but a near cache may still serve the old value; allow it 150 ms more"


def after_recalls(
    barrier: RecallBarrier,
    shard: Shard,
    namespaces: Namespaces,
    budget: RequestBudget,
    operations: Sequence[Operation],
    results: MaybeDeferred[list[Result]],
) -> MaybeDeferred[list[Result]]:
    """Returns the results of operations that were just applied, within nine tenths of their time."""
    keys = [key for each in operations for key in _written_keys(each)]
    if not keys or is_postponed(results):
        return results
    wait = barrier.before_write(keys, budget.deadline - (budget.deadline - budget.clock.now_ms()) // 10)
    if wait is None:
        return results
    done: EagerFuture[bool] = EagerFuture()
    wait.when_done(partial(_after_commit, results, done))
    return Deferred(done, (partial(_results, shard, namespaces, operations, results),))


def waiting_namespace(namespaces: Namespaces, operations: Sequence[Operation]) -> str:
    """Returns the first namespace, with its colon, whose recalls the operations may wait for; or ""."""
    for operation in operations:
        for key in _written_keys(operation):
            if namespaces.of(key).near_cache:
                return namespace_of(key) + ":"
    return ""


def _written_keys(operation: Operation) -> list[str]:
    if isinstance(operation, Transaction):
        return list(operation.writes)
    return [operation.key] if is_write(operation) and not isinstance(operation, Revoke) else []


def _after_commit(
    results: MaybeDeferred[list[Result]], done: EagerFuture[bool], wait: EagerFuture[bool], _: object = None
) -> None:
    if isinstance(results, Deferred) and not results.work.done():
        results.work.when_done(partial(_after_commit, results, done, wait))
    elif not done.done():
        done.deliver(wait.result())


def _results(
    shard: Shard,
    namespaces: Namespaces,
    operations: Sequence[Operation],
    committed: MaybeDeferred[list[Result]],
    has_passed: bool,
) -> list[Result]:
    results = committed.result() if isinstance(committed, Deferred) else committed
    for row, operation in enumerate(() if has_passed else operations):
        if waiting_namespace(namespaces, (operation,)) and not isinstance(results[row], CacheServiceError):
            results[row] = _too_early(shard, operation)
    return results


def _too_early(shard: Shard, operation: Operation) -> CacheServiceError:
    """Returns an error after which the write is sent again if that is safe. Its retry waits for the rest."""
    if writing.is_repeatable(shard, operation):
        return NotReady(_TOO_EARLY)
    error = OutcomeUnknown(_TOO_EARLY)
    error.metadata[RETRY_KEY] = "true"
    return error
