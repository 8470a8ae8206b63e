"""Offers a caller the dictionaries for what it writes, and expands the values that it has compressed."""

from __future__ import annotations

from collections.abc import Callable

from cacheservice.compressed import MAX_DICTIONARIES, MAX_EXPANDED_BYTES
from cacheservice.errors import InvalidArgument
from cacheservice.namespace import namespace_of
from cacheservice.node.shard.columns import CompressedRows
from cacheservice.node.shard.compression import Compression, prefix_of
from cacheservice.server.codecs.columns import dictionaries_in, listed
from cacheservice.store import Dictionary
from cacheservice.v1 import cache_pb2 as pb


class Offer:
    """The latest dictionary that a caller was sent for a namespace, and the one before, which it uses until
    the latest has arrived. None stands for none."""

    def __init__(self) -> None:
        self.latest: Dictionary | None = None
        self.before: Dictionary | None = None


class CompressedWrites:
    """The dictionaries for the writes of one Exchange stream.

    They are kept here even if the store has dropped them, so that no write has to be refused or repeated. The
    caller gets another one only when it has the latest, so there are at most two for a namespace.
    """

    def __init__(
        self, compression: Compression, send: Callable[[bytes], None], may_read: Callable[[str], bool]
    ) -> None:
        """`may_read` tells whether the caller may read all keys with a prefix."""
        self._compression = compression
        self._send = send
        self._may_read = may_read
        self._offers: dict[str, Offer] = {}
        """By namespace."""

    def expand(self, keys: list[str], values: list[bytes], message: pb.CompressedValues) -> CompressedRows:
        """Replaces the compressed values by those that were written, and returns what they were.

        Sends the dictionaries that the caller should use for keys like these. Raises InvalidArgument if a
        value cannot be expanded, or the message violates a limit.
        """
        ids = {each.namespace: each.id for each in dictionaries_in(message)}
        namespaces = [namespace_of(key) for key in keys]
        dictionaries = {name: self._update(name, ids.get(name, 0)) for name in set(namespaces)}
        compressed: CompressedRows = {}
        size = 0
        for row in listed(message.positions):
            if row >= min(len(keys), len(values)) or row in compressed:
                raise InvalidArgument.of("compressed.positions", "those of different values", str(row))
            dictionary = dictionaries[namespaces[row]]
            if dictionary is None:
                bound = "the latest that this stream has brought for the namespace of each compressed value"
                raise InvalidArgument.of("compressed.dictionaries", bound, f"none for the value at {row}")
            compressed[row] = values[row], dictionary
            try:
                values[row] = dictionary.expander.expand_checked(values[row])
            except ValueError as error:
                raise InvalidArgument.of(f"values[{row}]", "a compressed value", str(error)) from None
            size += len(values[row])
            if size > MAX_EXPANDED_BYTES:
                raise InvalidArgument.of("compressed", f"at most {MAX_EXPANDED_BYTES} bytes in all", "more")
        return compressed

    def _update(self, namespace: str, known_id: int) -> Dictionary | None:
        """Returns the dictionary that the caller says it has, and sends it the node's if that is another."""
        present = self._compression.dictionary_for(namespace)
        offer = self._offers.get(namespace)
        if offer is None:
            if present is None or len(self._offers) >= MAX_DICTIONARIES:
                return None
            offer = self._offers[namespace] = Offer()
        known = offer.latest
        if known_id != _id_of(known):
            return offer.before if known_id == _id_of(offer.before) else None
        offer.before = None
        if _id_of(present) != known_id and (present is None or self._may_read(prefix_of(present))):
            message = pb.Dictionary(namespace=namespace)
            if present is not None:
                message.number, message.id, message.data = present.number, present.id, present.data
            self._send(pb.ExchangeResponse(write_dictionary=message).SerializeToString())
            offer.before, offer.latest = known, present
        return known


def _id_of(dictionary: Dictionary | None) -> int:
    return 0 if dictionary is None else dictionary.id
