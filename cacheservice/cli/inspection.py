"""ring, stats: show the state of a cluster."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any

import typer
from google.protobuf.message import Message

from cacheservice.cli.all_nodes import TIMEOUT_SECONDS, Admin, ask_all, end_if_incomplete
from cacheservice.cli.bigkeys import largest_of
from cacheservice.cli.connecting import connected
from cacheservice.cli.members import topology_of
from cacheservice.cli.namespace_totals import NamespaceTotal, NamespaceTotals, callers_of, shown_ratio
from cacheservice.cli.output import (
    DEFAULT_TARGET,
    Json,
    Target,
    counted,
    print_json,
    print_table,
    run,
)
from cacheservice.cli.slow_calls import SLOW_CALL_COLUMNS, slow_call_rows
from cacheservice.client.cluster.placement import ring_of
from cacheservice.rpc.http2.calls import CallFailed
from cacheservice.v1 import admin_pb2

_UNITS = (("days", 86_400), ("h", 3_600), ("min", 60))
_NAMESPACES_SHOWN = 10
_BIG_KEYS_SHOWN = 5
_CALLER_COLUMNS = ("caller", "hits", "misses", "hit ratio", "loading saved")
_SLOW_CALLS_EACH = 5
"""Maximum number of slow calls that are shown for each reason."""
_TABLES = ("node_id", "parts", "namespaces", "callers", "slow_calls")
"""What `stats` prints in other places than the table of all counters."""
_NAMESPACE_COLUMNS = (
    "namespace",
    "entries",
    "bytes",
    "uncompressed",
    "hits",
    "misses",
    "hit ratio",
    "loading saved",
)
_PART_COLUMNS = (
    "node",
    "part",
    "policy",
    "full",
    "hit ratio",
    "with half the memory",
    "with twice",
    "evicted",
    "expired",
)


@connected
def ring(
    key: Annotated[str | None, typer.Option("--key", help="Show which nodes hold this key.")] = None,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Show each node's share of the ring, and which nodes hold a key."""
    topology = run(topology_of(target))
    whole = ring_of(topology)
    shares = whole.shares()
    owners = whole.owners(key, topology.replication_factor) if key else ()
    if json:
        print_json(
            {
                "ring_epoch": str(topology.ring_epoch),
                "virtual_nodes": topology.virtual_nodes,
                "replication_factor": topology.replication_factor,
                "nodes": [{"node_id": node_id, "share": share} for node_id, share in shares.items()],
                **({"key": key, "owners": list(owners)} if key else {}),
            }
        )
        return
    copies = min(topology.replication_factor, whole.failure_domain_count)
    print(f"ring {topology.ring_epoch}, each entry on {counted(copies, 'node')}")
    print_table(("node_id", "share"), [(node_id, f"{share:.1%}") for node_id, share in shares.items()])
    if owners:
        print(f"{key}: owner {owners[0]}, replicas {', '.join(owners[1:]) or 'none'}")


