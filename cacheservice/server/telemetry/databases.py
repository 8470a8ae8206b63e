"""Estimates the keys of the Redis databases in the whole cluster, for INFO."""

import asyncio
from collections import defaultdict
from contextlib import suppress
from time import monotonic
from typing import Final

from cacheservice.errors import CacheServiceError
from cacheservice.keys import DATABASES, is_in_database_0, namespace_of
from cacheservice.membership import Member
from cacheservice.node.invalidation.sweeps import FEW_ENTRIES, RECOUNT_MS
from cacheservice.node.node import Node
from cacheservice.resp.database import prefix_of
from cacheservice.rpc.channel import CallFailed
from cacheservice.server.peers.admin import admin_of
from cacheservice.server.peers.channels import PeerChannels
from cacheservice.server.peers.gossip import Gossip
from cacheservice.store.entry import Freshness, dead_at, freshness, is_absent, ttl_of
from cacheservice.util.futures import shield_quietly
from cacheservice.v1.admin_pb2 import RedisDatabase, StatsRequest

TIMEOUT_SECONDS: Final = 5.0
"""Time to wait for a node's counts. After that, its previous counts are used."""
SHORT_TIMEOUT_SECONDS: Final = 0.1
"""The shorter time that a plain INFO waits, which some clients send on each new connection."""
FRESH_SECONDS: Final = 1.0
"""Age up to which a plain INFO reuses the previous counts without asking the nodes."""

_NUMBERS: Final = {namespace_of(prefix_of(number)): number for number in range(1, DATABASES)}


class DatabaseSizes:
    """Counts the keys of each Redis database when asked to. Each node counts those whose primary it is.

    The numbers come from `Store.sample`, and can be RECOUNT_MS old.
    """

    def __init__(self, node: Node, gossip: Gossip, channels: PeerChannels) -> None:
        self._node = node
        self._gossip = gossip
        self._channels = channels
        self._counting: asyncio.Task[list[RedisDatabase]] | None = None
        self._recounts_at = 0.0
        self._asking: asyncio.Task[None] | None = None
        self._asked_at = 0.0
        self._by_node: dict[str, list[RedisDatabase]] = {}

    async def of_cluster(self, *, allows_stale: bool) -> list[RedisDatabase]:
        """Returns the databases that have keys, in order. A slow node's numbers may be old or missing."""
        is_fresh = allows_stale and monotonic() < self._asked_at + FRESH_SECONDS
        if self._asking is None or (self._asking.done() and not is_fresh):
            self._asking, self._asked_at = asyncio.create_task(self._ask_all()), monotonic()
        if not self._asking.done():
            left = max(0.0, self._asked_at + SHORT_TIMEOUT_SECONDS - monotonic())
            await asyncio.wait([self._asking], timeout=left if allows_stale else None)
        totals: dict[int, RedisDatabase] = {}
        for parts in self._by_node.values():
            for part in parts:
                total = totals.setdefault(part.number, RedisDatabase(number=part.number))
                total.keys += part.keys
                total.expiring_keys += part.expiring_keys
                total.ttl_seconds += part.ttl_seconds
        return [totals[number] for number in sorted(totals)]

    async def of_node(self) -> list[RedisDatabase]:
        """Returns the numbers of the keys whose primary is this node."""
        is_due = monotonic() >= self._recounts_at or len(self._node.shard.store) < FEW_ENTRIES
        if self._counting is None or (self._counting.done() and is_due):
            self._counting = asyncio.create_task(self._count())
        return await shield_quietly(self._counting)

    async def close(self) -> None:
        if tasks := [task for task in (self._asking, self._counting) if task is not None]:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def _ask_all(self) -> None:
        members = {each.node_id: each for each in self._gossip.members if each.is_reachable}
        self._by_node = {node_id: parts for node_id, parts in self._by_node.items() if node_id in members}
        await asyncio.gather(*map(self._ask, members.values()))

    async def _ask(self, member: Member) -> None:
        with suppress(CallFailed, CacheServiceError, TimeoutError):
            if member.node_id == self._node.node_id:
                parts = await asyncio.wait_for(self.of_node(), TIMEOUT_SECONDS)
            else:
                admin, request = admin_of(self._channels, member), StatsRequest(only_databases=True)
                parts = list((await admin.Stats(request, timeout=TIMEOUT_SECONDS)).databases)
            self._by_node[member.node_id] = parts

    async def _count(self) -> list[RedisDatabase]:
        node = self._node
        store, scheduler = node.shard.store, node.scheduler
        self._recounts_at = 0.0 if len(store) < FEW_ENTRIES else monotonic() + RECOUNT_MS / 1_000
        tallies: defaultdict[int, list[float]] = defaultdict(lambda: [0, 0, 0])
        await scheduler.pause("statistics")
        for weight, entries in store.sample():
            now = node.now_ms()
            for key, packed in entries:
                number = 0 if is_in_database_0(key) else _NUMBERS.get(namespace_of(key))
                if (
                    number is not None
                    and _exists(packed, now)
                    and node.ownership.primary_of(key) == node.node_id
                ):
                    tally, ttl_ms = tallies[number], ttl_of(packed, now)
                    tally[0] += weight
                    tally[1] += weight * (ttl_ms > 0)
                    tally[2] += weight * ttl_ms
            await scheduler.pause("statistics")
        return [
            RedisDatabase(
                number=number, keys=round(keys), expiring_keys=round(expiring), ttl_seconds=ms / 1e3
            )
            for number, (keys, expiring, ms) in tallies.items()
        ]


def _exists(packed: bytes, now: int) -> bool:
    return dead_at(packed) > now and freshness(packed, now) is Freshness.FRESH and not is_absent(packed)
