"""bigkeys: shows the keys with the largest values."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from cacheservice.cli.all_nodes import ask_all, end_if_incomplete
from cacheservice.cli.connecting import connected
from cacheservice.cli.output import DEFAULT_TARGET, Json, KeysLimit, Target, print_json, print_table, run
from cacheservice.v1 import admin_pb2

SEARCH_SECONDS = 60.0
"""Time that each node has to look at all its entries."""


class BigKey(NamedTuple):
    """A key, the size of its value, and the nodes that have reported it."""

    key: str
    bytes: int
    nodes: list[str]

    def row(self) -> tuple[str, int, str]:
        return self.key, self.bytes, ", ".join(self.nodes)


@connected
def bigkeys(
    limit: KeysLimit = 20,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Show the keys with the largest values, and the nodes that hold them.

    Each node looks at all its entries. The exit code is 1 if a node did not answer.
    """
    request = admin_pb2.BigKeysRequest(limit=limit)
    found, silent = run(ask_all(target, lambda node: node.BigKeys(request, timeout=SEARCH_SECONDS)))
    largest = largest_of(found, limit)
    if json:
        print_json({"keys": [big._asdict() for big in largest], "silent": silent})
    else:
        print_table(BigKey._fields, [big.row() for big in largest])
    end_if_incomplete(silent)


def largest_of(found: Mapping[str, admin_pb2.BigKeysResponse], limit: int) -> list[BigKey]:
    """Combines the answers, given by node. The largest value comes first."""
    sizes: dict[str, dict[str, int]] = {}
    for node_id, answer in found.items():
        for big in answer.keys:
            sizes.setdefault(big.key, {})[node_id] = big.bytes
    keys = [BigKey(key, max(nodes.values()), list(nodes)) for key, nodes in sizes.items()]
    return sorted(keys, key=lambda big: -big.bytes)[:limit]
