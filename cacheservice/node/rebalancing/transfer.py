"""Sends entries to other nodes in the background, in small batches and at a limited rate."""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import compress
from operator import lt, ne

from cacheservice.clock import Clock
from cacheservice.node.agreement.agreement import Agreement
from cacheservice.node.batches.entry_block import EntryBlock, keys_and_versions
from cacheservice.node.changes import NO_BASE, Change
from cacheservice.node.cluster.peers import timeout_for_size_ms
from cacheservice.node.cluster.transport import PeerUnreachable, Transport
from cacheservice.node.ordering.in_flight import InFlight, ValueDelivery
from cacheservice.node.rebalancing.large_copies import LargeCopies
from cacheservice.node.rebalancing.pacer import Pacer
from cacheservice.node.rebalancing.plan import MAX_BATCH_KEYS, batches, blocks_of, changes_of
from cacheservice.node.shard import merging
from cacheservice.node.shard.disk.disk import NOT_DURABLE
from cacheservice.node.shard.shard import Shard
from cacheservice.util.scheduler import Scheduler
from cacheservice.util.steps import Steps, chunks

KEYS_PER_COMPARISON = 1_000
BATCHES_IN_FLIGHT = 2
"""Number of batches in flight to one node: while it stores one, the next is prepared."""
COMPARISON_BYTES = 50
TIMEOUT_MS = 2_000
SAMPLED_KEYS = 64
"""Number of keys by which `send_missing` finds out whether comparing them all may save anything."""

_Batches = Iterator[tuple[Sequence[Change], int]]


class Transfer:
    """Sends entries to other nodes. All methods raise PeerUnreachable if the node does not respond."""

    def __init__(
        self,
        shard: Shard,
        scheduler: Scheduler,
        clock: Clock,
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
        self._scheduler = scheduler
        self._clock = clock
        self._transport = transport
        self._pace = pacer.sent
        self._copies = copies

    @property
    def staged_parts(self) -> int:
        """Number of parts of large collections that other nodes have taken."""
        return self._copies.staged_parts

    async def send(self, node_id: str, keys: Sequence[str], term: int, *, if_room: bool) -> list[str]:
        """Sends the node the keys' entries or tombstones, and returns the keys that it did not accept.

        See `Replica.accept_handoff` for `if_room`.
        """
        send_all = partial(self._send_all, node_id, term=term, if_room=if_room)
        others: list[str] = []
        large: list[Change] = []
        refused = await send_all(blocks_of(self._shard, keys, others))
        if others:
            refused += await send_all(batches(changes_of(self._shard, others, large)))
        for change in large:
            if prepared := await self._copies.prepare(node_id, change, if_room=if_room):
                refused += await send_all(batches(filter(self._is_current, [prepared])))
            else:
                refused.append(change.key)
        return refused

    async def send_states(self, node_id: str, keys: Iterable[str], term: int) -> None:
        """Sends `merging.full_state_of` the keys, each read when its batch is sent."""
        await self._send_all(
            node_id, batches(map(partial(merging.full_state_of, self._shard), keys)), term, if_room=True
        )

    async def _send_all(self, node_id: str, outgoing: _Batches, term: int, *, if_room: bool) -> list[str]:
        """Sends each batch as soon as it is taken from `outgoing`, so that no write comes in between."""
        refused: list[str] = []
        senders = (
            self._send_batches(node_id, outgoing, term, refused, if_room=if_room)
            for _ in range(BATCHES_IN_FLIGHT)
        )
        await asyncio.gather(*senders)
        return refused

    async def send_missing(
        self, node_id: str, keys: list[str], term: int, *, if_room: bool, are_used: bool
    ) -> list[str]:
        """Like `send`, but compares the versions first, unless the node has none of a sample of the keys.

        See `Transport.held` for `are_used`.
        """
        missing = partial(self._differing_in_steps, node_id, term=term)
        sample = keys[:: 1 + len(keys) // SAMPLED_KEYS]
        if len(sample) == len(keys) or len(await missing(sample, are_used=False)) < len(sample):
            keys = await missing(keys, are_used=are_used)
        return await self.send(node_id, keys, term, if_room=if_room)

    async def _differing_in_steps(
        self, node_id: str, keys: list[str], term: int, *, are_used: bool
    ) -> list[str]:
        """Calls `differing` for one group of the keys after another, with the versions of that moment."""
        missing: list[str] = []
        groups = Steps(self._scheduler, "handoff", chunks(keys, MAX_BATCH_KEYS))

        async def compare() -> None:
            async for group in groups:
                versions = self._shard.versions(group)
                missing.extend(await self.differing(node_id, group, versions, term, are_used=are_used))

        await asyncio.gather(*(compare() for _ in range(BATCHES_IN_FLIGHT)))
        return missing

    async def differing(
        self,
        node_id: str,
        keys: list[str],
        versions: list[int],
        term: int,
        *,
        are_used: bool = False,
        only_older: bool = False,
    ) -> list[str]:
        """Returns the keys of which the node has another version than that given, or none.

        See `Transport.held` for `are_used`.
        """
        held = await self.held(node_id, keys, term, are_used=are_used)
        differs = lt if only_older else ne
        return list(compress(keys, map(differs, held, versions, strict=True)))

    async def held(self, node_id: str, keys: Sequence[str], term: int, *, are_used: bool) -> list[int]:
        """Like `Transport.held`, for any number of keys."""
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
        outgoing: _Batches,
        term: int,
        refused: list[str],
        *,
        if_room: bool,
    ) -> None:
        async for planned, size in Steps(self._scheduler, "handoff", outgoing):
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
            if any(held):
                self._agreement.lateness.handed_off(node_id, is_taken=True)
            without_room = self._refused(batch, held)
            self.accepted += len(held) - len(without_room)
            refused += without_room
            await self._pace(size)

    def _refused(self, batch: Sequence[Change], held: list[int]) -> list[str]:
        """Returns the keys that a node had no room for, and adds hints for those whose base it lacks."""
        keys, versions = keys_and_versions(batch)
        refused: list[str] = []
        for row in compress(range(len(keys)), map(ne, held, versions)):
            if held[row] == NO_BASE:
                self._add_hint(keys[row])
            elif held[row] < versions[row]:
                refused.append(keys[row])
        return refused

    async def _hand_over(
        self, node_id: str, batch: Sequence[Change], size: int, term: int, *, if_room: bool
    ) -> list[int]:
        delivery = ValueDelivery()
        keys = batch.keys if isinstance(batch, EntryBlock) else [each.key for each in batch if each.size]
        self._in_flight.add_values(delivery, node_id, object(), keys)  # Each batch has a lane of its own.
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

    def _is_current(self, change: Change) -> bool:
        """False if the entry was replaced after it was read. That write went to all owners."""
        self._shard.sweep_key(change.key, self._clock.now_ms())
        return self._shard.version(change.key) == change.version

    def _without_groups(self, changes: Sequence[Change]) -> Sequence[Change]:
        """Leaves out the keys of unconfirmed transactions, and adds hints, which send their whole groups."""
        unconfirmed = self._shard.unconfirmed.by_key
        if not unconfirmed or isinstance(changes, EntryBlock):  # `blocks_of` has left them out.
            return changes
        for change in changes:
            if change.key in unconfirmed:
                self._add_hint(change.key)
        return [change for change in changes if change.key not in unconfirmed]


def _check_durable(node_id: str, versions: list[int]) -> None:
    if NOT_DURABLE in versions:
        raise PeerUnreachable(node_id, "cannot write its journal", maybe_executed=False)
