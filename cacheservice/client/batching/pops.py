"""The pops of lists, whose request ids acknowledge earlier results; see wire/pop_ids.py."""

from collections import deque
from collections.abc import Sequence
from typing import Final

from cacheservice.client.batching.batch import Operation, new_request_id
from cacheservice.wire import pop_ids

MAX_BLOCKS: Final = 8
"""More than a stream has batches of writes in flight."""


class PopSlots:
    """The slots of one stream. A batch takes a block of them, since its rows have consecutive ids."""

    def __init__(self) -> None:
        self._blocks: deque[tuple[int, Sequence[Operation]]] = deque(maxlen=MAX_BLOCKS)
        """The next id of each block, and its last pops. A failed pop's block is never used again."""

    def take(self, pops: Sequence[Operation]) -> int:
        """Returns the id of the first pop."""
        first = 0
        for position, (following, earlier) in enumerate(self._blocks):
            if all(each.is_delivered for each in earlier):
                first = following
                del self._blocks[position]
                break
        first = first or pop_ids.in_slot(new_request_id())
        self._blocks.append((pop_ids.following(first), pops))
        return first
