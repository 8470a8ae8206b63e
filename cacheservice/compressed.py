"""The form of a value that is compressed with a dictionary, in a node's memory and on its way to a client.

It has the dictionary's number, the size of the value, and the blocks of a zstandard frame (RFC 8878). The
frame's header follows from the size, and is left out.

Clients need not have the package zstandard, so that is imported only when it is used.
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from struct import Struct
from typing import Final

MAX_DICTIONARIES: Final = 64
"""Maximum number of dictionaries of a node, including earlier ones that entries still need."""
DICTIONARY_BYTES: Final = 16 * 1024
MAX_PRESSED_BYTES: Final = 16 * 1024
"""Maximum size of a value that is compressed. It takes 50 us; larger values need no dictionary, and their
writers can compress them."""

_ABOUT: Final = Struct(">BH")
"""What is before the blocks: the dictionary's number, and the size of the value."""
_ABOUT_BYTES: Final = _ABOUT.size
_BARE_HEADER_BYTES: Final = 6
"""Size of the header of a frame that tells neither a size, a checksum nor a dictionary's id."""
_HEADER: Final = Struct("<5sI")
_SINGLE_SEGMENT: Final = b"\x28\xb5\x2f\xfd\xa0"
"""The magic number, and that the size follows. Such a frame cannot ask for more memory than that."""


def compressed_value(number: int, size: int, frame: bytes) -> bytes:
    """Returns the form of a value of `size` bytes. Its frame must have a bare header."""
    return _ABOUT.pack(number, size) + frame[_BARE_HEADER_BYTES:]


def dictionary_number(data: bytes, start: int = 0) -> int:
    """Returns the number of the dictionary for the compressed value that begins at `start`."""
    return data[start]


def expanded_size(data: bytes, start: int = 0) -> int:
    """Returns the size that the compressed value which begins at `start` had before."""
    size: int = _ABOUT.unpack_from(data, start)[1]
    return size


def can_expand() -> bool:
    """Whether zstandard is installed, in a build that has all that `Expander` needs."""
    try:
        return "multi_decompress_to_buffer" in getattr(import_module("zstandard"), "backend_features", ())
    except ImportError:
        return False


class Expander:
    """Expands the values of one dictionary. Not to be used by two threads at a time.

    For what is no such value, the methods raise ValueError, struct.error or ZstdError.
    """

    def __init__(self, dictionary: bytes) -> None:
        from zstandard import ZstdCompressionDict, ZstdDecompressor

        self._decompressor = ZstdDecompressor(dict_data=ZstdCompressionDict(dictionary))

    def expand(self, data: bytes, start: int = 0) -> bytes:
        """Expands the value that begins at `start`."""
        return self._decompressor.decompress(_frame(data, start))

    def expand_all(self, values: Sequence[bytes]) -> list[bytes]:
        """Same as `expand` for each of at least one value, but gives up Python's lock only once.

        Beside a thread that computes, it takes 5 ms to get the lock back: half a second for 100 values.
        """
        if len(values) == 1:
            return [self.expand(values[0])]
        expanded = self._decompressor.multi_decompress_to_buffer([_frame(value, 0) for value in values])
        return [expanded[place].tobytes() for place in range(len(values))]


def _frame(data: bytes, start: int) -> bytes:
    size = expanded_size(data, start)
    if not 0 < size <= MAX_PRESSED_BYTES:
        raise ValueError(f"the size of a compressed value must be 1 to {MAX_PRESSED_BYTES}, not {size}")
    return _HEADER.pack(_SINGLE_SEGMENT, size) + data[start + _ABOUT_BYTES :]
