"""The keys that have changed in a source, and are still to be copied."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import islice
from typing import NamedTuple


class _Pending(NamedTuple):
    offset: int
    has_value: bool


class PendingKeys:
    """Each key once, in the order of their first changes. Offsets are those of the source's stream.

    Keys that take long to copy can be put off. They then wait in a queue of their own.
    """

    def __init__(self) -> None:
        self._keys: dict[bytes, _Pending] = {}
        self._put_off: dict[bytes, _Pending] = {}
        self._taken: dict[bytes, _Pending] = {}

    def __len__(self) -> int:
        return len(self._keys) + len(self._put_off)

    @property
    def has_new(self) -> bool:
        """Whether there are keys that have not been put off."""
        return bool(self._keys)

    def add(self, keys: Mapping[bytes, bool], offset: int) -> None:
        """Adds keys that have changed at `offset` or later, with what KeyChanges says of them."""
        for key, has_value in keys.items():
            queue = self._put_off if key in self._put_off else self._keys
            before = queue.get(key)
            if before is None:
                queue[key] = _Pending(offset, has_value)
            elif has_value and not before.has_value:
                queue[key] = _Pending(before.offset, has_value)

    def take(self, most: int, *, put_off: bool = False) -> dict[bytes, bool]:
        """Takes the oldest out of one of the queues, which are being copied until `settle` is called."""
        queue = self._put_off if put_off else self._keys
        self._taken = dict(islice(queue.items(), most))
        for key in self._taken:
            del queue[key]
        if not queue:
            # Or each later call would skip the places of a backlog that is long gone.
            queue.clear()
        return {key: pending.has_value for key, pending in self._taken.items()}

    def settle(self, put_off: Iterable[bytes] = ()) -> None:
        """Notes that the keys that were taken are copied, but for those that are put off."""
        later = set(put_off)
        for key, pending in self._taken.items() if later else ():
            if key in later:
                again = self._keys.pop(key, pending)
                self._put_off[key] = _Pending(pending.offset, pending.has_value or again.has_value)
        self._taken = {}

    def clear(self) -> None:
        self._keys.clear()
        self._put_off.clear()
        self._taken = {}

    def copied_up_to(self, end: int) -> int:
        """Returns the offset before which all changes are copied, if the stream has been read up to `end`."""
        queues = self._taken, self._put_off, self._keys
        return min((next(iter(queue.values())).offset for queue in queues if queue), default=end)
