"""Request ids for the pops of Redis clients and plain stubs, which also acknowledge earlier results.

As in the sessions of NFSv4.1 (RFC 8881, 2.10.6), an id is a slot and a sequence number, and a slot is used
again only when its result has arrived. So the holders learn which large results they no longer need, and have
room for those that are still awaited; see `Completions`.
"""

from __future__ import annotations

from typing import Final

from cacheservice.node.shard.completions import SLOT_MASK

_END: Final = 1 << 62


class PopIds:
    """Has about as many slots as there are pops in flight. The slot of a failed pop is just abandoned."""

    def __init__(self, first: int) -> None:
        """`first` is a random number of at most 61 bits."""
        self._first = first
        self._slots = 0
        self._free: list[int] = []

    def take(self) -> int:
        if self._free:
            return self._free.pop()
        self._slots += 1
        return self._first + self._slots

    def has_issued(self, request_id: int) -> bool:
        return 0 < (request_id - self._first) & SLOT_MASK <= self._slots

    def release(self, request_id: int) -> None:
        """Frees the slot of a pop whose result has arrived. Must be called at most once for each `take`."""
        following = request_id + SLOT_MASK + 1
        if following < _END:
            self._free.append(following)
