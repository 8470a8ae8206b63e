"""Tracks open calls, so that a stopping server can wait for them."""

import asyncio
from collections.abc import Coroutine, Iterator
from typing import Any, Generic, TypeVar

Item = TypeVar("Item")


class InFlight(Generic[Item]):
    """A set of items in flight, with a way to wait until it is empty."""

    def __init__(self) -> None:
        self._items: set[Item] = set()
        self._empty: asyncio.Future[None] | None = None

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[Item]:
        return iter(self._items)

    def add(self, item: Item) -> None:
        self._items.add(item)

    def discard(self, item: Item) -> None:
        self._items.discard(item)
        self._notify_if_empty()

    def ended(self, seconds: float) -> Coroutine[Any, Any, object]:
        """Waits until there are no more items, for at most `seconds`."""
        self._empty = empty = asyncio.get_running_loop().create_future()
        self._notify_if_empty()
        return asyncio.wait((empty,), timeout=seconds)

    def _notify_if_empty(self) -> None:
        if self._empty is not None and not self._items and not self._empty.done():
            self._empty.set_result(None)
