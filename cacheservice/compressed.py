"""The form of a value that is compressed with a dictionary, in a node's memory and on the network.

It has the dictionary's number, the size of the value, and the blocks of a zstandard frame (RFC 8878). The
frame's header follows from the size, and is left out.

Clients need not have the package zstandard, so that is imported only when it is used.
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from struct import Struct
from struct import error as StructError  # noqa: N812
from typing import Final

MAX_DICTIONARIES: Final = 64
"""Maximum number of dictionaries of a node, including earlier ones that entries still need."""
DICTIONARY_BYTES: Final = 16 * 1024
MIN_COMPRESSIBLE_BYTES: Final = 64
"""Minimum size of a value that is compressed."""
MAX_COMPRESSIBLE_BYTES: Final = 16 * 1024
"""Maximum size of a value that is compressed. It takes 100 us; larger values need no dictionary, and their
writers can compress them."""

_ABOUT: Final = Struct(">BH")
"""What is before the blocks: the dictionary's number, and the size of the value."""
_ABOUT_BYTES: Final = _ABOUT.size
_BARE_HEADER_BYTES: Final = 6
"""Size of the header of a frame that tells neither a size, a checksum nor a dictionary's id."""
_HEADER: Final = Struct("<5sI")
_SINGLE_SEGMENT: Final = b"\x28\xb5\x2f\xfd\xa0"
"""The magic number, and that the size follows. Such a frame cannot ask for more memory than that."""
_LEVEL: Final = 5
_SEARCH_LOG: Final = 3
_MATCH_BYTES: Final = 5
"""With these, values are 3 % smaller than at level 3, in under twice as long; level 6 takes 3 times."""
_TABLE_LOG: Final = 14
"""Size of the tables with the places of a dictionary: one for each of its bytes. With half as many, values
are 1.6 % larger; more gain nothing."""
_WORTH_IT: Final = 8
"""A value stays as it is if less than this part of it would be saved."""


def dictionary_number(data: bytes, start: int = 0) -> int:
    """Returns the number of the dictionary for the compressed value that begins at `start`."""
    return data[start]


def decompressed_size(data: bytes, start: int = 0) -> int:
    """Returns the size that the compressed value which begins at `start` had before."""
    size: int = _ABOUT.unpack_from(data, start)[1]
    return size


def has_zstandard() -> bool:
    """Whether zstandard is installed, in a build that has all that `Compressor` and `Decompressor` need."""
    try:
        features = set(getattr(import_module("zstandard"), "backend_features", ()))
    except ImportError:
        return False
    return "multi_decompress_to_buffer" in features


class Compressor:
    """Compresses values of 1 to MAX_COMPRESSIBLE_BYTES with a dictionary. Not to be used by two threads at a
    time.

    Raises ZstdError if the dictionary is damaged.
    """

    def __init__(self, dictionary: bytes, number: int) -> None:
        from zstandard import ZstdCompressionDict, ZstdCompressionParameters, ZstdCompressor

        parameters = ZstdCompressionParameters.from_level(
            _LEVEL,
            source_size=MAX_COMPRESSIBLE_BYTES,
            dict_size=len(dictionary),
            search_log=_SEARCH_LOG,
            min_match=_MATCH_BYTES,
            hash_log=_TABLE_LOG,
            chain_log=_TABLE_LOG,
            write_content_size=False,
            write_checksum=False,
            write_dict_id=False,
        )
        digested = ZstdCompressionDict(dictionary)
        digested.precompute_compress(compression_params=parameters)
        self._number = number
        self._compressor = ZstdCompressor(dict_data=digested, compression_params=parameters)
        self._frame_of = self._compressor.compress

    def compress(self, value: bytes) -> bytes | None:
        """Returns None if the value would hardly become smaller."""
        frame, size = self._frame_of(value), len(value)
        if len(frame) > size - size // _WORTH_IT:
            return None
        return _ABOUT.pack(self._number, size) + frame[_BARE_HEADER_BYTES:]


class Decompressor:
    """Expands the values of one dictionary. Not to be used by two threads at a time.

    For what is no such value, `decompress_checked` raises ValueError; the others also struct.error or
    ZstdError.
    """

    def __init__(self, dictionary: bytes) -> None:
        from zstandard import ZstdCompressionDict, ZstdDecompressor, ZstdError

        self._decompressor = ZstdDecompressor(dict_data=ZstdCompressionDict(dictionary))
        self._errors: tuple[type[Exception], ...] = StructError, ZstdError

    def decompress(self, data: bytes, start: int = 0) -> bytes:
        """Expands the value that begins at `start`."""
        return self._decompressor.decompress(_frame(data, start))

    def decompress_checked(self, data: bytes) -> bytes:
        """Expands a value that others have compressed. If that succeeds, it does for every reader, and the
        value is larger than `data`."""
        try:
            value = self._decompressor.decompress(_frame(data, 0), allow_extra_data=False)
        except self._errors as error:
            raise ValueError(str(error)) from None
        if len(value) <= len(data):
            raise ValueError(f"a value of {len(value)} bytes must not be compressed to {len(data)}")
        return value

    def decompress_all(self, values: Sequence[bytes]) -> list[bytes]:
        """Same as `decompress` for each of at least one value, but gives up Python's lock only once.

        Beside a thread that computes, it takes 5 ms to get the lock back: half a second for 100 values.
        """
        if len(values) == 1:
            return [self.decompress(values[0])]
        decompressed = self._decompressor.multi_decompress_to_buffer([_frame(value, 0) for value in values])
        return [decompressed[place].tobytes() for place in range(len(values))]


def _frame(data: bytes, start: int) -> bytes:
    size = decompressed_size(data, start)
    if not 0 < size <= MAX_COMPRESSIBLE_BYTES:
        raise ValueError(f"the size of a compressed value must be 1 to {MAX_COMPRESSIBLE_BYTES}, not {size}")
    return _HEADER.pack(_SINGLE_SEGMENT, size) + data[start + _ABOUT_BYTES :]
