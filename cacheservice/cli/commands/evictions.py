"""Tells whether a cluster has evicted the entries that an import, copy or restore has brought."""

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple, Self

from cacheservice.cli.connecting import TIMEOUT_SECONDS, AllNodes
from cacheservice.cli.terminal.output import pluralize, printable
from cacheservice.client import Client
from cacheservice.errors import CacheServiceError
from cacheservice.tools.importers.arrivals import Arrivals, Evictions
from cacheservice.v1.admin_pb2 import StatsRequest, StatsResponse


class Verdict(NamedTuple):
    """The evicted entries, as sentences. `problems` are about those that the caller cannot accept."""

    evicted: int
    problems: list[str]
    warnings: list[str]


class EvictionCheck:
    """Compares the nodes' counters before and after a transfer, and checks its keys if they have grown."""

    def __init__(self, client: Client, arrivals: Arrivals, before: dict[str, StatsResponse] | None) -> None:
        self.by_namespace: Counter[str] | None = None
        """After `end`: the copies that nodes have evicted meanwhile, of any entries; None if unknown."""
        self._client = client
        self._arrivals = arrivals
        self._before = before

    @classmethod
    async def begin(cls, client: Client, arrivals: Arrivals) -> Self:
        return cls(client, arrivals, await _statistics(client))

    async def end(self, is_needed: Callable[[str], bool], is_stopped: Callable[[], bool]) -> Verdict:
        """The eviction of a key for which `is_needed` holds is a problem, and any other a warning."""
        if await self._has_evicted_nothing():
            return Verdict(0, [], [])
        needed, others = Evictions(self._client.nodes), Evictions(self._client.nodes)
        problems: list[str] = []
        warnings: list[str] = []
        try:
            await needed.check(filter(is_needed, self._arrivals.keys()), is_stopped)
            await others.check((key for key in self._arrivals.keys() if not is_needed(key)), is_stopped)  # noqa: SIM118
        except (CacheServiceError, OSError) as error:
            is_likely = any(is_needed(f"{name}:") for name in self.by_namespace or ())
            (problems if is_likely else warnings).append(f"cannot tell whether entries were evicted: {error}")
        for found, sentences in ((needed, problems), (others, warnings)):
            if found.count:
                names = ", ".join(printable(name) or "(none)" for name in sorted(found.namespaces.counts))
                sentences.append(
                    f"{pluralize(found.count, 'entry', 'entries')} that had arrived"
                    f" {'was' if found.count == 1 else 'were'} evicted from {names}"
                    f" (such as {printable(found.example)}): raise max_memory, or the namespace's share"
                )
        if unexplained := needed.unexplained + others.unexplained:
            warnings.append(f"the nodes cannot tell why {unexplained:,} of the entries have gone again")
        return Verdict(needed.count + others.count, problems, warnings)

    async def _has_evicted_nothing(self) -> bool:
        before, after = self._before, await _statistics(self._client)
        if before is None or after is None:
            return False
        # For each node, so that one that has restarted or left hides no evictions of the others.
        self.by_namespace = Counter()
        for node_id, stats in after.items():
            earlier = before.get(node_id, StatsResponse()).evictions_by_namespace
            self.by_namespace += Counter(stats.evictions_by_namespace) - Counter(earlier)
        has_same_nodes = before.keys() == after.keys() and all(
            stats.uptime_seconds >= before[node_id].uptime_seconds for node_id, stats in after.items()
        )
        return has_same_nodes and not (self.by_namespace or self._arrivals.resumes)


async def _statistics(client: Client) -> dict[str, StatsResponse] | None:
    """Returns each node's statistics; None if one does not respond, or the caller is no operator."""
    try:
        topology = await client.nodes.topology()
    except CacheServiceError:
        return None
    request = StatsRequest()
    found, failures = await AllNodes(client, topology).ask(
        topology, lambda node: node.Stats(request, timeout=TIMEOUT_SECONDS)
    )
    return None if failures else found
