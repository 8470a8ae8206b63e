"""Defines and collects all metrics of a node; docs/operations/monitoring.md lists them."""

import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial

from opentelemetry.sdk.metrics.export import Metric

from cacheservice.node.cluster.availability import Availability, Cause, Served
from cacheservice.node.cluster.messages import Estimate
from cacheservice.node.invalidation.sweeps import NamespaceSize
from cacheservice.node.memory.budgets import UNRESTRICTED
from cacheservice.node.misses.removals import MissCause
from cacheservice.node.node import Node
from cacheservice.node.operations import GetOutcome
from cacheservice.node.pubsub.topics import Topics
from cacheservice.node.shard.stats.traffic import OTHERS, TrafficCounters
from cacheservice.node.verification.verifier import Verdict
from cacheservice.persistence.snapshot import SnapshotStats
from cacheservice.rpc.refused_handshakes import RefusedHandshakes
from cacheservice.server.auth.access import Access
from cacheservice.server.config import Settings
from cacheservice.server.peers.gossip import Gossip
from cacheservice.server.process.memory import NodeBuffers, resident_bytes
from cacheservice.server.requests.admission import Admission
from cacheservice.server.telemetry.hidden_names import is_hidden
from cacheservice.server.telemetry.histograms import DurationHistograms
from cacheservice.server.telemetry.log_counter import LOG_COUNTER
from cacheservice.server.telemetry.redis_stats import RedisStats
from cacheservice.server.telemetry.series import JOB, LabelledValues, Series, by
from cacheservice.server.telemetry.slow_calls import SlowCalls
from cacheservice.server.telemetry.timing import BOUNDARIES
from cacheservice.store import FACTORS, Store
from cacheservice.telemetry.latency import REASONS
from cacheservice.telemetry.otel import Labels
from cacheservice.util.certificates import Certificates

NAMESPACE = "cacheservice.namespace"
RESOURCE_LABEL = "cacheservice.resource"
CALLER_LABEL = "cacheservice.caller"
FILE = "cacheservice.file"
PART = "cacheservice.store.part"
SHARED = "(shared)"
"""Label of the store partition that holds all namespaces without a memory share of their own."""
MAX_NAMESPACES = 100

_MEMBER_STATES = ("joining", "warming", "alive", "leaving", "suspect", "dead", "left")


@dataclass(frozen=True, slots=True)
class Durations:
    """Latency histograms of unary calls, client batches and event loop delay."""

    calls: DurationHistograms = field(default_factory=lambda: DurationHistograms(BOUNDARIES))
    batches: DurationHistograms = field(default_factory=lambda: DurationHistograms(BOUNDARIES))
    loop: DurationHistograms = field(default_factory=lambda: DurationHistograms(BOUNDARIES))


