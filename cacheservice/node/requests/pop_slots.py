"""Gives the pops of Redis clients and plain stubs their request ids; see wire/pop_ids.py."""

from cacheservice.wire import pop_ids


class PopSlots:
    """Has about as many slots as there are pops in flight. The slot of a failed pop is just abandoned."""

    def __init__(self, first: int) -> None:
        """`first` is a random number of at most 61 bits."""
        self._unused = first
        self._free: list[int] = []

    def take(self) -> int:
        return self._free.pop() if self._free else pop_ids.in_slot(self.take_plain())

    def take_plain(self) -> int:
        """Returns an id without a slot, for a write whose result nobody would fetch."""
        self._unused += 1
        return self._unused

    def release(self, request_id: int) -> None:
        """Frees the slot of a pop whose result has arrived. Must be called at most once for each `take`."""
        if following := pop_ids.following(request_id):
            self._free.append(following)
