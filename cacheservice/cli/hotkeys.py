"""hotkeys: shows the keys that get the most requests."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Annotated

import typer

from cacheservice.cli.all_nodes import TIMEOUT_SECONDS, Admin, ask_all, end_if_incomplete
from cacheservice.cli.connecting import connected
from cacheservice.cli.output import DEFAULT_TARGET, Json, Target, fail, print_json, print_table, run
from cacheservice.v1.admin_pb2 import HotKeysRequest, HotKeysResponse

_MOST_AT_PRESENT = 1_000
"""Maximum number of keys that a node lists by their present load."""


@connected
def hotkeys(
    limit: Annotated[
        int,
        typer.Option(
            "--limit",
            min=1,
            max=10_000,
            help=f"Maximum number of keys; above {_MOST_AT_PRESENT:,} only with --hours.",
        ),
    ] = 20,
    hours: Annotated[
        int,
        typer.Option(
            "--hours",
            min=0,
            max=24,
            help="Show what was read most in so many of the last hours and the present one.",
        ),
    ] = 0,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Show the keys with the most operations per second, in total and for each node.

    With --hours, show those that were read most in that time; `cacheservice warm` loads what --json prints.
    The exit code is 1 if a node did not answer.
    """
    if limit > _MOST_AT_PRESENT and not hours:
        fail(f"--limit is above {_MOST_AT_PRESENT:,}, which needs --hours", code=2)

    async def rates(node: Admin) -> dict[str, float]:
        return rates_of(await node.HotKeys(HotKeysRequest(limit=limit), timeout=TIMEOUT_SECONDS))

    async def reads(node: Admin) -> dict[str, float]:
        total = Counter[str]()
        for hour in range(1, hours + 2):
            answer = await node.HotKeys(HotKeysRequest(hour=hour), timeout=TIMEOUT_SECONDS)
            total.update({hot.key: hot.reads for hot in answer.keys})
        return dict(total)

    found, silent = run(ask_all(target, reads if hours else rates))
    keys = merged(found)[:limit]
    if json:
        figure = "reads" if hours else "operations_per_second"
        print_json(
            {
                "keys": [
                    {"key": key, figure: sum(of_nodes.values()), "nodes": of_nodes} for key, of_nodes in keys
                ],
                "silent": silent,
            }
        )
        end_if_incomplete(silent)
        return
    rows = [
        (
            key,
            round(sum(of_nodes.values())),
            ", ".join(f"{node_id} {number:,.0f}" for node_id, number in of_nodes.items()),
        )
        for key, of_nodes in keys
    ]
    print_table(("key", "reads" if hours else "operations a second", "nodes"), rows)
    end_if_incomplete(silent)


def rates_of(answer: HotKeysResponse) -> dict[str, float]:
    """Returns the operations per second by key."""
    return {hot.key: hot.operations_per_second for hot in answer.keys}


def merged(found: Mapping[str, Mapping[str, float]]) -> list[tuple[str, dict[str, float]]]:
    """Takes the figures of keys by node, and returns those of nodes by key. The highest total comes first."""
    by_key: dict[str, dict[str, float]] = {}
    for node_id, keys in found.items():
        for key, number in keys.items():
            by_key.setdefault(key, {})[node_id] = number
    return sorted(by_key.items(), key=lambda item: -sum(item[1].values()))
