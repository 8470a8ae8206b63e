"""Commands that report the load and memory use of a cluster: stats, hotkeys, bigkeys and top."""

from __future__ import annotations

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass
from functools import partial
from heapq import nlargest
from typing import Annotated, Any, NamedTuple

import typer
from google.protobuf.message import Message
from rich.console import Group
from rich.live import Live
from rich.text import Text

from cacheservice.cli.admin import state_of
from cacheservice.cli.connecting import (
    TIMEOUT_SECONDS,
    Admin,
    AllNodes,
    exit_if_incomplete,
    exit_without_results,
    fetch_topology,
    open_client,
    query_all_nodes,
    with_tls_flags,
)
from cacheservice.cli.keyboard import until_quit
from cacheservice.cli.output import (
    DEFAULT_TARGET,
    Json,
    KeysLimit,
    Target,
    duration_option,
    fail,
    pluralize,
    print_json,
    run,
    split_targets,
)
from cacheservice.cli.status import print_problems, status_of_targets
from cacheservice.cli.tables import FoldedTable, build_table, console_for_tables, print_table
from cacheservice.client.cluster.placement import ring_of
from cacheservice.errors import CacheServiceError
from cacheservice.explain.advice import advise
from cacheservice.explain.loads import concurrent_loads
from cacheservice.explain.namespaces import merge_namespaces
from cacheservice.limits import BIG_KEYS_SECONDS, big_keys_pause
from cacheservice.ring import colocated_in
from cacheservice.status import ClusterStatus
from cacheservice.v1 import admin_pb2
from cacheservice.v1.admin_pb2 import (
    BigKeysRequest,
    HotKeysRequest,
    HotKeysResponse,
    SlowCall,
    StatsRequest,
    StatsResponse,
)
from cacheservice.v1.cluster_pb2 import Topology

_UNITS = (("days", 86_400), ("h", 3_600), ("min", 60))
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

_MAX_CURRENT_HOT_KEYS = 1_000
"""Maximum number of hot keys that a node reports by current request rate."""

_MIB = 1024 * 1024
_TOP_NODE_COLUMNS = (
    "node",
    "state",
    "MiB",
    "full",
    "entries",
    "reads/s",
    "hit ratio",
    "at 0.5x memory",
    "at 2x memory",
    "writes/s",
    "evicted/s",
    "ring",
    "to hand off",
)
_TOP_NAMESPACE_COLUMNS = ("namespace", "entries", "MiB", "reads/s", "hit ratio", "concurrent queries saved")
_TOP_CALLER_COLUMNS = ("caller", "reads/s", "hit ratio", "concurrent queries saved")

SLOW_CALL_COLUMNS = ("slow call", "node", "namespace", "caller", "ms", "seconds ago", "ms spent on")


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
                "concurrent_loads": [each._asdict() for each in concurrent_loads(found)],
                **({"colocated": [each._asdict() for each in colocated]} if colocated else {}),
                "silent": failures,
                **status.as_json(),
            }
        )
    else:
        _print_summary(found)
        _print_usage(found)
        _print_loads(found)
        _print_colocated(colocated)
        _print_regions(found)
        _print_refusals(found)
        _print_slow_calls(found)
        if counters:
            _print_counters(found)
    exit_if_incomplete(failures)


def _overall_hit_ratio(found: Sequence[StatsResponse]) -> float | None:
    hits, misses = sum(response.hits for response in found), sum(response.misses for response in found)
    return hits / (hits + misses) if hits + misses else None


def _print_summary(found: Sequence[StatsResponse]) -> None:
    hits, misses = sum(each.hits for each in found), sum(each.misses for each in found)
    reads = f"{format_hit_ratio(hits, misses)} of {pluralize(hits + misses, 'read')}"
    used, room = sum(each.bytes for each in found) / _MIB, sum(each.max_bytes for each in found) / _MIB
    entries = pluralize(sum(each.entries for each in found), "entry", "entries")
    lines = {"hit ratio": f"{reads if hits + misses else 'no reads'} since the nodes started"}
    if saved := sum(usage.saved_seconds for each in found for usage in each.namespaces):
        lines["database time saved"] = _duration(saved)
    lines["memory"] = (
        f"{used:,.1f} of {room:,.0f} MiB on {pluralize(len(found), 'node')}, with {entries} including copies"
    )
    if flush := max((each.flush_remaining_seconds for each in found), default=0):
        lines["gradual flush"] = f"{_duration(flush)} left"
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


