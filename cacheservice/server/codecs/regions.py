"""Encodes and decodes the requests of replication between regions. Decoding raises InvalidArgument."""

from collections.abc import Sized

from cacheservice.errors import InvalidArgument
from cacheservice.limits import MAX_BATCH
from cacheservice.node.changes import Change
from cacheservice.node.outbox_records import PREFIX, TAG, WARMING
from cacheservice.node.regions.messages import Action, Fingerprint, Request, Response, WarmingCursor
from cacheservice.peer.v1 import peer_pb2
from cacheservice.server.codecs import decode, outbox_records, replication
from cacheservice.server.codecs.columns import are_plain, listed


def request_to_proto(request: Request, now: int) -> peer_pb2.RegionRequest:
    message = peer_pb2.RegionRequest(
        action=request.action,
        region=request.region,
        names=[record.name for record in request.records],
        clocks=request.clocks,
        cursor=_cursor_to_proto(request.cursor if request.action is Action.PULL else None),
        hold_ms=request.hold_ms,
        acked_below=request.acked_below,
    )
    if request.fingerprints:
        fingerprints = [request.fingerprints[record.name] for record in request.records]
        message.digests.extend(each.digest for each in fingerprints)
        message.lives_ms.extend(each.life_ms for each in fingerprints)
    outbox_records.fill(message.records, request.records)
    replication.fill(message.entries, request.entries, now)
    return message


def request_from_proto(message: peer_pb2.RegionRequest, now: int, bounds: decode.Bounds) -> Request:
    """Decodes a region's request. An entry beyond `bounds` is dropped, so its change only removes the key."""
    if not 1 <= message.action <= len(Action):
        raise InvalidArgument.of("action", f"1 to {len(Action)}", str(message.action))
    _check_sizes(names=message.names, clocks=message.clocks, acked_below=message.acked_below)
    names = listed(message.names)
    records = list(filter(None, outbox_records.from_proto(message.records, names, WARMING)))
    if len(records) != len(names):
        raise InvalidArgument.of("records", f"as many as names, {len(names)}", str(len(records)))
    for record in records if names and not are_plain(names) else ():
        if record.name or record.kind not in (TAG, PREFIX):
            decode.key_(record.name, "names")
    if message.action == Action.COMPARE and not len(names) == len(message.digests) == len(message.lives_ms):
        raise InvalidArgument.of("digests and lives_ms", f"as many as names, {len(names)}", "others")
    fingerprints = dict(zip(names, map(Fingerprint, message.digests, message.lives_ms), strict=False))
    entries, cursor = _entries(message.entries, now, bounds), _cursor(message.cursor)
    return Request(
        Action(message.action),
        message.region,
        records,
        entries,
        dict(message.clocks),
        cursor,
        fingerprints,
        message.hold_ms,
        dict(message.acked_below),
    )


def response_to_proto(response: Response, now: int) -> peer_pb2.RegionResponse:
    message = peer_pb2.RegionResponse(
        refused=response.refused,
        clocks=response.clocks,
        cursor=_cursor_to_proto(response.cursor),
        indexes_tenants=response.indexes_tenants,
    )
    replication.fill(message.entries, response.entries, now)
    return message


def response_from_proto(message: peer_pb2.RegionResponse, now: int, bounds: decode.Bounds) -> Response:
    _check_sizes(refused=message.refused, clocks=message.clocks)
    if (latest := max(message.clocks.values(), default=0)) > decode.MAX_AGE_MS:
        raise InvalidArgument.of("clocks", f"at most {decode.MAX_AGE_MS}", str(latest))
    entries = _entries(message.entries, now, bounds)
    cursor = _cursor(message.cursor) if message.HasField("cursor") else None
    return Response(listed(message.refused), dict(message.clocks), entries, cursor, message.indexes_tenants)


def _entries(message: peer_pb2.Copies, now: int, bounds: decode.Bounds) -> list[Change]:
    changes = filter(None, replication.from_proto(message, now, bounds))
    return [change for change in changes if change.patch is None and change.version < decode.MAX_VERSION]


def _check_sizes(**fields: Sized) -> None:
    for field, items in fields.items():
        if len(items) > MAX_BATCH:
            raise InvalidArgument.of(field, f"at most {MAX_BATCH} elements", str(len(items)))


def _cursor_to_proto(cursor: WarmingCursor | None) -> peer_pb2.RegionCursor | None:
    if cursor is None:
        return None
    position = cursor.position.to_bytes(16)
    return peer_pb2.RegionCursor(
        part=cursor.part, node_id=cursor.node_id, position=position, offset=cursor.offset
    )


def _cursor(message: peer_pb2.RegionCursor) -> WarmingCursor:
    return WarmingCursor(message.part, message.node_id, int.from_bytes(message.position[:16]), message.offset)
