"""Repeats invalidations of unknown outcome, while the client's later writes wait.

A coordinator that fails midway may be the only node with the range tombstone, and spread it when it returns.
A repeat leaves it nothing to remove. See "Failed invalidations" in docs/design/replication.md.

Only invalidations that may cover strict or journaled keys are repeated, until the client is closed. Other
keys may still be removed late. That spares what is written afterwards, except after a partition, or for an
edit within five seconds after a node joined.

The repeat has no time limit. If the nodes refuse it, all writes of the client time out until the cause has
ended, while reads and lock renewals go on. It also removes covered entries that other clients have written
meanwhile. Closing the client ends it, so a successor that relies on the removal must invalidate again.
"""

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.cluster.deadlines import DRY_RUN, Metadata
from cacheservice.client.cluster.nodes import NO_RESPONSE, Nodes
from cacheservice.errors import (
    APPLIED,
    INVALIDATION_KEY,
    REFUSED,
    TRANSIENT,
    CacheServiceError,
    FailedPrecondition,
    InternalError,
    InvalidArgument,
    Unavailable,
)
from cacheservice.key_filters import prefix_of, sparing
from cacheservice.rpc.channel import CallFailed
from cacheservice.telemetry.otel import sdk
from cacheservice.util.backoff import Backoff
from cacheservice.v1.cluster_pb2 import Topology
from cacheservice.wire.status import from_call

WAITED_FOR_REPEAT = "not sent, because an invalidation of unknown outcome must be repeated first"
CACHED_KEYS = sparing()
"""The `Invalidation.prefix` of a flush that spares journaled, strict and noeviction namespaces."""
_MIN_ATTEMPT_SECONDS = 1.0
_MAX_ATTEMPT_SECONDS = 60.0
_POLL_SECONDS = 0.005
_LOST = (*NO_RESPONSE, InternalError, CacheServiceError)
"""The exact types of errors after which an attempt may still be running. The last is the status UNKNOWN."""

_log = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class Invalidation:
    """One invalidation through all its attempts, which are made one at a time."""

    rpc: Callable[[NodeStubs, float, Metadata], Awaitable[Any]]
    time: Callable[[], float]
    prefix: str
    tags: frozenset[str]
    over: float = 0
    is_in_doubt: bool = False
    """Whether an attempt may have left a range tombstone on only some nodes."""
    live_until: float = 0
    """The time at which all attempts without a response have expired."""
    is_paused: bool = False
    """Whether new attempts fail without being sent; see `FailedInvalidations.paused`."""

    async def dry_run(self, node: NodeStubs, timeout: float) -> float:
        """Has the node check the right, and returns what is left of the timeout. Raises CallFailed.

        A client without the right must never be in doubt, because it could not complete a repeat.
        """
        deadline = self.time() + timeout
        try:
            await self.rpc(node, timeout, DRY_RUN)
        except CallFailed as failure:
            if "clock_id" not in from_call(*failure.status).metadata:
                raise
        return deadline - self.time()

    async def send(self, node: NodeStubs, timeout: float) -> Any:
        """Makes an attempt, and records its outcome."""
        if self.is_paused:
            raise Unavailable("the client is closing its connections")
        was_in_doubt, live_until = self.is_in_doubt, self.live_until
        self.is_in_doubt, self.live_until = True, max(live_until, self.time() + timeout)
        try:
            response = await self.rpc(node, timeout, ())
        except CallFailed as failure:
            error = from_call(*failure.status)
            is_lost = type(error) in _LOST
            may_have_begun = failure.maybe_executed and (is_lost or isinstance(error, TRANSIENT))
            outcome = error.metadata.get(INVALIDATION_KEY, None if may_have_begun else REFUSED)
            self.is_in_doubt = was_in_doubt if outcome == REFUSED else outcome != APPLIED
            if outcome or not is_lost:
                self.live_until = live_until
            raise
        except FailedPrecondition:  # The client has refused it.
            self.is_in_doubt, self.live_until = was_in_doubt, live_until
            raise
        self.is_in_doubt, self.live_until = False, live_until
        return response

    def needs_repeat(self, topology: Topology | None) -> bool:
        return self.is_in_doubt and self.may_cover_protected(topology)

    def may_cover_protected(self, topology: Topology | None) -> bool:
        """Whether it may cover strict or journaled keys. Others may be evicted anyway."""
        if self.prefix == CACHED_KEYS:
            return False
        if topology is None or not topology.HasField("protected_keys"):
            return True
        keys, prefix = topology.protected_keys, prefix_of(self.prefix)
        namespace, colon, _ = prefix.partition(":")
        if colon:
            return keys.by_default != (namespace in keys.exceptions)
        return keys.by_default or any(name.startswith(prefix) for name in keys.exceptions)

    async def before_retry(self, nodes: Nodes, topology: Topology | None) -> None:
        """With protected keys, lets a lost attempt expire: it could choose a version above the retry's."""
        if topology is None and self.time() < self.live_until:
            with suppress(CacheServiceError):
                topology = await nodes.topology(self.live_until - self.time())
        while self.needs_repeat(topology) and self.time() < self.live_until and not nodes.is_closed:
            await nodes.channel_type.sleep(_POLL_SECONDS)

    async def until_ended(self) -> None:
        """Waits until no attempt can still choose a higher version than a repeat would."""
        while self.is_in_doubt and self.time() < self.live_until:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_SECONDS)


