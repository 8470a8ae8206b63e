"""PeerService.Exchange: forwarded operations, replication and handoff, on one stream per peer."""

from __future__ import annotations

from asyncio import create_task
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any

from cachetools import LRUCache

from cacheservice.clock import Clock
from cacheservice.errors import (
    CacheServiceError,
    ClusterIdMismatch,
    DeadlineExceeded,
    InvalidArgument,
    NodeIdMismatch,
    WrongOwner,
)
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.coordinator import Coordinator
from cacheservice.node.deferred import Deferred, MaybeDeferred, then
from cacheservice.node.node import Node
from cacheservice.node.operations import Change, Result
from cacheservice.node.primary import Primary
from cacheservice.node.replication.replica import Replica
from cacheservice.node.routing import MAX_HOPS
from cacheservice.node.shard import merging
from cacheservice.node.shard.columns import Errors, Reads, Writes
from cacheservice.rpc.server import MaybePending, internal_error, remaining_ms
from cacheservice.server.codecs import columns as codec
from cacheservice.server.codecs import decode, encode, replication
from cacheservice.server.codecs.decode import Bounds
from cacheservice.server.codecs.exchange import ResponseHeads, pending_response
from cacheservice.server.codecs.peer import fence_from_proto, identify_forwarded, operation_from_proto
from cacheservice.server.codecs.replication import ReplicaDecompressor
from cacheservice.server.config import PEER_SLACK, Settings
from cacheservice.server.gateway import Gateway
from cacheservice.server.peers.gossip import Gossip
from cacheservice.store import Dictionary
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1 import peer_pb2
from cacheservice.wire.compressed import MAX_DICTIONARIES
from cacheservice.wire.status import to_status

_EXPIRING = frozenset(("export", "forward", "owned", "scan", "topics"))
"""Kinds of requests that are of no use to anybody after their timeout."""

_Response = peer_pb2.PeerServiceExchangeResponse
AsyncHandler = Callable[[peer_pb2.PeerServiceExchangeRequest], Coroutine[Any, Any, _Response]]


