"""Encoding of dictionary-compressed values, in a node's memory and between nodes.

Each has its dictionary's number, its original size, and the blocks of a zstandard frame (RFC 8878). The
frame's header follows from the size, and is left out.
"""

from struct import Struct
from struct import error as StructError  # noqa: N812
from typing import Final

from zstandard import (
    ZstdCompressionDict,
    ZstdCompressionParameters,
    ZstdCompressor,
    ZstdDecompressor,
    ZstdError,
)

MAX_DICTIONARIES: Final = 64
"""Maximum number of dictionaries of a node, including earlier ones that entries still need."""
DICTIONARY_BYTES: Final = 16 * 1024
MIN_COMPRESSIBLE_BYTES: Final = 64
"""Minimum size of a value that is compressed."""
MAX_COMPRESSIBLE_BYTES: Final = 16 * 1024
"""Maximum size of a value that is compressed. It takes 100 us; larger values need no dictionary, and their
writers can compress them."""

_PREFIX: Final = Struct(">BH")
"""Prefix of a compressed value: the dictionary's number, and the uncompressed size."""
_PREFIX_BYTES: Final = _PREFIX.size
_BARE_HEADER_BYTES: Final = 6
"""Size of a zstandard frame header without content size, checksum or dictionary id."""
_HEADER: Final = Struct("<5sI")
_SINGLE_SEGMENT: Final = b"\x28\xb5\x2f\xfd\xa0"
"""Magic number and descriptor of a single-segment frame, whose content size bounds the decoder's memory."""
_LEVEL: Final = 5
_SEARCH_LOG: Final = 3
_MATCH_BYTES: Final = 5
"""Minimum match length. With _LEVEL and _SEARCH_LOG, it beats level 3 by 3 % in under twice the time.

Level 6 takes three times as long as level 3.
"""
_TABLE_LOG: Final = 14
"""Log2 of the size of the match tables: one cell per dictionary byte. Half as many make values 1.6 % larger;
more gain nothing."""
_MIN_SAVING_DIVISOR: Final = 8
"""A value stays uncompressed unless compression saves at least its size divided by this number."""


def dictionary_number(data: bytes, start: int = 0) -> int:
    """Returns the number of the dictionary for the compressed value that begins at `start`."""
    return data[start]


def decompressed_size(data: bytes, start: int = 0) -> int:
    """Returns the original size in bytes of the compressed value that begins at `start`."""
    size: int = _PREFIX.unpack_from(data, start)[1]
    return size


class Compressor:
    """Compresses values of 1 to MAX_COMPRESSIBLE_BYTES with a dictionary. Not thread-safe.

    Raises ZstdError if the dictionary is damaged.
    """

    def __init__(self, dictionary: bytes, number: int) -> None:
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
        """Returns the compressed value, or None if compression saves less than an eighth."""
        frame, size = self._frame_of(value), len(value)
        if len(frame) > size - size // _MIN_SAVING_DIVISOR:
            return None
        return _PREFIX.pack(self._number, size) + frame[_BARE_HEADER_BYTES:]


class Decompressor:
    """Decompresses values that were compressed with one dictionary. Not thread-safe.

    On malformed input, `decompress_checked` raises ValueError; `decompress` may also raise struct.error
    or ZstdError.
    """

    def __init__(self, dictionary: bytes) -> None:
        self._decompressor = ZstdDecompressor(dict_data=ZstdCompressionDict(dictionary))

    def decompress(self, data: bytes, start: int = 0) -> bytes:
        """Decompresses the value that begins at offset `start` of `data`."""
        return self._decompressor.decompress(_frame(data, start))

    def decompress_checked(self, data: bytes) -> bytes:
        """Decompresses an untrusted value.

        Raises ValueError if `data` is malformed, has trailing bytes, or is not smaller than the result.
        """
        try:
            value = self._decompressor.decompress(_frame(data, 0), allow_extra_data=False)
        except (StructError, ZstdError) as error:
            raise ValueError(str(error)) from None
        if len(value) <= len(data):
            raise ValueError(f"a value of {len(value)} bytes must not be compressed to {len(data)}")
        return value


def _frame(data: bytes, start: int) -> bytes:
    size = decompressed_size(data, start)
    if not 0 < size <= MAX_COMPRESSIBLE_BYTES:
        raise ValueError(f"the size of a compressed value must be 1 to {MAX_COMPRESSIBLE_BYTES}, not {size}")
    return _HEADER.pack(_SINGLE_SEGMENT, size) + data[start + _PREFIX_BYTES :]
