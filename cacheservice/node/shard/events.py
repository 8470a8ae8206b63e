"""Change events of a node's store, for callers that watch it."""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple, assert_never

from cacheservice.clock import Clock
from cacheservice.key_filters import prefix_of
from cacheservice.node.memory.budgets import UNRESTRICTED, Budget, text_bytes
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone

WATCHER_BYTES = 16 * 1024
"""Minimum number of bytes that a watcher is charged to its memory budget."""
MAX_WATCHER_BYTES = 1_000 * WATCHER_BYTES
STREAM_BYTES = 5 * 1024
"""Approximate size of one of a watcher's streams, its own or one to another node, without the prefixes."""
PREFIX_BYTES = 100
"""Approximate size of a prefix without its characters."""
MAX_BACKLOG_BYTES = 32 << 20
"""Maximum size of the messages that are queued for all watchers."""
NOTIFICATION_BYTES = 350
"""Approximate size of a message without its key."""
REFERENCE_BYTES = 8
"""Size of one queue's reference to a message, in bytes."""
MAX_BACKLOG = 10_000
"""Maximum number of messages that are queued for one watcher."""
MAX_SWEPT = 1_000
"""Maximum number of an invalidation's keys that are reported one by one."""


class ChangeEvent(NamedTuple):
    """A write or deletion of one entry, or an invalidation of many."""

    kind: RangeKind | None
    """None if `name` is a single key; otherwise it is a tag or prefix."""
    name: str
    version: int


class Lost(NamedTuple):
    """Number of events that a watcher missed; 0 if the number is not known."""

    events: int


class Notification(NamedTuple):
    """A message to a watcher: a change, a gap or a heartbeat."""

    node_id: str
    """The node on which the event happened."""
    at_ms: int
    """Time on the sending node; all its earlier events were reported in earlier messages."""
    ring_epoch: int
    event: ChangeEvent | Lost | None
    """The change or the gap to report; None for a heartbeat."""
    unconfirmed_ms: int = 0
    """For how long before `at_ms` the node may have missed writes without knowing it."""
    term: int = 0


class BacklogAccount:
    """Charges an account for the messages in its watchers' queues: once, however many queues share one."""

    def __init__(self, budget: Budget, account: str) -> None:
        self._budget = budget
        self._account = account
        self._references: dict[int, int] = {}
        """Number of queues that hold each message, by the message's identity."""

    def room(self) -> int:
        return self._budget.room(self._account)

    def count(self, notification: Notification, size: int, change: int) -> None:
        """Records that a message of `size` bytes has entered a queue (`change` is 1) or left one (-1)."""
        before = self._references.pop(id(notification), 0)
        if before + change:
            self._references[id(notification)] = before + change
        is_shared = before and before + change
        self._budget.charge(
            self._account, change * (REFERENCE_BYTES if is_shared else REFERENCE_BYTES + size)
        )


class WatcherQueue:
    """Queue of messages for one watcher. Call `clear` at the end.

    Beyond `size` messages, or the free memory of its account, the oldest are dropped, and the watcher is
    notified of the gap.
    """

    def __init__(
        self, on_ready: Callable[[], object], memory: BacklogAccount, size: int = MAX_BACKLOG
    ) -> None:
        self._on_ready = on_ready
        self._memory = memory
        self._size = size
        self._bytes = 0
        self._waiting: deque[Notification] = deque()
        self._lost: dict[str, Notification] = {}
        self._sequences: Counter[str] = Counter()

    def add(self, notification: Notification) -> None:
        self._waiting.append(notification)
        self._count(notification, 1)
        # The newest stays in any case: a watcher without heartbeats would take the node for dead.
        while len(self._waiting) > self._size or (
            len(self._waiting) > 1 and self._bytes > self._memory.room()
        ):
            self._record_gap(self._pop())
        self._on_ready()

    def clear(self) -> None:
        while self._waiting:
            self._pop()

    def take(self) -> tuple[Notification, int] | None:
        """Returns the next message and its sequence number for its node; None if the queue is empty."""
        if self._lost:
            notification = self._lost.pop(next(iter(self._lost)))
        elif self._waiting:
            notification = self._pop()
        else:
            return None
        match notification.event:
            case ChangeEvent():
                self._sequences[notification.node_id] += 1
            case Lost(count):
                self._sequences[notification.node_id] += count
            case None:
                pass
            case _:
                assert_never(notification.event)
        return notification, self._sequences[notification.node_id]

    def _pop(self) -> Notification:
        notification = self._waiting.popleft()
        self._count(notification, -1)
        return notification

    def _count(self, notification: Notification, change: int) -> None:
        event = notification.event
        size = NOTIFICATION_BYTES + (text_bytes(event.name) if isinstance(event, ChangeEvent) else 0)
        self._bytes += change * size
        self._memory.count(notification, size, change)

    def _record_gap(self, notification: Notification) -> None:
        match notification.event:
            case ChangeEvent():
                count = 1
            case Lost(lost):
                count = lost
            case None:
                return
            case _:
                assert_never(notification.event)
        before = self._lost.get(notification.node_id)
        if before is not None and isinstance(before.event, Lost):
            count += before.event.events
        self._lost[notification.node_id] = notification._replace(event=Lost(count))


