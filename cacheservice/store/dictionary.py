"""Trains zstandard dictionaries (RFC 8878), and compresses the values of entries with them.

A value of a few hundred bytes compresses poorly by itself. With a dictionary of the substrings that similar
values share, it shrinks to a half or a third.
"""

from array import array
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from xxhash import xxh3_64_intdigest
from zstandard import ZstdError, train_dictionary

from cacheservice.store.compressed import (
    DICTIONARY_BYTES,
    Compressor,
    Decompressor,
    decompressed_size,
    dictionary_number,
)
from cacheservice.store.entry import Packed, toggle_compression, value_start, version_of

MIN_SAVING: Final = 1 / 4
"""Minimum fraction of the values' size that a dictionary must save."""
MIN_GAIN: Final = 1 / 20
"""Minimum fraction by which a new dictionary must beat the current one in order to replace it."""

_SEGMENT_BYTES: Final = 200
_MATCH_BYTES: Final = 6
"""Fixed training parameters skip zstandard's parameter search: 50 ms instead of several hundred."""
_HELD_OUT: Final = 8
"""One in this many samples is held out of training, to measure the dictionary's saving."""


class Dictionary:
    """A zstandard dictionary that compresses and decompresses the values of entries. Not thread-safe.

    Raises ZstdError if the data is damaged.
    """

    def __init__(self, data: bytes, number: int = 0, namespace: str = "", generation: int = 0) -> None:
        self.data = data
        self.id: int = xxh3_64_intdigest(data)
        """Hash of the data; identifies the dictionary across nodes."""
        self.number = number
        """Node-local number by which compressed values refer to the dictionary."""
        self.namespace = namespace
        """Namespace of the values that the dictionary was trained on."""
        self.generation = generation
        """Grows by one with each new dictionary of the namespace."""
        self.decompressor = Decompressor(data)
        self._compressor: Compressor | None = None
        """Created on first use, because it takes four times as much memory as the other fields."""

    @property
    def rank(self) -> tuple[int, int]:
        """Orders the dictionaries of a namespace; nodes converge on the highest."""
        return self.generation, self.id

    def compress(self, packed: Packed) -> bytes:
        """Returns the entry with its value compressed, or unchanged if compression saves too little.

        The value must have 1 to MAX_COMPRESSIBLE_BYTES.
        """
        start = value_start(packed)
        value = self._compress(packed[start:])
        return packed if value is None else toggle_compression(packed, start, value)

    def decompress(self, stored: bytes) -> Packed:
        """Returns the entry with its value decompressed."""
        start = value_start(stored)
        return Packed(toggle_compression(stored, start, self.decompressor.decompress(stored, start)))

    def ratio(self, values: Sequence[bytes]) -> float:
        """Returns the stored size of the values with this dictionary, divided by their original size."""
        return sum(len(self._compress(value) or value) for value in values) / max(1, sum(map(len, values)))

    def _compress(self, value: bytes) -> bytes | None:
        if self._compressor is None:
            self._compressor = Compressor(self.data, self.number)
        return self._compressor.compress(value)


class CompressedEntry:
    """A compressed entry with its dictionary, so that it stays readable outside the store and on other
    nodes."""

    __slots__ = ("_original", "_stored", "dictionary")

    def __init__(self, stored: bytes, dictionary: Dictionary, original: Packed | None = None) -> None:
        """`original` is the uncompressed entry, if the caller has it; it saves decompressing later."""
        self._stored = stored
        self._original = original
        self.dictionary = dictionary

    @staticmethod
    def of(original: Packed, compressed: bytes, dictionary: Dictionary) -> CompressedEntry:
        """Creates an instance from an uncompressed entry and its already compressed value."""
        return CompressedEntry(
            toggle_compression(original, value_start(original), compressed), dictionary, original
        )

    @property
    def size(self) -> int:
        """Size of the uncompressed entry in bytes."""
        return len(self._stored) + bytes_saved(self._stored)

    @property
    def version(self) -> int:
        return version_of(self._stored)

    @property
    def number(self) -> int:
        """The dictionary number that is embedded in the compressed value."""
        return number_in(self._stored)

    def decompressed(self) -> Packed:
        return self._original or self.dictionary.decompress(self._stored)

    def numbered(self, number: int) -> bytes:
        """Returns the compressed entry with its dictionary number replaced by `number`."""
        stored = self._stored
        start = value_start(stored)
        return stored if stored[start] == number else stored[:start] + bytes((number,)) + stored[start + 1 :]

    def as_sent(self) -> Packed:
        """Returns the entry with the compression flag cleared, so that codecs send the compressed value as it
        is."""
        start = value_start(self._stored)
        return Packed(toggle_compression(self._stored, start, self._stored[start:]))


def number_in(stored: bytes) -> int:
    """Returns the number of the dictionary with which the entry's value is compressed."""
    return dictionary_number(stored, value_start(stored))


def bytes_saved(stored: bytes) -> int:
    """Returns the uncompressed size of a compressed entry minus its stored size, in bytes."""
    start = value_start(stored)
    return decompressed_size(stored, start) - (len(stored) - start)


class Samples:
    """Sample values for dictionary training, in one buffer; separate objects would fragment the heap."""

    def __init__(self) -> None:
        self._data = bytearray()
        self._ends = array("I", [0])

    @property
    def size(self) -> int:
        """Size of all values in bytes."""
        return len(self._data)

    def add(self, value: bytes) -> None:
        self._data.extend(value)
        self._ends.append(len(self._data))

    def values(self) -> list[bytes]:
        data = bytes(self._data)
        return [data[start:end] for start, end in pairwise(self._ends)]


def train(samples: Sequence[bytes], current: bytes | None) -> bytes | None:
    """Trains a zstandard dictionary on the samples, and returns its data.

    Returns None if it saves less than MIN_SAVING, or improves on the `current` dictionary by less than
    MIN_GAIN. Takes 50 ms for a MiB, mostly without the GIL.
    """
    training_set = [sample for index, sample in enumerate(samples) if index % _HELD_OUT]
    try:
        data = train_dictionary(
            DICTIONARY_BYTES, [*training_set], k=_SEGMENT_BYTES, d=_MATCH_BYTES
        ).as_bytes()
    except ZstdError:
        # The samples are too few, or have nothing in common.
        return None
    tests = samples[::_HELD_OUT]
    limit = 1 - MIN_SAVING
    if current is not None:
        limit = min(limit, Dictionary(current).ratio(tests) * (1 - MIN_GAIN))
    return data if Dictionary(data).ratio(tests) <= limit else None
