"""The keys that have changed in a source, and are still to be copied."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from typing import NamedTuple


class _Pending(NamedTuple):
    offset: int
    has_value: bool


class PendingKeys:
    """Each key once, in the order of their first changes. Offsets are those of the source's stream."""

    def __init__(self) -> None:
        self._keys: dict[bytes, _Pending] = {}
        self._taken_at: int | None = None

    def __len__(self) -> int:
        return len(self._keys)

    def add(self, keys: Mapping[bytes, bool], offset: int) -> None:
        """Adds keys that have changed at `offset` or later, with what KeyChanges says of them."""
        for key, has_value in keys.items():
            before = self._keys.get(key)
            if before is None:
                self._keys[key] = _Pending(offset, has_value)
            elif has_value and not before.has_value:
                self._keys[key] = _Pending(before.offset, has_value)

    def take(self, most: int) -> dict[bytes, bool]:
        """Takes the oldest out, which are being copied until `settle` is called."""
        taken = dict(islice(self._keys.items(), most))
        for key in taken:
            del self._keys[key]
        if not self._keys:
            # Or each later call would skip the places of a backlog that is long gone.
            self._keys.clear()
        self._taken_at = min((key.offset for key in taken.values()), default=None)
        return {key: pending.has_value for key, pending in taken.items()}

    def settle(self) -> None:
        self._taken_at = None

    def clear(self) -> None:
        self._keys.clear()
        self._taken_at = None

    def copied_up_to(self, end: int) -> int:
        """Returns the offset before which all changes are copied, if the stream has been read up to `end`."""
        if self._taken_at is not None:
            return self._taken_at
        return next(iter(self._keys.values())).offset if self._keys else end
