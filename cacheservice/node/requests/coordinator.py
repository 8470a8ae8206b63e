"""Routes requests: to this node's `Primary` if it owns all the keys, and otherwise to their owners.

As in Dynamo (DeCandia et al., SOSP 2007), the node that receives a request coordinates it. The common cases
need no asyncio task and are compiled. Retries and requests to several nodes run as tasks, in `Forwarder`.
Lone operations that arrive together wait in the `Batcher` for the end of the event loop's turn.
"""

import asyncio
from collections.abc import Coroutine, Sequence
from functools import partial
from typing import Any

from cacheservice.clock import Clock
from cacheservice.errors import AnswerTooLarge, CacheServiceError, OutcomeUnknown, Postponed, WrongOwner
from cacheservice.limits import BYTES_PER_TURN
from cacheservice.node.batches.columns import Reads
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.peers import NOWHERE, RequestBudget
from cacheservice.node.cluster.transport import PeerUnreachable, Transport
from cacheservice.node.deferred import Deferred, MaybeDeferred, T, then
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.operations import (
    CollectionRead,
    Delete,
    Get,
    GetResult,
    Operation,
    ReadCollection,
    Result,
    Revoke,
    Transaction,
    ValueJoin,
    Write,
    WriteCollection,
    is_postponed,
    is_write,
    keys_of,
    result_bytes,
)
from cacheservice.node.requests.batcher import (
    ALONE,
    MAX_VALUE_BYTES,
    OTHER_WRITE,
    READ,
    Batcher,
    Call,
    CallBatch,
    kind_of,
)
from cacheservice.node.requests.forwarder import Forwarder
from cacheservice.node.requests.lost_results import ROUND_MS, LostResults
from cacheservice.node.requests.pop_queues import PopQueues
from cacheservice.node.requests.pop_slots import PopSlots
from cacheservice.node.requests.primary import Primary
from cacheservice.node.requests.routing import (
    MAX_HOPS,
    Router,
    read_retry_windows,
    result_from_peer,
    set_retry_windows,
    timed_bytes,
)
from cacheservice.node.requests.window_queue import Part, WindowQueue
from cacheservice.node.shard import reading
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tasks import Tasks, chain
from cacheservice.telemetry.latency import OWNERS, REPLICAS
from cacheservice.util.eager_future import EagerFuture, as_eager
from cacheservice.wire import pop_ids


class _Attempt:
    """The first attempt to forward calls with `count` keys. `node_id` has `timeout_ms` to respond."""

    def __init__(
        self, node_id: str, calls: list[Call], count: int, sent_at: int, timeout_ms: int, is_read: bool
    ) -> None:
        self.node_id = node_id
        self.is_read = is_read
        self.calls = calls
        self.count = count
        self.sent_at = sent_at
        self.timeout_ms = timeout_ms
        self.failure: PeerUnreachable | None = None


class _Pops:
    """A client's request with pops. `done` gets its results, and cancelling that cancels the `work`."""

    def __init__(self, operations: Sequence[Operation], work: Deferred[list[Result]], began: int) -> None:
        self.operations = operations
        self.began = began
        self.done: EagerFuture[list[Result]] = EagerFuture()
        self.work = work
        self.done.when_done(self._on_done)

    def take_results(self) -> list[Result] | None:
        """Returns the results of the finished work; None if it has failed, or the caller has gone."""
        try:
            results = self.work.result()
        except asyncio.CancelledError:
            self.done.future.cancel()
        except Exception as error:
            if not self.done.done():
                self.done.future.set_exception(error)
        else:
            return None if self.done.done() else results
        return None

    def in_doubt(self, results: list[Result]) -> list[int]:
        """Returns the positions of the pops whose outcome is unknown."""
        rows: list[int] = []
        for row, each in enumerate(self.operations):
            if isinstance(results[row], OutcomeUnknown) and (
                not isinstance(each, Transaction) or each.may_pop
            ):
                rows.append(row)
        return rows

    def _on_done(self, _: object) -> None:
        if self.done.cancelled():
            self.work.future.cancel()


