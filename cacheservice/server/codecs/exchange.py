"""Encodes the responses of Exchange streams within the limits and dictionaries of their callers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from cacheservice.errors import CacheServiceError
from cacheservice.node.deferred import Deferred
from cacheservice.node.operations import GetResult, ReleaseResult, Result
from cacheservice.node.shard.columns import Reads
from cacheservice.node.shard.compression import prefix_of
from cacheservice.node.shard.response_size import pop_limit, without_reads
from cacheservice.rpc.server import PendingResponse, internal_error, no_room
from cacheservice.server.codecs import columns
from cacheservice.server.codecs.decode import Decoded
from cacheservice.store import Dictionary
from cacheservice.v1 import cache_pb2 as pb


def pending_response(
    deferred: Deferred[Any],
    encode: Callable[[Any], bytes],
    encode_error: Callable[[CacheServiceError], bytes],
) -> PendingResponse:
    """Returns the response to a deferred request. A failure becomes a message, and leaves the stream open."""

    def build() -> bytes:
        try:
            return encode(deferred.result())
        except CacheServiceError as error:
            return encode_error(error)
        except Exception:
            return encode_error(internal_error())

    return PendingResponse(deferred.future, build)


def operation_results(batch: Decoded, results: Sequence[Result]) -> pb.ExchangeResponse:
    """Encodes a batch's results. Popped elements displace reads, and then error texts, if space is short."""
    response = columns.results(batch.with_refusals(results))
    limit = pop_limit(batch.operations)
    if limit and response.ByteSize() > limit and _has_popped(response):
        response = columns.results(batch.with_refusals(without_reads(results)))
        if response.ByteSize() > limit:
            for error in response.errors:
                error.status.message = "the message was omitted to leave room for popped elements"
    return response


def _has_popped(response: pb.ExchangeResponse) -> bool:
    return any(result.collection.list_pop.elements for result in response.operations.results)


def without_values(results: Sequence[Result]) -> list[Result]:
    """Replaces the results that can carry a value with Overloaded, when there is no memory to send them."""
    return [no_room() if isinstance(result, GetResult | ReleaseResult) else result for result in results]


class SentDictionaries:
    """Tracks the compression dictionaries that have been sent on one stream.

    Each dictionary is a message of its own, so it arrives even if the response that needed it is refused.
    """

    def __init__(self, send: Callable[[bytes], None], may_read: Callable[[str], bool]) -> None:
        """`may_read` tells whether the caller may read all keys with a prefix."""
        self._send = send
        self._may_read = may_read
        self._ids: dict[int, int] = {}
        """Dictionary ids by number. Holding the dictionaries would let an idle stream keep them in memory."""

    def make_readable(self, reads: Reads) -> list[int]:
        """Sends the dictionaries that the caller lacks; decompresses values whose dictionary it may not read.

        Returns the positions of the values that stay compressed. Their response must be sent next.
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
