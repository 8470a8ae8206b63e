"""Deliveries to subscribers (messages, gaps and heartbeats), and the bounded queues that hold them."""

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple, TypeAlias

from cacheservice.limits import MAX_COMBINED_BYTES
from cacheservice.node.memory.budgets import UNRESTRICTED, Budgets, text_bytes

MAX_WAITING_BYTES: Final = 64 * 1024 * 1024
"""Maximum size of all messages that wait on a node, for its subscribers and for other nodes."""
MESSAGE_OVERHEAD: Final = 200
"""Approximate memory that a waiting message needs beside its topic and value, in bytes."""


class MessagePosition(NamedTuple):
    """A position in a topic's sequence of messages."""

    epoch: int
    """Identifies a series of sequence numbers. Each node that publishes for a topic starts its own."""
    sequence: int
    """Number of the last message."""


NO_POSITION: Final = MessagePosition(0, 0)
BEGINNING: Final = MessagePosition(2, 0)
"""For a pattern: before its node's first message. The epochs that nodes choose are odd."""
END: Final = MessagePosition(4, 1)
"""For a pattern: after the last message of a node that has left the ring."""


class TopicPattern(NamedTuple):
    """The messages that one node publishes to all matching topics. The node numbers them like a topic's."""

    node_id: str
    prefix: str
    """Text with which the topics must begin."""
    glob: bytes


Source: TypeAlias = str | TopicPattern
"""The target of a subscription: a topic or a pattern."""


def prefix_of(source: Source) -> str:
    return source if isinstance(source, str) else source.prefix


def source_bytes(source: Source) -> int:
    return text_bytes(source) if isinstance(source, str) else text_bytes(source.prefix) + len(source.glob)


class Delivery(NamedTuple):
    """An item for a subscriber: a message (`value`), a gap (`lost`), or with neither a heartbeat."""

    topic: Source
    position: MessagePosition
    value: bytes | None = None
    lost: int | None = None
    """How many messages were lost before this; 0 if their number is not known."""
    matched: str = ""
    """The topic of a message that is delivered for a pattern."""


def lost_since(last: MessagePosition, now: MessagePosition) -> int | None:
    """Returns the number of messages between the positions `last` and `now`: None if none, 0 if unknown."""
    if last == NO_POSITION or (last == BEGINNING and not now.sequence):
        return None
    if last.epoch != now.epoch:
        return 0
    return now.sequence - last.sequence if now.sequence > last.sequence else None


class DeliveryMemory:
    """The memory budget that all delivery queues of a node share."""

    def __init__(self, budgets: Budgets, limit: int = MAX_WAITING_BYTES) -> None:
        self.budgets = budgets
        self.budget = budgets.add_held("topic messages", limit)
        self.dropped = 0
        """Number of messages dropped so far for lack of memory."""


class DeliveryQueue:
    """The deliveries that wait for one reader. If there are too many, the oldest become a gap.

    A queue may be as large as the room that its account has left. So a single slow reader gets half of that,
    and ten leave an eleventh to the account's other readers; see `Budget.room`. The message for which a
    reader already waits only has to fit.
    """

    def __init__(
        self, on_ready: Callable[[], object], memory: DeliveryMemory, account: str = UNRESTRICTED
    ) -> None:
        self._on_ready = on_ready
        self._account = account
        self._memory = memory
        self._waiting: deque[Delivery] = deque()
        self._size = 0
        self._is_awaited = False
        """Whether the reader has found the queue empty, and so is not slow."""
        self._lost: dict[Source, Delivery] = {}
        """By topic, the gap that replaces its dropped deliveries. Gaps are delivered first."""

    def add(self, delivery: Delivery) -> None:
        self._waiting.append(delivery)
        self._resize(_size(delivery))
        self._on_ready()  # A reader that takes it at once needs no room.
        while self._waiting and self._is_too_large():
            self._drop()

    def _is_too_large(self) -> bool:
        about_to_leave = _size(self._waiting[0]) if self._is_awaited else 0
        return self._size - about_to_leave > self._memory.budget.room(self._account)

    def take(self, max_bytes: int, max_count: int = 1_000) -> list[Delivery]:
        """Removes and returns the next deliveries: up to `max_count`, of about `max_bytes` in total.

        They are preceded by a gap for each topic that has dropped messages.
        """
        taken = list(self._lost.values())
        self._lost.clear()
        size = 0
        while self._waiting and size < max_bytes and max_count > 0:
            delivery = self._waiting.popleft()
            size += _size(delivery)
            max_count -= 1
            taken.append(delivery)
        self._resize(-size)
        self._is_awaited = not taken
        return taken

    def clear(self) -> None:
        self._waiting.clear()
        self._lost.clear()
        self._resize(-self._size)

    def _drop(self) -> None:
        dropped = self._waiting.popleft()
        self._resize(-_size(dropped))
        lost = dropped.lost
        if dropped.value is not None:
            lost = 1
            self._memory.dropped += 1
        before = self._lost.get(dropped.topic)
        if before is not None and before.lost is not None:
            is_known = before.lost and (lost is None or lost)
            lost = before.lost + (lost or 0) if is_known else 0
        self._lost[dropped.topic] = Delivery(dropped.topic, dropped.position, None, lost)

    def _resize(self, more: int) -> None:
        self._size += more
        self._memory.budget.charge(self._account, more)


class SessionQueue:
    """The deliveries that wait for another node, in a queue for each account of their topics.

    The queues are served round-robin, so one application's flood neither drops nor delays another's messages.
    """

    def __init__(self, on_ready: Callable[[], object], memory: DeliveryMemory) -> None:
        self._on_ready = on_ready
        self._memory = memory
        self._accounts = memory.budgets.accounts
        self._queues: dict[str, DeliveryQueue] = {}
        """Queues by account, in round-robin order."""
        self._next: Delivery | None = None
        """A delivery that fills the next request alone. Like a request on its way, it needs no room."""

    def add(self, delivery: Delivery) -> None:
        if not self._queues and self._next is None and _size(delivery) > MAX_COMBINED_BYTES:
            self._next = delivery
            self._on_ready()
            return
        if not self._queues:
            # Only now can a topic move to another account without overtaking its own messages.
            self._accounts = self._memory.budgets.accounts
        account = self._accounts.of(prefix_of(delivery.topic))
        queue = self._queues.get(account)
        if queue is None:
            queue = self._queues[account] = DeliveryQueue(self._on_ready, self._memory, account)
        queue.add(delivery)

    def take(self, max_bytes: int, max_count: int) -> list[Delivery]:
        """Removes and returns deliveries from the next non-empty queue, within the given limits."""
        if self._next is not None:
            taken, self._next = [self._next], None
            return taken
        for account in list(self._queues):
            queue = self._queues.pop(account)
            taken = queue.take(max_bytes, max_count)
            if taken:
                self._queues[account] = queue
                return taken
        return []

    def clear(self) -> None:
        for queue in self._queues.values():
            queue.clear()
        self._queues.clear()
        self._next = None


def _size(delivery: Delivery) -> int:
    names = source_bytes(delivery.topic) + text_bytes(delivery.matched)
    return MESSAGE_OVERHEAD + names + (0 if delivery.value is None else len(delivery.value))
