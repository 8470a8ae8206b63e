"""Sends entries to other nodes in the background, in small batches and at a limited rate."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from typing import TypeVar

from cacheservice.clock import Clock
from cacheservice.node.cluster.peers import Peers
from cacheservice.node.cluster.transport import PeerUnreachable, Transport
from cacheservice.node.operations import Change
from cacheservice.node.rebalancing.plan import batches
from cacheservice.node.shard.shard import Shard

KEYS_PER_COMPARISON = 1_000
BATCHES_IN_FLIGHT = 2
"""Number of batches in flight to one node: while it stores one, the next is prepared."""
COMPARISON_BYTES = 50
MIN_PAUSE_MS = 10
"""Time by which the transfer may run ahead of its rate: a shorter sleep takes much longer than asked for."""
TIMEOUT_MS = 2_000


class Transfer:
    """Sends entries to other nodes. All methods raise PeerUnreachable if the node does not respond."""

    def __init__(
        self,
        shard: Shard,
        transport: Transport,
        clock: Clock,
        bytes_per_second: int,
        has_latest: Callable[[Sequence[str]], bool],
    ) -> None:
        """`has_latest(keys)` returns whether this node certainly has the latest versions of the keys."""
        self._has_latest = has_latest
        self.accepted = 0
        """Number of entries and tombstones that other nodes have accepted."""
        self._shard = shard
        self._transport = transport
        self._clock = clock
        self._bytes_per_ms = bytes_per_second / 1_000
        self._free_at = 0.0

    async def send(self, node_id: str, changes: Sequence[Change], *, if_room: bool) -> list[str]:
        """Sends the changes to the node, and returns the keys that it did not accept.

        With `if_room`, it accepts only entries that evict nothing.
        """
        outgoing = batches(changes)
        refused: list[str] = []
        senders = (
            self._send_batches(node_id, outgoing, refused, if_room=if_room) for _ in range(BATCHES_IN_FLIGHT)
        )
        await asyncio.gather(*senders)
        return refused

    async def anti_entropy(
        self,
        node_id: str,
        changes: Sequence[Change],
        *,
        pulls: bool = True,
        if_room: bool = True,
        are_used: bool = False,
    ) -> list[str]:
        """Compares versions with the node, and sends it newer entries; with `pulls`, also fetches newer ones.

        Returns the keys that the node did not accept. With `if_room`, it accepts only entries that evict
        nothing. With `are_used`, it marks the keys as recently used.
        """
        refused: list[str] = []
        slices = (
            changes[start : start + KEYS_PER_COMPARISON]
            for start in range(0, len(changes), KEYS_PER_COMPARISON)
        )
        comparing = (
            self._compare(node_id, slices, refused, pulls=pulls, if_room=if_room, are_used=are_used)
            for _ in range(BATCHES_IN_FLIGHT)
        )
        await asyncio.gather(*comparing)
        return refused

    async def _compare(
        self,
        node_id: str,
        slices: Iterator[Sequence[Change]],
        refused: list[str],
        *,
        pulls: bool,
        if_room: bool,
        are_used: bool,
    ) -> None:
        for group in slices:
            keys = [change.key for change in group]
            held = await self._transport.held(node_id, keys, are_used=are_used, timeout_ms=TIMEOUT_MS)
            await self._pace(COMPARISON_BYTES * len(group))
            own = [change.version for change in group]
            if held == own:
                continue
            behind = [change for change, theirs in zip(group, held, strict=True) if theirs < change.version]
            ahead = [(key, ours) for key, theirs, ours in zip(keys, held, own, strict=True) if theirs > ours]
            if behind:
                refused += await self.send(node_id, behind, if_room=if_room)
            if ahead and pulls:
                newer, known = zip(*ahead, strict=True)
                for change in await self._transport.fetch(node_id, newer, known, timeout_ms=TIMEOUT_MS):
                    self._shard.merge(change)

    async def _send_batches(
        self,
        node_id: str,
        outgoing: Iterator[tuple[list[Change], int]],
        refused: list[str],
        *,
        if_room: bool,
    ) -> None:
        for batch, size in outgoing:
            await self._pace(size)
            for group, may_be_old in self._by_certainty(batch):
                versions = await self._transport.hand_over(
                    node_id,
                    group,
                    if_room=if_room,
                    may_be_old=may_be_old,
                    sender_entries=len(self._shard.store),
                    timeout_ms=TIMEOUT_MS,
                )
                self.accepted += len(versions) - versions.count(0)
                if 0 in versions:
                    refused += [change.key for change, held in zip(group, versions, strict=True) if not held]

    def _by_certainty(self, batch: list[Change]) -> list[tuple[list[Change], bool]]:
        """Splits the batch into (changes, may_be_old) groups, by whether peers may have later versions."""
        if self._has_latest([change.key for change in batch]):
            return [(batch, False)]
        latest: list[Change] = []
        others: list[Change] = []
        for change in batch:
            (latest if self._has_latest((change.key,)) else others).append(change)
        return [(group, may_be_old) for group, may_be_old in ((latest, False), (others, True)) if group]

    async def _pace(self, size: int) -> None:
        """Waits until `size` more bytes may be sent."""
        now = self._clock.now_ms()
        begins = max(float(now), self._free_at)
        self._free_at = begins + size / self._bytes_per_ms
        if begins - now >= MIN_PAUSE_MS:
            await asyncio.sleep((begins - now) / 1_000)


HOT_PART = 4
"""Divisor that defines the hot entries: the hottest quarter.

