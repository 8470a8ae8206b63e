"""Moves entries out of a stripe of the heap, so that its pages can be returned to the operating system."""

from collections.abc import Iterator
from typing import Final

from cacheservice.store.bounds import BYTES_PER_STEP

BLOCK_SHIFT: Final = 21
STRIPES: Final = 32
"""The address space consists of blocks of 2 MiB, the size of a huge page. A stripe is every 32nd of them."""
MIN_MOVED_BYTES: Final = 480
"""A smaller `bytes` object is in Python's own pools, which cannot be returned page by page."""
MAX_MOVED_BYTES: Final = 32 << 10
"""A larger one leaves a hole that consists mostly of whole pages."""
MAX_ATTEMPTS: Final = 8
"""Copies of one object after which it stays where it is."""
ITEMS_PER_STEP: Final = 2_000
"""A step looks at about so many objects, or moves BYTES_PER_STEP."""


class Evacuation:
    """Empties the stripe with the number `turn`, modulo STRIPES.

    Entries are evicted from all over the heap, and each leaves a hole that is too small for a large value,
    and that frees no page. Copying the entries of one stripe fills the holes in the others, as in a
    garbage collector (Detlefs, Flood, Heller and Printezis, "Garbage-First Garbage Collection", ISMM 2004).

    It is malloc that places a copy. So the originals, and copies that land in the stripe, are kept until
    `release`: otherwise the next copy would take their place.
    """

    def __init__(self, turn: int) -> None:
        self.moved_bytes = 0
        self._stripe = turn % STRIPES
        self._kept: dict[int, list[bytes]] = {}
        """By block."""
        self._seen = self._moved_before = 0

    def move(self, objects: list[bytes]) -> None:
        """Replaces the items that lie in the stripe by equal ones elsewhere. Skips subclasses of `bytes`."""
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
        """Frees what was kept, one block in each step."""
        while self._kept:
            self._kept.popitem()
            yield

    def _covers(self, item: bytes) -> bool:
        return id(item) >> BLOCK_SHIFT & STRIPES - 1 == self._stripe

    def _moved(self, item: bytes) -> bytes:
        """Returns the item itself if malloc offers only places in the stripe."""
        for _ in range(MAX_ATTEMPTS):
            copy = b"".join((item, b""))  # bytes(item) and item[:] would return the same object.
            if not self._covers(copy):
                self._keep(item)
                self.moved_bytes += len(item)
                return copy
            self._keep(copy)
        return item

    def _keep(self, item: bytes) -> None:
        self._kept.setdefault(id(item) >> BLOCK_SHIFT, []).append(item)
