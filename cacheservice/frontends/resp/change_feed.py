"""Follows the changes on all nodes, and knows whether it may be missing any."""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable

from cacheservice.errors import CacheServiceError
from cacheservice.keys import namespace_of
from cacheservice.server.gateway import Caller, Gateway
from cacheservice.v1.cache_pb2 import WatchRequest, WatchResponse

_log = logging.getLogger(__name__)

SILENCE_MS = 1_500
"""Time after which a silent node makes the feed incomplete. The next heartbeat, within 500 ms, shows it."""
RETRY_MS = 500
MAX_RECENT = 512
"""Number of changes that are remembered, to skip the replicas' reports of them."""


class ClusterFeed:
    """Calls `on_change` with each changed key that a caller may read.

    Calls `on_flush` if any key may have changed: after a gap, a new ring, or an invalidation by tag or
    prefix, and repeatedly while a node is silent or has another ring.
    """

    def __init__(self, node_id: str, on_change: Callable[[str], None], on_flush: Callable[[], None]) -> None:
        self.has_started = asyncio.Event()
        """Set once the feed is complete for the first time, or has had the time to be."""
        self._node_id = node_id
        self._on_change = on_change
        self._on_flush = on_flush
        self._confirmed: dict[str, tuple[int, int]] = {}
        """By node, the time until which its events count as complete, and its ring epoch."""
        self._strict: dict[str, bool] = {}
        self._recent: OrderedDict[tuple[str, int], None] = OrderedDict()
        self._ring_epoch = self._now_ms = self._flushed_at_ms = 0
        self._is_complete = self._must_flush = self._is_check_due = False

    def covers(self, key: str) -> bool:
        """Whether a client may keep a copy of the key. As in our own near cache, never of a strict one."""
        return self._is_complete and not self._strict.get(namespace_of(key), self._strict.get(""))

    async def run(self, gateway: Gateway, caller: Caller) -> None:
        """Watches until cancelled."""
        asyncio.get_running_loop().call_later(gateway.default_timeout_ms / 1_000, self.has_started.set)
        while True:
            try:
                await gateway.watch(caller, WatchRequest(), self.receive)
            except CacheServiceError as error:
                _log.debug("the change feed of %s has ended: %s", caller.name, error)
            finally:
                self._confirmed.clear()
                self._must_flush = True
                self._check()
            await asyncio.sleep(RETRY_MS / 1_000)

    async def receive(self, message: WatchResponse) -> None:
        self._strict.update(message.strict_namespaces)
        if message.node == self._node_id:
            self._now_ms = message.moment_ms
            if message.ring_epoch != self._ring_epoch:  # A message for each other node follows.
                self._ring_epoch, self._confirmed, self._must_flush = message.ring_epoch, {}, True
        until = 0 if message.HasField("gap") else message.moment_ms - message.unconfirmed_ms + SILENCE_MS
        self._confirmed[message.node] = until, message.ring_epoch
        if message.invalidation.HasField("key"):
            self._changed(message.invalidation.key, message.invalidation.version)
        elif not message.HasField("heartbeat"):
            self._must_flush = True
        if not self._is_check_due:
            self._is_check_due = True
            asyncio.get_running_loop().call_soon(self._check)

    def _changed(self, key: str, version: int) -> None:
        if (key, version) not in self._recent:
            self._recent[key, version] = None
            if len(self._recent) > MAX_RECENT:
                self._recent.popitem(last=False)
            self._on_change(key)

    def _check(self) -> None:
        """Judges the messages that have arrived in one turn of the event loop together."""
        was_complete = self._is_complete
        self._is_complete = bool(self._confirmed) and all(
            until > self._now_ms and epoch == self._ring_epoch for until, epoch in self._confirmed.values()
        )
        is_due = not self._is_complete and self._now_ms >= self._flushed_at_ms + RETRY_MS
        if self._must_flush or is_due or was_complete != self._is_complete:
            self._flushed_at_ms = self._now_ms
            self._recent.clear()
            self._on_flush()
        self._must_flush = self._is_check_due = False
        if self._is_complete:
            self.has_started.set()
