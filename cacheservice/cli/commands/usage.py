"""Sums and formats the figures that stats and top share."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from heapq import nlargest

from cacheservice.v1 import admin_pb2
from cacheservice.v1.admin_pb2 import SlowCall, StatsResponse

MIB = 1024 * 1024

SLOW_CALL_COLUMNS = ("slow call", "node", "namespace", "caller", "ms", "seconds ago", "ms spent on")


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