class FailedInvalidations:
    """The invalidations to repeat. Any thread may add one; a forked child inherits none.

    New invalidations wait like writes, so there are at most as many as were in flight at once.
    """

    def __init__(self) -> None:
        self._failed: dict[Invalidation, None] = {}
        self._process = os.getpid()

    def __bool__(self) -> bool:
        return bool(self._failed) and self._process == os.getpid()

    def add(self, invalidation: Invalidation) -> None:
        if self._process != os.getpid():
            self.clear()
        self._failed[invalidation] = None

    def clear(self) -> None:
        self._failed, self._process = {}, os.getpid()

    @asynccontextmanager
    async def paused(self, timeout: float) -> AsyncIterator[None]:
        """Waits for the attempts in flight, and starts no others while the block closes the connections.

        If a fork cut an attempt off instead, later writes would have to wait for its expiry.
        """
        failed = list(self._failed)
        for each in failed:
            each.is_paused = True
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    for each in failed:
                        await each.until_ended()
            yield
        finally:
            for each in failed:
                each.is_paused = False

    async def repeat(
        self,
        nodes: Nodes,
        topology: Topology | None,
        timeout: float,
        invalidated: Callable[[], None],
    ) -> None:
        """Returns when none is left. `invalidated` tells the near cache."""
        while failed := list(self._failed):
            for each in failed:
                await each.until_ended()
            distinct = {(each.prefix, each.tags, each.over): each for each in failed if each.is_in_doubt}
            await asyncio.gather(*(_repeat(each, nodes, topology, timeout) for each in distinct.values()))
            invalidated()
            for each in failed:
                self._failed.pop(each, None)


async def _repeat(
    invalidation: Invalidation, nodes: Nodes, topology: Topology | None, timeout: float
) -> None:
    """Repeats until the outcome is known. Slow attempts double the timeout, so that a long sweep fits."""
    backoff, timeout = Backoff(0.02, 1.0), max(timeout, _MIN_ATTEMPT_SECONDS)
    has_warned = False
    while invalidation.needs_repeat(topology):
        began = nodes.time()
        try:
            if topology is None:
                topology = await nodes.topology()
            else:
                # As if not idempotent, so that no attempt overlaps with a lost one.
                await nodes.call(invalidation.send, idempotent=False, timeout=timeout)
                sdk.count_repeat(nodes.targets[0])
        except CacheServiceError as error:
            sdk.count_repeat(nodes.targets[0], error)
            if not invalidation.is_in_doubt:
                return
            if isinstance(error, InvalidArgument):  # The lost attempt fails alike.
                _log.warning("the repeat of an invalidation was rejected: %s", error)
                return
            if not (has_warned or isinstance(error, TRANSIENT)):
                has_warned = True
                _log.warning("writes wait, because an invalidation cannot be repeated: %s", error)
            if nodes.time() - began > timeout / 3:
                timeout = max(timeout, min(2 * timeout, _MAX_ATTEMPT_SECONDS))
            await invalidation.until_ended()
            await asyncio.sleep(backoff.next())