The more entries are kept twice, the less room remains for those with a single copy. A quarter lowers the hit
ratio of a full cluster by up to one percentage point. In return, a node that dies costs 3 points instead of
14 (tests/simulation/test_full_cluster.py has the load).
"""
TURNOVER = 4
"""Divisor for the share of entries that must have been evicted here before the replicas are updated again.

A quarter is early enough, and the cost stays in proportion to the writes that cause evictions. A store with
free memory costs nothing.
"""
PAUSE_SECONDS = 1.0


class HotReplicas:
    """Keeps replicas from evicting the entries that are read often on their primary.

    Reads go to the primary, so a full replica would evict hot entries as early as any others, and they would
    be lost if the primary died. `run` must run in the background all the time.
    """

    def __init__(self, shard: Shard, peers: Peers, transfer: Transfer) -> None:
        self._shard = shard
        self._peers = peers
        self._transfer = transfer
        self._evictions = 0
        """Number of evictions when the replicas were last updated."""

    async def run(self) -> None:
        while True:
            await asyncio.sleep(PAUSE_SECONDS)
            evictions = sum(part.stats.evictions for part in self._shard.store.parts.values())
            if (evictions - self._evictions) * TURNOVER <= len(self._shard.store):
                continue
            self._evictions = evictions
            try:
                await self.refresh()
            except PeerUnreachable:
                # Gossip will detect the failure of that node, and the next attempt follows soon.
                continue

    async def refresh(self) -> None:
        """Marks this primary's hot entries as used on their replicas, and resends any evicted there.

        Raises PeerUnreachable if a replica does not respond.
        """
        by_node: dict[str, list[Change]] = {}
        for _, found in self._shard.store.walk(end=1 / HOT_PART):
            owners = self._peers.view.owners
            for change in self._shard.changes_in(found):
                primary, *replicas = owners(change.key) or ("",)
                if primary == self._peers.node_id:
                    for node_id in replicas:
                        by_node.setdefault(node_id, []).append(change)
            for node_id, hot in by_node.items():
                if len(hot) >= KEYS_PER_COMPARISON:
                    by_node[node_id] = []
                    await self._refresh_on(node_id, hot)
            await asyncio.sleep(0)
        for node_id, hot in by_node.items():
            await self._refresh_on(node_id, hot)

    async def _refresh_on(self, node_id: str, changes: list[Change]) -> None:
        await self._transfer.anti_entropy(node_id, changes, pulls=False, if_room=False, are_used=True)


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
