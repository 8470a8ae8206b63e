"""top: shows the load of a cluster, live."""

from __future__ import annotations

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

from cacheservice.cli.all_nodes import TIMEOUT_SECONDS, Admin, AllNodes, end_without_result
from cacheservice.cli.bigkeys import SEARCH_SECONDS, largest_of
from cacheservice.cli.connecting import connected, open_client
from cacheservice.cli.hotkeys import merged, rates_of
from cacheservice.cli.members import state_of
from cacheservice.cli.namespace_totals import NamespaceTotals, callers_of, shown_ratio
from cacheservice.cli.output import (
    DEFAULT_TARGET,
    FoldedTable,
    Target,
    console_for_tables,
    counted,
    run,
    split_targets,
    table_of,
)
from cacheservice.cli.slow_calls import SLOW_CALL_COLUMNS, slow_call_rows
from cacheservice.client.cluster.placement import ring_of
from cacheservice.errors import CacheServiceError
from cacheservice.server.config import MiB
from cacheservice.v1.admin_pb2 import (
    BigKeysRequest,
    HotKeysRequest,
    HotKeysResponse,
    StatsRequest,
    StatsResponse,
)
from cacheservice.v1.cluster_pb2 import Topology

_NODE_COLUMNS = (
    "node",
    "state",
    "MiB",
    "full",
    "entries",
    "reads/s",
    "hit ratio",
    "with half the memory",
    "with twice",
    "writes/s",
    "evicted/s",
    "ring",
    "to hand off",
)
_NAMESPACE_COLUMNS = ("namespace", "entries", "MiB", "reads/s", "hit ratio", "loads saved")
_CALLER_COLUMNS = ("caller", "reads/s", "hit ratio", "loads saved")


@dataclass(frozen=True)
class ClusterReport:
    """What the nodes said at one time."""

    at: float
    """By time.monotonic."""
    topology: Topology
    stats: Mapping[str, StatsResponse]
    hot: Mapping[str, HotKeysResponse]
    silent: Mapping[str, str]
    """Why other nodes did not answer."""
    big: Sequence[tuple[str, int]] = ()
    """The keys with the largest values and their bytes, as of the last search that has ended."""


@connected
def top(
    interval: Annotated[
        float, typer.Option("--interval", min=0.5, max=3_600, help="Seconds between two reports.")
    ] = 2.0,
    count: Annotated[
        int, typer.Option("--count", min=0, help="Stop after so many reports; 0 means never.")
    ] = 0,
    limit: Annotated[
        int, typer.Option("--limit", min=1, max=1_000, help="Maximum number of namespaces and of keys.")
    ] = 10,
    target: Target = DEFAULT_TARGET,
) -> None:
    """Show the load, memory and savings of the cluster, until Ctrl-C.

    The first report has the averages since the nodes were started, and each later one those since the report
    before it.
    """
    try:
        run(_show(split_targets(target), interval, count, limit))
    except KeyboardInterrupt:
        raise typer.Exit from None


async def _show(targets: list[str], interval: float, count: int, limit: int) -> None:
    console = console_for_tables()
    before: ClusterReport | None = None
    shown = 0
    with ExitStack() as stack:
        show: Callable[[Group], None] = console.print
        if console.is_terminal:
            screen = stack.enter_context(Live(console=console, screen=True, auto_refresh=False))
            show = partial(screen.update, refresh=True)
        async for report in reports(targets, interval, limit):
            if before is None and not report.stats:
                stack.close()  # The message would vanish with the screen.
                end_without_result(report.silent)
            show(page(report, before, limit))
            before = report
            shown += 1
            if shown == count:
                return


async def reports(targets: list[str], interval: float, limit: int) -> AsyncGenerator[ClusterReport]:
    """Yields a report every `interval` seconds. Raises Unavailable if no node answers at first."""
    hot_keys = HotKeysRequest(limit=limit)

    async def ask(node: Admin) -> tuple[StatsResponse, HotKeysResponse]:
        stats = await node.Stats(StatsRequest(), timeout=TIMEOUT_SECONDS)
        return stats, await node.HotKeys(hot_keys, timeout=TIMEOUT_SECONDS)

    big: list[tuple[str, int]] = []

    async def search() -> None:
        """Nodes look at all their entries for this, so it is done rarely, and no report waits for it."""
        nonlocal big
        request = BigKeysRequest(limit=limit)
        while True:
            found, _ = await nodes.ask(topology, lambda node: node.BigKeys(request, timeout=SEARCH_SECONDS))
            big = [(each.key, each.bytes) for each in largest_of(found, limit)]
            await asyncio.sleep(SEARCH_SECONDS)

    async with open_client(targets) as client, AsyncExitStack() as stack:
        topology = await client.nodes.topology()
        nodes = AllNodes(client, topology)
        searching = asyncio.create_task(search())
        stack.push_async_callback(asyncio.wait, [searching])
        stack.callback(searching.cancel)
        while True:
            began = time.monotonic()
            found, silent = await nodes.ask(topology, ask)
            stats = {node_id: answer[0] for node_id, answer in found.items()}
            hot = {node_id: answer[1] for node_id, answer in found.items()}
            yield ClusterReport(began, topology, stats, hot, silent, big)
            await asyncio.sleep(began + interval - time.monotonic())
            client.nodes.learn(nodes.addresses(topology))
            try:
                topology = await client.nodes.topology()
            except CacheServiceError:
                """The members are asked all the same, and the report says which of them are silent."""


