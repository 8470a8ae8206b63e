"""Limits the bytes that a primary's operations have in flight beyond their own requests.

A request of 20 bytes can copy and replicate a megabyte. So an operation is charged for the entries that it
has written and the results that wait with them, until the replicas have confirmed them. The charge is
measured, and thus right for every operation, scripts included.

While the window is full, requests wait in window_queue.py. For example, a hundred COPY commands of a 1 MiB
value run about eight at a time. Reads and small writes of other keys may begin ahead of them.
Only that choice, in `may_overtake`, rests on an estimate.

Replicas never wait for a window, so the windows of two nodes cannot wait for each other.

The window is an eighth of `max_buffer_memory`, and at most 8 MiB.

- Writes wait while their primary has a window of entries and results that replicas have not confirmed. The
  values of plain writes do not count, because they were counted as requests. Applications take turns. Reads
  and small writes go first, unless their application has an operation waiting on the same key.
- A transaction or script is not divided. It can exceed the window by up to `max_message_bytes`, and later
  ones wait that much longer. The command that would go beyond that fails as it runs.
- Nor is a batch with pops or large results. Its operations beyond `max_message_bytes` get `ANSWER_TOO_LARGE`,
  and were not executed.
- Pops of plain stubs wait at the node that was called, while about 2 MiB of their results are on the way from
  the same primary.
- Large reads from other nodes arrive a window at a time, and one after the other. Keys that are together are
  still read as one snapshot, for which they count as read again.

Work waits until one second before its deadline, or for half of its time if that is longer. Then it fails with
`OVERLOADED`, and was not executed. A transaction that waits as long for its turn among slow ones fails with
`DEADLINE_EXCEEDED`.
"""

from collections.abc import Callable, Sequence
from typing import Final

from cacheservice.node.namespaces import Namespaces
from cacheservice.node.operations import (
    Delete,
    Operation,
    Renew,
    Revoke,
    Set,
    is_write,
    keys_of,
    may_copy_entries,
)
from cacheservice.node.shard.shard import Shard
from cacheservice.node.shard.unconfirmed import MAX_LINKED_BYTES

BUFFER_PART: Final = 8
"""The window is one part in so many of the buffers. Its bytes are copied again for each message."""
MAX_WINDOW_BYTES: Final = 8 << 20
"""More would only queue on the way to other nodes, and make them look late."""
SMALL_BYTES: Final = 64 << 10
"""Estimated cost up to which a request may overtake those that wait."""


class Window:
    """Bytes in flight. Work begins while there is any room, so the last operation may exceed `limit`."""

    def __init__(self, shard: Shard, namespaces: Namespaces, buffer_bytes: int) -> None:
        self.limit = min(buffer_bytes // BUFFER_PART, MAX_WINDOW_BYTES)
        self.used = 0
        self.waiting: dict[tuple[str, bool, str], int] = {}
        """Number of waiting operations by account, by whether they were forwarded, and by key."""
        self.on_room: Callable[[], None] | None = None
        """Called when there is room for waiting operations."""
        self._overdraft = 0
        """Bytes charged since the window became full. It stops overtaking, so that nobody waits for ever."""
        self._shard = shard
        self._namespaces = namespaces

    def charge(self, size: int) -> None:
        self.used += size
        if self.used > self.limit:
            self._overdraft += min(size, self.used - self.limit)

    def release(self, size: int) -> None:
        self.used -= size
        if self.used < self.limit:
            self._overdraft = 0
            if self.waiting and self.on_room is not None:
                self.on_room()

    def is_behind(self, keys: Sequence[str], is_forwarded: bool) -> bool:
        """Whether an operation on any of the keys waits that may have come on the caller's connection."""
        account = self._shard.account()
        return any((account, is_forwarded, key) in self.waiting for key in keys)

    def may_overtake(self, operations: Sequence[Operation], is_forwarded: bool) -> bool:
        """Whether a request may begin although the window is full, or others wait for it."""
        shard, keys = self._shard, keys_of(operations)
        if self.is_behind(keys, is_forwarded):
            return False
        if not any(is_write(each) or self._namespaces.of(each.key).is_strict for each in operations):
            return True  # The results do not wait for replicas.
        if shard.unconfirmed.links_more_than(keys, MAX_LINKED_BYTES):
            return False
        cost = sum([_estimate(shard, each) for each in operations])
        return cost == 0 or (cost <= SMALL_BYTES and self._overdraft < self.limit // 2)


def _estimate(shard: Shard, operation: Operation) -> int:
    """Returns the bytes that an operation will probably be charged; 0 only if it is certain to be free."""
    if isinstance(operation, (Set, Delete, Renew, Revoke)):
        return 0  # The transport has counted the value with the request.
    if not may_copy_entries(operation):
        return 1
    return 1 + sum([shard.stored_bytes(key) for key in keys_of((operation,))])
