"""Gathers the statistics of all members into the JSON report that the status page shows."""

import asyncio
import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from time import monotonic
from typing import Any, Final

from google.protobuf.json_format import MessageToDict

from cacheservice.errors import CacheServiceError
from cacheservice.explain.advice import advise_on
from cacheservice.explain.loads import concurrent_loads
from cacheservice.explain.namespaces import CAUSES, NamespaceFigures, by_misses
from cacheservice.explain.uncached import uncached_calls
from cacheservice.limits import BIG_KEYS_SECONDS, big_keys_pause
from cacheservice.membership import Member
from cacheservice.node.node import Node
from cacheservice.node.shard.stats.traffic import OTHERS
from cacheservice.ring import Ring
from cacheservice.rpc.channel import CallFailed
from cacheservice.server.config import Settings
from cacheservice.server.peers.admin import admin_of
from cacheservice.server.peers.channels import PeerChannels
from cacheservice.server.peers.gossip import Gossip
from cacheservice.server.telemetry.hidden_names import is_hidden
from cacheservice.status import merge_statuses
from cacheservice.status.summary import as_json
from cacheservice.util.futures import shield_quietly
from cacheservice.v1 import admin_pb2
from cacheservice.wire.status import from_call

FRESH_SECONDS: Final = 1.0
"""Time for which a report is cached."""
STATS_TIMEOUT_SECONDS: Final = 2.0
"""Timeout of the request for one member's statistics, unless forward_timeout_seconds is longer."""
MAX_KEYS: Final = 10
_JOB: Final = "status page"
_LISTS: Final = ("parts", "namespaces", "callers", "slow_calls", "redis_refusals")
"""The fields of a node's statistics that can be long."""


