"""Sends entries to other nodes in the background, in small batches and at a limited rate."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TypeVar

from cacheservice.node.cluster.agreement import Agreement
from cacheservice.node.cluster.in_flight import Delivery, InFlight
from cacheservice.node.cluster.peers import timeout_for_size_ms
from cacheservice.node.cluster.transport import PeerUnreachable, Transport
from cacheservice.node.collections.large import large_in, with_deltas
from cacheservice.node.collections.parts import parts_of
from cacheservice.node.collections.stored import summary_start
from cacheservice.node.operations import NO_BASE, Change, contents_in
from cacheservice.node.rebalancing.large_copies import LargeCopies
from cacheservice.node.rebalancing.pacer import Pacer
from cacheservice.node.rebalancing.plan import batches, refused_keys
from cacheservice.node.shard import merging
from cacheservice.node.shard.disk.disk import NOT_DURABLE
from cacheservice.node.shard.shard import Shard
from cacheservice.util.steps import Steps, chunks

KEYS_PER_COMPARISON = 1_000
BATCHES_IN_FLIGHT = 2
"""Number of batches in flight to one node: while it stores one, the next is prepared."""
COMPARISON_BYTES = 50
TIMEOUT_MS = 2_000
MAX_INLINE_BYTES = 128 * 1024
"""Memory of the largest collection that travels in a batch. Larger ones go ahead in parts."""


class Transfer:
    """Sends entries to other nodes. All methods raise PeerUnreachable if the node does not respond."""

    def __init__(
        self,
        shard: Shard,
        transport: Transport,
        pacer: Pacer,
        copies: LargeCopies,
        agreement: Agreement,
        in_flight: InFlight,
        add_hint: Callable[[str], None],
    ) -> None:
        self._agreement = agreement
        self._add_hint = add_hint
        self._in_flight = in_flight
        self.accepted = 0
        """Number of entries and tombstones that other nodes have accepted."""
        self._shard = shard
        self._transport = transport
        self._pace = pacer.sent
        self._copies = copies

    async def send(self, node_id: str, changes: Sequence[Change], term: int, *, if_room: bool) -> list[str]:
        """Sends the node entries that were read in `term`, and returns the keys that it did not accept.

        With `if_room`, it accepts only entries that evict nothing.
        """
        large: list[Change] = []
        refused = await self._send_unchanged(node_id, _inline(changes, large), term, if_room=if_room)
        for change in large:
            if prepared := await self._copies.prepare(node_id, change, if_room=if_room):
                refused += await self._send_unchanged(node_id, [prepared], term, if_room=if_room)
            else:
                refused.append(change.key)
        return refused

    async def _send_unchanged(
        self, node_id: str, changes: Iterable[Change], term: int, *, if_room: bool
    ) -> list[str]:
        outgoing = ((self._unchanged(batch), size) for batch, size in batches(changes))
        return await self._send_all(node_id, outgoing, term, if_room=if_room)

    async def send_states(self, node_id: str, keys: Iterable[str], term: int) -> None:
        """Sends `merging.full_state_of` the keys, each read when its batch is sent. They evict nothing."""
        await self._send_all(
            node_id, batches(map(partial(merging.full_state_of, self._shard), keys)), term, if_room=True
        )

    async def _send_all(
        self, node_id: str, outgoing: Iterator[tuple[list[Change], int]], term: int, *, if_room: bool
    ) -> list[str]:
        """Sends each batch as soon as it is taken from `outgoing`, so that no write comes in between."""
        refused: list[str] = []
        senders = (
            self._send_batches(node_id, outgoing, term, refused, if_room=if_room)
            for _ in range(BATCHES_IN_FLIGHT)
        )
        await asyncio.gather(*senders)
        return refused

    async def send_missing(
        self, node_id: str, changes: Sequence[Change], term: int, *, if_room: bool
    ) -> list[str]:
        """Like `send`, but compares versions first."""
        refused: list[str] = []
        starts = iter(range(0, len(changes), KEYS_PER_COMPARISON))

        async def compare() -> None:
            async for start in Steps(self._shard.scheduler, "handoff", starts):
                group = changes[start : start + KEYS_PER_COMPARISON]
                if missing := await self.differing(node_id, group, term):
                    refused.extend(await self.send(node_id, missing, term, if_room=if_room))

        await asyncio.gather(*(compare() for _ in range(BATCHES_IN_FLIGHT)))
        return refused

    async def differing(self, node_id: str, changes: Sequence[Change], term: int) -> list[Change]:
        """Returns the entries of which the node has another version, or none."""
        held = await self._held(node_id, [change.key for change in changes], term, are_used=False)
        return [change for change, theirs in zip(changes, held, strict=True) if theirs != change.version]

    async def lacking(self, node_id: str, keys: Sequence[str], term: int, *, are_used: bool) -> list[str]:
        """Returns the keys of which the node has an older version, or none; see `Transport.held`."""
        versions = self._shard.versions(keys)
        held = await self._held(node_id, keys, term, are_used=are_used)
        return [key for key, ours, theirs in zip(keys, versions, held, strict=True) if theirs < ours]

    async def _held(self, node_id: str, keys: Sequence[str], term: int, *, are_used: bool) -> list[int]:
        held: list[int] = []
        for start in range(0, len(keys), KEYS_PER_COMPARISON):
            asked = keys[start : start + KEYS_PER_COMPARISON]
            held += await self._transport.held(
                node_id, asked, term=term, are_used=are_used, timeout_ms=TIMEOUT_MS
            )
            _check_durable(node_id, held)
            await self._pace(COMPARISON_BYTES * len(asked))
        return held

    async def _send_batches(
        self,
        node_id: str,
        outgoing: Iterator[tuple[list[Change], int]],
        term: int,
        refused: list[str],
        *,
        if_room: bool,
    ) -> None:
        async for planned, size in Steps(self._shard.scheduler, "handoff", outgoing):
            batch = self._without_groups(planned)
            if not batch:
                continue
            try:
                held = await self._hand_over(node_id, batch, size, term, if_room=if_room)
                _check_durable(node_id, held)
            except PeerUnreachable:
                self._agreement.lateness.handed_off(node_id, is_taken=False)
                await self._pace(size)
                raise
            if NO_BASE in held:
                for change, version in zip(batch, held, strict=True):
                    if version == NO_BASE:
                        self._add_hint(change.key)
            if any(held):
                self._agreement.lateness.handed_off(node_id, is_taken=True)
            without_room = refused_keys(batch, held)
            self.accepted += len(held) - len(without_room)
            refused += without_room
            await self._pace(size)

    async def _hand_over(
        self, node_id: str, batch: list[Change], size: int, term: int, *, if_room: bool
    ) -> list[int]:
        delivery = Delivery()
        self._in_flight.add(delivery, node_id, object(), batch)  # Each batch has a lane of its own.
        try:
            held = await self._transport.hand_over(
                node_id,
                batch,
                term=term,
                if_room=if_room,
                sender_entries=len(self._shard.store),
                timeout_ms=timeout_for_size_ms(TIMEOUT_MS, size),
            )
        except BaseException as failure:
            may_arrive = not isinstance(failure, PeerUnreachable) or failure.maybe_executed
            if may_arrive and term == self._in_flight.term:
                self._agreement.end_term(term, node_id)
            else:
                self._in_flight.release(delivery)
            raise
        finally:
            self._in_flight.close(delivery)
        self._in_flight.release(delivery)
        return held

    def _unchanged(self, changes: list[Change]) -> list[Change]:
        """Leaves out the entries that were replaced after they were read. Those writes went to all owners."""
        if self._shard.running_sweeps:  # The receiver may have evicted the range tombstone already.
            for change in changes:
                self._shard.sweep_key(change.key, self._shard.clock.now_ms())
        versions = self._shard.versions([change.key for change in changes])
        return [
            change for change, version in zip(changes, versions, strict=True) if change.version == version
        ]

    def _without_groups(self, changes: list[Change]) -> list[Change]:
        """Leaves out the keys of unconfirmed transactions, and adds hints, which send their whole groups."""
        unconfirmed = self._shard.unconfirmed.by_key
        if not unconfirmed:
            return changes
        for change in changes:
            if change.key in unconfirmed:
                self._add_hint(change.key)
        return [change for change in changes if change.key not in unconfirmed]


def _inline(changes: Sequence[Change], large: list[Change]) -> Iterator[Change]:
    """Yields the changes that travel in batches, and adds the others to `large`."""
    for part in chunks(changes):
        if not contents_in(part):
            yield from part
            continue
        for change in part:
            if contents_in((change,)) > MAX_INLINE_BYTES:
                large.append(change)
            else:
                yield _with_contents(change)


def _with_contents(change: Change) -> Change:
    """Returns the change of a large collection with a delta that builds it; any other as it is."""
    packed = change.packed if contents_in((change,)) else None
    large = None if packed is None else large_in(packed)
    if packed is None or large is None:
        return change
    return change.with_entry(with_deltas(packed, summary_start(packed), next(parts_of(large, large.memory))))


def _check_durable(node_id: str, versions: list[int]) -> None:
    if NOT_DURABLE in versions:
        raise PeerUnreachable(node_id, "cannot write its journal", maybe_executed=False)


Item = TypeVar("Item")


async def prefetched(items: AsyncGenerator[Item]) -> AsyncGenerator[Item]:
    """Yields the items, producing the next one in the background while the caller handles the current one.

    Must be closed, as with contextlib.aclosing, unless it is exhausted.
    """
    next_item = asyncio.ensure_future(anext(items, None))
    try:
        while (item := await next_item) is not None:
            next_item = asyncio.ensure_future(anext(items, None))
            yield item
    finally:
        next_item.cancel()
        await asyncio.wait((next_item,))
        await items.aclose()
