"""Splits requests by owner, sends the parts concurrently, and fails over to the next owner.

This is the part of `Coordinator` that needs coroutines. `execute` handles every case. `get_many` and
`set_many` try each primary once with columns, and pass the remaining keys to `execute`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from cacheservice.clock import Clock
from cacheservice.errors import AnswerTooLarge, DeadlineExceeded, NoOwnerReachable, WrongOwner, format_key
from cacheservice.latency import OWNERS, WaitingFor
from cacheservice.node.cluster.peers import NOWHERE, Peers, RequestBudget
from cacheservice.node.cluster.transport import PeerUnreachable, Transport
from cacheservice.node.deferred import T
from cacheservice.node.lease_waits import LeaseWaits
from cacheservice.node.operations import Get, GetResult, Operation, Result, Set, is_idempotent
from cacheservice.node.primary import Primary
from cacheservice.node.replication.repair import Repair
from cacheservice.node.routing import MAX_HOPS, Router, result_after_failure, result_from_peer
from cacheservice.node.shard.columns import Reads, Row, Writes
from cacheservice.node.shard.response_size import (
    ROW_BYTES,
    end_of_part,
    fit_results,
    is_pop,
    response_limit,
    result_bytes,
    too_large,
)
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tasks import resolve

WRONG_OWNER_RETRY_MS = (20, 40, 80, 160, 320, 640)
"""Pauses before a request is rerouted that reached a node with a different ring. Gossip is usually faster."""


class Forwarder:
    """Executes requests that involve several nodes, a retry, or read repair."""

    def __init__(
        self,
        shard: Shard,
        clock: Clock,
        peers: Peers,
        router: Router,
        transport: Transport,
        primary: Primary,
        repair: Repair,
        max_lease_waiters: int,
    ) -> None:
        self._node_id = peers.node_id
        self._shard = shard
        self._clock = clock
        self._peers = peers
        self._router = router
        self._transport = transport
        self._primary = primary
        self._repair = repair
        self.lease_waits = LeaseWaits(self._get_one, shard, clock, max_lease_waiters)

    async def execute(
        self,
        operations: Sequence[Operation],
        *,
        timeout_ms: int,
        hops_left: int = MAX_HOPS,
        unreachable: frozenset[str] = NOWHERE,
    ) -> list[Result]:
        """Executes each operation on its primary, failing over to the replicas; see `Coordinator.route`."""
        budget = self._router.new_budget(timeout_ms, hops_left)
        if len(operations) == 1 and self._router.is_primary(operations[0].key):
            return await self._apply_locally(budget, operations, unreachable)
        # The size of a pop is unknown until its owner has removed the elements. So the operations go out in
        # parts, each with as many pops as would fit into the response if they emptied the largest lists.
        results: list[Result] = []
        room = response_limit(operations, self._shard.max_response_bytes) - ROW_BYTES * len(operations)
        while (start := len(results)) < len(operations):
            max_pops = max(0 if start else 1, room // self._shard.max_collection_bytes)
            part = operations[start : end_of_part(operations, start, max_pops)]
            if not part:
                results += [too_large() for _ in operations[start:]]
                break
            done = await self._execute_with_retries(budget, part, unreachable)
            room -= sum(result_bytes(*each) for each in zip(part, done, strict=True) if is_pop(each[0]))
            results += done
        return fit_results(operations, results, self._shard.max_response_bytes)

    async def _execute_with_retries(
        self, budget: RequestBudget, operations: Sequence[Operation], unreachable: frozenset[str]
    ) -> list[Result]:
        results: list[Result | None] = [None] * len(operations)
        pending = list(range(len(operations)))
        pauses = iter(WRONG_OWNER_RETRY_MS if budget.hops_left == MAX_HOPS else ())
        while pending:
            by_node: dict[str | None, list[int]] = {}
            for row in pending:
                node_id = self._router.next_node(budget, operations[row], unreachable)
                by_node.setdefault(node_id, []).append(row)
            attempts = [
                self._attempt(budget, node_id, [operations[row] for row in rows], unreachable)
                for node_id, rows in by_node.items()
            ]
            parts = await asyncio.gather(*attempts) if len(attempts) > 1 else [await attempts[0]]
            for (node_id, rows), part in zip(by_node.items(), parts, strict=True):
                for row, result in zip(rows, part, strict=True):
                    results[row] = result
                if node_id is not None and any(result is None for result in part):
                    unreachable |= {node_id}
            pending = [row for row in pending if results[row] is None]
            misrouted = [row for row, result in enumerate(results) if isinstance(result, WrongOwner)]
            if not pending and misrouted:
                pause = next(pauses, None)
                if pause is None or self._clock.now_ms() + pause >= budget.deadline:
                    break
                await asyncio.sleep(pause / 1_000)
                pending = misrouted
                unreachable = NOWHERE
        return [result for result in results if result is not None]

    async def _attempt(
        self,
        budget: RequestBudget,
        node_id: str | None,
        operations: Sequence[Operation],
        unreachable: frozenset[str],
    ) -> Sequence[Result | None]:
        """Tries the operations on one node. An operation that must go to the next owner gets None."""
        if node_id is None:
            return [_no_owner(operation, unreachable) for operation in operations]
        if self._clock.now_ms() >= budget.deadline:
            return [DeadlineExceeded("the owner did not answer in time")] * len(operations)
        if node_id == self._node_id:
            return await self._apply_locally(budget, operations, unreachable)
        if not budget.hops_left:
            return [_wrong_owner(self._node_id, operation) for operation in operations]
        results = await self._forward(budget, node_id, operations, unreachable, alone=False)
        # Requests to a peer share a message. Results that did not fit get a message of their own.
        if cut := [row for row, result in enumerate(results) if isinstance(result, AnswerTooLarge)]:
            rest = [operations[row] for row in cut]
            retried = await self._forward(budget, node_id, rest, unreachable, alone=True)
            for row, result in zip(cut, retried, strict=True):
                results[row] = result
        return results

    async def _apply_locally(
        self, budget: RequestBudget, operations: Sequence[Operation], unreachable: frozenset[str]
    ) -> list[Result]:
        await self._repair.read_repair(budget, operations)
        results = await resolve(self._primary.apply(budget, operations, unreachable))
        for operation, result in zip(operations, results, strict=True):
            if isinstance(result, GetResult):
                result.from_replica = not self._router.is_primary(operation.key)
        return results

    async def _forward(
        self,
        budget: RequestBudget,
        node_id: str,
        operations: Sequence[Operation],
        unreachable: frozenset[str],
        *,
        alone: bool,
    ) -> list[Result | None]:
        request = partial(
            self._transport.forward,
            node_id,
            operations,
            hops_left=budget.hops_left - 1,
            unreachable=unreachable,
            alone=alone,
        )
        timeout_ms = self._router.attempt_timeout_ms(
            budget.deadline - self._clock.now_ms(),
            sum([len(operation.value) for operation in operations if isinstance(operation, Set)]),
            any(map(is_idempotent, operations)),
        )
        try:
            results = await self._call(node_id, 0 if alone else len(operations), timeout_ms, request)
        except PeerUnreachable as failure:
            return [result_after_failure(operation, failure) for operation in operations]
        return list(map(result_from_peer, results))

    async def _call(
        self, node_id: str, count: int, timeout_ms: int, request: Callable[..., Awaitable[T]]
    ) -> T:
        """Sends a request with `count` operations, and records the outcome. Raises PeerUnreachable."""
        try:
            with WaitingFor(OWNERS):
                response = await request(timeout_ms=timeout_ms)
        except PeerUnreachable as failure:
            self._router.record_attempt(node_id, count, timeout_ms, failure)
            raise
        self._router.record_attempt(node_id, count)
        return response

    async def _get_one(self, read: Get, timeout_ms: int) -> Result:
        [result] = await self.execute((read,), timeout_ms=timeout_ms)
        return result

    async def get_each(
        self, reads: Sequence[Get], timeout_ms: int, *, values_only: bool, wait_ms: int = 0
    ) -> Reads:
        """Executes the reads as operations, and waits up to `wait_ms` for values that others are loading."""
        results = await self.execute(reads, timeout_ms=timeout_ms)
        results = await self.lease_waits.wait_for_loads(reads, results, wait_ms, timeout_ms)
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
                read = partial(self._transport.read, primary, subset, values_only=values_only)
                part = await self._try_columns(primary, len(subset), timeout_ms, read)
            if part is None:
                return rows
            failed = [rows[position] for position in part.errors]
            part.errors = {}
            reads.put(rows, part)
            return failed

        if remaining := await self._scatter(keys, read_from):
            left_ms = max(1, deadline - self._clock.now_ms())
            operations = [Get(keys[row]) for row in remaining]
            reads.put(remaining, await self.get_each(operations, left_ms, values_only=values_only))
        return reads.fit(self._shard.max_response_bytes)

    async def set_many(self, rows: Sequence[Row], timeout_ms: int) -> Writes:
        """Writes the rows as columns, with one request per primary."""
        deadline = self._clock.now_ms() + timeout_ms
        writes = Writes.none(len(rows))

        async def write_to(primary: str, positions: list[int]) -> list[int]:
            subset = [rows[position] for position in positions]
            if primary == self._node_id:
                part = await resolve(self._primary.set_many(subset, timeout_ms))
            else:
                write = partial(self._transport.write, primary, subset)
                sent_bytes = sum([len(row[1]) for row in subset])
                part = await self._try_columns(primary, len(subset), timeout_ms, write, sent_bytes)
            if part is None:
                return positions
            writes.put(positions, part)
            return []

        if remaining := await self._scatter([row[0] for row in rows], write_to):
            left_ms = max(1, deadline - self._clock.now_ms())
            operations = [Set(*rows[position]) for position in remaining]
            writes.put(remaining, Writes.of(await self.execute(operations, timeout_ms=left_ms)))
        return writes

    async def _scatter(
        self, keys: Sequence[str], send: Callable[[str, list[int]], Awaitable[list[int]]]
    ) -> list[int]:
        """Calls `send` for each primary with the positions of its keys; returns the positions that failed."""
        ring = self._peers.view.ring
        by_primary: dict[str, list[int]] = {}
        for row, key in enumerate(keys):
            for primary in ring.owners(key, 1):
                by_primary.setdefault(primary, []).append(row)
        if not by_primary:
            return list(range(len(keys)))
        failed = await asyncio.gather(*(send(primary, rows) for primary, rows in by_primary.items()))
        return sorted(row for rows in failed for row in rows)

    async def _try_columns(
        self,
        primary: str,
        count: int,
        left_ms: int,
        request: Callable[..., Awaitable[T | None]],
        sent_bytes: int = 0,
    ) -> T | None:
        """Sends an idempotent batch. Returns None if the primary does not respond or is not up to date."""
        if self._peers.is_avoided(primary):
            return None
        timeout_ms = self._router.attempt_timeout_ms(left_ms, sent_bytes, idempotent=True)
        try:
            return await self._call(primary, count, timeout_ms, request)
        except PeerUnreachable:
            return None


def _no_owner(operation: Operation, unreachable: frozenset[str]) -> NoOwnerReachable:
    tried = ", ".join(sorted(unreachable)) or "none known"
    return NoOwnerReachable(
        f"no node that holds {format_key(operation.key)} could be reached (tried: {tried})"
    )


def _wrong_owner(node_id: str, operation: Operation) -> WrongOwner:
    key = format_key(operation.key)
    return WrongOwner(f"{node_id} does not own {key}, and the request was forwarded too often")
