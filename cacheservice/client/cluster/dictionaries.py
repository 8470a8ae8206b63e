"""Decompresses values with the zstandard dictionaries that a node has sent on the same stream."""

from __future__ import annotations

import struct
from importlib import import_module

from cacheservice.limits import MAX_BATCH
from cacheservice.rpc.channel import encode_headers
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire.compressed import (
    DICTIONARY_BYTES,
    MAX_DICTIONARIES,
    Decompressor,
    dictionary_number,
    has_zstandard,
)
from cacheservice.wire.status import DICTIONARIES_HEADER, ZSTANDARD


def dictionaries_header() -> bytes:
    """Returns the header with which an Exchange stream asks for compressed values; none without zstandard."""
    return encode_headers([(DICTIONARIES_HEADER, ZSTANDARD)]) if has_zstandard() else b""


class ReceivedDictionaries:
    """The compression dictionaries received on one Exchange stream. Not thread-safe.

    The methods raise ConnectionError if the node breaks the protocol; the stream must then be closed.
    """

    def __init__(self) -> None:
        self._decompressors: dict[int, Decompressor] = {}

    def add(self, dictionary: pb.Dictionary) -> None:
        """Stores the dictionary, replacing any earlier one with the same number."""
        try:
            self._decompressors[dictionary.number] = Decompressor(_checked_data(dictionary))
        except _malformed_input_errors() as error:
            raise ConnectionError(f"the node has sent an unusable dictionary: {error!r}") from error

    def decompress(self, columns: pb.GetResultColumns) -> None:
        """Decompresses the compressed values of a read response in place."""
        try:
            self._decompress(columns)
        except _malformed_input_errors() as error:
            raise ConnectionError(
                f"the node has sent values that cannot be decompressed: {error!r}"
            ) from error

    def _decompress(self, columns: pb.GetResultColumns) -> None:
        if len(columns.compressed) > MAX_BATCH:
            raise ValueError(f"compressed must have at most {MAX_BATCH} positions")
        values = columns.values
        received = values[:]
        rows_by_number: dict[int, list[int]] = {}
        for row in columns.compressed[:]:
            rows_by_number.setdefault(dictionary_number(received[row]), []).append(row)
        for number, rows in rows_by_number.items():
            decompressed = self._decompressors[number].decompress_all([received[row] for row in rows])
            for index, row in enumerate(rows):
                values[row] = decompressed[index]


def _malformed_input_errors() -> tuple[type[Exception], ...]:
    errors = ValueError, LookupError, ImportError, struct.error
    return (*errors, import_module("zstandard").ZstdError) if has_zstandard() else errors


def _checked_data(dictionary: pb.Dictionary) -> bytes:
    if dictionary.number >= MAX_DICTIONARIES or len(dictionary.data) > DICTIONARY_BYTES:
        raise ValueError(f"number must be below {MAX_DICTIONARIES}, data at most {DICTIONARY_BYTES}")
    return dictionary.data
