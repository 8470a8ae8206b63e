"""Sums up the nodes' concurrent loads, and suggests max_concurrent_loads."""

from collections import defaultdict
from collections.abc import Iterable
from math import ceil
from typing import Final, NamedTuple

from cacheservice.v1.admin_pb2 import OriginLoads, StatsResponse

MIN_SUGGESTED: Final = 10
"""A database with one core bears as many."""


class ConcurrentLoads(NamedTuple):
    """The loads from one origin that run at a time, on all nodes together; see `OriginLoads`."""

    origin: str
    running: int
    usual: float
    highest: int
    """An upper bound: the nodes may have had their highest numbers at different times."""
    max_concurrent_loads: int
    suggested: int


def concurrent_loads(stats: Iterable[StatsResponse]) -> list[ConcurrentLoads]:
    """Returns a row for each origin that has had a load, sorted by name."""
    by_origin: defaultdict[str, list[OriginLoads]] = defaultdict(list)
    for response in stats:
        for each in response.origins:
            by_origin[each.origin].append(each)
    return [
        ConcurrentLoads(
            name,
            sum(each.running for each in nodes),
            round(sum(each.usual for each in nodes), 1),
            sum(each.highest for each in nodes),
            max(each.max_concurrent_loads for each in nodes),
            max(MIN_SUGGESTED, ceil(sum(each.suggested for each in nodes))),
        )
        for name, nodes in sorted(by_origin.items())
        if any(each.highest for each in nodes)
    ]
