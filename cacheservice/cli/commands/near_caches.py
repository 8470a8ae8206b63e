"""What `stats` says about near caches."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from cacheservice.cli.terminal.tables import print_table
from cacheservice.errors import format_key
from cacheservice.util.units import format_duration
from cacheservice.v1.admin_pb2 import StatsResponse

MIN_GAIN: Final = 10
"""Reads per second from which a namespace is named."""
ROWS: Final = 10
_HOLDER_COLUMNS: Final = ("near cache that delays writes", "node", "writes", "their wait", "suspended for")


def near_cache_gains(found: Sequence[StatsResponse]) -> dict[str, float]:
    """Returns the namespaces that would gain most from the setting, with their reads per second."""
    gains: defaultdict[str, float] = defaultdict(float)
    for usage in (usage for response in found for usage in response.namespaces):
        gains[usage.namespace] += usage.near_cache_gain
    ranked = sorted(gains.items(), key=lambda each: -each[1])[:ROWS]
    return {name: gain for name, gain in ranked if gain >= MIN_GAIN}


def print_near_caches(found: Sequence[StatsResponse]) -> None:
    if gains := near_cache_gains(found):
        print()
    for name, gain in gains.items():
        print(
            f"{format_key(name)} would gain from near_cache = true: our clients could serve up to"
            f" {gain:,.0f} of its reads a second from their own memory."
        )
    late = [(each, response.node_id) for response in found for each in response.late_holders]
    rows = [
        (
            format_key(each.holder),
            node_id,
            each.delayed_writes,
            format_duration(each.delay_seconds),
            format_duration(each.suspended_seconds) if each.suspended_seconds else "-",
        )
        for each, node_id in sorted(late, key=lambda pair: -pair[0].delay_seconds)[:ROWS]
    ]
    if rows:
        print()
        print_table(_HOLDER_COLUMNS, rows)
