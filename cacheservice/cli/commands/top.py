"""The command top, which shows the load of a cluster, and updates it."""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any

import typer
from rich.console import Group
from rich.live import Live
from rich.text import Text

from cacheservice.cli.commands.admin import state_of
from cacheservice.cli.commands.key_reports import merge_big_keys, merge_hot_keys, rates_of
from cacheservice.cli.commands.usage import (
    MIB,
    SLOW_CALL_COLUMNS,
    NamespaceTotals,
    callers_of,
    format_hit_ratio,
    slow_call_rows,
)
from cacheservice.cli.connecting import (
    TIMEOUT_SECONDS,
    Admin,
    AllNodes,
    exit_without_results,
    open_client,
    with_tls_flags,
)
from cacheservice.cli.terminal.keyboard import until_quit
from cacheservice.cli.terminal.output import (
    DEFAULT_TARGET,
    Target,
    duration_option,
    pluralize,
    run,
    split_targets,
)
from cacheservice.cli.terminal.tables import FoldedTable, build_table, console_for_tables
from cacheservice.client.cluster.placement import ring_of
from cacheservice.errors import CacheServiceError
from cacheservice.limits import BIG_KEYS_SECONDS, big_keys_pause
from cacheservice.v1.admin_pb2 import (
    BigKeysRequest,
    HotKeysRequest,
    HotKeysResponse,
    StatsRequest,
    StatsResponse,
)
from cacheservice.v1.cluster_pb2 import Topology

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
        local_hits = response.local_hits - earlier.local_hits
        nodes.append(
            (
                member.node_id,
                state_of(member),
                response.bytes // MIB,
                f"{response.bytes / response.max_bytes:.0%}",
                response.entries,
                round((hits + misses) / seconds),
                format_hit_ratio(hits + local_hits, misses + response.local_misses - earlier.local_misses),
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
            each.size // MIB,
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
