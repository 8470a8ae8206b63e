"""Limits how many loads of a namespace begin in a second (max_loads_per_second)."""

import math
from collections.abc import Callable
from typing import Final

from cacheservice.keys import namespace_of
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.ring import Ring, colocated_in

SLACK_MS: Final = 50
"""Time by which a load may begin early. Waiting callers poll, and would otherwise each begin too late."""
_SECOND_MS: Final = 1_000
_LONGEST_POLL_MS: Final = 2_000
"""Time within which a caller whose load was delayed asks again."""
_LONG_AGO: Final = -1e18


class LoadLimit:
    """Rate limiter for the loads of a namespace (GCRA, the generic cell rate algorithm of ITU-T I.371).

    The limit holds for every one-second window; the sustained rate is 5 % below it.
    """

    def __init__(self, rate: float) -> None:
        """`rate` is the maximum number of loads per second on all nodes together."""
        self._rate = rate
        self._pause_ms = 0.0
        self._last = _LONG_AGO
        """Scheduled time of the last load in ms, which may have begun up to SLACK_MS earlier."""
        self._delayed_at = _LONG_AGO
        self._last_query = 0
        self.set_share(1)

    def set_share(self, share: float) -> None:
        """Sets this node's fraction of the cluster-wide load rate, from 0 to 1."""
        rate = self._rate * share
        if rate >= 1:
            self._pause_ms = (_SECOND_MS + SLACK_MS) / int(rate)
        else:
            self._pause_ms = _SECOND_MS / rate if rate else math.inf

    def is_idle(self, now: int) -> bool:
        """Whether a load would be admitted without slack, and no caller is still waiting for its turn."""
        return now >= max(self._last + self._pause_ms, self._delayed_at + _LONGEST_POLL_MS)

    def wait_ms(self, now: int, query: int = 0) -> int:
        """Admits a load and returns 0, or returns the milliseconds until one is admitted, at most 1,000.

        `query` is the id that the keys of one query share, or 0. Only the first of them counts.
        """
        if query and query == self._last_query:
            return 0
        scheduled = self._last + self._pause_ms
        if now < scheduled - SLACK_MS:
            self._delayed_at = float(now)
            return math.ceil(min(scheduled - SLACK_MS - now, _SECOND_MS))
        self._last, self._last_query = max(scheduled, now), query
        return 0


class LoadLimits:
    """This node's load rate limiters by namespace. Namespaces without settings share one."""

    def __init__(self, namespaces: Namespaces, rate_of: Callable[[NamespacePolicy], float]) -> None:
        """`rate_of` returns a namespace's loads per second on all nodes together; 0 for no limit."""
        self._default = _limit(rate_of(namespaces.default))
        self._by_name = {name: _limit(rate_of(policy)) for name, policy in namespaces.by_name.items()}
        self._all = [limit for limit in (self._default, *self._by_name.values()) if limit is not None]

    def ring_changed(self, ring: Ring, node_id: str) -> None:
        """Scales each rate limit to the share of the hash space that this node is the primary of.

        The primary of a colocated namespace gets its whole rate.
        """
        if self._all:
            share = ring.share_of(node_id)
            for name, limit in [("", self._default), *self._by_name.items()]:
                if limit is not None:
                    has_all = colocated_in(f"{name}:", ring.colocated) and ring.owns(node_id, [f"{name}:"])
                    limit.set_share(1.0 if has_all else share)

    def of(self, key: str) -> LoadLimit | None:
        if not self._all:
            return None
        return self._by_name.get(namespace_of(key), self._default)


def _limit(rate: float) -> LoadLimit | None:
    return LoadLimit(rate) if rate else None
