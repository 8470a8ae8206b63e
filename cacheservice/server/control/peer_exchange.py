"""Processes the requests that other nodes send on streams. Most are answered immediately."""

from __future__ import annotations

from asyncio import create_task
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import partial
from itertools import chain, repeat
from typing import Any

from cachetools import LRUCache

from cacheservice.clock import Clock
from cacheservice.compressed import MAX_DICTIONARIES
from cacheservice.errors import (
    CacheServiceError,
    ClusterIdMismatch,
    DeadlineExceeded,
    InvalidArgument,
    NodeIdMismatch,
    WrongOwner,
)
from cacheservice.frontends.grpc.exchange import completed
from cacheservice.node.deferred import Deferred, MaybeDeferred, then
from cacheservice.node.node import Node
from cacheservice.node.operations import Change, Result
from cacheservice.node.primary import Primary
from cacheservice.node.routing import MAX_HOPS
from cacheservice.node.shard.columns import Errors, Writes, rows_of
from cacheservice.node.shard.response_size import overflowing_positions
from cacheservice.node.shard.stats.traffic import CALLER
from cacheservice.rpc.server import MaybePending, PendingResponse, internal_error
from cacheservice.server.admission import Admission
from cacheservice.server.codecs import columns as codec
from cacheservice.server.codecs import decode, encode, replication
from cacheservice.server.codecs import peer as peer_codec
from cacheservice.server.codecs.decode import Bounds
from cacheservice.server.codecs.peer import operation_from_proto
from cacheservice.server.codecs.replication import ReplicaDecompressor
from cacheservice.server.config import PEER_SLACK, Settings
from cacheservice.server.peers.gossip import Gossip
from cacheservice.store import Dictionary
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1 import peer_pb2
from cacheservice.wire import to_status


class OwnedExchange:
    """Executes batches only if this node owns all their keys."""

    def __init__(self, batches: Primary, settings: Settings, bounds: Bounds) -> None:
        self._batches = batches
        self._bounds = bounds

    def begin(self, batch: pb.ExchangeRequest, timeout_ms: int) -> pb.ExchangeResponse | Deferred[Writes]:
        """Executes the batch, or refuses it if this node may not own all the keys.

        Writes are deferred if replicas have to answer.
        """
        match batch.WhichOneof("batch"):
            case "get":
                keys = codec.keys(batch.get.keys)
                _check(keys.refused)
                reads = self._batches.get_many(keys.keys, values_only=batch.get.values_only)
                if reads is None:
                    return _wrong_owner()
                return codec.reads(reads)
            case "set":
                entries = codec.entries(batch.set, self._bounds)
                _check(entries.refused)
                rows = rows_of(entries.keys, entries.values, entries.ttl_ms, entries.stale_ms)
                writes = self._batches.set_many(rows, timeout_ms)
                if writes is None:
                    return _wrong_owner()
                return writes if isinstance(writes, Deferred) else codec.writes(writes)
            case _:
                raise InvalidArgument.of("batch", "a get or a set", "neither")


def _check(refused: Errors) -> None:
    """Raises the first error, if there is any."""
    error: CacheServiceError
    for error in refused.values():
        raise error


def _wrong_owner() -> pb.ExchangeResponse:
    return pb.ExchangeResponse(refused=to_status(WrongOwner("this node may not own all of these keys")))


MAX_COPY_OVERHEAD = 4 * 1024
"""Maximum size that the key, tags and framing add to a value in a message between nodes."""

_EXPIRING = frozenset(("forward", "owned", "scan", "topics"))
"""Kinds of requests that are of no use to anybody after their timeout."""

_Response = peer_pb2.PeerServiceExchangeResponse
Slow = Callable[[peer_pb2.PeerServiceExchangeRequest], Coroutine[Any, Any, _Response]]