class PeerExchange:
    """Handles the requests of other nodes. `async_handlers` serve the request kinds that need a task."""

    def __init__(
        self,
        node: Node,
        gossip: Gossip,
        clock: Clock,
        settings: Settings,
        bounds: Bounds,
        gateway: Gateway,
        async_handlers: Mapping[str, AsyncHandler],
        topics: Callable[[peer_pb2.TopicsRequest], peer_pb2.TopicsResponse],
    ) -> None:
        self._node = node
        self._ownership: Ownership = node.ownership
        self._replica: Replica = node.replica
        self._gossip = gossip
        self._clock = clock
        self._gateway = gateway
        self._primary: Primary = node.primary
        self._coordinator: Coordinator = node.coordinator
        self._async_handlers = async_handlers
        self._topics = topics
        self._cluster_id = settings.cluster_id
        self._node_id = settings.node_id
        self._bounds = bounds
        self.replica_bounds = Bounds(int(settings.max_message_bytes), bounds.replication_factor)
        """Limits for replicated entries. Their primaries have applied their own max_value_bytes."""
        self._max_response_bytes = int(settings.max_message_bytes)
        self._default_timeout_ms = gateway.default_timeout_ms
        self._heads = ResponseHeads(_Response(takes_compressed=node.shard.compression.is_on))
        self._dictionaries = LRUCache[tuple[int, str, int], Dictionary](MAX_DICTIONARIES)
        """Recently received compression dictionaries, shared between streams."""

    def decompressor(self) -> ReplicaDecompressor:
        """Returns the decompression state for a new stream, to be passed to `begin`."""
        max_bytes = self._max_response_bytes + PEER_SLACK
        return ReplicaDecompressor(self._dictionaries, self.replica_bounds.max_value_bytes, max_bytes)

    def begin(
        self, request: peer_pb2.PeerServiceExchangeRequest, decompressor: ReplicaDecompressor
    ) -> MaybePending:
        try:
            match request.WhichOneof("request"):
                case "replicate":
                    return self._replicate(request, decompressor)
                case "owned":
                    return self._begin_owned(request)
                case "held":
                    return self._held(request)
                case "hand_over":
                    return self._hand_over(request, decompressor)
                case "hints":
                    response = self._hints(request)
                case "reading":
                    response = _Response(reading=self._reading(request.reading))
                case "forward":
                    return self._begin_forward(request)
                case "topics":
                    self.check(request.topics.header)
                    if request.topics.HasField("publish"):
                        _time_left(request, request.timeout_ms)  # Refuses late messages.
                    response = _Response(topics=self._topics(request.topics))
                case "agree" | "export" | "invalidate" | "offer" | "regions" | "scan" as kind:
                    deferred = Deferred[_Response](create_task(self._async_handlers[kind](request)))
                    return self._respond(request, deferred, lambda response: response)
                case _:
                    raise InvalidArgument.of("request", "present", "none")
        except CacheServiceError as error:
            return self.error_response(request, error.without_traceback())
        except Exception:
            return self.error_response(request, internal_error())
        return self._serialize(request, response)

    def shed(
        self, request: peer_pb2.PeerServiceExchangeRequest, waited: float, _expected: float
    ) -> bytes | None:
        """Refuses a request whose timeout has passed in the queue, after `waited` seconds.

        Otherwise deducts the wait from the timeout. Replicated writes have no deadline within their term.
        """
        waited_ms = int(waited * 1_000)
        if not waited_ms or request.WhichOneof("request") not in _EXPIRING:
            return None
        timeout_ms = request.timeout_ms or self._default_timeout_ms
        if waited_ms >= timeout_ms:
            return self.error_response(request, DeadlineExceeded("the caller's deadline has passed"))
        request.timeout_ms = timeout_ms - waited_ms
        return None

    def check(self, header: peer_pb2.PeerHeader) -> None:
        """Refuses a request meant for another cluster or node, and gossips with a peer whose ring differs."""
        self.check_recipient(header)
        if header.ring_epoch != self._ownership.ring_epoch():
            self._gossip.peer_differs(header.from_node)

    def check_recipient(self, header: peer_pb2.PeerHeader) -> None:
        """Refuses a request meant for another cluster or node."""
        if header.cluster_id != self._cluster_id:
            raise ClusterIdMismatch.of(self._cluster_id, header.cluster_id)
        if header.to_node != self._node_id:
            raise NodeIdMismatch.of(self._node_id, header.to_node)

    def _begin_owned(self, request: peer_pb2.PeerServiceExchangeRequest) -> MaybePending:
        """Executes forwarded columns, or responds with WrongOwner unless this node is their primary."""
        header, batch = request.owned.header, request.owned.batch
        self.check(header)
        timeout_ms = self._gateway.admit_forwarded(header.caller, request.timeout_ms or None)
        result: MaybeDeferred[Reads | Writes | None]
        match batch.WhichOneof("batch"):
            case "get":
                keys = codec.keys(batch.get.keys)
                _raise_first(keys.refused)
                result = self._primary.get_many(keys.keys, values_only=batch.get.values_only)
            case "set":
                entries = codec.entries(batch.set, self._bounds)
                _raise_first(entries.refused)
                result = self._primary.set_many(
                    entries.rows(), _time_left(request, timeout_ms), (), request.term
                )
            case _:
                raise InvalidArgument.of("batch", "a get or a set", "neither")
        return self._respond(request, result, _columns_response)

    def _begin_forward(self, request: peer_pb2.PeerServiceExchangeRequest) -> MaybePending:
        """Executes forwarded operations. They are forwarded once more if another node is the primary."""
        forward = request.forward
        header, operations = forward.header, forward.operations
        self.check(header)
        timeout_ms = self._gateway.admit_forwarded(header.caller, request.timeout_ms or None)
        decode.batch_size("operations", operations)
        batch = decode.Decoded(
            codec.listed(operations), lambda item: operation_from_proto(item, self._bounds)
        )
        identify_forwarded(batch, forward)
        hops_left = min(forward.hops_left, MAX_HOPS - 1)
        done = self._coordinator.route(
            batch.operations, _time_left(request, timeout_ms), hops_left, request.term
        )
        return self._respond(request, done, partial(_forward_response, batch))

    def _respond(
        self,
        request: peer_pb2.PeerServiceExchangeRequest,
        result: MaybeDeferred[Any],
        to_response: Callable[[Any], _Response],
    ) -> MaybePending:
        if not isinstance(result, Deferred):
            return self._serialize(request, to_response(result))
        return pending_response(
            result,
            lambda done: self._serialize(request, to_response(done)),
            partial(self.error_response, request),
        )

    def _replicate(
        self, request: peer_pb2.PeerServiceExchangeRequest, decompressor: ReplicaDecompressor
    ) -> MaybePending:
        replicate = request.replicate
        header, copies = replicate.header, replicate.copies
        self.check(header)
        timeout_ms = request.timeout_ms or self._default_timeout_ms
        changes = self._changes(request, copies, decompressor)
        held = self._replica.apply_replicated(_valid(changes), header.from_node, request.term, timeout_ms)
        return self._respond(request, self._reject_invalid(copies, changes, held), _replicate_response)

    def _held(self, request: peer_pb2.PeerServiceExchangeRequest) -> MaybePending:
        asked = request.held
        self.check(asked.header)
        decode.batch_size("keys", asked.keys)
        timeout_ms = request.timeout_ms or self._default_timeout_ms
        keys = codec.listed(asked.keys)
        held = self._replica.versions(
            keys, asked.header.from_node, request.term, are_used=asked.are_used, timeout_ms=timeout_ms
        )
        return self._respond(request, held, _held_response)

    def _hand_over(
        self, request: peer_pb2.PeerServiceExchangeRequest, decompressor: ReplicaDecompressor
    ) -> MaybePending:
        sent = request.hand_over
        self.check(sent.header)
        changes = self._changes(request, sent.copies, decompressor)
        held = self._replica.accept_handoff(
            _valid(changes),
            if_room=sent.if_room,
            sender=sent.header.from_node,
            term=request.term,
            sender_entries=sent.sender_entries,
            timeout_ms=request.timeout_ms or self._default_timeout_ms,
        )
        return self._respond(request, self._reject_invalid(sent.copies, changes, held), _handoff_response)

    def _reading(self, request: peer_pb2.ReadingRequest) -> peer_pb2.ReadingResponse:
        self.check(request.header)
        if request.fences:
            decode.batch_size("fences", request.fences)
        version = self._node.invalidations.next_version(
            request.above, request.fence_within_ms, list(map(fence_from_proto, request.fences))
        )
        return peer_pb2.ReadingResponse(version=version)

    def _hints(self, request: peer_pb2.PeerServiceExchangeRequest) -> _Response:
        hints = request.hints
        self.check(hints.header)
        keys = codec.keys(hints.keys)
        _raise_first(keys.refused)
        self._node.agreement.admit(hints.header.from_node, request.term)
        self._node.hinted_handoff.take_over(keys.keys)
        return _Response()

    def _changes(
        self,
        request: peer_pb2.PeerServiceExchangeRequest,
        sent: peer_pb2.Copies,
        decompressor: ReplicaDecompressor,
    ) -> list[Change | None]:
        """Decodes the replicated entries of a request, with None for an entry that violates a limit."""
        decode.batch_size("copies", range(replication.size_of(sent)))
        changes = replication.from_proto(sent, self._clock.now_ms(), self.replica_bounds)
        if request.HasField("compressed"):
            decompressor.decompress(changes, request.compressed)
        return changes

    def _serialize(
        self, request: peer_pb2.PeerServiceExchangeRequest, response: peer_pb2.PeerServiceExchangeResponse
    ) -> bytes:
        body: bytes = response.SerializeToString()
        return self._heads.of(request.request_id, self._ownership.ring_epoch()) + body

    def error_response(self, request: peer_pb2.PeerServiceExchangeRequest, error: CacheServiceError) -> bytes:
        return self._serialize(request, _Response(error=to_status(error)))

    def _reject_invalid(
        self, sent: peer_pb2.Copies, changes: list[Change | None], held: MaybeDeferred[list[int]]
    ) -> MaybeDeferred[list[int]]:
        """Rejects the invalid changes (None), and adds their responses to the versions of the valid ones."""
        if all(change is not None for change in changes):
            return held
        rejected = replication.rejected(sent, changes).items()
        refused = {row: merging.reject(self._node.shard, key, version) for row, (key, version) in rejected}
        return then(held, partial(_with_refused, changes, refused))


