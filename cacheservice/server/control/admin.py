"""AdminService: statistics of this node, and commands to drain and flush it."""

import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from socket import gethostname

from cacheservice.clock import Clock
from cacheservice.errors import ClusterIdMismatch, FailedPrecondition, InvalidArgument, NotReady
from cacheservice.node.cluster.timeouts import HEARTBEAT_MS
from cacheservice.node.invalidation.emptying import Emptying
from cacheservice.node.invalidation.sweeps import NamespaceSize
from cacheservice.node.near_cache.gains import gains
from cacheservice.node.node import Node
from cacheservice.node.shard.stats.traffic import TrafficCounters
from cacheservice.node.tombstones.tombstones import RangeKind
from cacheservice.persistence.snapshot import Snapshots
from cacheservice.rpc.server import Context, time_left_ms
from cacheservice.server.codecs import decode
from cacheservice.server.codecs import stats as stats_codec
from cacheservice.server.config import Settings
from cacheservice.server.gateway import Gateway, resolve
from cacheservice.server.requests.admission import Admission
from cacheservice.util.address import is_wildcard, join_address, split_address
from cacheservice.v1 import admin_pb2 as pb

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Drained:
    """The result of draining a node."""

    handed_off: int
    """Number of entries given to other nodes during the drain."""
    left_behind: int
    """Upper bound of the entries that have not reached their new owners, for lack of time or of room."""


MAX_FORGOTTEN_NODES = 1_000
FORGET_ATTEMPTS = 10
MAX_REPORTED_NAMESPACES = 100


