"""How many values a second callers may begin to load, so that a cold node does not flood the origin."""

from __future__ import annotations

import math
from typing import Final

from cacheservice.namespace import namespace_of
from cacheservice.node.shard.namespaces import Namespaces
from cacheservice.ring import Ring

SLACK_MS: Final = 50
"""How much earlier than its turn a load may begin. Callers who wait ask now and then. Without this, the time
until the next one asks would be lost each time."""
_SECOND_MS: Final = 1_000
_LONG_AGO: Final = -1e18


class LoadLimit:
    """Spreads the loads of a namespace evenly (GCRA, the generic cell rate algorithm of ITU-T I.371).

    In no second do more of them begin than are allowed, and in the long run a twentieth less.
    """

    def __init__(self, most: float) -> None:
        """`most` is the number of loads a second on all nodes together."""
        self._most = most
        self._pause_ms = 0.0
        self._last = _LONG_AGO
        """When the turn of the last load was, which may have begun a little earlier."""
        self.give_share(1)

    def give_share(self, share: float) -> None:
        """Sets which part of the loads this node may allow, from 0 to 1."""
        most = self._most * share
        if most >= 1:
            self._pause_ms = (_SECOND_MS + SLACK_MS) / int(most)
        else:
            self._pause_ms = _SECOND_MS / most if most else math.inf

    def wait_ms(self, now: int) -> int:
        """Returns 0 if a load may begin, and counts it; otherwise the time until the next one may, up to a
        second."""
        turn = self._last + self._pause_ms
        if now < turn - SLACK_MS:
            return math.ceil(min(turn - SLACK_MS - now, _SECOND_MS))
        self._last = max(turn, now)
        return 0


class LoadLimits:
    """The limits of this node, by namespace. Those without settings of their own have a common one."""

    def __init__(self, namespaces: Namespaces) -> None:
        self._default = _limit(namespaces.default.max_loads_per_second)
        self._by_name = {
            name: _limit(policy.max_loads_per_second) for name, policy in namespaces.by_name.items()
        }
        self._all = [limit for limit in (self._default, *self._by_name.values()) if limit is not None]

    def ring_changed(self, ring: Ring, node_id: str) -> None:
        """Gives this node its share: that of the keys that it owns."""
        if self._all:
            share = ring.shares().get(node_id, 0.0)
            for limit in self._all:
                limit.give_share(share)

    def of(self, key: str) -> LoadLimit | None:
        if not self._all:
            return None
        return self._by_name.get(namespace_of(key), self._default)


def _limit(most: float) -> LoadLimit | None:
    return LoadLimit(most) if most else None