class PeerExchange:
    """Answers other nodes' requests. Streams call `begin` for each one.

    `slow` has the handlers of requests that wait for other nodes, by kind.
    """

    def __init__(
        self,
        node: Node,
        gossip: Gossip,
        clock: Clock,
        settings: Settings,
        bounds: Bounds,
        admission: Admission,
        owned: OwnedExchange,
        slow: Mapping[str, Slow],
        topics: Callable[[peer_pb2.TopicsRequest], peer_pb2.TopicsResponse],
    ) -> None:
        self._node = node
        self._ring_epoch = node.ring_epoch
        self._gossip = gossip
        self._clock = clock
        self._admission = admission
        self._owned = owned
        self._slow = slow
        self._topics = topics
        self._cluster_id = settings.cluster_id
        self._node_id = settings.node_id
        self._bounds = bounds
        self._max_response_bytes = int(settings.max_message_bytes)
        self._default_timeout_ms = round(settings.default_timeout_seconds * 1_000)
        self._takes_compressed = node.shard.compression.is_on
        self._dictionaries = LRUCache[tuple[int, str, int], Dictionary](MAX_DICTIONARIES)
        """Those that streams have brought lately. Most other streams bring the same."""

    def decompressor(self) -> ReplicaDecompressor:
        """Returns what `begin` needs for the requests of a new stream."""
        max_bytes = self._max_response_bytes + PEER_SLACK
        return ReplicaDecompressor(self._dictionaries, self._bounds.max_value_bytes, max_bytes)

    def begin(
        self, request: peer_pb2.PeerServiceExchangeRequest, decompressor: ReplicaDecompressor
    ) -> MaybePending:
        try:
            match request.WhichOneof("request"):
                case "replicate":
                    return self._replicate(request, decompressor)
                case "owned":
                    return self._begin_owned(request)
                case "fetch":
                    response = _Response(fetch=self._fetch(request.fetch))
                case "held":
                    return self._held(request)
                case "hand_over":
                    return self._hand_over(request, decompressor)
                case "handed_over":
                    response = _Response(handed_over=self._handed_over(request.handed_over))
                case "reading":
                    response = _Response(reading=self._reading(request.reading))
                case "fences":
                    response = _Response(fences=self._fences(request.fences))
                case "forward":
                    return self._begin_forward(request)
                case "topics":
                    self.check(request.topics.header)
                    response = _Response(topics=self._topics(request.topics))
                case "invalidate" | "scan" as kind:
                    slow = Deferred[_Response](create_task(self._slow[kind](request)))
                    return self._pending(request, slow, lambda response: response)
                case _:
                    raise InvalidArgument.of("request", "present", "none")
        except CacheServiceError as error:
            return self._refused(request, error.without_traceback())
        except Exception:
            return self._refused(request, internal_error())
        return self._addressed(request, response)

    def refusal(
        self, request: peer_pb2.PeerServiceExchangeRequest, waited: float, _expected: float
    ) -> bytes | None:
        """Refuses operations that nobody waits for any longer, and tells all others what time is left.

        Copies are stored however late they are. `waited` is in seconds.
        """
        waited_ms = int(waited * 1_000)
        if not waited_ms or request.WhichOneof("request") not in _EXPIRING:
            return None
        timeout_ms = request.timeout_ms or self._default_timeout_ms
        if waited_ms >= timeout_ms:
            return self._refused(request, DeadlineExceeded("its caller waits no longer"))
        request.timeout_ms = timeout_ms - waited_ms
        return None

    def check(self, header: peer_pb2.PeerHeader) -> None:
        if header.cluster_id != self._cluster_id:
            raise ClusterIdMismatch.of(self._cluster_id, header.cluster_id)
        if header.to_node != self._node_id:
            raise NodeIdMismatch.of(self._node_id, header.to_node)
        if header.ring_epoch != self._ring_epoch():
            self._gossip.peer_differs(header.from_node)

    def _begin_owned(self, request: peer_pb2.PeerServiceExchangeRequest) -> MaybePending:
        self.check(request.owned.header)
        self._admission.check_open()
        CALLER.set(request.owned.header.caller)
        done = self._owned.begin(request.owned.batch, request.timeout_ms or self._default_timeout_ms)
        if isinstance(done, Deferred):
            return self._pending(request, done, lambda writes: _Response(owned=codec.writes(writes)))
        return self._addressed(request, _Response(owned=done))

    def _begin_forward(self, request: peer_pb2.PeerServiceExchangeRequest) -> MaybePending:
        """Executes the operations at once if this node owns them all, and else passes some on."""
        forward = request.forward
        header, operations = forward.header, forward.operations
        self.check(header)
        self._admission.check_open()
        CALLER.set(header.caller)
        decode.batch_size("operations", operations)
        batch = decode.Decoded(
            codec.listed(operations), lambda item: operation_from_proto(item, self._bounds)
        )
        timeout_ms = request.timeout_ms or self._default_timeout_ms
        hops_left = min(forward.hops_left, MAX_HOPS - 1)
        tried = frozenset(codec.listed(forward.unreachable))
        done = self._node.coordinator.route(batch.operations, timeout_ms, hops_left, tried)
        if isinstance(done, Deferred):
            return self._pending(request, done, partial(_forwarded, batch))
        return self._addressed(request, _forwarded(batch, done))

    def _pending(
        self,
        request: peer_pb2.PeerServiceExchangeRequest,
        later: Deferred[Any],
        to_response: Callable[[Any], _Response],
    ) -> PendingResponse:
        def answer(result: Any) -> bytes:
            return self._addressed(request, to_response(result))

        return PendingResponse(
            later.future, partial(completed, later, answer, partial(self._refused, request))
        )

    def _replicate(
        self, request: peer_pb2.PeerServiceExchangeRequest, decompressor: ReplicaDecompressor
    ) -> MaybePending:
        header = request.replicate.header
        self.check(header)
        timeout_ms = request.timeout_ms or self._default_timeout_ms
        held = _take(
            self._changes(request, request.replicate.copies, decompressor),
            lambda changes: self._node.replica.apply_replicated(
                changes, header.from_node, header.ring_epoch, timeout_ms
            ),
        )
        return self._versions(request, held, _replicated)

    def _held(self, request: peer_pb2.PeerServiceExchangeRequest) -> MaybePending:
        asked = request.held
        self.check(asked.header)
        decode.batch_size("keys", asked.keys)
        timeout_ms = request.timeout_ms or self._default_timeout_ms
        keys = codec.listed(asked.keys)
        held = self._node.replica.versions(keys, are_used=asked.are_used, timeout_ms=timeout_ms)
        return self._versions(request, held, _known)

    def _hand_over(
        self, request: peer_pb2.PeerServiceExchangeRequest, decompressor: ReplicaDecompressor
    ) -> MaybePending:
        sent = request.hand_over
        self.check(sent.header)
        accept_handoff = partial(
            self._node.replica.accept_handoff,
            if_room=sent.if_room,
            may_be_old=sent.may_be_old,
            sender_entries=sent.sender_entries,
            timeout_ms=request.timeout_ms or self._default_timeout_ms,
        )
        changes = self._changes(request, sent.copies, decompressor)
        return self._versions(request, _take(changes, accept_handoff), _taken_in)

    def _versions(
        self,
        request: peer_pb2.PeerServiceExchangeRequest,
        held: MaybeDeferred[list[int]],
        to_response: Callable[[list[int]], _Response],
    ) -> MaybePending:
        """Answers with versions, now or when they are on the disk."""
        if isinstance(held, Deferred):
            return self._pending(request, held, to_response)
        return self._addressed(request, to_response(held))

    def _reading(self, request: peer_pb2.ReadingRequest) -> peer_pb2.ReadingResponse:
        self.check(request.header)
        return peer_pb2.ReadingResponse(version=self._node.shard.next_version())

    def _fences(self, request: peer_pb2.FencesRequest) -> peer_pb2.FencesResponse:
        self.check(request.header)
        fences = map(peer_codec.fence_to_proto, self._node.shard.fences)
        return peer_pb2.FencesResponse(fences=fences)

    def _handed_over(self, request: peer_pb2.HandedOverRequest) -> peer_pb2.HandedOverResponse:
        self.check(request.header)
        header = request.header
        self._node.handed_over(header.from_node, header.ring_epoch, request.absences)
        return peer_pb2.HandedOverResponse()

    def _fetch(self, request: peer_pb2.FetchRequest) -> peer_pb2.FetchResponse:
        self.check(request.header)
        decode.batch_size("keys", request.keys)
        held = map(self._node.shard.change, request.keys)
        known = chain(request.known_versions, repeat(0))
        found = [
            change
            for change, version in zip(held, known, strict=False)
            if change is not None and change.version > version
        ]
        sizes = [MAX_COPY_OVERHEAD + change.size for change in found]
        for position in reversed(overflowing_positions(sizes, self._max_response_bytes)):
            del found[position]
        response = peer_pb2.FetchResponse()
        replication.fill(response.copies, found, self._clock.now_ms())
        return response

    def _changes(
        self,
        request: peer_pb2.PeerServiceExchangeRequest,
        sent: peer_pb2.Copies,
        decompressor: ReplicaDecompressor,
    ) -> list[Change | None]:
        """Decodes the request's copies, with None for those that violate a limit."""
        decode.batch_size("copies", range(replication.size_of(sent)))
        changes = replication.from_proto(sent, self._clock.now_ms(), self._bounds)
        if request.HasField("compressed"):
            decompressor.decompress(changes, request.compressed)
        return changes

    def _addressed(
        self, request: peer_pb2.PeerServiceExchangeRequest, response: peer_pb2.PeerServiceExchangeResponse
    ) -> bytes:
        response.request_id = request.request_id
        response.ring_epoch = self._ring_epoch()
        if self._takes_compressed:
            response.takes_compressed = True
        return response.SerializeToString()

    def _refused(self, request: peer_pb2.PeerServiceExchangeRequest, error: CacheServiceError) -> bytes:
        return self._addressed(request, _Response(error=to_status(error)))


