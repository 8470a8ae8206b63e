"""Remembers who has read a key, and reports its next change to them."""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence
from contextvars import Context
from functools import partial
from itertools import islice

from cacheservice.driver.v1.driver_pb2 import WatchRequest
from cacheservice.node.memory.budgets import BudgetedTable, text_bytes
from cacheservice.node.node import Node
from cacheservice.node.shard.events import PREFIX_BYTES, REFERENCE_BYTES
from cacheservice.node.tombstones.tombstones import RangeTombstone
from cacheservice.server.codecs.watch import MAX_PREFIXES
from cacheservice.server.streams.watch import Watches
from cacheservice.server.tracking.feed import ClusterFeed

MAX_TABLE_BYTES = 64 << 20
ROW_BYTES = 350
"""Approximate size of a row without its key and its readers."""
READER_BYTES = 2 << 10
MAX_READER_BYTES = 32_768 * READER_BYTES
MAX_UNSENT_BYTES = 1 << 20
"""Maximum size of the keys that wait for one reader. Beyond it, the reader must drop all its copies."""
PER_TURN = 16
"""Number of readers that get a message, or of rows that are freed, in a turn of the event loop."""

Send = Callable[[list[str], bool, int], bool]
"""Gets changed keys, whether all may have changed, and `complete_ms`. Returns False to get them later."""


class Reader:
    """A connection whose client keeps copies of the keys under `wanted` that its rights make `readable`."""

    feed: ClusterFeed

    def __init__(
        self,
        send: Send,
        readable: Callable[[], tuple[str, ...]],
        account: str,
        wanted: Sequence[str] = (),
    ) -> None:
        self.send, self.readable, self.account = send, readable, account
        self.wanted = tuple(wanted) or ("",)
        self.size = READER_BYTES + sum(PREFIX_BYTES + text_bytes(prefix) for prefix in wanted)
        self.id = ""
        """One character, so that a key's readers are a string, with two bytes for each."""
        self.rights: tuple[str, ...] = ()
        self.prefixes: tuple[str, ...] = ()
        """The prefixes that are both wanted and readable."""
        self.unsent: list[str] = []
        self.unsent_bytes = 0
        self.has_copies = self.must_flush = False

    @property
    def scope(self) -> tuple[str, tuple[str, ...]]:
        """The account and prefixes of its feed."""
        return self.account, self.prefixes