class Events:
    """Reports changes in the shard to watchers. Without watchers, it costs the shard nothing."""

    def __init__(
        self,
        node_id: str,
        shard: Shard,
        clock: Clock,
        ring_epoch: Callable[[], int],
        unconfirmed_ms: Callable[[], int] = lambda: 0,
    ) -> None:
        self._unconfirmed_ms = unconfirmed_ms
        self._node_id = node_id
        self._shard = shard
        self._clock = clock
        self._ring_epoch = ring_epoch
        self._watchers: dict[tuple[str, ...], list[WatcherQueue]] = {}
        """Watchers by the key prefixes that they watch."""
        self._by_key: dict[WatcherQueue, int] = {}
        """The watchers that get removed keys instead of invalidations, with their number in this sweep."""
        self._on_removal: Callable[[str], None] = self._removed
        self._on_hidden: Callable[[list[RangeTombstone]], None] = self._hidden
        self._budget = shard.budgets.add_held("watchers", MAX_WATCHER_BYTES)
        self._backlogs = shard.budgets.add_held("watch events", MAX_BACKLOG_BYTES)
        self._queued: dict[str, BacklogAccount] = {}
        """Memory accounting of the queued messages, by account name."""

    def backlog(self, on_ready: Callable[[], object], account: str = UNRESTRICTED) -> WatcherQueue:
        """Returns a new queue, whose messages are charged to the account."""
        if account not in self._queued:
            self._queued[account] = BacklogAccount(self._backlogs, account)
        return WatcherQueue(on_ready, self._queued[account])

    @contextmanager
    def watched(
        self,
        prefixes: Iterable[str] | None,
        backlog: WatcherQueue,
        account: str = UNRESTRICTED,
        relays: int = 0,
        by_key: bool = False,
    ) -> Iterator[None]:
        """Fills the backlog while the context is active. Empty `prefixes` select every key; None, none.

        `relays` is the number of other nodes that this one watches for the caller. Raises Overloaded if the
        account has no room for the watcher.
        """
        given = list(prefixes or ())
        watched: tuple[str, ...] = tuple(sorted(set(given if given or prefixes is None else [""])))
        # A stream keeps the prefixes as they came, and decoded.
        stream_bytes = STREAM_BYTES + sum([PREFIX_BYTES + 3 * text_bytes(prefix) for prefix in given])
        size = max(WATCHER_BYTES, (1 + relays) * stream_bytes)
        self._budget.take(account, size)
        self._watchers.setdefault(watched, []).append(backlog)
        if by_key and watched:
            self._by_key[backlog] = 0
        self._listen()
        try:
            yield
        finally:
            self._budget.charge(account, -size)
            self._watchers[watched].remove(backlog)
            if not self._watchers[watched]:
                del self._watchers[watched]
            self._by_key.pop(backlog, 0)
            self._listen()

    def _listen(self) -> None:
        _include(self._shard.changes.listeners, self, any(self._watchers))
        _include(self._shard.changes.on_removal, self._on_removal, bool(self._by_key))
        _include(self._shard.changes.on_expiry, self._on_removal, bool(self._by_key))
        _include(self._shard.changes.on_hidden, self._on_hidden, bool(self._by_key))

    def alive(self) -> Notification:
        """Returns a heartbeat, which confirms that all events up to now have been reported."""
        return self._notification(None)

    def missed_writes(self) -> None:
        """Tells watchers that events were lost, because other nodes have taken writes without this one."""
        gap = self._notification(Lost(0))
        for backlogs in self._watchers.values():
            for backlog in backlogs:
                backlog.add(gap)

    def invalidated(self, tombstone: RangeTombstone) -> None:
        """Reports an invalidation. Must be called once nothing that it covers can be read."""
        kind, pattern, version = tombstone
        name = pattern if kind is RangeKind.TAG else prefix_of(pattern)
        notification = self._notification(ChangeEvent(kind, name, version))
        for prefixes, backlogs in self._watchers.items():
            is_covered = may_cover(tombstone, prefixes)
            for backlog in backlogs:
                if backlog in self._by_key:
                    if not pattern or self._by_key[backlog] > MAX_SWEPT:
                        backlog.add(self._notification(ChangeEvent(RangeKind.PREFIX, "", version)))
                    self._by_key[backlog] = 0
                elif is_covered:
                    backlog.add(notification)

    def _hidden(self, tombstones: list[RangeTombstone]) -> None:
        """Counts the unknown keys of these invalidations as too many to report."""
        for prefixes, backlogs in self._watchers.items():
            if any(may_cover(each, prefixes) for each in tombstones):
                for backlog in backlogs:
                    if backlog in self._by_key:
                        self._by_key[backlog] = MAX_SWEPT + 1

    def _removed(self, key: str) -> None:
        for prefixes, backlogs in self._watchers.items():
            if key.startswith(prefixes):
                for backlog in backlogs:
                    if backlog in self._by_key:
                        self._by_key[backlog] += 1 if self._shard.unswept.unpublished else 0
                        if self._by_key[backlog] <= MAX_SWEPT:
                            backlog.add(self._notification(ChangeEvent(None, key, 0)))

    def key_changed(self, key: str, version: int) -> None:
        notification = None
        for prefixes, backlogs in self._watchers.items():
            if key.startswith(prefixes):
                notification = notification or self._notification(ChangeEvent(None, key, version))
                for backlog in backlogs:
                    backlog.add(notification)

    def _notification(self, event: ChangeEvent | Lost | None) -> Notification:
        return Notification(
            self._node_id,
            self._clock.now_ms(),
            self._ring_epoch(),
            event,
            self._unconfirmed_ms(),
            self._shard.term,
        )


def _include(items: list[Any], item: object, is_wanted: bool) -> None:
    if item in items:
        items.remove(item)
    if is_wanted:
        items.append(item)


def may_cover(tombstone: RangeTombstone, prefixes: tuple[str, ...]) -> bool:
    """Whether an invalidation by TAG or PREFIX may cover a key with one of the prefixes."""
    prefix = prefix_of(tombstone.pattern)
    return any(tombstone.kind is RangeKind.TAG or _overlap(each, prefix) for each in prefixes)


def _overlap(one: str, other: str) -> bool:
    """Whether a key can start with both prefixes."""
    return one.startswith(other) or other.startswith(one)