def _take(
    changes: list[Change | None], take: Callable[[list[Change]], MaybeDeferred[list[int]]]
) -> MaybeDeferred[list[int]]:
    """Stores the changes. Returns the version then held of each, or 0 where there is none."""
    kept = [change for change in changes if change is not None]
    held = take(kept)
    if len(kept) == len(changes):
        return held
    return then(held, partial(_with_refused, changes))


def _known(versions: list[int]) -> _Response:
    return _Response(held=peer_pb2.HeldResponse(versions=versions))


def _replicated(versions: list[int]) -> _Response:
    return _Response(replicate=peer_pb2.ReplicateResponse(versions=versions))


def _taken_in(versions: list[int]) -> _Response:
    return _Response(hand_over=peer_pb2.HandOverResponse(versions=versions))


def _with_refused(changes: Sequence[Change | None], held: Sequence[int]) -> list[int]:
    """Returns the versions of the changes that were taken, and 0 for those that were refused."""
    versions = iter(held)
    return [0 if change is None else next(versions) for change in changes]


def _forwarded(batch: decode.Decoded, answers: Sequence[Result]) -> _Response:
    """Returns the answers to forwarded operations, with the errors of invalid ones in their places."""
    response = _Response()
    forward = response.forward
    add = forward.results.add
    for answer in batch.with_refusals(answers):
        result = add()
        if isinstance(answer, CacheServiceError):
            result.error.CopyFrom(to_status(answer))
        else:
            encode.fill_operation_result(result, answer)
    forward.SetInParent()
    return response