class Tracker:
    """The readers of a node, and their keys. Without readers, it costs the shard nothing."""

    def __init__(self, node: Node, watches: Watches) -> None:
        self.now_ms = node.now_ms
        self.broadcast: set[Reader] = set()
        """The readers that get all changes, whatever they have read."""
        self._node = node
        self._watches = watches
        self._budget = node.budgets.add_held("tracking clients", MAX_READER_BYTES)
        self._table: BudgetedTable[str, str] = BudgetedTable(
            node.budgets, "readers of keys", MAX_TABLE_BYTES, self.key_changed, is_held=True
        )
        """Ids by key. Those of closed readers stay, and may cost their next owner a needless message."""
        self._readers: dict[str, Reader] = {}
        self._free_ids: deque[str] = deque()
        self._feeds: dict[object, tuple[ClusterFeed, set[Reader], asyncio.Task[None]]] = {}
        self._due: OrderedDict[Reader, None] = OrderedDict()
        self._is_scheduled = False

    def strict_namespaces(self) -> dict[str, bool]:
        return self._watches.strict

    def open(self, reader: Reader) -> None:
        """Raises Overloaded if the reader's account has no room."""
        self._budget.take(reader.account, reader.size)
        if not self._readers:
            self._node.shard.changes.listeners.append(self)
            self._node.shard.changes.on_removal.append(self.key_changed)
            self._node.shard.recall_before_evictions(self._recall)
        reader.id = self._free_ids.popleft() if self._free_ids else chr(len(self._readers))
        self._readers[reader.id] = reader
        self._join(reader)

    def close(self, reader: Reader) -> None:
        self._leave(reader)
        self._drop_unsent(reader)
        self._budget.charge(reader.account, -reader.size)
        self._due.pop(reader, None)
        self.broadcast.discard(reader)
        del self._readers[reader.id]
        self._free_ids.append(reader.id)
        if not self._readers:
            self._node.shard.changes.listeners.remove(self)
            self._node.shard.changes.on_removal.remove(self.key_changed)
            self._node.shard.recall_before_evictions(None)
            self._schedule()

    def track(self, reader: Reader, keys: Iterable[str]) -> None:
        """Must be called before the keys are read, so that no change slips in between."""
        reader.has_copies = True
        for key in keys:
            if key.startswith(reader.prefixes) and reader.id not in (ids := self._table.rows.get(key, "")):
                self._table.put(key, ids + reader.id, key, ROW_BYTES + text_bytes(key) + 2 * len(ids))
        self._table.trim()

    def report(self, reader: Reader, send: Send) -> None:
        """Passes all that waits for the reader to `send`."""
        if reader.readable() != reader.rights:
            self._leave(reader)
            self._join(reader)
            self._flush([reader])
        if send(reader.unsent, reader.must_flush, reader.feed.complete_ms):
            reader.must_flush = False
            self._drop_unsent(reader)

    def key_changed(self, key: str, version: int = 0) -> None:  # noqa: ARG002
        if ids := self._table.rows.get(key):
            self._table.remove(key)
            for reader in filter(None, map(self._readers.get, ids)):
                self._queue(reader, key)

    def invalidated(self, tombstone: RangeTombstone) -> None:
        """Does nothing: the feeds report invalidations, key by key or as a change of all keys."""

    def _recall(self, key: str) -> bool:
        """Drops the key's copies, if it has any. A client that still uses its copy then reads it again."""
        if key not in self._table.rows:
            return False
        self.key_changed(key)
        return True

    def _join(self, reader: Reader) -> None:
        rights = reader.rights = reader.readable()
        both = {each for each in reader.wanted if each.startswith(rights)}
        reader.prefixes = tuple(sorted(both.union(each for each in rights if each.startswith(reader.wanted))))
        if reader.scope not in self._feeds:
            account, prefixes = reader.scope
            readers: set[Reader] = set()
            feed = ClusterFeed(
                self._node.node_id,
                WatchRequest(
                    prefixes=() if "" in prefixes or len(prefixes) > MAX_PREFIXES else prefixes,
                    by_key=True,
                    heartbeats_only=not prefixes,
                ),
                partial(self._on_change, readers),
                partial(self._flush, readers),
                partial(self._wake, readers),
            )
            task = asyncio.create_task(feed.run(self._watches, account), context=Context())
            self._feeds[reader.scope] = feed, readers, task
        reader.feed, readers, _ = self._feeds[reader.scope]
        readers.add(reader)

    def _leave(self, reader: Reader) -> None:
        _, readers, task = self._feeds[reader.scope]
        readers.remove(reader)
        if not readers:
            del self._feeds[reader.scope]
            task.cancel()

    def _on_change(self, readers: set[Reader], key: str, node_id: str) -> None:
        if node_id != self._node.node_id:
            self.key_changed(key)
        for reader in self.broadcast & readers:
            self._queue(reader, key)

    def _queue(self, reader: Reader, key: str) -> None:
        if reader.must_flush or not key.startswith(reader.prefixes):
            return
        size = REFERENCE_BYTES + text_bytes(key)
        if size > min(MAX_UNSENT_BYTES - reader.unsent_bytes, self._budget.room(reader.account)):
            self._drop_unsent(reader)
            reader.must_flush = True
        else:
            self._budget.charge(reader.account, size)
            reader.unsent_bytes += size
            reader.unsent.append(key)
        self._wake([reader])

    def _flush(self, readers: Iterable[Reader]) -> None:
        for reader in readers:
            if reader.has_copies or reader in self.broadcast:
                self._drop_unsent(reader)
                reader.has_copies, reader.must_flush = False, True
        self._wake(readers)

    def _drop_unsent(self, reader: Reader) -> None:
        if reader.unsent:
            self._budget.charge(reader.account, -reader.unsent_bytes)
            reader.unsent, reader.unsent_bytes = [], 0

    def _wake(self, readers: Iterable[Reader]) -> None:
        for reader in readers:
            self._due[reader] = None
        self._schedule()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._step)

    def _step(self) -> None:
        """Reports to PER_TURN readers. It bypasses the scheduler, which would delay heartbeats under load."""
        self._is_scheduled = False
        if not self._readers:
            for key in list(islice(self._table.rows, PER_TURN)):
                self._table.remove(key)
        for _ in range(PER_TURN):
            if self._due:
                reader, _ = self._due.popitem(last=False)
                self.report(reader, reader.send)
        if self._due or (self._table.rows and not self._readers):
            self._schedule()
