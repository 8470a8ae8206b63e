"""Follows the changes on all nodes, and knows whether it may be missing any.

A near cache that calls any node, or a Redis client, needs every change and expiry under its prefixes. A node
has one feed for each application and list of prefixes, however many clients share it. An invalidation that
removes over 1,000 of its keys on a node drops all copies. Each feed takes one of the 1,000 watches of every
node.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable

from cacheservice.driver.v1.driver_pb2 import WatchRequest, WatchResponse
from cacheservice.errors import CacheServiceError
from cacheservice.keys import namespace_of
from cacheservice.server.streams.watch import Watches

_log = logging.getLogger(__name__)

SILENCE_MS = 1_500
"""Time after which a silent node makes the feed incomplete. The next heartbeat, within 500 ms, shows it."""
RETRY_MS = 500
MAX_RECENT = 512
"""Number of changes that are remembered, to skip the replicas' reports of them."""


class ClusterFeed:
    """Calls `on_change` with each changed key that the request selects, and the node that reports it.

    Calls `on_flush` if any key may have changed: after a gap, a new ring, a new term (which may change
    primaries), or an invalidation of very many keys, and repeatedly while a node is silent, or has another
    ring or a later term. Calls `on_heartbeat` twice a second.
    """

    def __init__(
        self,
        node_id: str,
        request: WatchRequest,
        on_change: Callable[[str, str], None],
        on_flush: Callable[[], None],
        on_heartbeat: Callable[[], None],
    ) -> None:
        self.complete_ms = 0
        """The moment up to which all changes have been reported; 0 while the feed is incomplete."""
        self.has_started = asyncio.Event()
        """Set once the feed is complete for the first time, or has had the time to be."""
        self._node_id = node_id
        self._on_change = on_change
        self._on_flush = on_flush
        self._on_heartbeat = on_heartbeat
        self._request = request
        self._confirmed: dict[str, tuple[int, int, int]] = {}
        """By node, the time until which its events count as complete, its ring epoch and its term."""
        self._strict: dict[str, bool] = {}
        self._recent: OrderedDict[tuple[str, int], None] = OrderedDict()
        self._ring_epoch = self._term = self._now_ms = self._flushed_at_ms = 0
        self._is_complete = self._has_heartbeat = self._must_flush = self._is_check_due = False

    def covers(self, key: str) -> bool:
        """Whether a client may keep a copy of the key. As in our own near cache, never of a strict one."""
        return self._is_complete and not self._strict.get(namespace_of(key), self._strict.get(""))

    async def run(self, watches: Watches, account: str) -> None:
        """Watches until cancelled."""
        asyncio.get_running_loop().call_later(SILENCE_MS / 1_000, self.has_started.set)
        while True:
            try:
                await watches.serve(self._request, self.receive, account)
            except CacheServiceError as error:
                _log.debug("a change feed has ended: %s", error)
            finally:
                self._confirmed.clear()
                self._must_flush = True
                self._check()
            await asyncio.sleep(RETRY_MS / 1_000)

    async def receive(self, message: WatchResponse) -> None:
        self._strict.update(message.strict_namespaces)
        epoch, term = message.ring_epoch, message.term
        until = message.moment_ms + SILENCE_MS - message.unconfirmed_ms
        if message.node == self._node_id:
            self._has_heartbeat |= message.HasField("heartbeat")
            self._now_ms = message.moment_ms
            if epoch != self._ring_epoch or term != self._term:  # A message for each other node follows.
                self._ring_epoch, self._term, self._confirmed, self._must_flush = epoch, term, {}, True
        self._confirmed[message.node] = 0 if message.HasField("gap") else until, epoch, term
        if message.invalidation.HasField("key"):
            self._changed(message.invalidation.key, message.invalidation.version, message.node)
        elif not message.HasField("heartbeat"):
            self._must_flush = True
        if not self._is_check_due:
            self._is_check_due = True
            asyncio.get_running_loop().call_soon(self._check)

    def _changed(self, key: str, version: int, node_id: str) -> None:
        if not version or (key, version) not in self._recent:
            self._recent[key, version] = None
            if len(self._recent) > MAX_RECENT:
                self._recent.popitem(last=False)
            self._on_change(key, node_id)

    def _check(self) -> None:
        """Judges the messages that have arrived in one turn of the event loop together."""
        was_complete = self._is_complete
        self._is_complete = bool(self._confirmed) and all(
            until > self._now_ms and epoch == self._ring_epoch and term <= self._term
            for until, epoch, term in self._confirmed.values()
        )
        self.complete_ms = max(0, min(self._confirmed.values())[0] - SILENCE_MS) if self._is_complete else 0
        is_due = not self._is_complete and self._now_ms >= self._flushed_at_ms + RETRY_MS
        if self._must_flush or is_due or was_complete != self._is_complete:
            self._flushed_at_ms = self._now_ms
            self._recent.clear()
            self._on_flush()
        elif self._has_heartbeat:
            self._on_heartbeat()
        self._has_heartbeat = self._must_flush = self._is_check_due = False
        if self._is_complete:
            self.has_started.set()