class Coordinator:
    """Executes operations on whichever nodes own their keys, within about `timeout_ms` milliseconds.

    An operation that fails gets an error as its result, and does not affect the rest of its batch.
    """

    def __init__(
        self,
        shard: Shard,
        namespaces: Namespaces,
        max_response_bytes: int,
        clock: Clock,
        ownership: Ownership,
        router: Router,
        transport: Transport,
        primary: Primary,
        forwarder: Forwarder,
        process: int,
    ) -> None:
        """`process` is a random number of at most 61 bits, from which this node counts its request ids."""
        self._shard = shard
        self._namespaces = namespaces
        self.max_response_bytes = max_response_bytes
        self._clock = clock
        self._ownership = ownership
        self._router = router
        self._transport = transport
        self._primary = primary
        self._forwarder = forwarder
        self._lost_results = LostResults(clock, ownership, forwarder)
        self._pop_queues = PopQueues()
        self._pop_slots = PopSlots(process)
        self.tasks = Tasks()
        self._window = primary.window
        self._batcher = Batcher(self._begin_batch)
        self._attempts = 0
        """Number of first attempts in flight."""
        self._are_values_large = False
        """Whether the latest forwarded reads were large. The transport then decides how many may meet."""
        primary.reroute = self._reroute
        queue = WindowQueue(
            shard.account, max_response_bytes, primary.window, router, self._resume, self.spawn
        )
        primary.enqueue = queue.add

    def execute(
        self, operations: Sequence[Operation], timeout_ms: int, may_batch: bool = True
    ) -> MaybeDeferred[list[Result]]:
        """Executes a client's operations on their owners, and returns a result or an error for each.

        If a collection read asks for the values that its members name (`ValueJoin`), reads those too.
        A pop that its caller cannot retry may take longer than `timeout_ms`; see lost_results.py.
        """
        attempt_ms, has_joins, has_pops = 0, False, False
        for each in operations:
            if isinstance(each, Write):
                attempt_ms = max(attempt_ms, each.timeout_ms)
                if isinstance(each, Transaction):
                    has_pops = has_pops or each.may_pop
                elif (
                    isinstance(each, WriteCollection)
                    and each.is_pop
                    and not each.lease_token
                    and self._needs_id(each)
                ):
                    each.idempotent = False  # An idempotency key would not return the elements.
                    if len(operations) == 1:  # A batch has no room for a late result.
                        return self._queue_pop(each, timeout_ms)
                    each.request_id = self._pop_slots.take_plain()
                elif isinstance(each, Delete) and self._needs_id(each):
                    each.request_id = self._pop_slots.take_plain()
            elif isinstance(each, ReadCollection) and each.join is not None:
                has_joins = True
        term = self._router.term_of_attempt(timeout_ms, attempt_ms)
        if has_pops:
            return self._execute_pops(operations, timeout_ms, term, may_batch)
        results = self.route(operations, timeout_ms, MAX_HOPS, term, may_batch)
        return self._with_joins(operations, results, timeout_ms) if has_joins else results

    def _needs_id(self, write: Write) -> bool:
        """Whether a pop or a deletion has no request id, and may have to be retried."""
        ownership, has_journal = self._ownership, self._shard.disk.has_journal
        return not write.request_id and (
            ownership.needs_replication or has_journal or not ownership.is_primary(write.key)
        )

    def _execute_pops(
        self, operations: Sequence[Operation], timeout_ms: int, term: int, may_batch: bool
    ) -> MaybeDeferred[list[Result]]:
        """Executes a request whose transactions may pop. One that is sent again keeps its id."""
        began = self._clock.now_ms()
        for each in operations:
            if not (isinstance(each, Transaction) and each.may_pop):
                continue
            if each.first_sent_at is None and not pop_ids.has_slot(each.request_id):
                each.request_id = self._pop_slots.take()
        results = self.route(operations, timeout_ms, MAX_HOPS, term, may_batch)
        if isinstance(results, Deferred):
            return Deferred(self._with_lost_results(_Pops(operations, results, began), results))
        self._acknowledge(operations, results)
        return results

    def _acknowledge(self, operations: Sequence[Operation], results: list[Result]) -> None:
        """Frees the slots of the pops whose results have arrived, and tells the holders of large ones."""
        for row, each in enumerate(operations):
            result = results[row]
            if isinstance(result, CacheServiceError) or not isinstance(each, Write):
                continue
            if pop_ids.has_slot(each.request_id):
                self._pop_slots.release(each.request_id)
                if result_bytes(each, result) >= pop_ids.LARGE_RESULT_BYTES:
                    revoke = Revoke(each.key, pop_ids.acknowledgement(each.request_id))
                    self.spawn(self._forwarder.execute([revoke], timeout_ms=ROUND_MS))

    def _queue_pop(self, pop: WriteCollection, timeout_ms: int) -> MaybeDeferred[list[Result]]:
        primary = self._ownership.primary_of(pop.key) + self._namespaces.wait_class(pop.key)
        if self._pop_queues.try_enter(primary):
            return self._begin_pop(primary, pop, timeout_ms)
        budget = self._router.new_budget(timeout_ms, MAX_HOPS)
        return self.spawn(self._pop_queues.in_turn(primary, budget, partial(self._begin_pop, primary, pop)))

    def _begin_pop(self, primary: str, pop: WriteCollection, timeout_ms: int) -> MaybeDeferred[list[Result]]:
        began, pop.request_id = self._clock.now_ms(), self._pop_slots.take()
        try:
            results = self.route([pop], timeout_ms)
        except Exception:
            self._pop_queues.leave(primary, None)
            raise
        if not isinstance(results, Deferred):
            self._acknowledge([pop], results)
            self._pop_queues.leave(primary, _popped_bytes(pop, results[0]))
            return results
        done = self._with_lost_results(_Pops([pop], results, began), results)
        done.when_done(partial(self._end_pop, primary, pop))
        return Deferred(done)

    def _end_pop(self, primary: str, pop: WriteCollection, done: EagerFuture[list[Result]]) -> None:
        try:
            size = _popped_bytes(pop, done.result()[0])
        except Exception, asyncio.CancelledError:
            size = None
        self._pop_queues.leave(primary, size)

    def _with_lost_results(self, pops: _Pops, results: Deferred[list[Result]]) -> EagerFuture[list[Result]]:
        results.work.when_done(partial(self._on_popped, pops))
        return pops.done

    def _on_popped(self, pops: _Pops, _: object) -> None:
        results = pops.take_results()
        if results is None:
            return
        self._acknowledge(pops.operations, results)
        rows = pops.in_doubt(results)
        if rows:
            fetch = self.spawn(self._lost_results.fetch(pops.operations, results, rows, pops.began))
            fetch.work.when_done(partial(self._on_fetched, pops, rows))
            pops.work = fetch
        else:
            pops.done.deliver(results)

    def _on_fetched(self, pops: _Pops, rows: list[int], _: object) -> None:
        results = pops.take_results()
        if results is not None:
            self._acknowledge([pops.operations[row] for row in rows], [results[row] for row in rows])
            pops.done.deliver(results)

    def _with_joins(
        self, operations: Sequence[Operation], results: MaybeDeferred[list[Result]], timeout_ms: int
    ) -> MaybeDeferred[list[Result]]:
        joins = [
            (row, operation.join)
            for row, operation in enumerate(operations)
            if isinstance(operation, ReadCollection) and operation.join is not None
        ]
        in_loader = any(isinstance(each, ReadCollection) and each.in_loader for each in operations)
        join = partial(self._join, joins, in_loader, self._router.new_budget(timeout_ms, MAX_HOPS))
        return self.spawn(chain(results, join)) if isinstance(results, Deferred) else join(results)

    def route(
        self,
        operations: Sequence[Operation],
        timeout_ms: int,
        hops_left: int = MAX_HOPS,
        term: int = 0,
        may_batch: bool = True,
    ) -> MaybeDeferred[list[Result]]:
        """Routes each operation to an owner of its key, and returns the results in order.

        Operations on one key are applied in order, except for reads with `nearest`. A forwarded request
        brings its own `hops_left`. `RequestBudget` describes `term`. Without `may_batch`, the work is done
        in the caller's own context, as a trace needs it.
        """
        self._ownership.has_clients = True
        budget = self._router.new_budget(timeout_ms, hops_left, term)
        read_retry_windows(operations, budget.deadline)
        batcher = self._batcher
        has_company = batcher.expects_calls or self._attempts > 0 or self._primary.is_committing()
        if has_company and may_batch and len(operations) == 1:
            call = self._join_batch(budget, operations)
            if call is not None:
                return call
        keys = keys_of(operations)
        if batcher.expects_calls:
            if any(isinstance(each, Transaction) and each.undeclared_keys is not None for each in operations):
                batcher.flush()
            batcher.flush_keys(keys)
        return self._route_now(budget, operations, keys)

    def _route_now(
        self, budget: RequestBudget, operations: Sequence[Operation], keys: list[str]
    ) -> MaybeDeferred[list[Result]]:
        if self._ownership.has_new_holders_since(budget.term):
            return self.spawn(self._forwarder.execute_within(budget, operations))
        if self._ownership.may_serve(keys) or (
            _are_plain_reads(operations) and self._ownership.may_read_locally(keys)
        ):
            loading = self._shard.loading
            if not (loading.borrows and loading.must_borrow(reading.misses_of(self._shard, operations))):
                results = self._primary.apply(budget, operations)
                if not is_postponed(results):
                    return results
            return self.spawn(self._forwarder.execute_within(budget, operations))
        if self._ownership.is_suspended():
            self._ownership.hold_reads(keys_of([each for each in operations if not isinstance(each, Get)]))
        node_id: str | None = None
        if budget.hops_left == MAX_HOPS:
            if len(operations) == 1:
                node_id = self._router.next_node(budget, operations[0], NOWHERE)
            elif all(kind_of(each) not in (ALONE, READ) for each in operations):
                node_id = self._router.other_primary(keys)
        if not node_id or node_id == self._router.node_id:
            return self.spawn(self._forwarder.execute_within(budget, operations))
        call = Call(budget, operations, OWNERS)
        self._forward([call], operations, node_id, budget)
        return call

    def _join_batch(self, budget: RequestBudget, operations: Sequence[Operation]) -> Call | None:
        """Holds a lone operation for others to join, unless it need not wait, or may be slow."""
        ownership, shard, operation = self._ownership, self._shard, operations[0]
        kind, key = kind_of(operation), operation.key
        if kind == ALONE or (kind == READ and self._are_values_large):
            return None
        if ownership.is_strict(key) or (shard.disk.has_journal and self._namespaces.awaits_disk(key)):
            return None
        if self._primary.waiting_namespace(operations):
            return None
        holders = ownership.holders(key)
        if holders.primary != self._router.node_id:
            if budget.hops_left < MAX_HOPS or not self._router.may_retry(operation):
                return None
            call = Call(budget, operations, OWNERS)
            self._batcher.add(call, holders.primary, READ if kind == READ else OTHER_WRITE, ownership.term)
            return call
        if kind == READ or not holders.replicas or self._window.waiting or key in shard.unconfirmed.by_key:
            return None
        call = Call(budget, operations, REPLICAS)
        self._batcher.add(call, holders, kind, ownership.term)
        return call

    def _begin_batch(self, batch: CallBatch) -> None:
        """Commits or forwards a batch of calls together. If their way is not clear, each finds its own."""
        ownership, budget, calls = self._ownership, batch.budget, batch.calls
        operations = [call.operations[0] for call in calls]
        if (
            batch.term == ownership.term
            and ownership.is_serving()
            and not ownership.has_new_holders_since(budget.term)
            and budget.clock.now_ms() < budget.deadline
        ):
            if isinstance(batch.target, str):
                if node_id := self._router.other_primary([operations[0].key]):
                    self._forward(calls, operations, node_id, budget)
                    return
            elif ownership.is_stable or ownership.may_serve(keys_of(operations)):
                results = self._primary.apply(budget, operations)
                if isinstance(results, Deferred):
                    results.work.when_done(partial(_share_out, calls, results))
                else:
                    _share_out(calls, results)
                return
        for call in calls:
            call.follow(self._route_now(call.budget, call.operations, keys_of(call.operations)))

    def get_value(self, key: str, timeout_ms: int, nearest: bool, lease: int) -> bytes | MaybeDeferred[Reads]:
        """Reads one key like `get_many` with `values_only`. A plain hit on this node is just the value."""
        ownership, keys = self._ownership, [key]
        ownership.has_clients = True
        self._batcher.flush_keys(keys)
        if self._window.waiting and self._window.is_behind(keys, False):
            return self.get_many(keys, timeout_ms, values_only=True, nearest=nearest, lease=lease)
        if not ownership.may_read_locally(keys, lease) or (lease and not self._may_lease(keys, lease)):
            if not (nearest or lease):
                return self._read_from_primaries(keys, timeout_ms, True)
            return self.get_many(
                keys,
                timeout_ms,
                values_only=True,
                nearest=nearest,
                lease=lease,
            )
        return reading.get_value(self._shard, key, lease)

    def get_many(
        self,
        keys: list[str],
        timeout_ms: int,
        *,
        values_only: bool = False,
        nearest: bool = False,
        lease: int = 0,
        wait_ms: int = 0,
        in_loader: bool = False,
    ) -> MaybeDeferred[Reads]:
        """Reads the keys like `Get` operations, but returns columns instead of an object per key.

        `values_only` omits versions and times to live. `nearest` lets a replica respond. With `lease`, a miss
        asks for the lease, and waits up to `wait_ms` while another caller holds it.
        `in_loader` is that of `Get`.
        """
        self._ownership.has_clients = True
        self._batcher.flush_keys(keys)
        if self._window.waiting and not wait_ms and self._window.is_behind(keys, False):
            behind = [Get(key, nearest=nearest, lease=lease, in_loader=in_loader) for key in keys]
            return then(
                self.route(behind, timeout_ms, may_batch=False), partial(Reads.of, values_only=values_only)
            )
        may_sweep = in_loader and bool(self._shard.range_tombstones.running_flushes)
        if not (may_sweep or (lease and (wait_ms or not self._may_lease(keys, lease)))):
            reads = self._primary.get_many(keys, values_only=values_only, lease=lease)
            if reads is not None:
                return reads
        if not (nearest or lease or in_loader):
            return self._read_from_primaries(keys, timeout_ms, values_only)
        if (
            nearest
            and not in_loader
            and self._router.can_read_locally(keys)
            and (not lease or (values_only and reading.are_far_from_loads(self._shard, keys, lease)))
        ):
            reads = reading.get_many(self._shard, keys, values_only=values_only)
            if not values_only:
                reads.from_replica = self._ownership.from_replica(self._router.node_id, keys)
            return reads
        operations = [Get(key, nearest=nearest, lease=lease, in_loader=in_loader) for key in keys]
        return self.spawn(
            self._forwarder.get_each(operations, timeout_ms, values_only=values_only, wait_ms=wait_ms)
        )

    def _may_lease(self, keys: list[str], lease: int) -> bool:
        """Whether this node, as the keys' primary, could grant their leases without waiting."""
        loading = self._shard.loading
        return self._ownership.refusal() is None and not (
            loading.borrows and loading.must_borrow(reading.misses_among(self._shard, keys, lease))
        )

    def spawn(self, work: Coroutine[Any, Any, T]) -> Deferred[T]:
        """Runs a request as a task, which stays in `tasks` until it ends."""
        task = asyncio.create_task(work)
        self.tasks.keep(task)
        return Deferred(task)

    def _resume(self, budget: RequestBudget, operations: Sequence[Operation]) -> Part:
        """Begins operations that have waited for room. Their keys may have moved meanwhile."""
        ownership = self._ownership
        if not ownership.has_new_holders_since(budget.term) and ownership.may_serve(keys_of(operations)):
            count, results = self._primary.apply_part(budget, operations)
            if not is_postponed(results):
                return count, results
        return len(operations), self.spawn(self._forwarder.execute_within(budget, operations))

    def _reroute(self, budget: RequestBudget, operations: list[Operation]) -> asyncio.Future[list[Result]]:
        return self.spawn(self._forwarder.execute_within(budget, operations)).future

    def _forward(
        self, calls: list[Call], operations: Sequence[Operation], node_id: str, budget: RequestBudget
    ) -> None:
        """Sends the calls' operations to their owner, without a task. `Forwarder` retries them."""
        size, may_retry, now = timed_bytes(operations), False, budget.clock.now_ms()
        is_read = True
        for each in operations:
            is_read = is_read and not is_write(each)
            may_retry = may_retry or self._router.may_retry(each)
        limit_ms = self._router.attempt_timeout_ms(node_id, budget.deadline - now, size, may_retry)
        set_retry_windows(operations, now + limit_ms)
        sent = self._transport.forward(
            node_id, operations, hops_left=MAX_HOPS - 1, timeout_ms=limit_ms, term=budget.term
        )
        self._attempts += 1
        attempt = _Attempt(node_id, calls, len(operations), now, limit_ms, is_read)
        as_eager(sent).when_done(partial(self._on_results, attempt))

    def _on_results(self, attempt: _Attempt, reply: EagerFuture[list[Result]]) -> None:
        results = self._end_attempt(attempt, reply)
        if results is not None or attempt.failure is not None:
            self._deliver(attempt, attempt.calls, results or [])

    def _deliver(self, attempt: _Attempt, calls: list[Call], results: list[Result]) -> None:
        """Gives each call its results; about BYTES_PER_TURN in a turn, since its reply copies them."""
        row = size = reads = 0
        for index, call in enumerate(calls):
            if size >= BYTES_PER_TURN:
                asyncio.get_running_loop().call_soon(self._deliver, attempt, calls[index:], results[row:])
                break
            own = results[row : row + len(call.operations)]
            row += len(own)
            if own and isinstance(read := own[0], GetResult):
                size, reads = size + len(read.value), reads + 1
            self._settle(attempt, call, own)
        if reads:
            self._are_values_large = size >= reads * MAX_VALUE_BYTES

    def _settle(self, attempt: _Attempt, call: Call, sent: list[Result]) -> None:
        """Ends a call with the peer's results, after routing again what has failed, in its own time."""
        budget, failure, operations = call.budget, attempt.failure, call.operations
        results: list[Result | None] = []
        unreachable, is_complete = NOWHERE, True
        for row in range(len(operations)):
            result: Result | None
            if failure is None:
                result = result_from_peer(budget, operations[row], sent[row], attempt.sent_at)
            else:
                result = self._router.result_after_failure(budget, operations[row], failure, attempt.sent_at)
            if result is None:
                unreachable = frozenset((attempt.node_id,))
            elif not isinstance(result, GetResult) and isinstance(result, CacheServiceError):
                lacked_room = isinstance(result, (AnswerTooLarge, Postponed))
                if lacked_room:
                    self._router.record_busy(attempt.node_id)
                if lacked_room or isinstance(result, WrongOwner):
                    result = None
                else:
                    result = self._router.final_result(budget, operations[row], result.copy())
            is_complete = is_complete and result is not None
            results.append(result)
        if is_complete:
            call.finish(results, is_eager=True)
        elif call.is_wanted():
            again = [operations[row] for row, each in enumerate(results) if each is None]
            retry: MaybeDeferred[list[Result]] = self.spawn(
                self._forwarder.execute_within(budget, again, unreachable)
            )
            call.follow(then(retry, partial(_fill_gaps, results)))

    def _read_from_primaries(self, keys: list[str], timeout_ms: int, values_only: bool) -> Deferred[Reads]:
        """Calls `Forwarder.get_many`, except that the first attempt for one node's values needs no task."""
        node_id = self._router.other_primary(keys) if values_only else ""
        if not node_id:
            return self.spawn(self._forwarder.get_many(keys, timeout_ms, values_only=values_only))
        limit_ms = self._router.attempt_timeout_ms(node_id, timeout_ms, 0, True)
        call = Call(self._router.new_budget(timeout_ms, MAX_HOPS), (), OWNERS)
        attempt = _Attempt(node_id, [call], len(keys), call.budget.deadline - timeout_ms, limit_ms, True)
        sent = self._transport.read(node_id, keys, values_only=True, timeout_ms=limit_ms)
        self._attempts += 1
        as_eager(sent).when_done(partial(self._on_read, attempt, keys))
        return call

    def _on_read(self, attempt: _Attempt, keys: list[str], reply: EagerFuture[Reads | None]) -> None:
        reads, call = self._end_attempt(attempt, reply), attempt.calls[0]
        if reads is not None and not reads.errors:
            call.finish(reads.fit(self.max_response_bytes), is_eager=True)
        elif call.is_wanted():
            call.follow(
                self.spawn(self._forwarder.finish_read(attempt.node_id, keys, reads, call.budget.deadline))
            )

    def _end_attempt(self, attempt: _Attempt, reply: EagerFuture[T]) -> T | None:
        """Records how a forwarded attempt has ended, and returns the peer's response, or None.

        With None, either `attempt.failure` is set, or the calls are cancelled or have the exception.
        """
        self._attempts -= 1
        try:
            response = reply.result()
        except PeerUnreachable as failure:
            failure.__traceback__ = None  # A reference cycle through `reply` would keep the value in memory.
            attempt.failure = failure
            self._router.record_failure(failure, attempt.count, attempt.is_read, attempt.timeout_ms)
            for call in attempt.calls:
                call.budget.record_unanswered(failure, attempt.sent_at + attempt.timeout_ms)
            return None
        except (Exception, asyncio.CancelledError) as error:
            for call in attempt.calls:
                call.fail(error)
            return None
        self._router.record_answer(attempt.node_id, attempt.count, attempt.is_read)
        return response

    def _join(
        self,
        joins: Sequence[tuple[int, ValueJoin]],
        in_loader: bool,
        budget: RequestBudget,
        results: list[Result],
    ) -> MaybeDeferred[list[Result]]:
        """Reads the keys that the results at the given positions name, and adds their values."""
        keys: list[str] = []
        targets = []
        for row, join in joins:
            result = results[row]
            if isinstance(result, CollectionRead):
                wanted = join.keys(result.response)
                keys += wanted
                targets.append((join, result, len(wanted)))
        reads = self.get_many(
            keys, max(1, budget.deadline - budget.clock.now_ms()), values_only=True, in_loader=in_loader
        )
        return then(reads, partial(_add_values, results, targets))


