"""Decides which copies and leases a client asks for, and keeps its streams to the nodes open."""

import asyncio
import logging
import os
from collections.abc import Iterable
from typing import Final

from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.cluster.nodes import Nodes
from cacheservice.client.cluster.placement import Placement
from cacheservice.client.keys.tenants import has_prefix
from cacheservice.client.near_cache.copies import Copies
from cacheservice.client.near_cache.option import NearCacheOption, cached_prefixes
from cacheservice.client.near_cache.popularity import Allowance, ReadCounts
from cacheservice.client.near_cache.stream import HoldStream, StreamLease, Wanted
from cacheservice.rpc.channel import CONNECT_SECONDS, CallFailed
from cacheservice.telemetry.otel import untraced_context
from cacheservice.util.futures import UPKEEP
from cacheservice.v1.cluster_pb2 import Topology
from cacheservice.wire.status import HOLD

_log = logging.getLogger(__name__)

MAX_WAIT_SECONDS: Final = 0.05
RETRY_SECONDS: Final = 1.0
"""Time for which a node is not asked after its stream has failed."""

Plan = dict[str, list[Wanted]]
"""By address, the reads for which to ask for copies; none, to renew the leases."""


class Holder:
    """The near cache of a client that routes by the ring.

    `ask` and `close` run in the event loop that has the streams. Any thread may call the other methods.
    """

    def __init__(self, option: NearCacheOption, timeout: float) -> None:
        self.copies = Copies(option.max_bytes if option else None)
        self._is_declined = option is False
        self._own = self._prefixes = cached_prefixes(option)
        self._may_hide_tenants = any(prefix.partition(":")[2] for prefix in self._own)
        """Whether a prefix goes beyond its namespace, where a stored key has its tenant."""
        self._exceptions: tuple[str, ...] | None = None
        """If all keys are exact by default, the prefixes of those that are not."""
        self.is_on = len(self._own) > 0
        """Whether any key is covered, or has been."""
        self._patience = min(MAX_WAIT_SECONDS, timeout / 10)
        self._counts = ReadCounts()
        self._allowance = Allowance()
        self._streams: dict[str, HoldStream] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def has_streams(self) -> bool:
        return len(self._streams) > 0

    def follow(self, topology: Topology) -> None:
        """Covers the keys of the namespaces that ask for it."""
        keys = topology.near_cache_keys
        if not self._is_declined:
            named = tuple(f"{name}:" for name in keys.exceptions)
            self._exceptions = named if keys.by_default else None
            self._prefixes = self._own if keys.by_default else self._own + named
            self.is_on |= keys.by_default or len(named) > 0

    def covers(self, key: str) -> bool:
        exceptions = self._exceptions
        return (
            key.startswith(self._prefixes)
            or (exceptions is not None and not key.startswith(exceptions))
            or (self._may_hide_tenants and has_prefix(key, self._own))
        )

    def plan(self, reads: Iterable[Wanted], placement: Placement | None) -> Plan:
        """Counts reads that no copy has served. Returns what to ask for before they take the ordinary way."""
        copies = self.copies
        if copies.process != os.getpid():  # The parent's streams, and their event loop, are not this one's.
            self._streams, self._tasks = {}, set()
            copies.remove_all()
            copies.process = os.getpid()
        plan: Plan = {}
        for read in reads:
            copy = copies.find(read.key)
            if (
                copy is not None
                and isinstance(lease := copy.lease, StreamLease)
                and copies.now() < copy.until
            ):
                if read.may_load and copy.value is not None and copy.is_missing:
                    continue
                if read.name in (copy.responses or ()) if read.name else copy.value is not None:
                    if lease.stream.is_ready(self._patience):
                        plan.setdefault(lease.stream.address, [])
                    continue
            is_repeated = self._counts.is_repeated(read.key, read.name)
            if is_repeated and placement is not None and self._allowance.take(copies.counted_hits):
                address = placement.owners(read.key)[0]
                stream = self._streams.get(address)
                if stream is None or stream.is_ready(self._patience):
                    plan.setdefault(address, []).append(read)
        return plan

    async def ask(self, plan: Plan, nodes: Nodes) -> None:
        """Waits until the responses are applied, but not for long, and not for a new stream."""
        responses: set[asyncio.Future[None]] = set()
        for address, reads in plan.items():
            if (stream := self._streams.get(address)) is not None:
                responses |= stream.request(reads)
            elif reads:
                stream = self._streams[address] = HoldStream(address, self.copies, self._counts, self._own)
                work = self._run(stream, nodes.at(address))
                self._tasks.add(task := asyncio.create_task(work, name=UPKEEP, context=untraced_context()))
                task.add_done_callback(self._tasks.discard)
        if responses:
            await asyncio.wait(responses, timeout=self._patience)

    def written(self, key: str) -> None:
        for stream in list(self._streams.values()):
            stream.overtake(key)
        self.copies.void(key)

    def invalidated(self) -> None:
        if self._own:
            self.copies.invalidated_at = self.copies.now()

    async def close(self) -> None:
        """Releases the leases, and closes the streams, of this event loop. A later `ask` opens new ones."""
        loop = asyncio.get_running_loop()
        for stream in [each for each in list(self._streams.values()) if each.loop is loop]:
            del self._streams[stream.address]
            stream.release()
        if tasks := [task for task in list(self._tasks) if task.get_loop() is loop and task.cancel()]:
            await asyncio.wait(tasks)

    async def _run(self, stream: HoldStream, node: NodeStubs) -> None:
        try:
            call = await node.connector.open_pipeline(
                stream.address, HOLD, stream.receive, lambda: None, CONNECT_SECONDS
            )
            try:
                stream.opened(lambda message: call.stream.send(message, True))
                await call.finished()
            finally:
                stream.ended()
                await call.close()
        except CallFailed as failure:
            _log.debug("the near cache has lost its stream to %s: %s", stream.address, failure)
        await asyncio.sleep(RETRY_SECONDS)
        del self._streams[stream.address]
