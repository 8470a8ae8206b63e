"""What a node keeps about the caller of an Exchange stream: its name, its rights and its dictionaries."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple, Protocol

from cacheservice.node.operations import Operation
from cacheservice.node.shard.columns import Errors, Reads
from cacheservice.node.shard.compression import Compression, prefix_of
from cacheservice.rpc.server import PipelineContext
from cacheservice.server.auth.access import Access
from cacheservice.store import Dictionary
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire import DICTIONARIES_HEADER, ZSTANDARD


class Denied(Protocol):
    def __call__(self, keys: Sequence[str], *, reads: bool, writes: bool) -> Errors: ...


class Rights(NamedTuple):
    """Tells what the caller of a stream may do. See the methods of Access."""

    denied: Denied
    permit: Callable[[int], Callable[[Operation], Operation]]
    may_read: Callable[[str], bool]


class SentDictionaries:
    """The dictionaries that the caller has, because they were sent on its stream.

    Each is a message of its own. So it does not matter whether the answer that needed it is then refused for
    its size, or whether anybody still waits for that.
    """

    def __init__(self, send: Callable[[bytes], None], may_read: Callable[[str], bool]) -> None:
        """`may_read` tells whether the caller may read all keys with a prefix."""
        self._send = send
        self._may_read = may_read
        self._ids: dict[int, int] = {}
        """By number. Not the dictionaries themselves, which an idle stream would keep in memory."""

    def make_readable(self, reads: Reads) -> list[int]:
        """Sends the dictionaries that the caller lacks, and expands the values of those that it may not have.

        Returns the positions of the values that stay compressed. The answer must be the next one to be sent.
        """
        compressed = reads.compressed
        if not compressed:
            return []
        withheld = [each for each in set(compressed.values()) if not self._share(each)]
        if not withheld:
            return list(compressed)
        for row, dictionary in compressed.items():
            if dictionary in withheld:
                reads.values[row] = dictionary.decompressor.decompress(reads.values[row])
        return [row for row, dictionary in compressed.items() if dictionary not in withheld]

    def _share(self, dictionary: Dictionary) -> bool:
        """Sends the dictionary if that is necessary and allowed; returns whether the caller has it now."""
        if self._ids.get(dictionary.number) == dictionary.id:
            return True
        if not self._may_read(prefix_of(dictionary)):
            return False
        message = pb.Dictionary(number=dictionary.number, data=dictionary.data)
        self._send(pb.ExchangeResponse(dictionary=message).SerializeToString())
        self._ids[dictionary.number] = dictionary.id
        return True


class ExchangeCaller:
    """`name` is that under which the caller is counted. Without `rights` it may do everything, and without
    `dictionaries` it gets values as they were written."""

    def __init__(
        self, name: str = "", rights: Rights | None = None, dictionaries: SentDictionaries | None = None
    ) -> None:
        self.name = name
        self.rights = rights
        self.dictionaries = dictionaries


def caller_of(call: PipelineContext, access: Access, compression: Compression) -> ExchangeCaller:
    """Returns the caller of a new stream."""
    caller = ExchangeCaller(access.name_of(call))
    may_read = partial(access.may_read, call)
    if access.is_limited:
        caller.rights = Rights(partial(access.denied, call), partial(access.permit, call), may_read)
    if compression.is_on and call.headers.get(DICTIONARIES_HEADER) == ZSTANDARD:
        caller.dictionaries = SentDictionaries(call.send, may_read)
    return caller