class NodeMetrics:
    """Reads the counters of a node. Must be used on its event loop."""

    def __init__(
        self,
        node: Node,
        gossip: Gossip,
        admission: Admission,
        buffers: NodeBuffers,
        is_ready: Callable[[], bool],
        durations: Durations,
        snapshots: SnapshotStats,
        topics: Topics,
        access: Access,
        slow_calls: SlowCalls,
        settings: Settings,
        certificates: Certificates | None,
        refused_handshakes: RefusedHandshakes,
        redis: RedisStats,
        more_metrics: Callable[[Series], None],
        more_certificates: Mapping[str, Certificates],
        availability: Callable[[], Availability],
    ) -> None:
        self._availability = availability
        self._redis = redis
        self._more_metrics = more_metrics
        self._settings = settings
        self._certificates = certificates
        self._more_certificates = more_certificates
        self._refused_handshakes = refused_handshakes
        self._access = access
        self._slow_calls = slow_calls
        self._topics = topics
        self._snapshots = snapshots
        self._is_ready = is_ready
        self._node = node
        self._gossip = gossip
        self._admission = admission
        self._buffers = buffers
        self._durations = durations
        self._started = time.time_ns()
        # Where they are counted, since a sum of counters that come and go would seem to be reset.
        node.shard.recent_traffic.namespaces.hide(partial(is_hidden, settings))

    async def collect(self) -> list[Metric]:
        """Returns the current values of all metrics, which it reads in short steps."""
        scheduler = self._node.scheduler
        usage = await self._node.sweeps.usage(MAX_NAMESPACES)
        series = Series(self._started, time.time_ns())
        for add in (
            self._traffic,
            partial(_sizes, _without_hidden(usage, self._settings)),
            self._near_caches,
            self._explanations,
            self._callers,
            self._store,
            self._loads,
            self._messages,
            self._exports,
            self._cluster,
            self._agreement,
            self._disk,
            self._credentials,
            self._process,
            self._jobs,
        ):
            await scheduler.pause(JOB)
            add(series)
        await scheduler.pause(JOB)
        if self._settings.redis_listen is not None:
            self._redis.collect(series)
        self._more_metrics(series)
        series.histogram(
            "rpc.server.call.duration", "Duration of unary calls, on the server.", self._durations.calls
        )
        series.histogram(
            "cacheservice.batch.duration",
            "Duration of the Python client's batches, by what they waited for: nothing, replicas (or the "
            "disk), or owners (forwarding, or another caller's load).",
            self._durations.batches,
        )
        return await series.metrics(scheduler)

    def _traffic(self, series: Series) -> None:
        by_namespace = self._node.shard.traffic()
        series.counter(
            "cacheservice.reads",
            "{read}",
            "Reads of entries that this node owns, by outcome: hit, stale, absent (known to have no value) "
            "or miss. Equal reads that share a row count once, and those that near caches serve not at all.",
            _reads_by(NAMESPACE, by_namespace),
        )
        series.counter(
            "cacheservice.writes",
            "{write}",
            "Writes of entries that this node owns, excluding replicated writes.",
            (
                (((NAMESPACE, name), ("cacheservice.operation", operation)), count)
                for name, traffic in list(by_namespace.items())
                for operation, count in (("set", traffic.writes), ("delete", traffic.deletes))
            ),
        )
        series.counter(
            "cacheservice.load.time_saved",
            "s",
            "Load time saved by cache hits.",
            _saved_by(NAMESPACE, by_namespace),
        )
        by_caller = self._node.shard.traffic_by_caller()
        series.counter(
            "cacheservice.caller.reads",
            "{read}",
            "Reads of entries that this node owns, by calling application and outcome.",
            _reads_by(CALLER_LABEL, by_caller),
        )
        series.counter(
            "cacheservice.caller.time_saved",
            "s",
            "Load time saved by cache hits, by calling application.",
            _saved_by(CALLER_LABEL, by_caller),
        )

    def _near_caches(self, series: Series) -> None:
        shard, near_caches = self._node.shard, self._node.near_caches
        series.counter(
            "cacheservice.local_reads",
            "{read}",
            "Reads that near caches have served, by outcome: local_hit, or local_miss for a missing key.",
            _local_reads_by(NAMESPACE, shard.traffic()),
        )
        series.counter(
            "cacheservice.caller.local_reads",
            "{read}",
            "Reads that near caches have served, by calling application and outcome.",
            _local_reads_by(CALLER_LABEL, shard.traffic_by_caller()),
        )
        series.gauge(
            "cacheservice.near_cache.holders",
            "{client}",
            "Clients whose near cache is connected to this node.",
            len(near_caches.holders),
        )
        series.counter(
            "cacheservice.near_cache.waits",
            "{write}",
            "Writes and invalidations that have waited for near caches to drop their copies.",
            near_caches.waits,
        )
        series.counter(
            "cacheservice.near_cache.lapses",
            "{lease}",
            "Leases that writes have waited out, because a connected near cache did not respond.",
            near_caches.lapses,
        )

    def _explanations(self, series: Series) -> None:
        series.counter(
            "cacheservice.misses",
            "{read}",
            "Misses of entries that this node owns, by cause.",
            (
                (((NAMESPACE, name), ("cacheservice.cause", cause.name.lower())), counts.by_cause[cause])
                for name, counts in list(self._node.misses.by_namespace.items())
                for cause in MissCause
                if counts.by_cause[cause]
            ),
        )
        series.counter(
            "cacheservice.uncached_calls",
            "{call}",
            "Calls for this node's keys that ran without the cache or stored nothing, by clients' reports.",
            (
                (((NAMESPACE, name), ("cacheservice.reason", reason.name.lower())), calls)
                for name, counts in list(self._node.misses.uncached.by_namespace.items())
                for reason, calls in list(counts.items())
            ),
        )
        series.counter(
            "cacheservice.colocated.evictions",
            "{entry}",
            "Evicted entries of colocated namespaces that had no time to live.",
            self._node.misses.permanent_evictions,
        )
        series.counter(
            "cacheservice.verified_hits",
            "{read}",
            "Hits that were compared with a new load, by verdict: current, stale, unstable (two loads gave "
            "different values) or unconfirmed (it differed, but no second load followed).",
            (
                (((NAMESPACE, name), ("cacheservice.verdict", each.name.lower())), hits.by_verdict[each])
                for name, hits in list(self._node.verifier.by_namespace.items())
                for each in Verdict
            ),
        )

    def _callers(self, series: Series) -> None:
        # Counters start at 0, because Prometheus does not count a series' first value as an increase.
        zeros = dict.fromkeys(self._access.names, 0)
        series.counter(
            "cacheservice.caller.refused",
            "{operation}",
            "Calls and operations that the access file does not allow.",
            by(CALLER_LABEL, zeros | self._access.refused),
        )
        series.counter(
            "cacheservice.caller.evictions",
            "{entry}",
            "Entries removed because an application held more than its max_memory.",
            by(CALLER_LABEL, zeros | self._access.evicted),
        )
        budgets = self._access.budgets.by_resource.values()
        series.gauge(
            "cacheservice.shared.usage",
            "By",
            "Memory charged to a caller for a shared resource, such as leases or tombstones.",
            {
                ((RESOURCE_LABEL, budget.resource), (CALLER_LABEL, account)): held
                for budget in budgets
                for account, held in ({UNRESTRICTED: 0} | budget.held).items()
            },
        )
        series.gauge(
            "cacheservice.shared.limit",
            "By",
            "Memory limit of a shared resource, for all callers together.",
            by(RESOURCE_LABEL, {budget.resource: budget.limit for budget in budgets}),
        )
        series.counter(
            "cacheservice.slow_calls",
            "{call}",
            "Slow calls and batches, by the main cause of their delay.",
            by("cacheservice.reason", dict(zip(REASONS, self._slow_calls.counts, strict=True))),
        )

    def _exports(self, series: Series) -> None:
        exporter = self._node.exporter
        series.counter(
            "cacheservice.export.rows", "{entry}", "Entries that this node exported.", exporter.rows
        )
        series.counter(
            "cacheservice.export.passes",
            "{pass}",
            "Passes over this node's keys for exports.",
            exporter.passes,
        )
        series.gauge(
            "cacheservice.export.index_size", "By", "Memory of the indexes of exports.", exporter.index_bytes
        )

    def _store(self, series: Series) -> None:
        parts = {name or SHARED: store for name, store in self._node.shard.store.parts.items()}

        def each(read: Callable[[Store], float]) -> dict[Labels, float]:
            return by(PART, {name: read(store) for name, store in parts.items()})

        series.gauge(
            "cacheservice.store.entries",
            "{entry}",
            "Entries, including replicas. The part (shared) has all namespaces without a share.",
            each(len),
        )
        series.gauge("cacheservice.store.size", "By", "Memory of the entries.", each(lambda part: part.bytes))
        series.gauge(
            "cacheservice.store.limit",
            "By",
            "Current memory limit for entries.",
            each(lambda part: part.limit),
        )
        series.gauge(
            "cacheservice.store.loan",
            "By",
            "Unused memory of the pod that evictable entries may use beyond max_memory.",
            self._node.shard.memory.loan,
        )
        series.gauge(
            "cacheservice.store.write_limit",
            "By",
            "Memory from which a namespace that never evicts refuses writes.",
            by(PART, {name: store.write_limit for name, store in parts.items() if not store.evicts}),
        )
        under_replicated = self._node.anti_entropy.under_replicated
        series.gauge(
            "cacheservice.store.under_replicated",
            "{entry}",
            "About how many entries of this primary lack a copy, because a replica has no room.",
            by(PART, {name or SHARED: count for name, count in under_replicated.items()}),
        )
        series.counter(
            "cacheservice.store.evictions",
            "{entry}",
            "Entries removed to make room.",
            each(lambda part: part.stats.evictions),
        )
        series.counter(
            "cacheservice.store.refusals",
            "{write}",
            "Writes and replicas refused because a namespace that never evicts was full.",
            each(lambda part: part.stats.refusals),
        )
        series.counter(
            "cacheservice.store.expirations",
            "{entry}",
            "Entries removed because they had expired.",
            each(lambda part: part.stats.expirations),
        )
        series.counter(
            "cacheservice.store.invalidations",
            "{entry}",
            "Entries removed by tag or prefix.",
            each(lambda part: part.stats.invalidated),
        )
        series.gauge(
            "cacheservice.store.hit_ratio",
            "1",
            "Hit ratio since the start with the present memory, and estimates for other sizes.",
            {
                ((PART, name), ("cacheservice.store.memory", f"{factor:g}")): _hit_ratio(store, factor)
                for name, store in parts.items()
                for factor in FACTORS
                if store.stats.reads
            },
        )

    def _loads(self, series: Series) -> None:
        loads = self._node.shard.loading.figures()
        series.gauge("cacheservice.lease.held", "{lease}", "Leases to load a value.", loads.held)
        series.counter("cacheservice.lease.granted", "{lease}", "Leases granted.", loads.granted)
        series.counter(
            "cacheservice.lease.early",
            "{lease}",
            "Leases granted for entries that had not expired yet.",
            loads.early,
        )
        series.counter(
            "cacheservice.lease.extra",
            "{lease}",
            "Leases granted because another load of the key had outlasted lease_seconds.",
            loads.extra,
        )
        series.counter(
            "cacheservice.load.not_cacheable",
            "{load}",
            "Loaded values that were too large, could not be encoded, or were refused by cache_if.",
            loads.not_cacheable,
        )
        series.counter(
            "cacheservice.load.failed",
            "{load}",
            "Loads that failed, or did not finish in time.",
            loads.failed,
        )
        series.counter(
            "cacheservice.load.rejected",
            "{load}",
            "Loaded values that were not stored, because the key had been written or invalidated meanwhile.",
            loads.refused,
        )
        series.counter(
            "cacheservice.load.delayed",
            "{load}",
            "Loads that had to wait because of max_concurrent_loads or max_loads_per_second.",
            loads.delayed,
        )
        series.gauge(
            "cacheservice.load.running",
            "{load}",
            "Loads that hold a permit of their origin.",
            by("cacheservice.origin", {origin.name: origin.running for origin in loads.origins}),
        )
        series.gauge(
            "cacheservice.load.at_limit",
            "{origin}",
            "Origins whose queue for max_concurrent_loads has been backed up within the last minute.",
            sum(origin.is_at_limit for origin in loads.origins),
        )
        series.gauge(
            "cacheservice.load.silent_lenders",
            "{origin}",
            "Origins whose lender has not responded, so that this node uses its fixed share of the limit.",
            sum(origin.is_lender_silent for origin in loads.origins),
        )
        series.counter(
            "cacheservice.load.provisional",
            "{load}",
            "Values that were cached only until the end of settle_seconds.",
            loads.provisional,
        )
        series.gauge(
            "cacheservice.load.waiting",
            "{caller}",
            "Callers waiting for another caller's load.",
            self._node.waiting.callers,
        )
        series.gauge(
            "cacheservice.pop.waiting",
            "{caller}",
            "Callers waiting for an element of a list or a sorted set.",
            len(self._node.waiters.blocked),
        )

    def _messages(self, series: Series) -> None:
        topics = self._topics
        series.gauge(
            "cacheservice.topic.subscribers",
            "{subscriber}",
            "Subscribers of topics at this node.",
            topics.subscriptions.count,
        )
        series.counter(
            "cacheservice.topic.messages",
            "{message}",
            "Messages of the topics that this node owns.",
            topics.primary.published,
        )
        series.counter(
            "cacheservice.topic.dropped",
            "{message}",
            "Messages dropped because subscribers were too slow.",
            topics.memory.dropped,
        )

    def _cluster(self, series: Series) -> None:
        node = self._node
        states = dict.fromkeys(_MEMBER_STATES, 0) | Counter(each.label for each in self._gossip.members)
        series.gauge(
            "cacheservice.cluster.members",
            "{member}",
            "Members of the cluster as this node sees them.",
            by("cacheservice.member.state", states),
        )
        series.gauge(
            "cacheservice.replicas.missing",
            "{replica}",
            "Copies that each entry lacks, because the ring has too few failure domains.",
            node.ring.replicas_missing,
        )
        series.gauge(
            "cacheservice.node.ready",
            "",
            "1 if the node serves and has received the entries that it owns, otherwise 0.",
            int(self._is_ready()),
        )
        series.gauge(
            "cacheservice.cluster.members_missing",
            "{member}",
            "Nodes that are missing to reach min_members. Above 0, this node serves nothing.",
            max(0, self._settings.min_members - node.ownership.counted_members()),
        )
        handoff, replicator = node.handoff, node.replicator
        series.gauge(
            "cacheservice.handoff.pending",
            "",
            "1 while a handoff is in progress, or a node is excluded, awaited or catching up, otherwise 0.",
            int(bool(node.awaited() or node.ownership.configuration.lagging)),
        )
        series.gauge(
            "cacheservice.reservation.remaining",
            "s",
            "Time for which a silent or restarting node is still awaited; 0 if none is.",
            (node.agreement.absences.delay_left_ms() or 0) / 1_000,
        )
        estimate = node.estimator.cluster or Estimate(done=1.0, left_ms=0)
        series.gauge(
            "cacheservice.handoff.progress",
            "",
            "Share of the cluster's handoff that is done; 1 if there is none.",
            estimate.done,
        )
        if estimate.left_ms is not None:
            series.gauge(
                "cacheservice.handoff.remaining",
                "s",
                "Estimated time until the cluster's handoff ends; absent at first, and while it waits.",
                estimate.left_ms / 1_000,
            )
        series.counter(
            "cacheservice.handoff.sent",
            "{entry}",
            "Entries sent to new owners, and to replicas that had dropped them.",
            handoff.handed_off,
        )
        series.counter(
            "cacheservice.handoff.dropped",
            "{entry}",
            "Entries dropped because other nodes own and have them.",
            handoff.dropped_unowned,
        )
        series.counter(
            "cacheservice.scan.pruned",
            "{entry}",
            "Copies dropped after a scan, because their primaries had evicted them.",
            node.orphans.dropped,
        )
        series.gauge(
            "cacheservice.hint.pending",
            "{write}",
            "Keys whose latest state a replica may have missed, and has yet to receive.",
            len(replicator.hints) + len(replicator.missed.keys),
        )
        series.counter(
            "cacheservice.collection.copies",
            "{collection}",
            "Large collections that were sent to another node as a whole.",
            replicator.copies.completed,
        )
        series.gauge(
            "cacheservice.collection.staged",
            "By",
            "Memory of large collections that are arriving in parts.",
            self._node.shard.staging.bytes,
        )
        series.gauge(
            "cacheservice.flush.active",
            "{flush}",
            "Gradual flushes in progress.",
            len(self._node.flusher.remaining_ms()),
        )
        series.counter(
            "cacheservice.retry.replayed",
            "{write}",
            "Retries of writes that got the recorded result of an earlier attempt.",
            self._node.shard.completions.replayed,
        )
        series.counter(
            "cacheservice.retry.refused",
            "{write}",
            "Retries of writes whose first attempt is older than the node's completion records.",
            self._node.shard.completions.refused,
        )
        series.counter(
            "cacheservice.replication.failures",
            "{write}",
            "Writes that a replica missed, refused or did not confirm in time.",
            replicator.failures,
        )
        series.counter(
            "cacheservice.forward.operations",
            "{operation}",
            "Operations forwarded to the owner of the key.",
            node.stats.forwarded,
        )
        series.counter(
            "cacheservice.forward.failovers",
            "{operation}",
            "Forwarded operations that got no response.",
            node.stats.failovers,
        )
        series.counter(
            "cacheservice.clock.jumps",
            "{version}",
            "Versions that were more than a minute ahead of this node's clock.",
            node.shard.too_far_ahead,
        )

    def _agreement(self, series: Series) -> None:
        ownership = self._node.ownership
        current = ownership.configuration
        found = self._availability()
        served = {each.name.lower(): found.served(each) for each in found.outages}
        series.counter(
            "cacheservice.cluster.terms",
            "{term}",
            "Configurations that this node has adopted. Each exclusion, return or handoff takes a few.",
            self._node.agreement.terms,
        )
        series.gauge(
            "cacheservice.cluster.excluded",
            "{member}",
            "Nodes that are in the ring, but take no part in writes.",
            len({each.node_id for each in self._node.ring.members} - current.members) if current.term else 0,
        )
        series.gauge(
            "cacheservice.cluster.minority",
            "",
            "1 while this node goes on without a majority of the cluster, otherwise 0.",
            int(found.warns_of(Cause.MINORITY)),
        )
        series.gauge(
            "cacheservice.cluster.noeviction_lost",
            "",
            "1 for a day after noeviction entries were given up with their last holders, otherwise 0.",
            int(found.warns_of(Cause.LOST)),
        )
        series.gauge(
            "cacheservice.cluster.critical_domains",
            "{domain}",
            "Failure domains, such as machines, whose loss alone would stop some keys.",
            found.critical_domains,
        )
        series.gauge(
            "cacheservice.node.serving",
            "",
            "1 while this node is a member and serves any keys, otherwise 0.",
            int(ownership.joined > 0 and max(served.values()) > Served.NONE),
        )
        series.gauge(
            "cacheservice.keys.unavailable",
            "",
            "1 while this node refuses some or all keys of the guarantee, otherwise 0. It is volatile for "
            "default keys, durable for journaled ones, or strict.",
            by("cacheservice.guarantee", {name: int(each < Served.ALL) for name, each in served.items()}),
        )

    def _disk(self, series: Series) -> None:
        snapshots = self._snapshots
        series.counter("cacheservice.snapshot.written", "{snapshot}", "Snapshots written.", snapshots.written)
        series.counter(
            "cacheservice.snapshot.failed",
            "{snapshot}",
            "Snapshots that could not be written, for instance because the disk was full.",
            snapshots.failed,
        )
        series.gauge(
            "cacheservice.snapshot.failing",
            "",
            "1 if the last attempt to write a snapshot has failed, otherwise 0.",
            int(snapshots.is_failing),
        )
        latest = snapshots.latest
        series.gauge(
            "cacheservice.snapshot.time",
            "s",
            "When the latest snapshot was last known to be up to date, in seconds since 1970; 0 for none.",
            (snapshots.unchanged_at_ms or latest.wall_ms) / 1_000 if latest else 0,
        )
        series.gauge(
            "cacheservice.snapshot.size",
            "By",
            "Size of the latest snapshot file.",
            latest.size if latest else 0,
        )
        series.counter(
            "cacheservice.snapshot.restored",
            "{entry}",
            "Entries that this process restored from its snapshot and journals.",
            snapshots.restored.entries,
        )
        series.gauge(
            "cacheservice.snapshot.interval",
            "s",
            "Time between scheduled snapshots; 0 if there are none.",
            0 if self._settings.data_dir is None else self._settings.snapshot_seconds,
        )
        series.counter(
            "cacheservice.snapshot.left_out",
            "{entry}",
            "Entries that were skipped during the restore, for instance for lack of memory.",
            snapshots.restored.left_out.total,
        )
        series.gauge(
            "cacheservice.snapshot.passed_over",
            "{file}",
            "Files and folders found in data_dir at startup that the node will never delete.",
            snapshots.passed_over,
        )
        series.gauge(
            "cacheservice.snapshot.kept",
            "{snapshot}",
            "Snapshots in the node's folder that it will never delete.",
            len(snapshots.kept),
        )
        journal = snapshots.journal
        series.counter(
            "cacheservice.journal.failed", "{write}", "Writes of the journal that failed.", journal.failed
        )
        series.gauge(
            "cacheservice.journal.size",
            "By",
            "Size of the journal since the last snapshot started.",
            journal.size,
        )
        series.counter(
            "cacheservice.journal.lost", "{change}", "Changes that could not be journaled.", journal.lost
        )
        series.gauge(
            "cacheservice.journal.failing",
            "",
            "1 while the journal cannot be written and durable writes are refused, otherwise 0.",
            int(journal.is_failing),
        )

    def _credentials(self, series: Series) -> None:
        failed: dict[str, int] = {}
        expiry: dict[str, float] = {}
        if self._access.has_rules:
            failed["access"] = int(self._access.reload_failed)
        for name, certificates in {"tls": self._certificates, **self._more_certificates}.items():
            if certificates is not None:
                # This reloads changed files, which otherwise happens only for a new connection.
                expiry |= {f"{name}_{field}": end for field, end in certificates.expiry().items()}
                failed[name] = int(certificates.reload_failed)
        series.gauge(
            "cacheservice.reload.failing",
            "",
            "1 while a changed file cannot be loaded, so that its previous version is in use, otherwise 0.",
            by(FILE, failed),
        )
        series.gauge(
            "cacheservice.certificate.expiry_time",
            "s",
            "When the first of the certificates in use expires, in seconds since 1970.",
            by(FILE, expiry),
        )
        if self._certificates is not None:
            series.counter(
                "cacheservice.tls.handshakes_refused",
                "{handshake}",
                "TLS handshakes of callers that have failed, by reason.",
                by("cacheservice.reason", self._refused_handshakes.counts),
            )

    def _process(self, series: Series) -> None:
        admission, buffers = self._admission, self._buffers
        series.gauge("cacheservice.request.active", "{request}", "Requests in flight.", admission.count)
        series.counter(
            "cacheservice.request.refused",
            "{request}",
            "Requests refused because too many were in flight.",
            admission.refused,
        )
        accounts = {"clients": buffers.of_clients, "nodes": buffers.of_peers}
        series.gauge(
            "cacheservice.buffer.size",
            "By",
            "Memory used by requests and responses in flight.",
            by("cacheservice.buffer.account", {name: each.total for name, each in accounts.items()}),
        )
        series.gauge(
            "cacheservice.buffer.limit",
            "By",
            "Memory limit for requests and responses in flight.",
            by("cacheservice.buffer.account", {name: each.limit for name, each in accounts.items()}),
        )
        series.histogram(
            "cacheservice.event_loop.delay",
            "Delay of the node's event loop, measured ten times a second.",
            self._durations.loop,
        )
        series.counter(
            "cacheservice.log.messages",
            "{message}",
            "Warnings and errors in the log.",
            by("cacheservice.log.level", LOG_COUNTER.counts),
        )
        series.gauge("process.memory.usage", "By", "Resident memory of the process.", resident_bytes())
        series.counter("process.cpu.time", "s", "CPU time of the process.", time.process_time())
        series.gauge(
            "process.uptime", "s", "Time since the start.", (time.time_ns() - self._started) / 1_000_000_000
        )

    def _jobs(self, series: Series) -> None:
        jobs = self._node.scheduler.stats
        series.counter(
            "cacheservice.job.cpu_time",
            "s",
            "CPU time of background work on the event loop.",
            by("cacheservice.job", {job: stats.cpu_ns / 1e9 for job, stats in jobs.items()}),
        )
        series.counter(
            "cacheservice.job.long_steps",
            "{step}",
            "Steps of background work that held the event loop for a millisecond or more.",
            by("cacheservice.job", {job: stats.long_steps for job, stats in jobs.items()}),
        )


