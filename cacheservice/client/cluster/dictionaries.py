"""Expands and compresses values as a node holds them, with the dictionaries that it has sent before."""

from __future__ import annotations

from cacheservice.compressed import (
    DICTIONARY_BYTES,
    LEAST_PRESSED_BYTES,
    MAX_DICTIONARIES,
    MAX_EXPANDED_BYTES,
    MAX_PRESSED_BYTES,
    Compressor,
    Expander,
    dictionary_number,
    has_zstandard,
)
from cacheservice.limits import MAX_BATCH
from cacheservice.namespace import namespace_of
from cacheservice.rpc.http2.headers import block
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire import DICTIONARIES_HEADER, ZSTANDARD


def dictionaries_header() -> bytes:
    """Returns the header with which an Exchange stream asks for compressed values; none without zstandard."""
    return block([(DICTIONARIES_HEADER, ZSTANDARD)]) if has_zstandard() else b""


class ReceivedDictionaries:
    """The dictionaries of one Exchange stream. Like that, it is used by one thread at a time.

    The methods raise ConnectionError if the node breaks the protocol; the stream must then be closed.
    """

    def __init__(self) -> None:
        self._expanders: dict[int, Expander] = {}

    def take(self, dictionary: pb.Dictionary) -> None:
        """Keeps the dictionary, in the place of an earlier one with its number."""
        try:
            self._expanders[dictionary.number] = Expander(_checked_data(dictionary))
        except Exception as error:
            raise ConnectionError(f"the node has sent an unusable dictionary: {error!r}") from error

    def expand(self, columns: pb.GetResultColumns) -> None:
        """Replaces the compressed values by those that were written."""
        try:
            self._expand(columns)
        except Exception as error:
            raise ConnectionError(f"the node has sent values that cannot be expanded: {error!r}") from error

    def _expand(self, columns: pb.GetResultColumns) -> None:
        if len(columns.compressed) > MAX_BATCH:
            raise ValueError(f"compressed must have at most {MAX_BATCH} positions")
        values = columns.values
        received = values[:]
        rows_by_number: dict[int, list[int]] = {}
        for row in columns.compressed[:]:
            rows_by_number.setdefault(dictionary_number(received[row]), []).append(row)
        for number, rows in rows_by_number.items():
            expanded = self._expanders[number].expand_all([received[row] for row in rows])
            for place, row in enumerate(rows):
                values[row] = expanded[place]


class WriteDictionaries:
    """The dictionaries with which the values are compressed that one Exchange stream writes."""

    def __init__(self) -> None:
        self._by_namespace: dict[str, tuple[int, Compressor]] = {}
        """Each with its id."""

    def take(self, dictionary: pb.Dictionary) -> None:
        """Uses it for its namespace from now on. Raises ConnectionError if the node breaks the protocol."""
        self._by_namespace.pop(dictionary.namespace, None)
        if not dictionary.data:
            return
        try:
            if len(self._by_namespace) >= MAX_DICTIONARIES:
                raise ValueError(f"there must be at most {MAX_DICTIONARIES}")
            compressor = Compressor(_checked_data(dictionary), dictionary.number)
        except Exception as error:
            raise ConnectionError(f"the node has sent an unusable dictionary: {error!r}") from error
        self._by_namespace[dictionary.namespace] = dictionary.id, compressor

    def compress(self, columns: pb.SetColumns, keys: list[str], values: list[bytes]) -> None:
        """Compresses values of the columns, which have these, and asks for the dictionaries of the others."""
        message = columns.compressed
        message.SetInParent()
        if not self._by_namespace:
            return
        rows_by_namespace: dict[str, list[int]] = {}
        left = MAX_EXPANDED_BYTES
        for row, key in enumerate(keys):
            namespace = namespace_of(key)
            if namespace not in self._by_namespace:
                continue
            rows, size = rows_by_namespace.setdefault(namespace, []), len(values[row])
            if LEAST_PRESSED_BYTES <= size <= min(left, MAX_PRESSED_BYTES):
                rows.append(row)
                left -= size
        sent = columns.values
        positions: list[int] = []
        for namespace, rows in rows_by_namespace.items():
            dictionary_id, compressor = self._by_namespace[namespace]
            message.dictionaries.add(namespace=namespace, id=dictionary_id)
            for place, value in enumerate(compressor.compress_all([values[row] for row in rows])):
                if value is not None:
                    sent[rows[place]] = value
                    positions.append(rows[place])
        message.positions.extend(positions)


def _checked_data(dictionary: pb.Dictionary) -> bytes:
    if dictionary.number >= MAX_DICTIONARIES or len(dictionary.data) > DICTIONARY_BYTES:
        raise ValueError(f"number must be below {MAX_DICTIONARIES}, data at most {DICTIONARY_BYTES}")
    return dictionary.data