def _popped_bytes(pop: WriteCollection, result: Result) -> int | None:
    return None if isinstance(result, CacheServiceError) else result_bytes(pop, result)


def _add_values(
    results: list[Result], targets: Sequence[tuple[ValueJoin, CollectionRead, int]], reads: Reads
) -> list[Result]:
    """Adds the values in `reads` to the collection results. A target is (join, result, number of keys)."""
    start = 0
    for join, result, count in targets:
        end = start + count
        result.values = values = reads.values[start:end]
        if not all(values):
            errors = {row - start: error for row, error in reads.errors.items() if start <= row < end}
            join.mark_missing(result.response, reads.outcomes[start:end], errors)
        start = end
    return results


def _share_out(calls: list[Call], commit: MaybeDeferred[list[Result]], _: object = None) -> None:
    """Gives each call its result of a commit that has ended. An error is copied, since callers raise it."""
    try:
        results = commit.result() if isinstance(commit, Deferred) else commit
    except (Exception, asyncio.CancelledError) as error:
        for call in calls:
            call.fail(error)
        return
    # A commit that has ended at once may have been begun on behalf of another request, which is not done.
    is_eager = isinstance(commit, Deferred)
    for row, call in enumerate(calls):
        result = results[row]
        call.finish([result.copy() if isinstance(result, CacheServiceError) else result], is_eager=is_eager)


def _fill_gaps(results: list[Result | None], retried: list[Result]) -> list[Result]:
    rest = iter(retried)
    return [next(rest) if each is None else each for each in results]


def _are_plain_reads(operations: Sequence[Operation]) -> bool:
    """Whether all are reads that take no part in a load, and so may go on while the term changes."""
    return all(isinstance(each, Get) and each.is_plain() for each in operations)