@connected
def stats(target: Target = DEFAULT_TARGET, json: Json = False) -> None:
    """Show the statistics of all nodes. The exit code is 1 if a node did not answer."""
    answers, silent = run(ask_all(target, _stats_and_big_keys))
    found = [answer for answer, _ in answers.values()]
    searched = {node_id: keys for node_id, (_, keys) in answers.items() if keys is not None}
    unsearched = sorted(answers.keys() - searched.keys())
    largest = largest_of(searched, _BIG_KEYS_SHOWN)
    nodes = [_as_dict(answer) for answer in found]
    hits, misses = sum(answer.hits for answer in found), sum(answer.misses for answer in found)
    hit_ratio = hits / (hits + misses) if hits + misses else None
    if json:
        big_keys = {"keys": [big._asdict() for big in largest], "unsearched": unsearched}
        print_json({"nodes": nodes, "hit_ratio": hit_ratio, "big_keys": big_keys, "silent": silent})
        end_if_incomplete(silent)
        return
    names = [name for name in (nodes[0] if nodes else ()) if name not in _TABLES]
    rows = [[name, *(_rounded(node[name]) for node in nodes)] for name in names]
    print_table(("", *(node["node_id"] for node in nodes)), rows)
    print()
    print_table(_PART_COLUMNS, [_part_row(answer.node_id, part) for answer in found for part in answer.parts])
    if any(answer.namespaces for answer in found):
        print()
        print_table(_NAMESPACE_COLUMNS, _namespace_rows(found))
    if any(usage.caller for answer in found for usage in answer.callers):
        print()
        print_table(_CALLER_COLUMNS, _caller_rows(found))
    if largest:
        print()
        print_table(("big key", "bytes", "nodes"), [big.row() for big in largest])
    if unsearched:
        print(f"\nthe big keys of {', '.join(unsearched)} are missing; `cacheservice bigkeys` waits longer")
    if any(answer.slow_calls for answer in found):
        print()
        print_table(SLOW_CALL_COLUMNS, slow_call_rows(found, _SLOW_CALLS_EACH))
    print(f"hit ratio of the stores: {'-' if hit_ratio is None else f'{hit_ratio:.2%}'}")
    end_if_incomplete(silent)


async def _stats_and_big_keys(
    node: Admin,
) -> tuple[admin_pb2.StatsResponse, admin_pb2.BigKeysResponse | None]:
    """The statistics count even without big keys, which a node with millions of entries finds too late."""
    answer = await node.Stats(admin_pb2.StatsRequest(), timeout=TIMEOUT_SECONDS)
    request = admin_pb2.BigKeysRequest(limit=_BIG_KEYS_SHOWN)
    try:
        return answer, await node.BigKeys(request, timeout=TIMEOUT_SECONDS)
    except CallFailed:
        return answer, None


def _as_dict(message: Message) -> dict[str, Any]:
    """Converts a message to JSON values, without ring_epoch."""
    return {
        field.name: [_as_dict(each) for each in getattr(message, field.name)]
        if field.message_type
        else getattr(message, field.name)
        for field in message.DESCRIPTOR.fields
        if field.name != "ring_epoch"
    }


def _namespace_rows(found: Sequence[admin_pb2.StatsResponse]) -> list[tuple[str, ...]]:
    namespaces = NamespaceTotals()
    for answer in found:
        namespaces.add(answer.namespaces)
    return [
        (
            each.name or "(none)",
            f"{each.entries:,}",
            f"{each.size:,}",
            f"{each.uncompressed_size:,}",
            *_traffic_cells(each),
        )
        for each in namespaces.best(_NAMESPACES_SHOWN)
    ]


def _caller_rows(found: Sequence[admin_pb2.StatsResponse]) -> list[tuple[str, ...]]:
    callers = NamespaceTotals()
    for answer in found:
        callers.add(callers_of(answer))
    return [(each.name or "(unknown)", *_traffic_cells(each)) for each in callers.best(_NAMESPACES_SHOWN)]


def _traffic_cells(total: NamespaceTotal) -> tuple[str, ...]:
    """Returns hits, misses, hit ratio, and the loading that the hits have saved."""
    return f"{total.hits:,.0f}", f"{total.misses:,.0f}", total.hit_ratio, _duration(total.saved_seconds)


def _duration(seconds: float) -> str:
    unit, length = next((each for each in _UNITS if seconds >= 2 * each[1]), ("s", 1))
    return f"{seconds / length:,.1f} {unit}"


def _part_row(node_id: str, part: admin_pb2.StorePart) -> tuple[str, ...]:
    estimates = {estimate.factor: f"{estimate.hit_ratio:.1%}" for estimate in part.estimates}
    return (
        node_id,
        part.namespace or "(shared)",
        part.policy,
        f"{part.bytes / part.max_bytes:.0%}",
        shown_ratio(part.hits, part.misses),
        estimates.get(0.5, "-"),
        estimates.get(2.0, "-"),
        f"{part.evictions}",
        f"{part.expired_on_access + part.expired_unseen}",
    )


def _rounded(value: Any) -> Any:
    return f"{value:,.1f}" if isinstance(value, float) else value
