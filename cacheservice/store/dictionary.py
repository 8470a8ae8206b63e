"""Compresses the values of entries with a dictionary: an excerpt of what similar values have in common.

A single value of some hundred bytes has little to refer back to. With a dictionary it refers to that, too,
and takes half or a third (zstandard, RFC 8878).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from zstandard import (
    ZstdCompressionDict,
    ZstdCompressionParameters,
    ZstdCompressor,
    ZstdError,
    train_dictionary,
)

from cacheservice.compressed import (
    DICTIONARY_BYTES,
    MAX_PRESSED_BYTES,
    Expander,
    compressed_value,
    dictionary_number,
    expanded_size,
)
from cacheservice.store.entry import Packed, exchanged, value_start, version_of

LEAST_SAVING: Final = 1 / 4
"""Minimum fraction of the values' size that a dictionary must save."""
LEAST_GAIN: Final = 1 / 20
"""Minimum fraction by which values must become smaller with a new dictionary than with the present one."""

_LEVEL: Final = 3
_TABLE_LOG: Final = 13
"""Size of the tables with the places of a dictionary: 144 KiB in all instead of 480, for one percent."""
_SEGMENT_BYTES: Final = 200
_MATCH_BYTES: Final = 6
"""With these given, training does not try others, and takes 50 ms instead of several hundred."""
_HELD_OUT: Final = 8
"""One in so many samples is not learned from, but tells what the dictionary saves."""
_WORTH_IT: Final = 8
"""A value stays as it is if less than this part of it would be saved."""


class Dictionary:
    """Compresses values of entries, and expands them again. Not to be used by two threads at a time."""

    def __init__(self, data: bytes, number: int = 0, serial: int = 0, prefix: str = "") -> None:
        self.data = data
        self.number = number
        """What the entries refer to it by."""
        self.serial = serial
        """Tells it from others that have had the number."""
        self.prefix = prefix
        """What the keys of all values begin with that it may have excerpts of."""
        self.expander = Expander(data)
        parameters = ZstdCompressionParameters.from_level(
            _LEVEL,
            source_size=MAX_PRESSED_BYTES,
            dict_size=len(data),
            hash_log=_TABLE_LOG,
            chain_log=_TABLE_LOG,
            write_content_size=False,
            write_checksum=False,
            write_dict_id=False,
        )
        digested = ZstdCompressionDict(data)
        digested.precompute_compress(compression_params=parameters)
        self._compress = ZstdCompressor(dict_data=digested, compression_params=parameters).compress

    def press(self, packed: Packed) -> bytes:
        """Returns the entry with its value compressed, or as it is if that is hardly smaller.

        The value must have at most MAX_PRESSED_BYTES.
        """
        start = value_start(packed)
        size = len(packed) - start
        frame = self._compress(packed[start:])
        if len(frame) > size - size // _WORTH_IT:
            return packed
        return exchanged(packed, start, compressed_value(self.number, size, frame))

    def expand(self, held: bytes) -> Packed:
        """Returns the entry that `press` was given."""
        start = value_start(held)
        return Packed(exchanged(held, start, self.expander.expand(held, start)))

    def share(self, values: Sequence[bytes]) -> float:
        """Returns the compressed size of the values relative to their size."""
        return sum(len(self._compress(value)) for value in values) / max(1, sum(map(len, values)))


class HeldEntry:
    """A compressed entry with its dictionary, so that it can be read however long after it left the store."""

    __slots__ = ("_dictionary", "_held")

    def __init__(self, held: bytes, dictionary: Dictionary) -> None:
        self._held = held
        self._dictionary = dictionary

    @property
    def size(self) -> int:
        """Size of the expanded entry in bytes."""
        return len(self._held) + growth(self._held)

    @property
    def version(self) -> int:
        return version_of(self._held)

    def expanded(self) -> Packed:
        return self._dictionary.expand(self._held)


def number_in(held: bytes) -> int:
    """Returns the number of the dictionary with which the entry's value is compressed."""
    return dictionary_number(held, value_start(held))


def growth(held: bytes) -> int:
    """Returns by how many bytes an entry with a compressed value grows when it is expanded."""
    start = value_start(held)
    return expanded_size(held, start) - (len(held) - start)


def learned(samples: Sequence[bytes], present: bytes | None) -> bytes | None:
    """Returns the data of a dictionary for values like the samples.

    Returns None if it would save less than LEAST_SAVING, or hardly more than the one with the `present` data.
    Takes 50 ms for a MiB, in which other threads can run.
    """
    taught = [sample for place, sample in enumerate(samples) if place % _HELD_OUT]
    try:
        data = train_dictionary(DICTIONARY_BYTES, [*taught], k=_SEGMENT_BYTES, d=_MATCH_BYTES).as_bytes()
    except ZstdError:
        # The samples are too few, or have nothing in common.
        return None
    tests = samples[::_HELD_OUT]
    limit = 1 - LEAST_SAVING
    if present is not None:
        limit = min(limit, Dictionary(present).share(tests) * (1 - LEAST_GAIN))
    return data if Dictionary(data).share(tests) <= limit else None
