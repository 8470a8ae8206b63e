"""The command stats, which reports the load and memory use of a cluster."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Annotated, Any, NamedTuple

import typer
from google.protobuf.message import Message

from cacheservice.cli.commands.near_caches import near_cache_gains, print_near_caches
from cacheservice.cli.commands.status import print_problems, status_of_targets
from cacheservice.cli.commands.uncached import print_uncached
from cacheservice.cli.commands.usage import (
    MIB,
    SLOW_CALL_COLUMNS,
    NamespaceTotal,
    NamespaceTotals,
    callers_of,
    format_hit_ratio,
    slow_call_rows,
)
from cacheservice.cli.connecting import (
    TIMEOUT_SECONDS,
    exit_if_incomplete,
    fetch_topology,
    query_all_nodes,
    with_tls_flags,
)
from cacheservice.cli.terminal.blocked_output import interruptible_output
from cacheservice.cli.terminal.output import (
    DEFAULT_TARGET,
    Json,
    Target,
    pluralize,
    print_json,
    run,
    split_targets,
)
from cacheservice.cli.terminal.tables import build_table, console_for_tables, print_table
from cacheservice.client.cluster.placement import ring_of
from cacheservice.explain.advice import advise
from cacheservice.explain.loads import concurrent_loads
from cacheservice.explain.namespaces import NamespaceFigures, merge_namespaces
from cacheservice.explain.uncached import uncached_calls
from cacheservice.ring import colocated_in
from cacheservice.status import ClusterStatus
from cacheservice.util.units import format_duration
from cacheservice.v1 import admin_pb2
from cacheservice.v1.admin_pb2 import StatsRequest, StatsResponse
from cacheservice.v1.cluster_pb2 import Topology

_NAMESPACES_SHOWN = 10
_CALLER_COLUMNS = ("caller", "hits", "misses", "hit ratio", "database time saved")
_COLOCATED_COLUMNS = ("colocated", "primary", "replicas", "entries", "bytes", "of its memory", "of its reads")
_LOAD_COLUMNS = ("origin", "concurrent loads", "usual", "highest", "max_concurrent_loads", "suggested")
_REGION_COLUMNS = ("region", "node", "state", "lag, s", "queued", "sent", "received", "gaps")
_SLOW_CALLS_PER_REASON = 5
"""Maximum number of slow calls that are shown for each reason."""
_NON_COUNTER_FIELDS = (
    "node_id",
    "parts",
    "namespaces",
    "callers",
    "slow_calls",
    "regions",
    "redis_refusals",
    "origins",
    "late_holders",
)
"""Fields of StatsResponse that `stats` omits from its table of counters."""
_NAMESPACE_COLUMNS = (
    "namespace",
    "entries",
    "bytes",
    "uncompressed",
    "hits",
    "misses",
    "hit ratio",
    "database time saved",
)
_PART_COLUMNS = (
    "node",
    "namespace",
    "policy",
    "full",
    "hit ratio",
    "at 0.5x memory",
    "at 2x memory",
    "evicted",
    "expired",
)


@with_tls_flags
def stats(
    counters: Annotated[
        bool, typer.Option("--counters", help="Also show the raw counters of each node.")
    ] = False,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Show hit ratio, memory use and any problems. The exit code is 1 if a node did not respond."""
    status = run(status_of_targets(split_targets(target)))
    try:
        with interruptible_output():
            _print_stats(target, status, json=json, counters=counters)
    finally:
        if not json:
            print_problems(status)


def _print_stats(target: str, status: ClusterStatus, *, json: bool, counters: bool) -> None:
    responses, failures = run(
        query_all_nodes(target, lambda node: node.Stats(StatsRequest(), timeout=TIMEOUT_SECONDS))
    )
    found = list(responses.values())
    colocated = colocated_usage(run(fetch_topology(target)), found)
    if json:
        print_json(
            {
                "nodes": [_as_dict(response) for response in found],
                "hit_ratio": _overall_hit_ratio(found),
                "advice": [each._asdict() for each in advise(found)],
                "uncached": [each._asdict() for each in uncached_calls(_namespaces_of(found))],
                "near_cache_gains": near_cache_gains(found),
                "concurrent_loads": [each._asdict() for each in concurrent_loads(found)],
                **({"colocated": [each._asdict() for each in colocated]} if colocated else {}),
                "silent": failures,
                **status.as_json(),
            }
        )
    else:
        _print_summary(found)
        _print_usage(found)
        print_near_caches(found)
        _print_loads(found)
        _print_colocated(colocated)
        _print_regions(found)
        _print_refusals(found)
        _print_slow_calls(found)
        if counters:
            _print_counters(found)
    exit_if_incomplete(failures)


