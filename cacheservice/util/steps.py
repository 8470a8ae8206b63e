"""Divides loops over many keys into steps of the scheduler."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, Generic, Self, TypeVar

from cacheservice.util.scheduler import Scheduler

T = TypeVar("T")

KEYS_PER_STEP: Final = 128
"""Number of keys that are looked at, stored or dropped in one step of the scheduler."""


class Steps(Generic[T]):
    """Iterates with a pause before each item. Producing an item and the loop's body are one step.

    Other tasks may run before each item, and before the loop ends.
    """

    def __init__(self, scheduler: Scheduler, job: str, items: Iterable[T]) -> None:
        self._scheduler = scheduler
        self._job = job
        self._items = iter(items)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        await self._scheduler.pause(self._job)
        try:
            return next(self._items)
        except StopIteration:
            raise StopAsyncIteration from None


def chunks(items: Iterable[T], size: int = KEYS_PER_STEP) -> Iterator[list[T]]:
    """Yields the items in lists of at most `size`. Each is the work of one step, not a slice of time."""
    remaining = iter(items)
    while part := list(islice(remaining, size)):
        yield part


def keys_in(found: Sequence[tuple[str, bytes]]) -> Iterator[list[str]]:
    """Yields the keys of a segment from `Store.walk`, in one list for each step.

    The entries are left out, because they may change between two steps. The caller must read them again.
    """
    return chunks([key for key, _ in found])