class AdminServicer:
    """Implements AdminService; admin.proto documents each rpc."""

    def __init__(
        self,
        node: Node,
        gateway: Gateway,
        settings: Settings,
        admission: Admission,
        clock: Clock,
        drain: Callable[[float], Awaitable[Drained]],
        slow_calls: Callable[[], Iterable[pb.SlowCall]],
        snapshots: Snapshots,
        relay: Callable[[pb.RelayRequest, float], Awaitable[pb.RelayResponse]],
        regions: Callable[[], Iterable[pb.RegionStats]],
        status: Callable[[], pb.StatusResponse],
        databases: Callable[[], Awaitable[list[pb.RedisDatabase]]],
        refusals: Callable[[], Iterable[pb.RedisRefusal]],
    ) -> None:
        self._refusals = refusals
        self._databases = databases
        self._status = status
        self._relay = relay
        self._regions = regions
        self._slow_calls = slow_calls
        self._snapshots = snapshots
        self._settings = settings
        self._drain = drain
        self._node = node
        self._gateway = gateway
        self._admission = admission
        self._clock = clock
        self._started = clock.now_ms()

    async def Status(self, request: pb.StatusRequest, context: Context) -> pb.StatusResponse:
        return self._status()

    async def Stats(self, request: pb.StatsRequest, context: Context) -> pb.StatsResponse:
        if request.only_databases:
            return pb.StatsResponse(
                node_id=self._settings.node_id,
                databases=await self._databases(),
            )
        parts = self._node.shard.store.parts
        stores = list(parts.values())
        usage = await self._node.sweeps.usage(MAX_REPORTED_NAMESPACES)
        namespaces = await _namespaces(usage, self._node)
        scheduler = self._node.scheduler
        await scheduler.pause("statistics")
        slow_calls = self._slow_calls()
        await scheduler.pause("statistics")
        loads = self._node.shard.loading.figures()
        flushing_ms = self._node.flusher.remaining_ms()
        return pb.StatsResponse(
            node_id=self._settings.node_id,
            http_address=_http_address(self._settings),
            uptime_seconds=(self._clock.now_ms() - self._started) / 1_000,
            entries=sum(map(len, stores)),
            bytes=sum(store.bytes for store in stores),
            max_bytes=sum(store.max_bytes for store in stores) + self._node.shard.memory.loan,
            policy=parts[""].policy if parts[""].evicts else "noeviction",
            hits=sum(store.stats.hits for store in stores),
            misses=sum(store.stats.misses for store in stores),
            sets=sum(store.stats.sets for store in stores),
            deletes=sum(store.stats.deletes for store in stores),
            evictions=sum(store.stats.evictions for store in stores),
            evictions_by_namespace=self._node.misses.evictions.counts,
            expirations=sum(store.stats.expirations for store in stores),
            forwarded=self._node.stats.forwarded,
            failovers=self._node.stats.failovers,
            replication_failures=self._node.replicator.failures,
            refused=self._admission.refused,
            tombstones=len(self._node.shard.tombstones),
            hints=len(self._node.replicator.hints),
            handed_off=self._node.handoff.handed_off,
            too_far_ahead=self._node.shard.too_far_ahead,
            leases_granted=loads.granted,
            early_refreshes=loads.early,
            fills_refused=loads.refused,
            loads_failed=loads.failed,
            waiting=self._node.waiting.callers,
            loads_delayed=loads.delayed,
            let_go=self._node.handoff.dropped_unowned,
            left_to_hand_off=self._node.left_behind(),
            parts=[stats_codec.store_part(namespace, store) for namespace, store in parts.items()],
            namespaces=namespaces,
            callers=[
                pb.CallerUsage(
                    caller=name,
                    hits=counters.hits,
                    misses=counters.misses,
                    saved_seconds=counters.saved_ms / 1_000,
                )
                for name, counters in self._node.shard.traffic_by_caller().items()
                if any(counters.reads)
            ],
            slow_calls=slow_calls,
            regions=self._regions(),
            redis_refusals=self._refusals(),
            origins=stats_codec.origin_loads(loads.origins),
            local_hits=self._node.near_caches.local_hits,
            local_misses=self._node.near_caches.local_misses,
            late_holders=stats_codec.late_holders(self._node.near_caches.holders, self._clock.now_ms()),
            flushes=len(flushing_ms),
            flush_remaining_seconds=max(flushing_ms, default=0) / 1_000,
        )

    async def Drain(self, request: pb.DrainRequest, context: Context) -> pb.DrainResponse:
        drained = await self._drain(decode.drain_seconds(request) or self._settings.drain_seconds)
        return pb.DrainResponse(
            handed_off=drained.handed_off,
            left_behind=drained.left_behind,
        )

    async def Flush(self, request: pb.FlushRequest, context: Context) -> pb.FlushResponse:
        if request.cluster_id != self._settings.cluster_id:
            raise ClusterIdMismatch.of(self._settings.cluster_id, request.cluster_id)
        caller = self._gateway.authenticate(context.peer_names, context.headers.get("authorization", ""), "")
        over_ms, timeout_ms = decode.over_ms(request.over_seconds), time_left_ms(context)
        everything = Emptying(RangeKind.PREFIX, "", [])
        kind, pattern, spared = everything if request.all_namespaces else self._gateway.emptying(caller)
        done = await resolve(self._gateway.invalidate(caller, kind, [pattern], timeout_ms, over_ms))
        return pb.FlushResponse(removed=done.removed, unreachable=done.unreachable, spared=spared)

    async def HotKeys(self, request: pb.HotKeysRequest, context: Context) -> pb.HotKeysResponse:
        limit = decode.keys_limit(request)
        if hour := decode.hour(request):
            most_read = self._node.shard.hourly_reads().most_read(hour)
            return pb.HotKeysResponse(
                keys=[pb.HotKey(key=key, reads=reads) for key, reads in most_read[: request.limit or None]],
            )
        return pb.HotKeysResponse(
            keys=[
                pb.HotKey(key=key, operations_per_second=rate)
                for key, rate in self._node.shard.hot_keys(limit)
            ],
        )

    async def BigKeys(self, request: pb.BigKeysRequest, context: Context) -> pb.BigKeysResponse:
        sweeps = self._node.sweeps
        largest = await sweeps.largest(decode.keys_limit(request))
        response = pb.BigKeysResponse()
        for key, size in largest:
            await self._node.scheduler.pause("big keys")
            response.keys.add(key=key, bytes=size, element_count=sweeps.element_count(key))
        return response

    async def Snapshot(self, request: pb.SnapshotRequest, context: Context) -> pb.SnapshotResponse:
        written = await self._snapshots.write(self._node)
        return pb.SnapshotResponse(
            entries=written.entries,
            bytes=written.size,
            path=str(written.path),
        )

    async def Forget(self, request: pb.ForgetRequest, context: Context) -> pb.ForgetResponse:
        node, node_ids = self._node, set(request.node_ids)
        if not 0 < len(node_ids) <= MAX_FORGOTTEN_NODES:
            raise InvalidArgument.of("node_ids", f"1 to {MAX_FORGOTTEN_NODES:,} ids", str(len(node_ids)))
        before = node.ownership.configuration
        if running := sorted(
            (node_ids & before.members).difference(before.awaited(), node.agreement.unreachable)
        ):
            raise FailedPrecondition(
                f"members that have their data cannot be forgotten: {', '.join(running)}"
            )
        for _ in range(FORGET_ATTEMPTS):
            if await node.proposer.forget(node_ids):
                after = node.ownership.configuration
                awaited = sorted(after.rivals.union(after.awaited()))
                expected = {*before.awaited(), *before.away, *before.given_up_away, *before.rivals}
                if forgotten := sorted((node_ids & expected).difference(awaited)):
                    _log.warning(
                        "`cacheservice forget` was run: no longer waiting for the data of %s",
                        ", ".join(forgotten),
                    )
                return pb.ForgetResponse(awaited=awaited, forgotten=forgotten)
            await node.agreement.changed(HEARTBEAT_MS)
        raise NotReady("the nodes could not agree on a new configuration; try again")

    async def Relay(self, request: pb.RelayRequest, context: Context) -> pb.RelayResponse:
        timeout_ms = time_left_ms(context)
        if timeout_ms is None:
            timeout_ms = self._gateway.default_timeout_ms
        return await self._relay(request, timeout_ms / 1_000)


