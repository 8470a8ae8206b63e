"""Collects the lone operations of one turn of the event loop, so that they share a commit or a message.

Only operations that would wait for the same nodes share a batch.

Writes of this node's keys form a group for each list of replicas. Idempotent writes, writes with a request id
and plain reads of other keys form one for each primary.

A group has one application, and deadlines within 3 % of its first call's. The earliest applies to what is
shared. Each call gets its own result and entry in the slow log, and is retried alone if the attempt fails.
All groups begin early at 128 calls or 192 KiB. Any other operation on a key first begins that key's group,
which keeps their order.

A node holds calls only while it awaits another node's response, or if it held several the last time. So a
single caller is not delayed. Batches, collections, transactions, reads with a lease, traced calls, values
from 32 KiB, and keys that are strict or wait for the disk or for near caches are never held. They still share
messages between nodes, but such keys only with others that wait for the same.

A silent replica delays only the commits that need it. But a message has one response, so writes that are
forwarded together wait for the slowest of their replicas. Forwarded reads travel in separate messages. An
application's next operations for that primary leave once its earlier messages have been answered, or after 50
ms. Reads do not wait for writes in this way, unless they, or reads batched with them, would overtake a
waiting operation on the same key.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextvars import copy_context
from functools import partial
from typing import Any, Final

from cacheservice.node.cluster.peers import RequestBudget
from cacheservice.node.deferred import Deferred, MaybeDeferred
from cacheservice.node.memory.budgets import Budget
from cacheservice.node.operations import Delete, Get, Increment, Operation, RateLimit, Set
from cacheservice.node.shard.stats.traffic import CALLER
from cacheservice.telemetry.latency import CALL_WAITS, CallWaits
from cacheservice.util.eager_future import EagerFuture

MAX_CALLS: Final = 128
MAX_BYTES: Final = 192 << 10
"""At either limit, the batches begin before the turn ends. So none needs the streams for large requests."""
MAX_VALUE_BYTES: Final = 32 << 10
"""Size from which copying a value costs more than batching saves."""
DEADLINE_PARTS: Final = 32
"""A call joins a batch whose first deadline differs from its own by at most one part in so many."""

ALONE: Final = 0
READ: Final = 1
PLAIN_SET: Final = 2
DELETION: Final = 3
OTHER_WRITE: Final = 4


def kind_of(operation: Operation) -> int:
    """Returns what an operation may share a commit with. Plain writes stay apart, for their tight loop."""
    if isinstance(operation, Get):
        return READ if operation.is_simple() else ALONE
    if isinstance(operation, Set):
        if len(operation.value) >= MAX_VALUE_BYTES or operation.collection or operation.upload is not None:
            return ALONE
        return PLAIN_SET if operation.is_plain() else OTHER_WRITE
    if isinstance(operation, Delete):
        return DELETION
    return OTHER_WRITE if isinstance(operation, (Increment, RateLimit)) else ALONE


class Call(Deferred[Any]):
    """A request that waits without a task, for a `reason` of the slow log. Its caller may cancel `future`."""

    def __init__(self, budget: RequestBudget, operations: Sequence[Operation], reason: int) -> None:
        super().__init__(EagerFuture())
        self.budget = budget
        self.operations = operations
        self._quota: Budget | None = None
        self._account = ""
        self._reason = reason
        self._waits: CallWaits | None = CALL_WAITS.get()
        if self._waits is not None:
            self._waits.begin(reason)

    def release_at_end(self, quota: Budget, account: str) -> None:
        """Leaves it to `_end`, which is cheaper than a callback."""
        self._quota, self._account = quota, account

    def is_wanted(self) -> bool:
        """Whether the caller still waits. If not, the call ends."""
        return not self.work.done() or self._end()

    def finish(self, result: object, *, is_eager: bool = False) -> None:
        """With `is_eager`, the caller goes on at once; see `EagerFuture.deliver`."""
        if not self._end():
            return
        if is_eager:
            self.work.deliver(result)
        else:
            self.future.set_result(result)

    def fail(self, error: BaseException) -> None:
        if isinstance(error, asyncio.CancelledError):
            self.future.cancel()
        if self._end():
            self.future.set_exception(error)

    def follow(self, work: MaybeDeferred[Any]) -> None:
        """Ends as `work` does, which is done for this call only, and is cancelled with it."""
        if isinstance(work, Deferred):
            work.future.add_done_callback(partial(self._copy_outcome, work))
            self.future.add_done_callback(partial(_cancel, work.future))
        else:
            self.finish(work)

    def _copy_outcome(self, work: Deferred[Any], _: object) -> None:
        try:
            self.finish(work.result())
        except (Exception, asyncio.CancelledError) as error:
            self.fail(error)

    def _end(self) -> bool:
        """Returns whether the caller still waits."""
        if self._waits is not None:
            self._waits.end(self._reason)
            self._waits = None
        if self._quota is not None:
            self._quota.charge(self._account, -1)
            self._quota = None
        return not self.work.done()


def _cancel(future: asyncio.Future[Any], _: object) -> None:
    future.cancel()


class CallBatch:
    """Calls of one application and `kind` that go to the same `target` in the configuration of `term`.

    The target is the id of another primary, or the `Holders` of keys of this one.
    """

    def __init__(self, target: object, kind: int, term: int, caller: str, first: RequestBudget) -> None:
        self.target = target
        self.kind = kind
        self.term = term
        self.caller = caller
        self.calls: list[Call] = []
        self.budget = RequestBudget(first.clock, first.deadline, first.hops_left, first.term)
        """It has the earliest of the calls' deadlines, so that no write is executed after its own."""
        self.context = copy_context()  # It names the caller.
        slack = (first.deadline - first.clock.now_ms()) // DEADLINE_PARTS
        self._earliest, self._latest = first.deadline - slack, first.deadline + slack

    def takes(self, target: object, kind: int, caller: str, budget: RequestBudget) -> bool:
        return (
            (self.kind == kind and self.target == target and self.caller == caller)
            and (self.budget.term == budget.term and self.budget.hops_left == budget.hops_left)
            and self._earliest <= budget.deadline <= self._latest
        )