def _hits_and_misses(found: Sequence[StatsResponse]) -> tuple[int, int]:
    """Includes the reads that near caches have served."""
    hits = sum(each.hits + each.local_hits for each in found)
    return hits, sum(each.misses + each.local_misses for each in found)


def _overall_hit_ratio(found: Sequence[StatsResponse]) -> float | None:
    hits, misses = _hits_and_misses(found)
    return hits / (hits + misses) if hits + misses else None


def _print_summary(found: Sequence[StatsResponse]) -> None:
    hits, misses = _hits_and_misses(found)
    reads = f"{format_hit_ratio(hits, misses)} of {pluralize(hits + misses, 'read')}"
    used, room = sum(each.bytes for each in found) / MIB, sum(each.max_bytes for each in found) / MIB
    entries = pluralize(sum(each.entries for each in found), "entry", "entries")
    lines = {"hit ratio": f"{reads if hits + misses else 'no reads'} since the nodes started"}
    if local := sum(each.local_hits + each.local_misses for each in found):
        lines["near caches"] = f"served {local / (hits + misses):.1%} of those reads"
    if saved := sum(usage.saved_seconds for each in found for usage in each.namespaces):
        lines["database time saved"] = format_duration(saved)
    lines["memory"] = (
        f"{used:,.1f} of {room:,.0f} MiB on {pluralize(len(found), 'node')}, with {entries} including copies"
    )
    if flush := max((each.flush_remaining_seconds for each in found), default=0):
        lines["gradual flush"] = f"{format_duration(flush)} left"
    for name, text in lines.items():
        print(f"{name + ':':{max(map(len, lines)) + 1}} {text}")


def _print_counters(found: Sequence[StatsResponse]) -> None:
    nodes = [_as_dict(response) for response in found]
    names = [name for name in (nodes[0] if nodes else ()) if name not in _NON_COUNTER_FIELDS]
    rows = [[name, *(_rounded(node[name]) for node in nodes)] for name in names]
    print()
    print_table(("", *(node["node_id"] for node in nodes)), rows)


def _print_usage(found: Sequence[StatsResponse]) -> None:
    """Prints how the parts of the memory, the namespaces and the callers use the cache."""
    print()
    print_table(
        _PART_COLUMNS, [_part_row(response.node_id, part) for response in found for part in response.parts]
    )
    if any(response.namespaces for response in found):
        print()
        print_table(_NAMESPACE_COLUMNS, _namespace_rows(found))
    _print_explanations(found)
    if any(usage.caller for response in found for usage in response.callers):
        print()
        print_table(_CALLER_COLUMNS, _caller_rows(found))


def _print_colocated(colocated: Sequence[Colocated]) -> None:
    if used := [each.row() for each in colocated if each.entries]:
        print()
        print_table(_COLOCATED_COLUMNS, used)
        print(
            "A colocated namespace has only the memory and the core of its primary, however many nodes run."
        )


def _print_slow_calls(found: Sequence[StatsResponse]) -> None:
    if any(response.slow_calls for response in found):
        print()
        print_table(SLOW_CALL_COLUMNS, slow_call_rows(found, _SLOW_CALLS_PER_REASON))


class Colocated(NamedTuple):
    """A colocated namespace, and what it takes of its primary. The shares are from 0 to 1."""

    namespace: str
    primary: str
    replicas: tuple[str, ...]
    entries: int
    bytes: int
    memory_share: float
    read_share: float

    def row(self) -> tuple[str, ...]:
        counts = f"{self.entries:,}", f"{self.bytes:,}", f"{self.memory_share:.0%}", f"{self.read_share:.0%}"
        return self.namespace, self.primary, ", ".join(self.replicas) or "-", *counts


def colocated_usage(topology: Topology, found: Sequence[StatsResponse]) -> list[Colocated]:
    """Returns the colocated namespaces whose primaries have responded."""
    ring, by_node = ring_of(topology), {response.node_id: response for response in found}
    colocated = []
    for name in sorted(ring.colocated):
        primary, *replicas = ring.owners(f"{name}:", ring.replication_factor)
        if primary in by_node and colocated_in(f"{name}:", ring.colocated) == name:
            everything, max_bytes = by_node[primary].namespaces, by_node[primary].max_bytes
            own = [each for each in everything if colocated_in(f"{each.namespace}:", ring.colocated) == name]
            entries, size = sum(each.entries for each in own), sum(each.bytes for each in own)
            reads, all_reads = (sum(each.hits + each.misses for each in some) for some in (own, everything))
            shares = size / max_bytes, reads / (all_reads or 1)
            colocated.append(Colocated(name, primary, tuple(replicas), entries, size, *shares))
    return colocated


def _namespaces_of(found: Sequence[StatsResponse]) -> list[NamespaceFigures]:
    return merge_namespaces(usage for response in found for usage in response.namespaces)


