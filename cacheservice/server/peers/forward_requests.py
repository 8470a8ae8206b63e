"""Creates requests that have another node execute operations."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from cacheservice.errors import CacheServiceError
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.operations import Operation, ReadCollection, Result, Set, WriteCollection
from cacheservice.node.shard.stats.traffic import CALLER
from cacheservice.server.codecs.columns import listed
from cacheservice.server.codecs.peer import answer_from_proto, fill_operation
from cacheservice.server.peers.requests import PeerHeaders, PeerRequest, unreachable
from cacheservice.v1 import peer_pb2

MAX_WAYS: Final = 1_000
"""Number of nodes above which their latest ways are forgotten: some of them will be gone."""


class _Way:
    """What operations have in common that may be forwarded in one message."""

    def __init__(
        self, headers: PeerHeaders, node_id: str, hops_left: int, tried: frozenset[str], caller: str
    ) -> None:
        self._headers = headers
        self._node_id = node_id
        self.hops_left = hops_left
        self.tried = tried
        self.caller = caller
        self.kind = f"forward {hops_left} {sorted(tried)} {caller}"

    def request(self, rows: list[Operation]) -> peer_pb2.PeerServiceExchangeRequest:
        request = peer_pb2.PeerServiceExchangeRequest()
        forward = request.forward
        header = forward.header
        self._headers.fill(header, self._node_id)
        if self.caller:
            header.caller = self.caller
        forward.hops_left = self.hops_left
        if self.tried:
            forward.unreachable.extend(sorted(self.tried))
        add = forward.operations.add
        for row in rows:
            fill_operation(add(), row)
        return request

    def failed(self, request: PeerRequest, error: Exception) -> None:
        told = unreachable(self._node_id, error, was_sent=request.was_sent)
        if isinstance(told, CacheServiceError) and not isinstance(told, PeerUnreachable):
            request.answer.set_result([told] * len(request.rows))
        else:
            request.answer.set_exception(told)


class ForwardRequests:
    def __init__(self, headers: PeerHeaders) -> None:
        self._headers = headers
        self._ways: dict[str, _Way] = {}
        """The latest one to each node, which the next request is likely to take, too."""

    def of(
        self,
        node_id: str,
        operations: Sequence[Operation],
        hops_left: int,
        tried: frozenset[str],
        timeout_ms: int,
        *,
        alone: bool,
    ) -> PeerRequest:
        """Creates a request with the operations; see `Transport.forward`.

        Its answers are an Result for each. Raises PeerUnreachable from `answer` if the node does not answer.
        """
        rows = list(operations)
        size = 0
        for row in rows:
            if isinstance(row, Set):
                size += len(row.value)
            elif isinstance(row, (ReadCollection, WriteCollection)):
                size += row.request.ByteSize()
        caller: str = CALLER.get()
        way = self._ways.get(node_id)
        if way is None or way.caller != caller or way.hops_left != hops_left or way.tried is not tried:
            if len(self._ways) >= MAX_WAYS:
                self._ways.clear()
            way = self._ways[node_id] = _Way(self._headers, node_id, hops_left, tried, caller)
        kind = "" if alone else way.kind
        return PeerRequest(kind, rows, size, timeout_ms, way.request, _answers, way.failed)


def _answers(response: peer_pb2.PeerServiceExchangeResponse) -> list[Result]:
    return [answer_from_proto(result) for result in listed(response.forward.results)]
