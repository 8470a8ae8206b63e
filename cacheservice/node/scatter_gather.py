"""Splits batches by owner, asks all owners at the same time, and combines the answers.

This is the fast path for the normal case: columns, and one request per owner. If an owner does not answer, or
is not sure to be up to date, Node.execute does its part again as single operations. So only what can be
repeated safely travels this way.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Protocol, TypeVar

from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.deferred import Deferred, MaybeDeferred, T
from cacheservice.node.node import Node
from cacheservice.node.operations import Get, Operation, Set
from cacheservice.node.shard.columns import Reads, Removals, Row, Writes

Columns = TypeVar("Columns")
Next = TypeVar("Next")


async def there(soon: MaybeDeferred[T]) -> T:
    """Waits for a result if it is deferred."""
    if isinstance(soon, Deferred):
        await soon.future
        return soon.result()
    return soon


async def then(soon: Deferred[T], step: Callable[[T], MaybeDeferred[Next]]) -> Next:
    """Waits for a result, and for what follows from it."""
    await soon.future
    return await there(step(soon.result()))


class Own(Protocol):
    """Executes batches of this node's own keys; returns None unless it is up to date for all of them."""

    def get(self, keys: list[str], *, values_only: bool = False) -> Reads | None: ...

    def set(self, rows: Sequence[Row], timeout_ms: int) -> MaybeDeferred[Writes] | None: ...


class ScatterGather:
    """Executes batches on several nodes; `own` executes the part that belongs to this node."""

    def __init__(self, node: Node, own: Own) -> None:
        self._node = node
        self._own = own

    async def get(self, keys: list[str], timeout_ms: int, *, values_only: bool) -> Reads:
        deadline = self._node.now_ms() + timeout_ms
        reads = Reads.none(len(keys), values_only=values_only)

        async def ask(owner: str, rows: list[int]) -> list[int]:
            some = [keys[row] for row in rows]
            if owner == self._node.node_id:
                part = self._own.get(some, values_only=values_only)
            else:
                read = partial(self._node.transport.read, owner, some, values_only=values_only)
                part = await self._ask(owner, len(some), timeout_ms, read)
            if part is None:
                return rows
            left = [rows[position] for position in part.errors]
            part.errors = {}
            reads.put(rows, part)
            return left

        left = await self._spread(keys, ask)
        if left:
            left_ms = max(1, deadline - self._node.now_ms())
            some = [Get(keys[row]) for row in left]
            reads.put(left, await self.get_singly(some, left_ms, values_only=values_only))
        return reads.within(self._node.shard.max_answer_bytes)

    async def get_singly(
        self, operations: Sequence[Get], timeout_ms: int, *, values_only: bool, wait_ms: int = 0
    ) -> Reads:
        """Reads the keys one by one; callers wait up to `wait_ms` for values that others are loading."""
        answers = await self._node.execute(operations, timeout_ms=timeout_ms)
        answers = await self._node.await_leases(operations, answers, wait_ms, timeout_ms)
        return Reads.of(answers, values_only=values_only)

    async def set(self, rows: Sequence[Row], timeout_ms: int) -> Writes:
        deadline = self._node.now_ms() + timeout_ms
        writes = Writes.none(len(rows))

        async def ask(owner: str, positions: list[int]) -> list[int]:
            some = [rows[position] for position in positions]
            if owner == self._node.node_id:
                part = await there(self._own.set(some, timeout_ms))
            else:
                write = partial(self._node.transport.write, owner, some)
                sent_bytes = sum([len(row[1]) for row in some])
                part = await self._ask(owner, len(some), timeout_ms, write, sent_bytes)
            if part is None:
                return positions
            writes.put(positions, part)
            return []

        left = await self._spread([row[0] for row in rows], ask)
        if left:
            left_ms = max(1, deadline - self._node.now_ms())
            some = [Set(*rows[position]) for position in left]
            writes.put(left, Writes.of(await self._node.execute(some, timeout_ms=left_ms)))
        return writes

    async def delete(self, operations: Sequence[Operation], timeout_ms: int) -> Removals:
        return Removals.of(await self._node.execute(operations, timeout_ms=timeout_ms))

    async def _spread(
        self, keys: Sequence[str], ask: Callable[[str, list[int]], Awaitable[list[int]]]
    ) -> list[int]:
        """Asks each owner for its keys, given by position; returns the positions that remain to be done."""
        ring = self._node.ring
        by_owner: dict[str, list[int]] = {}
        for row, key in enumerate(keys):
            for owner in ring.owners(key, 1):
                by_owner.setdefault(owner, []).append(row)
        if not by_owner:
            return list(range(len(keys)))
        left = await asyncio.gather(*(ask(owner, rows) for owner, rows in by_owner.items()))
        return sorted(row for rows in left for row in rows)

    async def _ask(
        self,
        owner: str,
        size: int,
        timeout_ms: int,
        request: Callable[..., Awaitable[Columns | None]],
        sent_bytes: int = 0,
    ) -> Columns | None:
        """Returns the owner's answer to `size` keys; None if it does not answer, or is not sure of all keys.

        An owner that does not answer may have written them.
        """
        if self._node.peers.is_avoided(owner):
            return None
        try:
            return await self._node.ask(owner, size, timeout_ms, request, sent_bytes)
        except PeerUnreachable:
            return None