class ClusterReport:
    """Builds the status page's report on demand, by querying every member's admin service."""

    def __init__(
        self,
        settings: Settings,
        node: Node,
        gossip: Gossip,
        channels: PeerChannels,
        own_status: Callable[[], admin_pb2.StatusResponse],
    ) -> None:
        self._own_status = own_status
        self._cluster_id = settings.cluster_id
        self._shows_keys = settings.http_keys == "shown"
        self._is_hidden = partial(is_hidden, settings)
        self._timeout = max(STATS_TIMEOUT_SECONDS, settings.forward_timeout_seconds)
        self._node = node
        self._pause = partial(node.scheduler.pause, _JOB)
        self._shares_of = lru_cache(maxsize=1)(Ring.shares)  # It looks at every virtual node.
        self._gossip = gossip
        self._channels = channels
        self._query: asyncio.Task[bytes] | None = None
        self._fresh_until = 0.0
        self._big_keys: Any = []
        self._searching: asyncio.Task[None] | None = None
        self._searches_at = 0.0

    async def report(self) -> bytes:
        """Returns the state and statistics of all members as JSON, cached for FRESH_SECONDS."""
        if self._query is None or (self._query.done() and monotonic() >= self._fresh_until):
            self._fresh_until = monotonic() + FRESH_SECONDS
            self._query = asyncio.create_task(self._query_members())
        return await shield_quietly(self._query)

    async def close(self) -> None:
        """Cancels the requests to members that are in flight."""
        tasks = [task for task in (self._query, self._searching) if task is not None]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    async def _query_members(self) -> bytes:
        await self._pause()
        shares = self._shares_of(self._node.peers.view.ring)
        members = sorted(self._gossip.members, key=lambda member: member.node_id)
        stats: list[admin_pb2.StatsResponse] = []
        others = [each for each in members if each.is_reachable and each.node_id != self._node.node_id]
        statuses, reports = await asyncio.gather(
            asyncio.gather(*map(self._status_of, others)),
            asyncio.gather(*(self._member_report(each, shares, stats) for each in members)),
        )
        await self._pause()
        status = as_json(merge_statuses([self._own_status(), *filter(None, statuses)], stats))
        namespaces = await self._namespaces(stats)
        await self._pause()
        report = {
            "cluster_id": self._cluster_id,
            "node_id": self._node.node_id,
            "shows_keys": self._shows_keys,
            "status": status,
            "causes": CAUSES,
            "advice": [each.text for each in advise_on(namespaces, stats)],
            "uncached": [each._asdict() for each in uncached_calls(namespaces)],
            "concurrent_loads": [each._asdict() for each in concurrent_loads(stats)],
            "staleness": _staleness(namespaces),
        }
        if self._shows_keys:
            report["big_keys"] = self._big_keys
            if monotonic() >= self._searches_at:
                self._searches_at = monotonic() + BIG_KEYS_SECONDS
                self._searching = asyncio.create_task(
                    self._search([each for each in members if each.is_reachable])
                )
        texts = []
        for each in (report, *reports):
            await self._pause()
            texts.append(json.dumps(each))
        return f'{texts[0].removesuffix("}")}, "members": [{", ".join(texts[1:])}]}}'.encode()

    async def _namespaces(self, stats: list[admin_pb2.StatsResponse]) -> list[NamespaceFigures]:
        """Does what `merge_namespaces` does, in steps."""
        by_name: dict[str, NamespaceFigures] = {}
        for usage in (usage for node in stats for usage in node.namespaces):
            await self._pause()
            by_name.setdefault(usage.namespace, NamespaceFigures(usage.namespace)).add(usage)
        return by_misses(by_name.values())

    async def _hide_names(self, stats: admin_pb2.StatsResponse) -> None:
        """Renames the hidden namespaces to OTHERS, which may then have several rows."""
        evictions = stats.evictions_by_namespace
        for name in list(filter(self._is_hidden, evictions)):
            evicted = evictions.pop(name)
            evictions[OTHERS] += evicted
        for rows in (stats.namespaces, stats.slow_calls):
            for row in rows:
                await self._pause()
                if self._is_hidden(row.namespace):
                    row.namespace = OTHERS

    async def _stats_as_dict(self, stats: admin_pb2.StatsResponse) -> dict[str, Any]:
        """Does what `_as_dict` does, in steps."""
        rest, lists = admin_pb2.StatsResponse(), dict[str, list[Any]]()
        rest.CopyFrom(stats)
        for name in _LISTS:
            rest.ClearField(name)
            for each in getattr(stats, name):
                await self._pause()
                lists.setdefault(name, []).append(_as_dict(each))
        await self._pause()
        return _as_dict(rest) | lists

    async def _status_of(self, member: Member) -> admin_pb2.StatusResponse | None:
        await self._pause()
        with suppress(CallFailed, CacheServiceError):
            admin = admin_of(self._channels, member)
            status: admin_pb2.StatusResponse = await admin.Status(
                admin_pb2.StatusRequest(), timeout=self._timeout
            )
            return status
        return None

    async def _member_report(
        self, member: Member, shares: Mapping[str, float], stats: list[admin_pb2.StatsResponse]
    ) -> dict[str, Any]:
        """Returns one member's part of the report, and appends its statistics to `stats`."""
        report: dict[str, Any] = {
            "node_id": member.node_id,
            "state": member.label,
            "zone": member.zone,
            "share": shares.get(member.node_id, 0.0),
        }
        if not member.is_reachable:
            return report
        await self._pause()
        admin = admin_of(self._channels, member)
        try:
            found = await admin.Stats(admin_pb2.StatsRequest(), timeout=self._timeout)
            await self._hide_names(found)
            stats.append(found)
            report["stats"] = await self._stats_as_dict(found)
            if self._shows_keys:
                request = admin_pb2.HotKeysRequest(limit=MAX_KEYS)
                report["hot_keys"] = _as_dict(await admin.HotKeys(request, timeout=self._timeout)).get(
                    "keys", []
                )
        except CallFailed as failure:
            report["error"] = from_call(*failure.status).message
        except CacheServiceError as error:
            report["error"] = error.message
        return report

    async def _search(self, members: list[Member]) -> None:
        """Finds the keys with the largest values of all nodes."""
        began = monotonic()
        by_key: dict[str, admin_pb2.BigKey] = {}
        for found in await asyncio.gather(*map(self._big_keys_of, members)):
            by_key.update((big.key, big) for big in found)
        self._searches_at = monotonic() + big_keys_pause(monotonic() - began)
        largest = sorted(by_key.values(), key=lambda big: -big.bytes)[:MAX_KEYS]
        self._big_keys = [
            {"key": big.key, "bytes": big.bytes, "element_count": big.element_count} for big in largest
        ]

    async def _big_keys_of(self, member: Member) -> list[admin_pb2.BigKey]:
        request = admin_pb2.BigKeysRequest(limit=MAX_KEYS)
        try:
            return list(
                (await admin_of(self._channels, member).BigKeys(request, timeout=BIG_KEYS_SECONDS)).keys
            )
        except CallFailed, CacheServiceError:
            return []


def _staleness(namespaces: list[NamespaceFigures]) -> list[dict[str, Any]]:
    return [
        {
            "namespace": each.name,
            "text": each.describe_staleness(),
            "stale_seconds_ago": each.stale_seconds_ago if each.verified["stale"] else None,
        }
        for each in sorted(namespaces, key=lambda each: (-each.verified["stale"], each.name))
        if each.verified
    ]


def _as_dict(message: Any) -> dict[str, Any]:
    return MessageToDict(message, preserving_proto_field_name=True)
