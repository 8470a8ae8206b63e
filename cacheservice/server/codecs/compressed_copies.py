"""Sends the values of copies as they are held, on a stream that carries each dictionary once.

These are steps before and after those of copies.py, which takes the compressed form of a value for the value.
"""

from __future__ import annotations

import logging
from collections.abc import MutableMapping, Sequence

from zstandard import ZstdError

from cacheservice.compressed import DICTIONARY_BYTES, MAX_DICTIONARIES, dictionary_number
from cacheservice.errors import InvalidArgument, Unavailable
from cacheservice.node.operations import Change
from cacheservice.server.codecs.columns import dictionaries_in, listed
from cacheservice.store import Dictionary, HeldEntry, Packed, is_collection, value_start
from cacheservice.v1 import cache_pb2 as pb

_log = logging.getLogger(__name__)


class CopyCompressor:
    """The sender's side of one stream."""

    def __init__(self) -> None:
        self._sent: dict[int, int] = {}
        """The ids of the dictionaries that the receiver has, by number."""

    def compress(self, changes: Sequence[Change], message: pb.CompressedValues) -> list[Change]:
        """Returns the changes with compressed values where they have one, and tells that in the message,
        which must be the next one to be sent. It gets the data of one dictionary at most."""
        sent = list(changes)
        used: dict[int, int] = {}
        positions: list[int] = []
        has_room = True
        for position, change in enumerate(changes):
            held = change.held
            if held is None:
                continue
            number, dictionary = held.number, held.dictionary
            if number not in used:
                is_new = self._sent.get(number) != dictionary.id
                if is_new and not has_room:
                    continue
                message.dictionaries.append(_described(dictionary, number, is_new))
                used[number] = self._sent[number] = dictionary.id
                has_room = has_room and not is_new
            if used[number] == dictionary.id:
                sent[position] = Change(change.key, change.version, held.as_sent())
                positions.append(position)
        message.positions.extend(positions)
        return sent


def _described(dictionary: Dictionary, number: int, is_new: bool) -> pb.Dictionary:
    message = pb.Dictionary(number=number, id=dictionary.id)
    if is_new:
        message.data = dictionary.data
        message.namespace = dictionary.namespace
        message.generation = dictionary.generation
    return message


class CopyExpander:
    """The receiver's side of one stream. Streams share the dictionaries that are in `known`."""

    def __init__(
        self, known: MutableMapping[tuple[int, str, int], Dictionary], max_value_bytes: int, max_bytes: int
    ) -> None:
        """`max_bytes` limits the size of a request's values after they are expanded."""
        self._known = known
        self._max_value_bytes = max_value_bytes
        self._max_bytes = max_bytes
        self._received: dict[int, Dictionary] = {}
        """By number."""

    def expand(self, changes: list[Change | None], message: pb.CompressedValues) -> None:
        """Replaces the changes that the message names by those that were written, and by None if that cannot
        be done, or gives too large a value.

        Raises InvalidArgument if the message violates a limit, and Unavailable if a request with a dictionary
        was refused before it got here. After any error, the sender sends its dictionaries again.
        """
        dictionaries = {each.number: self._dictionary(each) for each in dictionaries_in(message)}
        left = self._max_bytes
        for position in set(listed(message.positions)):
            if position >= len(changes):
                raise InvalidArgument.of("compressed.positions", f"below {len(changes)}", str(position))
            change = changes[position]
            if change is not None:
                changes[position] = change = self._expanded(change, dictionaries)
                left -= 0 if change is None else change.size
            if left < 0:
                raise InvalidArgument.of("copies", f"at most {self._max_bytes} bytes when expanded", "more")

    def _dictionary(self, message: pb.Dictionary) -> Dictionary:
        number, data = message.number, message.data
        if number >= MAX_DICTIONARIES or len(data) > DICTIONARY_BYTES:
            bound = f"numbers below {MAX_DICTIONARIES}, and at most {DICTIONARY_BYTES} bytes"
            raise InvalidArgument.of("compressed.dictionaries", bound, f"{number}, {len(data)} bytes")
        if data:
            name = message.id, message.namespace, message.generation
            try:
                new = self._known.get(name) or Dictionary(data, number, message.namespace, message.generation)
            except ZstdError as error:
                raise InvalidArgument.of("compressed.dictionaries", "of zstandard", str(error)) from None
            self._received[number] = self._known[new.id, new.namespace, new.generation] = new
        dictionary = self._received.get(number)
        if dictionary is None or dictionary.id != message.id:
            raise Unavailable(f"this stream has not brought the dictionary {message.id:x}")
        return dictionary

    def _expanded(self, change: Change, dictionaries: dict[int, Dictionary]) -> Change | None:
        packed = change.packed
        try:
            if packed is None or is_collection(packed):
                raise ValueError("it has no value")
            start = value_start(packed)
            compressed = packed[start:]
            dictionary = dictionaries[dictionary_number(compressed)]
            value = dictionary.expander.expand_checked(compressed)
            if len(value) > self._max_value_bytes:
                raise ValueError(f"its value must have at most {self._max_value_bytes} bytes")
        except (ValueError, LookupError) as error:
            _log.warning("rejected a replicated entry that is compressed: %r", error)
            return None
        held = HeldEntry.of(Packed(packed[:start] + value), compressed, dictionary)
        return Change(change.key, change.version, held)
