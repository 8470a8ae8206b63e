"""Index of the entries of a segment by tag."""

from __future__ import annotations

from collections.abc import Iterable

from cacheservice.store.slots import Renumbering


class TagIndex:
    """Slots by tag. Most tags occur on a single entry of a segment; such a tag costs one place in a dict."""

    __slots__ = ("_slots",)

    def __init__(self) -> None:
        self._slots: dict[str, int | dict[int, None]] = {}

    def add(self, slot: int, tags: Iterable[str]) -> None:
        for tag in tags:
            held = self._slots.get(tag)
            if isinstance(held, dict):
                held[slot] = None
            elif held is None or held == slot:
                self._slots[tag] = slot
            else:
                self._slots[tag] = {held: None, slot: None}

    def remove(self, slot: int, tags: Iterable[str]) -> None:
        for tag in tags:
            held = self._slots.get(tag)
            if isinstance(held, dict):
                held.pop(slot, None)
                if not held:
                    del self._slots[tag]
            elif held == slot:
                del self._slots[tag]

    def slots(self, tag: str) -> list[int]:
        """Slots of the entries that have `tag`."""
        held = self._slots.get(tag)
        if held is None:
            return []
        return list(held) if isinstance(held, dict) else [held]

    def copy(self, renumbering: Renumbering) -> TagIndex:
        """Returns an index of the slots that `renumbering` keeps."""
        copy = TagIndex()
        for tag in self._slots:
            for slot in self.slots(tag):
                if renumbering[slot]:
                    copy.add(renumbering[slot], (tag,))
        return copy

    def __len__(self) -> int:
        return len(self._slots)
