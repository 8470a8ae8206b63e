"""Moves entries out of a part of the heap, so that its pages can be returned to the operating system."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from cacheservice.store.bounds import BYTES_PER_STEP

REGION_SHIFT: Final = 21
"""A region of the address space has 2 MiB, the size of a huge page."""
PARTS: Final = 32
"""An evacuation empties one region in so many."""
MIN_MOVED_BYTES: Final = 480
"""A smaller `bytes` object is in Python's own pools, which cannot be returned page by page."""
MAX_MOVED_BYTES: Final = 32 << 10
"""A larger one leaves a hole that consists mostly of whole pages."""
MAX_ATTEMPTS: Final = 8
"""Copies of one object after which it stays where it is."""
ITEMS_PER_STEP: Final = 2_000
"""A step looks at about so many objects, or moves BYTES_PER_STEP."""


class Evacuation:
    """Empties the regions whose number leaves the remainder `turn` when divided by PARTS.

    Entries are evicted from all over the heap, and each leaves a hole that is too small for a large value,
    and that frees no page. Copying the entries of some regions fills the holes in the others, as in a
    garbage collector (Detlefs, Flood, Heller and Printezis, "Garbage-First Garbage Collection", ISMM 2004).

    It is malloc that places a copy. So the originals, and copies that land in those regions, are kept until
    `release`: otherwise the next copy would take their place.
    """

    def __init__(self, turn: int) -> None:
        self.moved_bytes = 0
        self._remainder = turn % PARTS
        self._kept: dict[int, list[bytes]] = {}
        """By region."""
        self._seen = self._moved_before = 0

    def move(self, objects: list[bytes]) -> None:
        """Replaces the items that lie in the regions by equal ones elsewhere. Skips subclasses of `bytes`."""
        self._seen += len(objects)
        for index, each in enumerate(objects):
            if self._covers(each) and MIN_MOVED_BYTES <= len(each) <= MAX_MOVED_BYTES and type(each) is bytes:
                objects[index] = self._moved(each)

    def ends_step(self) -> bool:
        """Whether it has done the work of a step since the last time that this was true."""
        if self._seen < ITEMS_PER_STEP and self.moved_bytes - self._moved_before < BYTES_PER_STEP:
            return False
        self._seen, self._moved_before = 0, self.moved_bytes
        return True

    def release(self) -> Iterator[None]:
        """Frees what was kept, one region in each step."""
        while self._kept:
            self._kept.popitem()
            yield

    def _covers(self, item: bytes) -> bool:
        return id(item) >> REGION_SHIFT & PARTS - 1 == self._remainder

    def _moved(self, item: bytes) -> bytes:
        """Returns the item itself if malloc offers only places in the regions."""
        for _ in range(MAX_ATTEMPTS):
            copy = b"".join((item, b""))
            if not self._covers(copy):
                self._keep(item)
                self.moved_bytes += len(item)
                return copy
            self._keep(copy)
        return item

    def _keep(self, item: bytes) -> None:
        self._kept.setdefault(id(item) >> REGION_SHIFT, []).append(item)
