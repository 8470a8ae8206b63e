"""The unsaved values in a client's write-behind queues, which take precedence over the origin's."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Generic, Protocol, TypeVar
from weakref import ref


class WriteQueue(Protocol):
    def unsaved(self, keys: Iterable[str]) -> dict[str, Any]: ...


Queue = TypeVar("Queue", bound=WriteQueue)


class UnsavedValues(Generic[Queue]):
    """The write-behind queues of one client. Any thread may use this."""

    def __init__(self) -> None:
        self._queues: list[ref[Queue]] = []

    def add(self, queue: Queue) -> Queue:
        self._queues.append(ref(queue, self._queues.remove))
        return queue

    def queues(self) -> list[Queue]:
        return [queue for reference in self._queues.copy() if (queue := reference()) is not None]

    def queues_with(self, key: str) -> list[Queue]:
        return [queue for queue in self.queues() if queue.unsaved((key,))]

    def split(self, keys: list[str]) -> tuple[dict[str, Any], list[str]]:
        """Returns the unsaved values of the keys, and the other keys, which have to be loaded."""
        unsaved: dict[str, Any] = {}
        for queue in self.queues():
            unsaved |= queue.unsaved(keys)
        return unsaved, [key for key in keys if key not in unsaved]


def merged(loaded: Mapping[str, Any], unsaved: dict[str, Any]) -> Mapping[str, Any]:
    """Adds the unsaved values to a loader's result, unless that is no mapping and has to be refused."""
    return {**loaded, **unsaved} if unsaved and isinstance(loaded, Mapping) else loaded