def _print_explanations(found: Sequence[StatsResponse]) -> None:
    namespaces = _namespaces_of(found)
    causes = [(each.name or "(none)", each.describe_misses()) for each in namespaces if each.misses]
    verified = [(each.name or "(none)", each.describe_staleness()) for each in namespaces if each.verified]
    for title, rows in (("misses by cause", causes[:_NAMESPACES_SHOWN]), ("staleness", verified)):
        if rows:
            print()
            table = build_table(("namespace", title), rows)
            table.columns[-1].no_wrap = False  # A terminal would cut off the sentence, and the namespace.
            console_for_tables().print(table)
    print_uncached(uncached_calls(namespaces))
    if advice := advise(found):
        print("", *(each.text for each in advice), sep="\n")


def _print_regions(found: Sequence[StatsResponse]) -> None:
    rows: list[tuple[str, ...]] = []
    errors: dict[str, str] = {}
    for response in found:
        for peer in response.regions:
            counts = (f"{count:,}" for count in (peer.queued_changes, peer.sent, peer.received, peer.gaps))
            rows.append((peer.region, response.node_id, peer.state, f"{peer.lag_seconds:,.2f}", *counts))
            if peer.error:
                errors[peer.region] = peer.error
    if rows:
        print()
        print_table(_REGION_COLUMNS, sorted(rows))
    for region, error in errors.items():
        print(f"region {region}: {error!r}")


def _print_loads(found: Sequence[StatsResponse]) -> None:
    rows = [
        (name or "(default)", running, f"{usual:,.1f}", highest, limit or "not set", suggested)
        for name, running, usual, highest, limit, suggested in concurrent_loads(found)
    ]
    if rows:
        print()
        print_table(_LOAD_COLUMNS, rows)


def _print_refusals(found: Sequence[StatsResponse]) -> None:
    by_kind: defaultdict[tuple[str, str], list[admin_pb2.RedisRefusal]] = defaultdict(list)
    refusals = [refusal for response in found for refusal in response.redis_refusals]
    for refusal in sorted(refusals, key=lambda each: each.seconds_ago):
        by_kind[refusal.command, refusal.reason].append(refusal)
    if by_kind:
        rows = [
            (*kind, sum(each.count for each in parts), round(parts[0].seconds_ago))
            for kind, parts in by_kind.items()
        ]
        print()
        print_table(("refused Redis command", "reason", "count", "seconds ago"), rows)
    for (command, _), parts in by_kind.items():
        print(f"{command}: {parts[0].advice}")


def _as_dict(message: Message) -> dict[str, Any]:
    """Converts a message to JSON values, without what a plain Stats leaves empty."""
    return {
        field.name: _as_json(getattr(message, field.name), is_message=field.message_type is not None)
        for field in message.DESCRIPTOR.fields
        if field.name != "databases"
    }


def _as_json(value: Any, *, is_message: bool) -> Any:
    if not is_message:
        return value
    return _as_dict(value) if isinstance(value, Message) else list(map(_as_dict, value))


def _namespace_rows(found: Sequence[admin_pb2.StatsResponse]) -> list[tuple[str, ...]]:
    namespaces = NamespaceTotals()
    for response in found:
        namespaces.add(response.namespaces)
    return [
        (
            each.name or "(none)",
            f"{each.entries:,}",
            f"{each.size:,}",
            f"{each.uncompressed_size:,}",
            *_traffic_cells(each),
        )
        for each in namespaces.ranked(_NAMESPACES_SHOWN)
    ]


def _caller_rows(found: Sequence[admin_pb2.StatsResponse]) -> list[tuple[str, ...]]:
    callers = NamespaceTotals()
    for response in found:
        callers.add(callers_of(response))
    return [(each.name or "(unknown)", *_traffic_cells(each)) for each in callers.ranked(_NAMESPACES_SHOWN)]


def _traffic_cells(total: NamespaceTotal) -> tuple[str, ...]:
    """Formats the table cells for hits, misses, hit ratio and saved load time."""
    return f"{total.hits:,.0f}", f"{total.misses:,.0f}", total.hit_ratio, format_duration(total.saved_seconds)


def _part_row(node_id: str, part: admin_pb2.StorePart) -> tuple[str, ...]:
    estimates = {estimate.factor: f"{estimate.hit_ratio:.1%}" for estimate in part.estimates}
    return (
        node_id,
        part.namespace or "(shared)",
        part.policy,
        f"{part.bytes / max(part.max_bytes, part.limit_bytes):.0%}",
        format_hit_ratio(part.hits, part.misses),
        estimates.get(0.5, "-"),
        estimates.get(2.0, "-"),
        f"{part.evictions}",
        f"{part.expired_on_access + part.expired_unseen}",
    )


def _rounded(value: Any) -> Any:
    return f"{value:,.1f}" if isinstance(value, float) else value
