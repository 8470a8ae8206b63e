"""The misses, uncached calls and verified hits of each namespace, on all nodes together."""

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from cacheservice.v1.admin_pb2 import NamespaceUsage

CAUSES: Final = {
    "expired": "expired",
    "evicted": "evicted",
    "deleted": "deleted",
    "invalidated_tag": "invalidated by tag",
    "invalidated_prefix": "invalidated by prefix",
    "invalidated_follower": "invalidated by the follower",
    "invalidated_region": "invalidated by another region",
    "lost": "lost with a node",
    "too_large": "too large to store",
    "unstored_write": "outdated by an unstored write",
    "undecodable": "not decodable by a client",
    "found_stale": "found stale by verification",
    "not_seen": "not seen before",
    "unknown": "unknown",
}
"""The words for each `MissCount.cause`."""
_VERDICTS: Final = ("current", "stale", "unstable", "unconfirmed")


@dataclass(slots=True)
class NamespaceFigures:
    """The sums of a namespace's `NamespaceUsage`, since the nodes started."""

    name: str
    bytes: int = 0
    hits: int = 0
    misses: int = 0
    causes: Counter[str] = field(default_factory=Counter)
    """Misses by cause. They add up to `misses`."""
    expired: Counter[str] = field(default_factory=Counter)
    """The fields of `ExpiredMisses`."""
    verified: Counter[str] = field(default_factory=Counter)
    """Verified hits by verdict."""
    stale_seconds_ago: float = math.inf
    uncached: Counter[str] = field(default_factory=Counter)
    """The calls that clients have reported, by reason."""

    @property
    def reads(self) -> int:
        return self.hits + self.misses

    def add(self, usage: NamespaceUsage) -> None:
        self.bytes += usage.bytes
        self.hits += usage.hits
        self.misses += usage.misses
        known = {each.cause: each.misses for each in usage.miss_causes if each.cause != "unknown"}
        self.causes += Counter({**known, "unknown": usage.misses - sum(known.values())})
        self.expired += Counter({each.name: count for each, count in usage.expired.ListFields()})
        self.verified += Counter({verdict: getattr(usage.verified, verdict) for verdict in _VERDICTS})
        self.uncached.update({each.reason: each.calls for each in usage.uncached})
        if usage.verified.stale:
            self.stale_seconds_ago = min(self.stale_seconds_ago, usage.verified.stale_seconds_ago)

    def describe_misses(self) -> str:
        """Returns the causes with at least 0.5 % of the misses, as in "62 % expired, 38 % evicted"."""
        shares = [(cause, round(100 * count / self.misses)) for cause, count in self.causes.most_common()]
        return ", ".join(f"{share} % {CAUSES.get(cause, cause)}" for cause, share in shares if share)

    def describe_staleness(self) -> str:
        """Returns a sentence such as "99.98 % of 41,000 verified hits were current"; "" if there are none."""
        current, stale, unstable, unconfirmed = (self.verified[verdict] for verdict in _VERDICTS)
        parts = []
        if total := current + stale:
            digits = max(1, len(str(total // stale)) - 2) if stale else 0  # So that it never reads 100.
            parts.append(f"{100 * current / total:.{digits}f} % of {total:,} verified hits were current")
        if unstable:
            parts.append(f"{unstable:,} left out, as their values changed between two loads")
        if unconfirmed:
            parts.append(f"{unconfirmed:,} differed, but got no second load")
        return "; ".join(parts)


def merge_namespaces(usages: Iterable[NamespaceUsage]) -> list[NamespaceFigures]:
    """Adds up the nodes' figures. Returns them as `by_misses` does."""
    by_name: dict[str, NamespaceFigures] = {}
    for usage in usages:
        by_name.setdefault(usage.namespace, NamespaceFigures(usage.namespace)).add(usage)
    return by_misses(by_name.values())


def by_misses(namespaces: Iterable[NamespaceFigures]) -> list[NamespaceFigures]:
    """Returns the namespaces that were read or had uncached calls, the most misses first."""
    return sorted((each for each in namespaces if each.reads or each.uncached), key=lambda each: -each.misses)