def _http_address(settings: Settings) -> str:
    if settings.http_listen is None:
        return ""
    host, port = split_address(settings.http_listen)
    if is_wildcard(host):
        host, _ = split_address(settings.advertise or settings.listen)
    return join_address(gethostname() if is_wildcard(host) else host, port) if port else ""


async def _namespaces(usage: Mapping[str, NamespaceSize], node: Node) -> list[pb.NamespaceUsage]:
    """Joins the sizes of namespaces with their reads and uncached calls. A namespace may lack any of them."""
    await node.scheduler.pause("statistics")
    gained = gains(node.shard, node.namespaces)
    await node.scheduler.pause("statistics")
    rows, traffic = [], node.shard.traffic()
    read = (name for name, counters in traffic.items() if any(counters.reads))
    for name in dict.fromkeys((*usage, *read, *node.misses.uncached.by_namespace)):
        await node.scheduler.pause("statistics")
        entries, size, saved = usage.get(name, (0, 0, 0))
        counters = traffic.get(name) or TrafficCounters()
        rows.append(
            pb.NamespaceUsage(
                namespace=name,
                entries=entries,
                bytes=size,
                saved_bytes=saved,
                hits=counters.hits,
                misses=counters.misses,
                saved_seconds=counters.saved_ms / 1_000,
                local_hits=counters.local_hits,
                near_cache_gain=gained.get(name, 0),
            )
        )
        if misses := node.misses.by_namespace.get(name):
            stats_codec.fill_misses(rows[-1], misses)
        if uncached := node.misses.uncached.by_namespace.get(name):
            stats_codec.fill_uncached(rows[-1], uncached)
        if verified := node.verifier.by_namespace.get(name):
            stats_codec.fill_verified(rows[-1], verified, node.now_ms())
    return rows
