"""The commands hotkeys and bigkeys, which list the most used and the largest keys of a cluster."""

from collections import Counter
from collections.abc import Mapping
from typing import Annotated, NamedTuple

import typer

from cacheservice.cli.connecting import (
    TIMEOUT_SECONDS,
    Admin,
    exit_if_incomplete,
    query_all_nodes,
    with_tls_flags,
)
from cacheservice.cli.terminal.output import DEFAULT_TARGET, Json, KeysLimit, Target, fail, print_json, run
from cacheservice.cli.terminal.tables import print_table
from cacheservice.limits import BIG_KEYS_SECONDS
from cacheservice.v1 import admin_pb2
from cacheservice.v1.admin_pb2 import HotKeysRequest, HotKeysResponse

_MAX_CURRENT_HOT_KEYS = 1_000
"""Maximum number of hot keys that a node reports by current request rate."""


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