def _print_explanations(found: Sequence[StatsResponse]) -> None:
    namespaces = merge_namespaces(usage for response in found for usage in response.namespaces)
    causes = [(each.name or "(none)", each.describe_misses()) for each in namespaces if each.misses]
    verified = [(each.name or "(none)", each.describe_staleness()) for each in namespaces if each.verified]
    for title, rows in (("misses by cause", causes[:_NAMESPACES_SHOWN]), ("staleness", verified)):
        if rows:
            print()
            table = build_table(("namespace", title), rows)
            table.columns[-1].no_wrap = False  # A terminal would cut off the sentence, and the namespace.
            console_for_tables().print(table)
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
        f"{part.bytes / max(part.max_bytes, part.limit_bytes):.0%}",
        format_hit_ratio(part.hits, part.misses),
        estimates.get(0.5, "-"),
        estimates.get(2.0, "-"),
        f"{part.evictions}",
        f"{part.expired_on_access + part.expired_unseen}",
    )


def _rounded(value: Any) -> Any:
    return f"{value:,.1f}" if isinstance(value, float) else value


@with_tls_flags
def hotkeys(
    limit: Annotated[
        int,
        typer.Option(
            "--limit",
            min=1,
            max=10_000,
            help=f"Maximum number of keys; above {_MAX_CURRENT_HOT_KEYS:,} only with --hours.",
        ),
    ] = 20,
    hours: Annotated[
        int,
        typer.Option(
            "--hours",
            min=0,
            max=24,
            help="Show the most read keys of the current hour and this many previous hours.",
        ),
    ] = 0,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Show the keys with the most operations per second, in total and for each node.

    With --hours, show the most read keys of that period. The output of --json is input for `cacheservice
    warm`. The exit code is 1 if a node did not respond.
    """
    if limit > _MAX_CURRENT_HOT_KEYS and not hours:
        fail(f"--limit is above {_MAX_CURRENT_HOT_KEYS:,}, which needs --hours", code=2)

    async def rates(node: Admin) -> dict[str, float]:
        return rates_of(await node.HotKeys(HotKeysRequest(limit=limit), timeout=TIMEOUT_SECONDS))

    async def reads(node: Admin) -> dict[str, float]:
        total = Counter[str]()
        for hour in range(1, hours + 2):
            response = await node.HotKeys(HotKeysRequest(hour=hour), timeout=TIMEOUT_SECONDS)
            total.update({hot.key: hot.reads for hot in response.keys})
        return dict(total)

    found, failures = run(query_all_nodes(target, reads if hours else rates))
    keys = merge_hot_keys(found)[:limit]
    if json:
        figure = "reads" if hours else "operations_per_second"
        print_json(
            {
                "keys": [
                    {"key": key, figure: sum(by_node.values()), "nodes": by_node} for key, by_node in keys
                ],
                "silent": failures,
            }
        )
        exit_if_incomplete(failures)
        return
    rows = [
        (
            key,
            round(sum(by_node.values())),
            ", ".join(f"{node_id} {number:,.0f}" for node_id, number in by_node.items()),
        )
        for key, by_node in keys
    ]
    print_table(("key", "reads" if hours else "operations/s", "nodes"), rows)
    exit_if_incomplete(failures)


def rates_of(response: HotKeysResponse) -> dict[str, float]:
    """Returns the operations per second by key."""
    return {hot.key: hot.operations_per_second for hot in response.keys}


def merge_hot_keys(found: Mapping[str, Mapping[str, float]]) -> list[tuple[str, dict[str, float]]]:
    """Turns {node: {key: count}} into (key, {node: count}) pairs, the highest total first."""
    by_key: dict[str, dict[str, float]] = {}
    for node_id, keys in found.items():
        for key, number in keys.items():
            by_key.setdefault(key, {})[node_id] = number
    return sorted(by_key.items(), key=lambda item: -sum(item[1].values()))


class BigKey(NamedTuple):
    """A key, the size of its value, and the nodes that have reported it."""

    key: str
    bytes: int
    element_count: int
    """0 for a plain value."""
    nodes: list[str]

    def row(self) -> tuple[str, int, int, str]:
        return self.key, self.bytes, self.element_count, ", ".join(self.nodes)


@with_tls_flags
def bigkeys(
    limit: KeysLimit = 20,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Show the keys with the largest values, and the nodes that hold them.

    Each node scans all its entries. The exit code is 1 if a node did not respond.
    """
    request = admin_pb2.BigKeysRequest(limit=limit)
    found, failures = run(
        query_all_nodes(target, lambda node: node.BigKeys(request, timeout=BIG_KEYS_SECONDS))
    )
    largest = merge_big_keys(found, limit)
    if json:
        print_json({"keys": [big._asdict() for big in largest], "silent": failures})
    else:
        print_table(("key", "bytes", "elements", "nodes"), [big.row() for big in largest])
    exit_if_incomplete(failures)


def merge_big_keys(found: Mapping[str, admin_pb2.BigKeysResponse], limit: int) -> list[BigKey]:
    """Merges the nodes' responses into the `limit` keys with the largest values, the largest first."""
    sizes: dict[str, dict[str, tuple[int, int]]] = {}
    for node_id, response in found.items():
        for big in response.keys:
            sizes.setdefault(big.key, {})[node_id] = big.bytes, big.element_count
    keys = [BigKey(key, *max(nodes.values()), list(nodes)) for key, nodes in sizes.items()]
    return sorted(keys, key=lambda big: -big.bytes)[:limit]


@dataclass(frozen=True)
class ClusterReport:
    """One sample of all nodes' statistics, for one refresh of `top`."""

    at: float
    """Time of the sample, by time.monotonic."""
    topology: Topology
    stats: Mapping[str, StatsResponse]
    hot: Mapping[str, HotKeysResponse]
    failures: Mapping[str, str]
    """Error message by node id, for nodes that did not respond."""
    big: Sequence[tuple[str, int]] = ()
    """The keys with the largest values and their bytes, as of the last search that has ended."""


@with_tls_flags
def top(
    interval: Annotated[
        float, duration_option("--interval", "Time between reports, such as 5s.", 0.5, 3_600)
    ] = 2.0,
    count: Annotated[
        int, typer.Option("--count", min=0, help="Stop after this many reports; 0 means never.")
    ] = 0,
    limit: Annotated[
        int, typer.Option("--limit", min=1, max=1_000, help="Maximum number of namespaces and of keys.")
    ] = 10,
    target: Target = DEFAULT_TARGET,
) -> None:
    """Show the load, memory and savings of the cluster, live. Press q to quit.

    The first report shows averages since the nodes started; later reports cover one interval.
    """
    try:
        run(until_quit(_run_top(split_targets(target), interval, count, limit)))
    except KeyboardInterrupt:
        raise typer.Exit from None


async def _run_top(targets: list[str], interval: float, count: int, limit: int) -> None:
    console = console_for_tables()
    before: ClusterReport | None = None
    shown = 0
    with ExitStack() as stack:
        show: Callable[[Group], None] = console.print
        if console.is_terminal:
            screen = stack.enter_context(Live(console=console, screen=True, auto_refresh=False))
            show = partial(_update_screen, screen)
        async for report in reports(targets, interval, limit):
            if before is None and not report.stats:
                stack.close()  # The message would vanish with the screen.
                exit_without_results(report.failures)
            show(page(report, before, limit))
            before = report
            shown += 1
            if shown == count:
                return


def _update_screen(screen: Live, content: Group) -> None:
    screen.update(Group(content, Text("Press q to quit.", "dim")), refresh=True)


async def reports(targets: list[str], interval: float, limit: int) -> AsyncGenerator[ClusterReport]:
    """Yields a report every `interval` seconds. Raises Unavailable if the first request reaches no node."""
    hot_keys = HotKeysRequest(limit=limit)

    async def ask(node: Admin) -> tuple[StatsResponse, HotKeysResponse]:
        stats = await node.Stats(StatsRequest(), timeout=TIMEOUT_SECONDS)
        return stats, await node.HotKeys(hot_keys, timeout=TIMEOUT_SECONDS)

    big: list[tuple[str, int]] = []

    async def search() -> None:
        """Refreshes the big keys in the background, and rarely, because nodes scan all entries for them."""
        nonlocal big
        request = BigKeysRequest(limit=limit)
        while True:
            began = time.monotonic()
            found, _ = await nodes.ask(topology, lambda node: node.BigKeys(request, timeout=BIG_KEYS_SECONDS))
            big = [(each.key, each.bytes) for each in merge_big_keys(found, limit)]
            await asyncio.sleep(big_keys_pause(time.monotonic() - began))

    async with open_client(targets) as client, AsyncExitStack() as stack:
        topology = await client.nodes.topology()
        nodes = AllNodes(client, topology)
        searching = asyncio.create_task(search())
        stack.push_async_callback(asyncio.wait, [searching])
        stack.callback(searching.cancel)
        while True:
            started_at = time.monotonic()
            found, failures = await nodes.ask(topology, ask)
            stats = {node_id: response[0] for node_id, response in found.items()}
            hot = {node_id: response[1] for node_id, response in found.items()}
            yield ClusterReport(started_at, topology, stats, hot, failures, big)
            await asyncio.sleep(started_at + interval - time.monotonic())
            client.nodes.set_members(nodes.addresses(topology))
            try:
                topology = await client.nodes.topology()
            except CacheServiceError:
                """Keep the last topology. The next report lists the members that do not respond."""


def page(now: ClusterReport, before: ClusterReport | None, limit: int) -> Group:
    """Renders one screen of `top`, with rates since the report `before`, or else since each node's start."""
    namespaces, callers = NamespaceTotals(), NamespaceTotals()
    nodes: list[tuple[Any, ...]] = []
    shares = ring_of(now.topology).shares()
    for member in now.topology.members:
        response = now.stats.get(member.node_id)
        if response is None:
            nodes.append((member.node_id, state_of(member), *["-"] * (len(_TOP_NODE_COLUMNS) - 2)))
            continue
        earlier, seconds = _baseline(response, now, before)
        namespaces.add(response.namespaces, earlier.namespaces, seconds)
        callers.add(callers_of(response), callers_of(earlier), seconds)
        hits, misses = response.hits - earlier.hits, response.misses - earlier.misses
        nodes.append(
            (
                member.node_id,
                state_of(member),
                response.bytes // _MIB,
                f"{response.bytes / response.max_bytes:.0%}",
                response.entries,
                round((hits + misses) / seconds),
                format_hit_ratio(hits, misses),
                _hit_ratio_change(response, 0.5),
                _hit_ratio_change(response, 2.0),
                round((response.sets - earlier.sets) / seconds),
                round((response.evictions - earlier.evictions) / seconds),
                f"{shares.get(member.node_id, 0):.1%}",
                response.left_to_hand_off,
            )
        )
    used = [
        (
            each.name or "(none)",
            each.entries,
            each.size // _MIB,
            round(each.hits + each.misses),
            each.hit_ratio,
            f"{each.saved_seconds:,.1f}",
        )
        for each in namespaces.ranked(limit)
    ]
    services = [
        (each.name, round(each.hits + each.misses), each.hit_ratio, f"{each.saved_seconds:,.1f}")
        for each in callers.ranked(limit)
        if each.name
    ]
    slow = slow_call_rows(now.stats.values(), 1)
    hottest = merge_hot_keys({node_id: rates_of(response) for node_id, response in now.hot.items()})
    hot = [(key, round(sum(rates.values()))) for key, rates in hottest[:limit]]
    title = f"{now.topology.cluster_id} at {time.strftime('%H:%M:%S')}: {pluralize(len(now.stats), 'node')}"
    return Group(
        Text(f"{title}; {_savings(namespaces.saved_seconds)}"),
        FoldedTable(_TOP_NODE_COLUMNS, nodes),
        *(Text(f"{node_id} did not respond: {why}") for node_id, why in now.failures.items()),
        Text(),
        build_table(_TOP_NAMESPACE_COLUMNS, used),
        Text(),
        *((build_table(_TOP_CALLER_COLUMNS, services), Text()) if services else ()),
        build_table(("key", "operations/s"), hot),
        Text(),
        *((build_table(("big key", "bytes"), now.big), Text()) if now.big else ()),
        *((FoldedTable(SLOW_CALL_COLUMNS, slow), Text()) if slow else ()),
    )


def _savings(queries: float) -> str:
    """`queries` is the load time saved per second, which by Little's law is a number of concurrent loads."""
    if not queries:
        return "no database time saved"
    if queries < 1:
        return f"saves about {queries * 1_000:,.0f} ms of database time per second"
    return (
        f"saves about {pluralize(round(queries), 'concurrent database query', 'concurrent database queries')}"
    )


def _baseline(
    response: StatsResponse, now: ClusterReport, before: ClusterReport | None
) -> tuple[StatsResponse, float]:
    """Returns the node's previous statistics and their age in seconds; zeros and its uptime if it is new."""
    earlier = None if before is None else before.stats.get(response.node_id)
    if before is None or earlier is None or earlier.uptime_seconds > response.uptime_seconds:
        return StatsResponse(), max(response.uptime_seconds, 1e-3)
    return earlier, now.at - before.at


def _hit_ratio_change(response: StatsResponse, factor: float) -> str:
    """Returns by how much the hit ratio since the start would change with `factor` times the memory."""
    reads = gained = 0.0
    for part in response.parts:
        expected = {estimate.factor: estimate.hit_ratio for estimate in part.estimates}
        reads += part.hits + part.misses
        gained += expected.get(factor, 0.0) * (part.hits + part.misses) - part.hits
    # More memory cannot lower the hit ratio: the opposite sign is sampling error.
    gained = max(0.0, gained) if factor > 1 else min(0.0, gained)
    return f"{gained / reads:+z.1%}" if reads else "-"


@dataclass
class NamespaceTotal:
    """A namespace's usage, summed over all nodes. Hits, misses and saved seconds are counts or rates."""

    name: str
    entries: int = 0
    size: int = 0
    uncompressed_size: int = 0
    """Size of the entries in bytes without compression."""
    hits: float = 0.0
    misses: float = 0.0
    saved_seconds: float = 0.0

    @property
    def hit_ratio(self) -> str:
        return format_hit_ratio(self.hits, self.misses)


class NamespaceTotals:
    """Sums the per-namespace statistics of several nodes."""

    def __init__(self) -> None:
        self._by_name: dict[str, NamespaceTotal] = {}

    def add(
        self,
        usages: Iterable[admin_pb2.NamespaceUsage],
        before: Iterable[admin_pb2.NamespaceUsage] = (),
        seconds: float = 1.0,
    ) -> None:
        """Adds one node's usage. Counters contribute their increase since `before`, divided by `seconds`."""
        earlier = {usage.namespace: usage for usage in before}
        for usage in usages:
            name = usage.namespace
            since = earlier.get(name) or admin_pb2.NamespaceUsage()
            total = self._by_name.setdefault(name, NamespaceTotal(name))
            total.entries += usage.entries
            total.size += usage.bytes
            total.uncompressed_size += usage.bytes + usage.saved_bytes
            total.hits += (usage.hits - since.hits) / seconds
            total.misses += (usage.misses - since.misses) / seconds
            total.saved_seconds += (usage.saved_seconds - since.saved_seconds) / seconds

    @property
    def saved_seconds(self) -> float:
        return sum(each.saved_seconds for each in self._by_name.values())

    def ranked(self, count: int) -> list[NamespaceTotal]:
        """Returns the top `count` namespaces by saved load time, then by hits, then by size."""
        found = self._by_name.values()
        return sorted(found, key=lambda each: (-each.saved_seconds, -each.hits, -each.size))[:count]


def callers_of(response: admin_pb2.StatsResponse) -> list[admin_pb2.NamespaceUsage]:
    """Returns per-caller statistics as NamespaceUsage, so that NamespaceTotals can sum them."""
    return [
        admin_pb2.NamespaceUsage(
            namespace=usage.caller, hits=usage.hits, misses=usage.misses, saved_seconds=usage.saved_seconds
        )
        for usage in response.callers
    ]


def format_hit_ratio(hits: float, misses: float) -> str:
    return f"{hits / (hits + misses):.1%}" if hits + misses else "-"


def slow_call_rows(found: Iterable[StatsResponse], each: int) -> list[tuple[str | int, ...]]:
    """Returns table rows for the slowest calls: at most `each` per main cause of delay."""
    by_reason: defaultdict[str, list[tuple[float, str, SlowCall]]] = defaultdict(list)
    for response in found:
        for call in response.slow_calls:
            by_reason[call.spent[0].reason].append((call.seconds, response.node_id, call))
    slowest = [call for calls in by_reason.values() for call in nlargest(each, calls, key=_seconds)]
    return [_slow_call_row(node_id, call) for _, node_id, call in sorted(slowest, key=_seconds, reverse=True)]


def _seconds(call: tuple[float, str, SlowCall]) -> float:
    return call[0]


def _slow_call_row(node_id: str, call: SlowCall) -> tuple[str | int, ...]:
    parts = [(part.reason, round(part.seconds * 1_000)) for part in call.spent]
    return (
        call.method.rpartition(".v1.")[2],
        node_id,
        call.namespace or "(none)",
        call.caller or "(unknown)",
        round(call.seconds * 1_000),
        round(call.seconds_ago),
        ", ".join(f"{reason} {ms:,}" for reason, ms in parts if ms),
    )
