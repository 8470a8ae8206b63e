"""An entry whose contents are too large to be copied with each write. mypyc cannot subclass `bytes`."""

from typing import Any


class LargeEntry(bytes):
    """A packed entry that refers to immutable `contents`, which take `contents_bytes` of memory.

    It must have optional fields, and more than table.SMALL_BYTES, so that the store keeps the object itself.
    Slicing, shifting or repacking it gives plain bytes, which only name the contents.
    """

    contents: Any
    contents_bytes: int