def _valid(changes: list[Change | None]) -> list[Change]:
    return [change for change in changes if change is not None]


def _held_response(versions: list[int]) -> _Response:
    return _Response(held=peer_pb2.HeldResponse(versions=versions))


def _replicate_response(versions: list[int]) -> _Response:
    response = _Response()
    response.replicate.versions.extend(versions)
    return response


def _handoff_response(versions: list[int]) -> _Response:
    return _Response(hand_over=peer_pb2.HandOverResponse(versions=versions))


def _with_refused(
    changes: Sequence[Change | None], refused: dict[int, int], held: Sequence[int]
) -> list[int]:
    """Returns the version of each accepted change, and for the others their row in `refused`, or 0."""
    versions = iter(held)
    return [refused.get(row, 0) if change is None else next(versions) for row, change in enumerate(changes)]


def _forward_response(batch: decode.Decoded, results: Sequence[Result]) -> _Response:
    """Returns the results of forwarded operations, with the errors of invalid ones in their places."""
    response = _Response()
    forward = response.forward
    add = forward.results.add
    for result in batch.with_refusals(results):
        row = add()
        if isinstance(result, CacheServiceError):
            row.error.CopyFrom(to_status(result))
        else:
            encode.fill_operation_result(row, result)
    forward.SetInParent()
    return response


def _columns_response(result: Reads | Writes | None) -> _Response:
    if result is None:
        error = WrongOwner("this node may not own all of these keys")
        return _Response(owned=pb.ExchangeResponse(refused=to_status(error)))
    return _Response(owned=codec.reads(result) if isinstance(result, Reads) else codec.writes(result))


def _time_left(request: peer_pb2.PeerServiceExchangeRequest, timeout_ms: int) -> int:
    """Shortens the timeout to the request's deadline. Raises DeadlineExceeded if that has passed."""
    return remaining_ms(timeout_ms, request.deadline_ms) or timeout_ms


def _raise_first(errors: Errors) -> None:
    if errors:
        raise errors[min(errors)]
