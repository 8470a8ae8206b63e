"""Encodes the statistics of a store's parts and of namespaces, for `AdminService.Stats` and `simulate`."""

from collections.abc import Iterable, Mapping
from heapq import nlargest
from operator import attrgetter
from typing import Final

from cacheservice.node.loading.loading import OriginFigures
from cacheservice.node.misses.causes import MissCounts
from cacheservice.node.misses.removals import MissCause
from cacheservice.node.near_cache.holder import Holder
from cacheservice.node.operations import UncachedReason
from cacheservice.node.verification.verifier import Verdict, VerifiedHits
from cacheservice.store import FACTORS, Store
from cacheservice.v1 import admin_pb2 as pb

MAX_LATE_HOLDERS: Final = 10


def store_part(namespace: str, store: Store) -> pb.StorePart:
    stats = store.stats
    hit_ratio = stats.hits / stats.reads if stats.reads else 0.0
    return pb.StorePart(
        namespace=namespace,
        policy=store.policy if store.evicts else "noeviction",
        entries=len(store),
        bytes=store.bytes,
        max_bytes=store.max_bytes,
        limit_bytes=store.limit,
        hits=stats.hits,
        misses=stats.misses,
        sets=stats.sets,
        deletes=stats.deletes,
        evictions=stats.evictions,
        expired_on_access=stats.expired_on_access,
        expired_unseen=stats.expired_unseen,
        invalidated=stats.invalidated,
        estimates=[
            pb.MemoryEstimate(
                factor=factor,
                hit_ratio=store.curve.estimate(factor, hit_ratio),
                sampled_keys=store.curve.sampled_keys,
            )
            for factor in FACTORS
            if factor != 1 and stats.reads
        ],
    )


def fill_misses(usage: pb.NamespaceUsage, counts: MissCounts) -> None:
    for cause in MissCause:
        if misses := counts.by_cause[cause]:
            usage.miss_causes.add(cause=cause.name.lower(), misses=misses)
    if counts.by_cause[MissCause.EXPIRED]:
        expired = usage.expired
        expired.avoidable, expired.compared = counts.avoidable, counts.compared
        expired.unchanged = counts.unchanged


def fill_uncached(usage: pb.NamespaceUsage, counts: Mapping[UncachedReason, int]) -> None:
    for reason, calls in sorted(counts.items()):
        usage.uncached.add(reason=reason.name.lower(), calls=calls)


def fill_verified(usage: pb.NamespaceUsage, hits: VerifiedHits, now: int) -> None:
    for verdict in Verdict:
        if count := hits.by_verdict[verdict]:
            setattr(usage.verified, verdict.name.lower(), count)
    if hits.by_verdict[Verdict.STALE]:
        usage.verified.stale_seconds_ago = (now - hits.stale_at) / 1_000


def origin_loads(origins: list[OriginFigures]) -> list[pb.OriginLoads]:
    return [
        pb.OriginLoads(
            origin=origin.name,
            running=origin.running,
            usual=origin.usual,
            highest=origin.highest,
            suggested=origin.suggested,
            max_concurrent_loads=origin.max_concurrent_loads,
        )
        for origin in origins
    ]


def late_holders(holders: Iterable[Holder], now: int) -> list[pb.LateHolder]:
    late = nlargest(MAX_LATE_HOLDERS, (each for each in holders if each.delay_ms), key=attrgetter("delay_ms"))
    return [
        pb.LateHolder(
            holder=each.name,
            delayed_writes=each.delayed_writes,
            delay_seconds=each.delay_ms / 1_000,
            suspended_seconds=max(0, each.suspended_until - now) / 1_000,
        )
        for each in late
    ]