class Batcher:
    """Holds calls until the sockets have been read, and then passes each batch to `begin`."""

    def __init__(self, begin: Callable[[CallBatch], None]) -> None:
        self.expects_calls = False
        """Whether calls are held, or have met in the last turn that had any. The next is likely to, too."""
        self._begin = begin
        self._batches: list[CallBatch] = []
        self._by_key: dict[str, CallBatch] = {}
        self._calls = 0
        self._bytes = 0
        self._calls_in_turn = 0

    def add(self, call: Call, target: object, kind: int, term: int) -> None:
        """Adds a call of one operation."""
        if self._calls >= MAX_CALLS or self._bytes >= MAX_BYTES:
            self.flush()
        operation = call.operations[0]
        key, batch = operation.key, self._batch_for(target, kind, term, call.budget)
        earlier = self._by_key.get(key)
        if earlier is not None and earlier is not batch:
            self._start(earlier)
        self._by_key[key] = batch
        batch.calls.append(call)
        batch.budget.deadline = min(batch.budget.deadline, call.budget.deadline)
        self._calls += 1
        self._bytes += len(key) + (len(operation.value) if isinstance(operation, Set) else 0)
        if not self._calls_in_turn:
            self.expects_calls = True
            asyncio.get_running_loop().call_soon(self._end_turn)
        self._calls_in_turn += 1

    def flush_keys(self, keys: list[str]) -> None:
        """Begins the batches with any of these keys, so that the next operation does not overtake them."""
        if self._batches:
            for key in keys:
                batch = self._by_key.get(key)
                if batch is not None:
                    self._start(batch)

    def flush(self) -> None:
        """Begins all batches."""
        while self._batches:
            self._start(self._batches[0])
        self._calls = self._bytes = 0

    def _batch_for(self, target: object, kind: int, term: int, budget: RequestBudget) -> CallBatch:
        caller: str = CALLER.get()
        for batch in self._batches:
            if batch.takes(target, kind, caller, budget):
                return batch
        self._batches.append(CallBatch(target, kind, term, caller, budget))
        return self._batches[-1]

    def _end_turn(self) -> None:
        self.expects_calls, self._calls_in_turn = self._calls_in_turn > 1, 0
        self.flush()

    def _start(self, batch: CallBatch) -> None:
        self._batches.remove(batch)
        for call in batch.calls:
            self._by_key.pop(call.operations[0].key, None)
        batch.calls = [call for call in batch.calls if call.is_wanted()]
        if batch.calls:
            batch.context.run(self._run, batch)

    def _run(self, batch: CallBatch) -> None:
        CALL_WAITS.set(None)  # Each call measures its own wait.
        try:
            self._begin(batch)
        except Exception as error:  # A bug must fail these calls, and not the one that has flushed them.
            for call in batch.calls:
                call.fail(error)
