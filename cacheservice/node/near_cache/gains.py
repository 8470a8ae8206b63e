"""Estimates which namespaces would gain from the setting near_cache."""

from typing import Final

from cacheservice.keys import namespace_of
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.shard.shard import Shard

KEYS: Final = 1_000
MIN_RATE: Final = 1.0
"""Operations per second from which a key counts as popular."""
READS_PER_WRITE: Final = 10
"""With fewer, too many copies would be recalled before they have paid for themselves."""


def gains(shard: Shard, namespaces: Namespaces) -> dict[str, float]:
    """Returns the reads per second of popular keys, by the namespaces that could get the setting."""
    found: dict[str, float] = {}
    popular, traffic = shard.hot_keys(KEYS), shard.traffic()
    for key, rate in popular:
        name, policy = namespace_of(key), namespaces.of(key)
        counters = traffic.get(name)
        if rate >= MIN_RATE and name and counters is not None and not (policy.near_cache or policy.is_strict):
            reads, writes = sum(counters.reads), counters.writes + counters.deletes
            if reads >= READS_PER_WRITE * writes:
                share = reads / (1 + reads + writes + counters.local_hits + counters.local_misses)
                found[name] = found.get(name, 0.0) + rate * share
    return found