def page(now: ClusterReport, before: ClusterReport | None, limit: int) -> Group:
    """Returns what is shown: rates since the report before, or since each node's start."""
    namespaces, callers = NamespaceTotals(), NamespaceTotals()
    nodes: list[tuple[Any, ...]] = []
    shares = ring_of(now.topology).shares()
    for member in now.topology.members:
        answer = now.stats.get(member.node_id)
        if answer is None:
            nodes.append((member.node_id, state_of(member), *["-"] * (len(_NODE_COLUMNS) - 2)))
            continue
        earlier, seconds = _since(answer, now, before)
        namespaces.add(answer.namespaces, earlier.namespaces, seconds)
        callers.add(callers_of(answer), callers_of(earlier), seconds)
        hits, misses = answer.hits - earlier.hits, answer.misses - earlier.misses
        nodes.append(
            (
                member.node_id,
                state_of(member),
                answer.bytes // MiB,
                f"{answer.bytes / answer.max_bytes:.0%}",
                answer.entries,
                round((hits + misses) / seconds),
                shown_ratio(hits, misses),
                _gain(answer, 0.5),
                _gain(answer, 2.0),
                round((answer.sets - earlier.sets) / seconds),
                round((answer.evictions - earlier.evictions) / seconds),
                f"{shares.get(member.node_id, 0):.1%}",
                answer.left_to_hand_off,
            )
        )
    used = [
        (
            each.name or "(none)",
            each.entries,
            each.size // MiB,
            round(each.hits + each.misses),
            each.hit_ratio,
            f"{each.saved_seconds:,.1f}",
        )
        for each in namespaces.best(limit)
    ]
    services = [
        (each.name, round(each.hits + each.misses), each.hit_ratio, f"{each.saved_seconds:,.1f}")
        for each in callers.best(limit)
        if each.name
    ]
    slow = slow_call_rows(now.stats.values(), 1)
    hottest = merged({node_id: rates_of(answer) for node_id, answer in now.hot.items()})
    hot = [(key, round(sum(rates.values()))) for key, rates in hottest[:limit]]
    title = f"{now.topology.cluster_id} at {time.strftime('%H:%M:%S')}: {counted(len(now.stats), 'node')}"
    return Group(
        Text(f"{title}; without the cache, {namespaces.saved_seconds:,.1f} more loads would run at any time"),
        FoldedTable(_NODE_COLUMNS, nodes),
        *(Text(f"{node_id} did not answer: {why}") for node_id, why in now.silent.items()),
        Text(),
        table_of(_NAMESPACE_COLUMNS, used),
        Text(),
        *((table_of(_CALLER_COLUMNS, services), Text()) if services else ()),
        table_of(("key", "operations/s"), hot),
        Text(),
        *((table_of(("big key", "bytes"), now.big), Text()) if now.big else ()),
        *((FoldedTable(SLOW_CALL_COLUMNS, slow), Text()) if slow else ()),
    )


def _since(
    answer: StatsResponse, now: ClusterReport, before: ClusterReport | None
) -> tuple[StatsResponse, float]:
    """Returns what the node said before, and how many seconds ago; zeros if it has been started since."""
    earlier = None if before is None else before.stats.get(answer.node_id)
    if before is None or earlier is None or earlier.uptime_seconds > answer.uptime_seconds:
        return StatsResponse(), max(answer.uptime_seconds, 1e-3)
    return earlier, now.at - before.at


def _gain(answer: StatsResponse, factor: float) -> str:
    """Returns by how much the hit ratio since the start would change with `factor` times the memory."""
    reads = gained = 0.0
    for part in answer.parts:
        expected = {estimate.factor: estimate.hit_ratio for estimate in part.estimates}
        reads += part.hits + part.misses
        gained += expected.get(factor, 0.0) * (part.hits + part.misses) - part.hits
    # The other sign can only be an error of the sample.
    gained = max(0.0, gained) if factor > 1 else min(0.0, gained)
    return f"{gained / reads:+z.1%}" if reads else "-"
