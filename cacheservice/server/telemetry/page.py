"""A page about the whole cluster for browsers, and the report that it shows."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from importlib.resources import files
from time import monotonic
from typing import Any, Final

from google.protobuf.json_format import MessageToDict

from cacheservice.errors import CacheServiceError
from cacheservice.membership import Member
from cacheservice.node.node import Node
from cacheservice.rpc.channel import CallFailed
from cacheservice.server.config import Settings
from cacheservice.server.peers.admin import admin_of
from cacheservice.server.peers.channels import PeerChannels
from cacheservice.server.peers.gossip import Gossip
from cacheservice.v1 import admin_pb2
from cacheservice.wire import from_call

FRESH_SECONDS: Final = 1.0
"""Whoever asks within that time gets the same report."""
ANSWER_SECONDS: Final = 2.0
"""Time that each node has to report."""
SEARCH_SECONDS: Final = 60.0
"""Interval at which nodes look for big keys, and the time that they have for it."""
MAX_KEYS: Final = 10
PAGE: Final = files("cacheservice.server.telemetry").joinpath("page.html").read_bytes()


class ClusterPage:
    """Asks all nodes for their statistics whenever somebody looks at the page."""

    def __init__(self, settings: Settings, node: Node, gossip: Gossip, channels: PeerChannels) -> None:
        self._cluster_id = settings.cluster_id
        self._shows_keys = settings.http_keys == "shown"
        self._node = node
        self._gossip = gossip
        self._channels = channels
        self._asking: asyncio.Task[bytes] | None = None
        self._fresh_until = 0.0
        self._big_keys: Any = []
        self._searching: asyncio.Task[None] | None = None
        self._searches_at = 0.0

    async def report(self) -> bytes:
        """Returns what all members say of themselves, as JSON."""
        if self._asking is None or (self._asking.done() and monotonic() >= self._fresh_until):
            self._fresh_until = monotonic() + FRESH_SECONDS
            self._asking = asyncio.create_task(self._ask_all())
        return await asyncio.shield(self._asking)

    async def close(self) -> None:
        """Ends requests in progress."""
        tasks = [task for task in (self._asking, self._searching) if task is not None]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    async def _ask_all(self) -> bytes:
        shares = self._node.peers.view.ring.shares()
        members = sorted(self._gossip.members, key=lambda member: member.node_id)
        report = {
            "cluster_id": self._cluster_id,
            "shows_keys": self._shows_keys,
            "members": await asyncio.gather(*(self._about(member, shares) for member in members)),
        }
        if self._shows_keys:
            report["big_keys"] = self._big_keys
            if monotonic() >= self._searches_at:
                self._searches_at = monotonic() + SEARCH_SECONDS
                self._searching = asyncio.create_task(
                    self._search([each for each in members if each.is_reachable])
                )
        return json.dumps(report).encode()

    async def _about(self, member: Member, shares: Mapping[str, float]) -> dict[str, Any]:
        about: dict[str, Any] = {
            "node_id": member.node_id,
            "state": member.label,
            "zone": member.zone,
            "share": shares.get(member.node_id, 0.0),
        }
        if not member.is_reachable:
            return about
        admin = admin_of(self._channels, member)
        try:
            about["stats"] = _as_dict(await admin.Stats(admin_pb2.StatsRequest(), timeout=ANSWER_SECONDS))
            if self._shows_keys:
                request = admin_pb2.HotKeysRequest(limit=MAX_KEYS)
                about["hot_keys"] = _as_dict(await admin.HotKeys(request, timeout=ANSWER_SECONDS)).get(
                    "keys", []
                )
        except CallFailed as failure:
            about["error"] = from_call(*failure.status).message
        except CacheServiceError as error:
            about["error"] = error.message
        return about

    async def _search(self, members: list[Member]) -> None:
        """Finds the keys with the largest values of all nodes."""
        sizes: dict[str, int] = {}
        for found in await asyncio.gather(*map(self._big_keys_of, members)):
            sizes.update((big.key, big.bytes) for big in found)
        largest = sorted(sizes.items(), key=lambda item: -item[1])[:MAX_KEYS]
        self._big_keys = [{"key": key, "bytes": size} for key, size in largest]

    async def _big_keys_of(self, member: Member) -> list[admin_pb2.BigKey]:
        request = admin_pb2.BigKeysRequest(limit=MAX_KEYS)
        try:
            return list(
                (await admin_of(self._channels, member).BigKeys(request, timeout=SEARCH_SECONDS)).keys
            )
        except (CallFailed, CacheServiceError):
            return []


def _as_dict(message: Any) -> dict[str, Any]:
    return MessageToDict(message, preserving_proto_field_name=True)