def _without_hidden(usage: Mapping[str, NamespaceSize], settings: Settings) -> dict[str, NamespaceSize]:
    shown: dict[str, NamespaceSize] = {}
    for name, size in usage.items():
        label = OTHERS if is_hidden(settings, name) else name
        shown[label] = NamespaceSize(*map(sum, zip(size, shown.get(label, (0, 0, 0)), strict=True)))
    return shown


def _sizes(usage: Mapping[str, NamespaceSize], series: Series) -> None:
    series.gauge(
        "cacheservice.namespace.entries",
        "{entry}",
        "Entries of the largest namespaces, including replicas.",
        by(NAMESPACE, {name: entries for name, (entries, _, _) in usage.items()}),
    )
    series.gauge(
        "cacheservice.namespace.size",
        "By",
        "Memory used by the largest namespaces, including keys and overhead.",
        by(NAMESPACE, {name: size for name, (_, size, _) in usage.items()}),
    )
    series.gauge(
        "cacheservice.namespace.size_saved",
        "By",
        "Memory saved by compression in the largest namespaces.",
        by(NAMESPACE, {name: saved for name, (_, _, saved) in usage.items()}),
    )


def _reads_by(label: str, traffic: Mapping[str, TrafficCounters]) -> LabelledValues:
    return (
        (((label, name), ("cacheservice.outcome", outcome.name.lower())), counters.reads[outcome])
        for name, counters in list(traffic.items())
        for outcome in GetOutcome
    )


def _local_reads_by(label: str, traffic: Mapping[str, TrafficCounters]) -> LabelledValues:
    """The outcomes differ from those of `_reads_by`, so that PromQL's `or` can join the two."""
    return (
        (((label, name), ("cacheservice.outcome", outcome)), count)
        for name, counters in list(traffic.items())
        for outcome, count in (("local_hit", counters.local_hits), ("local_miss", counters.local_misses))
    )


def _saved_by(label: str, traffic: Mapping[str, TrafficCounters]) -> dict[Labels, float]:
    """Returns the load time that hits have saved, in seconds, labelled by namespace or caller."""
    return by(label, {name: counters.saved_ms / 1_000 for name, counters in traffic.items()})


def _hit_ratio(store: Store, factor: float) -> float:
    actual = store.stats.hits / store.stats.reads
    return actual if factor == 1 else store.curve.estimate(factor, actual)
