"""Compresses the values of entries with a dictionary: an excerpt of what similar values have in common.

A single value of some hundred bytes has little to refer back to. With a dictionary it refers to that, too,
and takes half or a third (zstandard, RFC 8878).
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from xxhash import xxh3_64_intdigest
from zstandard import ZstdError, train_dictionary

from cacheservice.compressed import (
    DICTIONARY_BYTES,
    Compressor,
    Decompressor,
    decompressed_size,
    dictionary_number,
)
from cacheservice.store.entry import Packed, exchanged, value_start, version_of

MIN_SAVING: Final = 1 / 4
"""Minimum fraction of the values' size that a dictionary must save."""
LEAST_GAIN: Final = 1 / 20
"""Minimum fraction by which values must become smaller with a new dictionary than with the present one."""

_SEGMENT_BYTES: Final = 200
_MATCH_BYTES: Final = 6
"""With these given, training does not try others, and takes 50 ms instead of several hundred."""
_HELD_OUT: Final = 8
"""One in so many samples is not learned from, but tells what the dictionary saves."""


class Dictionary:
    """Compresses values of entries, and expands them again. Not to be used by two threads at a time.

    Raises ZstdError if the data is damaged.
    """

    def __init__(self, data: bytes, number: int = 0, namespace: str = "", generation: int = 0) -> None:
        self.data = data
        self.id: int = xxh3_64_intdigest(data)
        """The same on all nodes."""
        self.number = number
        """What the entries of one node refer to it by."""
        self.namespace = namespace
        """That of the values that it has excerpts of."""
        self.generation = generation
        """One more than that of the namespace's dictionary before it."""
        self.decompressor = Decompressor(data)
        self._compressor: Compressor | None = None
        """Made when it is needed: it takes four times as much memory as the rest."""

    @property
    def rank(self) -> tuple[int, int]:
        """Of the dictionaries for a namespace, nodes prefer that with the highest rank."""
        return self.generation, self.id

    def compress(self, packed: Packed) -> bytes:
        """Returns the entry with its value compressed, or as it is if that is hardly smaller.

        The value must have 1 to MAX_COMPRESSIBLE_BYTES.
        """
        start = value_start(packed)
        value = self._compress(packed[start:])
        return packed if value is None else exchanged(packed, start, value)

    def decompress(self, held: bytes) -> Packed:
        """Returns the entry that `compress` was given."""
        start = value_start(held)
        return Packed(exchanged(held, start, self.decompressor.decompress(held, start)))

    def share(self, values: Sequence[bytes]) -> float:
        """Returns the size of the values as they would be held, relative to their size."""
        return sum(len(self._compress(value) or value) for value in values) / max(1, sum(map(len, values)))

    def _compress(self, value: bytes) -> bytes | None:
        if self._compressor is None:
            self._compressor = Compressor(self.data, self.number)
        return self._compressor.compress(value)


class CompressedEntry:
    """A compressed entry with its dictionary, so that it can be read however long after it left the store,
    and on any node."""

    __slots__ = ("_held", "_whole", "dictionary")

    def __init__(self, held: bytes, dictionary: Dictionary, whole: Packed | None = None) -> None:
        """`whole` is the expanded entry, if that exists anyway."""
        self._held = held
        self._whole = whole
        self.dictionary = dictionary

    @staticmethod
    def of(whole: Packed, compressed: bytes, dictionary: Dictionary) -> CompressedEntry:
        """Returns the entry with that compressed form of its value."""
        return CompressedEntry(exchanged(whole, value_start(whole), compressed), dictionary, whole)

    @property
    def size(self) -> int:
        """Size of the expanded entry in bytes."""
        return len(self._held) + growth(self._held)

    @property
    def version(self) -> int:
        return version_of(self._held)

    @property
    def number(self) -> int:
        """What the value refers to its dictionary by."""
        return number_in(self._held)

    def decompressed(self) -> Packed:
        return self._whole or self.dictionary.decompress(self._held)

    def numbered(self, number: int) -> bytes:
        """Returns the entry for a store in which its dictionary has that number."""
        held = self._held
        start = value_start(held)
        return held if held[start] == number else held[:start] + bytes((number,)) + held[start + 1 :]

    def as_sent(self) -> Packed:
        """Returns an entry that has the compressed form as its value, as if that had been written."""
        start = value_start(self._held)
        return Packed(exchanged(self._held, start, self._held[start:]))


def number_in(held: bytes) -> int:
    """Returns the number of the dictionary with which the entry's value is compressed."""
    return dictionary_number(held, value_start(held))


def growth(held: bytes) -> int:
    """Returns by how many bytes an entry with a compressed value grows when it is expanded."""
    start = value_start(held)
    return decompressed_size(held, start) - (len(held) - start)


class Samples:
    """Values to learn from, in one buffer. As objects they would leave holes that entries cannot fill."""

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
        return [bytes(self._data[start:end]) for start, end in pairwise(self._ends)]


def train(samples: Sequence[bytes], present: bytes | None) -> bytes | None:
    """Returns the data of a dictionary for values like the samples.

    Returns None if it would save less than MIN_SAVING, or hardly more than the one with the `present` data.
    Takes 50 ms for a MiB, in which other threads can run.
    """
    taught = [sample for place, sample in enumerate(samples) if place % _HELD_OUT]
    try:
        data = train_dictionary(DICTIONARY_BYTES, [*taught], k=_SEGMENT_BYTES, d=_MATCH_BYTES).as_bytes()
    except ZstdError:
        # The samples are too few, or have nothing in common.
        return None
    tests = samples[::_HELD_OUT]
    limit = 1 - MIN_SAVING
    if present is not None:
        limit = min(limit, Dictionary(present).share(tests) * (1 - LEAST_GAIN))
    return data if Dictionary(data).share(tests) <= limit else None
