"""Explains keys and misses to callers: the server's side of node/misses and node/verification."""

from typing import Final

from cacheservice.errors import Unavailable, format_key
from cacheservice.keys import namespace_of
from cacheservice.node.collections.encoding import kind_at
from cacheservice.node.collections.stored import start_of
from cacheservice.node.deferred import Deferred
from cacheservice.node.loading.loading import KeyFigures
from cacheservice.node.node import Node
from cacheservice.node.operations import GetOutcome, Release
from cacheservice.node.shard.compression import size_of
from cacheservice.node.shard.shard import outcome_of
from cacheservice.rpc.channel import CallFailed, stub
from cacheservice.server.config import NamespaceSettings, Settings
from cacheservice.server.peers.channels import PeerChannels
from cacheservice.server.peers.gossip import Gossip
from cacheservice.store import (
    contents_bytes,
    created_at,
    expires_at,
    is_absent,
    is_collection,
    tags_of,
    value_start,
    version_of,
)
from cacheservice.store.entry import is_rate_limit
from cacheservice.v1 import explain_pb2
from cacheservice.wire.status import from_call

MAX_REFUSALS_IN_FLIGHT: Final = 100
_ALWAYS_SHOWN: Final = ("consistency", "policy")


class Explainer:
    """Answers `ExplainService.Explain`, and tells a key's primary of values that this node has refused."""

    def __init__(self, node: Node, gossip: Gossip, channels: PeerChannels, settings: Settings) -> None:
        self._node = node
        self._gossip = gossip
        self._channels = channels
        self._settings = settings
        self._refusals: set[object] = set()

    async def explain(
        self, key: str, timeout_ms: int, *, this_node_only: bool = False
    ) -> explain_pb2.ExplainResponse:
        """Asks the key's primary. Raises Unavailable if it has none that responds."""
        node = self._node
        primary = node.ownership.holders(key).primary
        if this_node_only or primary == node.node_id:
            return self._explain_here(key)
        member = self._gossip.reachable_member(primary)
        if member is None:
            raise node.ownership.no_primary(key)
        cache = stub(self._channels.at(member.address), explain_pb2.DESCRIPTOR, "ExplainService")
        try:
            response: explain_pb2.ExplainResponse = await cache.Explain(
                explain_pb2.ExplainRequest(key=key, this_node_only=True), timeout=timeout_ms / 1_000
            )
        except CallFailed as failure:
            reason = from_call(*failure.status).message
            raise Unavailable(
                f"{primary}, the primary of {format_key(key)}, did not answer: {reason}"
            ) from None
        return response

    def too_large(self, key: str, lease_token: bytes) -> None:
        """Reports a value that was refused for its size to the key's primary, in the background.

        The primary then gives that as the cause of the key's misses, and ends the value's lease, if any.
        """
        if len(self._refusals) < MAX_REFUSALS_IN_FLIGHT:
            release = Release(key, lease_token, too_large=True)
            sent = self._node.coordinator.execute([release], self._node.forward_timeout_ms)
            if isinstance(sent, Deferred):
                self._refusals.add(sent.future)
                sent.future.add_done_callback(self._refusals.discard)

    def _explain_here(self, key: str) -> explain_pb2.ExplainResponse:
        node, namespace, now = self._node, namespace_of(key), self._node.now_ms()
        holders = node.ownership.holders(key)
        response = explain_pb2.ExplainResponse(
            node_id=node.node_id,
            owners=filter(None, [holders.primary, *holders.replicas]),
            namespace=namespace,
            rules=_rules(self._settings.namespace(namespace)),
        )
        node.shard.sweep_key(key, now)  # Only its removal records why a hidden entry misses.
        packed = node.shard.store.peek(key, now)
        response.loads.CopyFrom(_loads(node.shard.loading.explain(key, packed is not None), now))
        if packed is not None:
            response.entry.CopyFrom(_entry(packed, now))
        if outcome_of(packed, now) is GetOutcome.MISS:
            cause, at, pattern, caller = node.misses.explain(key)
            seconds_ago = (now - at) / 1_000 if at else None
            response.miss.CopyFrom(
                explain_pb2.ExplainedMiss(
                    cause=cause.name.lower(), seconds_ago=seconds_ago, pattern=pattern, caller=caller
                )
            )
        if (last := node.misses.uncached.last_of(key)) is not None:
            reason, reported_at = last
            response.uncached.reason = reason.name.lower()
            response.uncached.seconds_ago = (now - reported_at) / 1_000
        return response


def _loads(loads: KeyFigures, now: int) -> explain_pb2.ExplainedLoads:
    explained = explain_pb2.ExplainedLoads(
        running_seconds=[(now - began) / 1_000 for began in loads.running_since],
        lease_expired=loads.has_expired_lease,
    )
    if loads.ended_at is not None:
        explained.ended_seconds_ago = (now - loads.ended_at) / 1_000
        explained.failures, explained.reason = loads.failures, loads.reason
    if loads.paused_ms is not None:
        explained.paused_seconds = loads.paused_ms / 1_000
    return explained


def _entry(packed: bytes, now: int) -> explain_pb2.ExplainedEntry:
    kind = "absent" if is_absent(packed) else "rate_limit" if is_rate_limit(packed) else "value"
    start = value_start(packed)
    if is_collection(packed):
        start = start_of(packed, start)
        kind = kind_at(packed, start)
    expires = expires_at(packed)
    return explain_pb2.ExplainedEntry(
        kind=kind,
        version=version_of(packed),
        age_seconds=max(0, now - created_at(packed)) / 1_000,
        value_bytes=size_of(packed) - start + contents_bytes(packed),
        tags=tags_of(packed),
        ttl_seconds=(expires - now) / 1_000 if expires else None,
    )


def _rules(settings: NamespaceSettings) -> dict[str, str]:
    values = {name: getattr(settings, name) for name in NamespaceSettings.model_fields}
    return {
        name: f"{value:.15g}" if isinstance(value, float) else str(value).lower()
        for name, value in values.items()
        if name in _ALWAYS_SHOWN or value != NamespaceSettings.model_fields[name].default
    }
