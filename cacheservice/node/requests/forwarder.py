"""Splits requests by primary, sends the parts concurrently, and retries them when the term changes.

This is the part of `Coordinator` that needs coroutines. `execute` handles every case. `get_many` tries
each primary once with columns, and passes the remaining keys to `execute`.

A forwarded read, or a write with a request id, is no longer awaited once a term excludes its receiver. A
request without a primary or a majority is routed again until nine tenths of its time have passed. It fails
earlier only if none of the missing nodes can be merely stalled, or if this node serves as a minority. A write
whose primary's disk is late is sent again, as after a failover.

A read that asks for a lease, or a write without a request id, keeps waiting for a stalled node that it was
sent to. If nodes stall in turn, it can miss the terms in which its key is served, and fail at its deadline.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from cacheservice.clock import Clock
from cacheservice.errors import (
    WITHHELD_KEY,
    AnswerTooLarge,
    CacheServiceError,
    DeadlineExceeded,
    NotReady,
    Overloaded,
    Postponed,
    WrongOwner,
    format_key,
)
from cacheservice.limits import BYTES_PER_TURN, MAX_POP_BYTES
from cacheservice.node.agreement.agreement import Agreement
from cacheservice.node.batches.columns import Reads
from cacheservice.node.batches.response_size import (
    ROW_BYTES,
    end_of_part,
    fit_results,
    limit_pops,
    response_limit,
    too_large,
)
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.peers import NOWHERE, RequestBudget
from cacheservice.node.cluster.transport import PeerUnreachable, Transport
from cacheservice.node.deferred import MaybeDeferred, T
from cacheservice.node.loading.loading import Loading
from cacheservice.node.loading.waiting import Waiting
from cacheservice.node.operations import (
    Get,
    GetResult,
    Operation,
    Result,
    Transaction,
    Write,
    is_pop,
    is_write,
    keys_of,
    only_reads,
    result_bytes,
)
from cacheservice.node.replication.window import SMALL_BYTES
from cacheservice.node.requests.primary import Primary
from cacheservice.node.requests.routing import (
    MAX_HOPS,
    Router,
    result_from_peer,
    set_retry_windows,
    timed_bytes,
)
from cacheservice.node.requests.window_queue import BUFFERS, no_room, wait_until
from cacheservice.node.shard.colocation import Colocation
from cacheservice.node.tasks import resolve
from cacheservice.telemetry.latency import OWNERS, WaitingFor
from cacheservice.wire.pop_ids import POPPED_ELEMENTS

RETRY_MS = (10, 20, 40, 80, 160, 250)
"""Longest pauses before an operation without a reachable primary is routed again; see `Agreement.changed`."""


class Forwarder:
    """Executes requests that involve several nodes, a retry, or waiting for the next term."""

    def __init__(
        self,
        colocation: Colocation,
        loading: Loading,
        max_response_bytes: int,
        clock: Clock,
        ownership: Ownership,
        router: Router,
        transport: Transport,
        primary: Primary,
        agreement: Agreement,
        waiting: Waiting,
    ) -> None:
        self._node_id = router.node_id
        self._colocation = colocation
        self._loading = loading
        self.max_response_bytes = max_response_bytes
        self._clock = clock
        self._ownership = ownership
        self._router = router
        self._transport = transport
        self._primary = primary
        self._agreement = agreement
        self._waiting = waiting
        self._large_reads = WeakValueDictionary[str, asyncio.Lock]()
        """The queue of large reads for each node, and under "" for those of `get_many`."""
        self._read_bytes = 0
        """Size of the large results that `_apply_locally` has produced in this turn of the event loop."""

    def execute(
        self, operations: Sequence[Operation], *, timeout_ms: int, hops_left: int = MAX_HOPS
    ) -> Coroutine[Any, Any, list[Result]]:
        """Executes each operation like `Coordinator.route`."""
        # The deadline is fixed now, because the process may stall before the coroutine starts.
        return self.execute_within(self._router.new_budget(timeout_ms, hops_left), operations)

    async def execute_within(
        self, budget: RequestBudget, operations: Sequence[Operation], unreachable: frozenset[str] = NOWHERE
    ) -> list[Result]:
        """Executes operations within an existing budget, avoiding the `unreachable` nodes at first.

        A write with a request id returns an error only once its attempts have expired, so that none can be
        executed after the caller's next write. If a retry succeeds, its completion record stops them.
        """
        self._router.draw_refreshes(operations)
        # The size of a pop is unknown until its owner has removed the elements. So the operations go out in
        # parts. The first has one pop, which may take an element of any size. Each other part has as many
        # pops as fit into the rest of the response, and limits them to MAX_POP_BYTES.
        results: list[Result] = []
        room = response_limit(operations, self.max_response_bytes) - ROW_BYTES * len(operations)
        while (start := len(results)) < len(operations):
            max_pops = room // MAX_POP_BYTES if start else 1
            part = operations[start : end_of_part(operations, start, max_pops)]
            if not part:
                results += [too_large() for _ in operations[start:]]
                break
            if start:
                limit_pops(part)
            done = await self._execute_with_retries(budget, part, unreachable)
            if len(operations) == 1 and isinstance(part[0], Transaction) and budget.hops_left == MAX_HOPS:
                done = [await self._retry_postponed(budget, part[0], done[0])]
            if len(part) < len(operations):
                room -= sum(result_bytes(*each) for each in zip(part, done, strict=True) if is_pop(each[0]))
            results += map(partial(self._router.final_result, budget), part, done)
        if budget.in_flight_until and any(map(_is_failed_write, operations, results)):
            await asyncio.sleep(max(0, budget.in_flight_until + 1 - self._clock.now_ms()) / 1_000)
        return fit_results(operations, results, self.max_response_bytes)

    async def _retry_postponed(self, budget: RequestBudget, operation: Transaction, result: Result) -> Result:
        """Resends a transaction while its primary postpones it."""
        pauses, until = iter(RETRY_MS), wait_until(budget)
        while isinstance(result, Postponed):
            if self._clock.now_ms() > until:  # A shorter attempt could leave its outcome unknown.
                if result.metadata.get("resource") == BUFFERS:
                    return no_room(budget)
                if result.metadata.get("resource") == POPPED_ELEMENTS:
                    return Overloaded(result.message, resource=POPPED_ELEMENTS)
                return DeadlineExceeded("the transaction's turn did not come in time")
            await asyncio.sleep(next(pauses, RETRY_MS[-1]) / 1_000)
            [result] = await self._execute_with_retries(budget, (operation,), NOWHERE)
        return result

    async def _execute_with_retries(
        self, budget: RequestBudget, operations: Sequence[Operation], unreachable: frozenset[str]
    ) -> list[Result]:
        # Part of the time is kept for the response, so that the caller learns that nothing was executed.
        gives_up_at = budget.deadline - (budget.deadline - self._clock.now_ms()) // 10
        return await self._route(budget, operations, unreachable, gives_up_at)

    async def _route(
        self,
        budget: RequestBudget,
        operations: Sequence[Operation],
        unreachable: frozenset[str],
        gives_up_at: int,
    ) -> list[Result]:
        """Routes the operations until all have results. Those for one node do not wait for another node."""
        results: list[Result | None] = [None] * len(operations)
        pending = list(range(len(operations)))
        pauses = iter(RETRY_MS)

        async def route_part(rows: list[int]) -> None:
            part = await self._route(budget, [operations[row] for row in rows], unreachable, gives_up_at)
            for row, result in zip(rows, part, strict=True):
                results[row] = result

        while pending:
            by_node = self._router.group_by_node(budget, operations, pending, unreachable)
            if len(by_node) > 1:
                await asyncio.gather(*map(route_part, by_node.values()))
                break
            [node_id] = by_node
            if node_id is not None:
                part = await self._attempt(budget, node_id, [operations[row] for row in pending])
                for row, result in zip(pending, part, strict=True):
                    results[row] = result
                pending = self._to_repeat(operations, [row for row in pending if results[row] is None])
                if node_id != self._node_id:
                    unreachable |= {node_id}
                continue
            pause = min(next(pauses, RETRY_MS[-1]), gives_up_at - self._clock.now_ms())
            if pause > 0:
                self._ownership.has_clients = True
                with WaitingFor(OWNERS):
                    await self._agreement.changed(pause)
            is_hopeless = pause == RETRY_MS[-1] and all(
                self._router.is_hopeless(operations[row].key) for row in pending
            )
            if pause <= 0 or is_hopeless:
                for row in pending:
                    results[row] = self._unavailable(operations[row])
                break
            unreachable = NOWHERE
        return [result for result in results if result is not None]

    def _to_repeat(self, operations: Sequence[Operation], failed: list[int]) -> list[int]:
        """Returns the positions to execute again if those in `failed` are."""
        if failed and all(map(only_reads, operations)):
            return self._with_later_reads([each.key for each in operations], failed)
        return failed

    def _with_later_reads(self, keys: list[str], failed: list[int]) -> list[int]:
        """Adds the later reads of the same colocated namespaces, which would else show an older state."""
        colocation = self._colocation
        if not colocation.names:
            return failed
        rows, namespaces = set(failed), set()
        for row in range(failed[0], len(keys)):
            namespace = colocation.namespace_of(keys[row])
            if namespace and (row in rows or namespace in namespaces):
                namespaces.add(namespace)
                rows.add(row)
        return sorted(rows)

    def _unavailable(self, operation: Operation) -> Result:
        ownership, key = self._ownership, operation.key
        if not ownership.is_serving():
            return ownership.not_serving()
        primary = ownership.holders(key).primary
        elsewhere = ownership.first_elsewhere(primary, keys_of((operation,))) if primary else None
        error = ownership.no_primary(elsewhere or key, is_with_others=elsewhere is not None)
        may_have_run = isinstance(operation, Write) and operation.first_sent_at is not None
        is_refused = not primary or ownership.is_withheld(key)
        if is_refused and self._colocation.namespace_of(key) and not (may_have_run and is_write(operation)):
            error.metadata[WITHHELD_KEY] = "true"
        return error

    async def _attempt(
        self,
        budget: RequestBudget,
        node_id: str,
        operations: Sequence[Operation],
    ) -> Sequence[Result | None]:
        """Tries the operations on one node. An operation that must be routed again gets None."""
        if self._clock.now_ms() >= budget.deadline:
            return [DeadlineExceeded("the owner did not answer in time")] * len(operations)
        if self._ownership.has_new_holders_since(budget.term):
            refusal = NotReady("keys have moved since this attempt was sent; send it again", resend="true")
            return [refusal] * len(operations)
        if node_id == self._node_id:
            return await self._apply_locally(budget, operations)
        if not budget.hops_left:
            return [_wrong_owner(self._node_id, operation) for operation in operations]
        if len(operations) == 1 and isinstance(operations[0], Transaction):
            # Only in a message of its own can a transaction wait at its primary.
            return await self._forward(budget, node_id, operations, alone=True)
        results = await self._forward(budget, node_id, operations, alone=False)
        if not _left_over(operations, results):
            return results
        if any(map(is_write, operations)):
            await self._forward_in_pieces(budget, node_id, operations, results)
            return results
        queue = self._large_reads.get(node_id)
        if queue is not None and queue.locked() and all(map(only_reads, operations)):
            results = [too_large()] * len(operations)  # A read holds no values while it waits.
        try:
            async with self._large_read(budget, node_id):
                await self._forward_in_pieces(budget, node_id, operations, results)
                await self._revalidate(budget, node_id, operations, results)
        except TimeoutError:
            for row in _left_over(operations, results):
                results[row] = no_room(budget)
        return results

    @asynccontextmanager
    async def _large_read(self, budget: RequestBudget, name: str) -> AsyncIterator[None]:
        """Lets one read at a time collect pieces, which no budget sees. Raises TimeoutError."""
        queue = self._large_reads.setdefault(name, asyncio.Lock())
        async with asyncio.timeout((wait_until(budget) - self._clock.now_ms()) / 1_000):
            await queue.acquire()
        try:
            yield
        finally:
            queue.release()

    async def _forward_in_pieces(
        self,
        budget: RequestBudget,
        node_id: str,
        operations: Sequence[Operation],
        results: list[Result | None],
    ) -> None:
        """Sends the operations again that their primary had no room for, and updates `results`.

        A primary responds with about one window of results, and requests to it may share that message.
        """
        until = wait_until(budget)
        room = response_limit(operations, self.max_response_bytes)
        rows = _left_over(operations, results)
        while rows:
            if any(result is None for result in results):  # The rest must not overtake what is routed again.
                for row in rows:
                    results[row] = None
                return
            if self._clock.now_ms() > until:
                for row in rows:
                    results[row] = no_room(budget)
                return
            sent = self._to_repeat(operations, rows)
            piece = await self._forward(budget, node_id, [operations[row] for row in sent], alone=True)
            for row, result in zip(sent, piece, strict=True):
                results[row] = result
            first, rows = rows[0], _left_over(operations, results)
            if rows and isinstance(results[rows[0]], AnswerTooLarge):
                size = sum(result_bytes(operations[row], each) for row, each in enumerate(results) if each)
                if (
                    rows[0] == first
                    or size >= room
                    or any(_must_fit(budget, operations[row]) for row in rows)
                ):
                    return

    async def _revalidate(
        self,
        budget: RequestBudget,
        node_id: str,
        operations: Sequence[Operation],
        results: list[Result | None],
    ) -> None:
        """Makes one snapshot of the keys that are together, and were read in pieces.

        It reads them again in one message, whose response has only the values that have changed.
        """
        tags = [self._colocation.tag_of(each.key) for each in operations]
        counts = Counter(tags)
        rows = [row for row, each in enumerate(operations) if counts[tags[row]] > 1 and only_reads(each)]
        if any(results[row] is None for row in rows):
            for row in rows:
                results[row] = None
        held = {row: read for row in rows if isinstance(read := results[row], GetResult)}
        if not held:
            return
        # No entry has version 1. A read without a known version could be left for another piece.
        reads = [Get(operations[row].key, read.version or 1) for row, read in held.items()]
        until = wait_until(budget)
        while True:
            latest = await self._forward(budget, node_id, reads, alone=True)
            if self._clock.now_ms() > until or not any(isinstance(each, Postponed) for each in latest):
                break
        for row, now in zip(held, latest, strict=True):
            if isinstance(now, GetResult) and now.version == held[row].version:
                now.value = held[row].value
            results[row] = no_room(budget) if isinstance(now, Postponed) else now

    async def _apply_locally(
        self, budget: RequestBudget, operations: Sequence[Operation]
    ) -> Sequence[Result | None]:
        def apply() -> MaybeDeferred[list[Result]] | None:
            # The term may have ended since the operations were routed.
            by_node = self._router.group_by_node(budget, operations, range(len(operations)), NOWHERE)
            if self._ownership.has_new_holders_since(budget.term) or list(by_node) != [self._node_id]:
                return None
            self._ownership.drop_stale(keys_of(operations))
            return self._primary.apply(budget, self._router.for_this_node(operations))

        if len(operations) == 1 and isinstance(operations[0], Transaction):
            outcome = await self._primary.transactions.in_turn(operations[0], budget.deadline, apply)
        else:
            # A new term wakes all reads at once, and the front ends' budgets see only finished results.
            while self._read_bytes >= BYTES_PER_TURN and all(map(only_reads, operations)):  # noqa: ASYNC110
                await asyncio.sleep(0)
            if self._loading.borrows:
                await self._waiting.borrow_for(operations, wait_until(budget))
            outcome = apply()
        if outcome is None:
            return [None] * len(operations)
        results = await resolve(outcome)
        for operation, result in zip(operations, results, strict=True):
            if isinstance(result, GetResult):
                result.from_replica |= not self._ownership.is_first_owner(operation.key)
                if len(result.value) > SMALL_BYTES:
                    self._read_bytes += len(result.value)
                    asyncio.get_running_loop().call_soon(self._end_turn)
        return results

    def _end_turn(self) -> None:
        self._read_bytes = 0

    async def _forward(
        self,
        budget: RequestBudget,
        node_id: str,
        operations: Sequence[Operation],
        *,
        alone: bool,
    ) -> list[Result | None]:
        request = partial(
            self._transport.forward,
            node_id,
            operations,
            hops_left=budget.hops_left - 1,
            alone=alone,
            term=budget.term,
        )
        size = timed_bytes(operations)
        timeout_ms = self._router.attempt_timeout_ms(
            node_id,
            budget.deadline - self._clock.now_ms(),
            size,
            any(map(self._router.may_retry, operations)),
        )
        sent_at = self._clock.now_ms()
        set_retry_windows(operations, sent_at + timeout_ms)
        count, is_read = 0 if alone else len(operations), not any(map(is_write, operations))
        try:
            results = await self._call(node_id, count, timeout_ms, request, is_read=is_read)
        except PeerUnreachable as failure:
            budget.record_unanswered(failure, sent_at + timeout_ms)
            return [
                self._router.result_after_failure(budget, operation, failure, sent_at)
                for operation in operations
            ]
        if any(isinstance(result, (AnswerTooLarge, Postponed)) for result in results):
            self._router.record_busy(node_id)
        return [
            None if isinstance(result, WrongOwner) else result_from_peer(budget, operation, result, sent_at)
            for operation, result in zip(operations, results, strict=True)
        ]

    async def _call(
        self,
        node_id: str,
        count: int,
        timeout_ms: int,
        request: Callable[..., Awaitable[T]],
        *,
        is_read: bool,
    ) -> T:
        """Sends a request with `count` operations, and records the outcome. Raises PeerUnreachable."""
        try:
            with WaitingFor(OWNERS):
                response = await request(timeout_ms=timeout_ms)
        except PeerUnreachable as failure:
            self._router.record_failure(failure, count, is_read, timeout_ms)
            raise
        self._router.record_answer(node_id, count, is_read)
        return response

    async def get_each(
        self, reads: Sequence[Get], timeout_ms: int, *, values_only: bool, wait_ms: int = 0
    ) -> Reads:
        """Executes the reads as operations, and waits up to `wait_ms` for values that others are loading."""
        results = await self.execute(reads, timeout_ms=timeout_ms)
        results = await self._waiting.wait_for_loads(reads, results, wait_ms, timeout_ms)
        return Reads.of(results, values_only=values_only)

    async def get_many(self, keys: list[str], timeout_ms: int, *, values_only: bool) -> Reads:
        """Reads the keys as columns, with one request per primary."""
        deadline = self._clock.now_ms() + timeout_ms
        reads = Reads.none(len(keys), values_only=values_only)

        async def read_from(primary: str, rows: list[int]) -> list[int]:
            subset = [keys[row] for row in rows]
            if primary == self._node_id:
                part = self._primary.get_many(subset, values_only=values_only)
            else:
                part = await self._try_read(primary, subset, timeout_ms, values_only=values_only)
                if part is not None and not (values_only or self._ownership.matches_gossip()):
                    part.from_replica = self._ownership.from_replica(primary, subset)
            return self._add_part(reads, primary, rows, part)

        remaining = await self._scatter(keys, read_from)
        return await self._read_rest(keys, reads, remaining, deadline, values_only=values_only)

    def finish_read(
        self, primary: str, keys: list[str], part: Reads | None, deadline: int
    ) -> Coroutine[Any, Any, Reads]:
        """Continues like `get_many` of values, after the primary of all keys has responded with `part`."""
        reads = Reads.none(len(keys), values_only=True)
        remaining = sorted(self._add_part(reads, primary, list(range(len(keys))), part))
        return self._read_rest(keys, reads, remaining, deadline, values_only=True)

    def _add_part(self, reads: Reads, primary: str, rows: list[int], part: Reads | None) -> list[int]:
        """Puts a primary's response at the positions `rows`, and returns those that have failed."""
        if part is None:
            return rows
        if any(isinstance(error, (AnswerTooLarge, Postponed)) for error in part.errors.values()):
            self._router.record_busy(primary)
        reads.put(rows, part)
        return [rows[position] for position in part.errors]

    async def _read_rest(
        self, keys: list[str], reads: Reads, remaining: list[int], deadline: int, *, values_only: bool
    ) -> Reads:
        if remaining:
            left_ms = max(1, deadline - self._clock.now_ms())
            if len(keys) > 1 and any(isinstance(error, AnswerTooLarge) for error in reads.errors.values()):
                reads.values.clear()  # A read holds no values while it waits.
                return await self._get_large(keys, left_ms, values_only=values_only)
            reads.errors.clear()
            remaining = self._with_later_reads(keys, remaining)
            operations = [Get(keys[row]) for row in remaining]
            reads.put(remaining, await self.get_each(operations, left_ms, values_only=values_only))
        return reads.fit(self.max_response_bytes)

    async def _get_large(self, keys: list[str], timeout_ms: int, *, values_only: bool) -> Reads:
        budget = self._router.new_budget(timeout_ms, MAX_HOPS)
        try:
            async with self._large_read(budget, ""):
                results = await self.execute_within(budget, [Get(key) for key in keys])
        except TimeoutError:
            results = [no_room(budget)] * len(keys)
        return Reads.of(results, values_only=values_only)

    async def _scatter(
        self, keys: Sequence[str], send: Callable[[str, list[int]], Awaitable[list[int]]]
    ) -> list[int]:
        """Calls `send` for each primary with the positions of its keys; returns the positions that failed."""
        by_primary: dict[str, list[int]] = {}
        for row, key in enumerate(keys):
            by_primary.setdefault(self._ownership.holders(key).primary, []).append(row)
        own = by_primary.pop(self._node_id, None)
        failed = await asyncio.gather(*(send(primary, rows) for primary, rows in by_primary.items()))
        if own is not None:  # Last, so that their values do not wait in memory.
            failed.append(await send(self._node_id, own))
        return sorted(row for rows in failed for row in rows)

    async def _try_read(
        self, primary: str, keys: list[str], left_ms: int, *, values_only: bool
    ) -> Reads | None:
        """Reads columns on another node. Returns None if it does not respond or is not up to date."""
        if not primary or primary in self._agreement.unreachable:
            return None
        read = partial(self._transport.read, primary, keys, values_only=values_only)
        timeout_ms = self._router.attempt_timeout_ms(primary, left_ms, 0, True)
        try:
            return await self._call(primary, len(keys), timeout_ms, read, is_read=True)
        except PeerUnreachable:
            return None


def _left_over(operations: Sequence[Operation], results: Sequence[Result | None]) -> list[int]:
    """Returns the positions that lacked room, except postponed transactions, which front ends resend."""
    return [
        row
        for row, result in enumerate(results)
        if isinstance(result, AnswerTooLarge)
        or (isinstance(result, Postponed) and not isinstance(operations[row], Transaction))
    ]


def _must_fit(budget: RequestBudget, operation: Operation) -> bool:
    """Whether the result may be large, cannot be dropped, and goes into one message with the others."""
    return is_pop(operation) or (isinstance(operation, Transaction) and budget.hops_left < MAX_HOPS)


def _is_failed_write(operation: Operation, result: Result) -> bool:
    return isinstance(operation, Write) and operation.request_id > 0 and isinstance(result, CacheServiceError)


def _wrong_owner(node_id: str, operation: Operation) -> WrongOwner:
    key = format_key(operation.key)
    return WrongOwner(f"{node_id} does not own {key}, and the request was forwarded too often")
