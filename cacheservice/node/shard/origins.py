"""This node's share of each origin's places. cacheservice/origin.py has the rule. Times are in seconds."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from itertools import takewhile
from math import inf
from typing import Final

from cacheservice.node.shard.concurrency import Concurrency
from cacheservice.node.shard.namespaces import NamespacePolicy, Namespaces
from cacheservice.origin import STANDING_SECONDS, Origin, Place, share_of
from cacheservice.ring import Ring, colocated_in

REPORTED_SECONDS: Final = 60
"""Time for which `status` reports a standing queue, or loads that have piled up."""


class NodeOrigin:
    """An origin as a primary sees it.

    A place is named by the token of its lease, and outlasts the lease if the key is written.
    """

    def __init__(self, policy: NamespacePolicy) -> None:
        self.stated_limit = policy.max_concurrent_loads
        """For all nodes together; 0 for none."""
        self.rule = Origin(share_of(self.stated_limit, 1))
        self.namespaces: list[str] = []
        """Those with settings of their own; "" stands for all others."""
        self.concurrency = Concurrency()
        self.sleepers: dict[asyncio.Event, None] = {}
        """Callers on this node that are held back. A free place wakes the last, which has most time left."""
        self._admitted_query = 0
        """The id of the query that took the latest place. Its other keys need none."""
        self._held_query = 0
        self._held_key = ""
        """The key under which that query is in the queue."""
        self._held_query_stands = False
        self._tokenless: dict[bytes, float] = {}
        self._stood_at = -inf
        self._piled_up_at = -inf
        self._inspected_at = -inf

    def admits(self, query: int, now: float) -> bool:
        """Whether a key may be loaded. `query` is the id that the keys of one query share, or 0."""
        return (query != 0 and query == self._admitted_query) or self.rule.admits(now)

    def has_spare_place(self, now: float) -> bool:
        """Whether a load that nobody needs may run."""
        rule = self.rule
        return rule.admits(now) and 2 * rule.running(now) < rule.share

    def hold_back(self, key: str, query: int, is_new: bool, now: float) -> bool:
        """Like `Origin.hold_back`. A query is one caller."""
        if not query or query != self._held_query or key == self._held_key:
            self._held_key = key
            self._held_query, self._held_query_stands = query, self.rule.hold_back(key, is_new, now)
            if self._held_query_stands:
                self._stood_at = now
        return self._held_query_stands

    def begin(self, key: str, token: bytes, query: int, now: float, overdue_seconds: float) -> Place | None:
        """Gives an admitted load its place. Returns None if its query has one."""
        if query and query == self._admitted_query:
            return None
        self._admitted_query = query
        place = self.rule.begin(token, key, now, overdue_seconds)
        self.concurrency.began(len(self.rule.places), now)
        self._inspect(now)
        return place

    def end(self, token: bytes, now: float, seconds: float, has_returned: bool, is_slow: bool) -> None:
        self.rule.free(token, now)
        if has_returned or not is_slow:
            self.concurrency.ended(seconds)
        if has_returned and not is_slow:
            self._free_overtaken(now - seconds, now)
        if self.sleepers:
            self.sleepers.popitem()[0].set()

    def expect_write(self, token: bytes, by: float) -> None:
        """Notes a load without a token. Often no write follows a Redis client's miss, and nobody says so.

        If a load that begins later than `by` is quick, the origin is not what keeps it, and it is given up.
        """
        if len(self._tokenless) > 2 * len(self.rule.places):
            self._tokenless = {name: at for name, at in self._tokenless.items() if name in self.rule.places}
        self._tokenless[token] = by

    def _free_overtaken(self, began: float, now: float) -> None:
        for token in list(takewhile(lambda name: self._tokenless[name] <= began, self._tokenless)):
            del self._tokenless[token]
            self.rule.free(token, now)

    def is_at_limit(self, now: float) -> bool:
        """Whether the queue for the stated limit has stood lately."""
        return self.stated_limit > 0 and now < self._stood_at + REPORTED_SECONDS

    def is_piling_up(self, now: float) -> bool:
        """Whether there is no stated limit, and lately far more slow loads have run at a time than usual."""
        self._inspect(now)
        return now < self._piled_up_at + REPORTED_SECONDS

    def _inspect(self, now: float) -> None:
        if self.stated_limit or now < self._inspected_at + STANDING_SECONDS or not self.rule.running(now):
            return
        self._inspected_at = now
        places = self.rule.places.values()
        slow = [each for each in places if each.began + STANDING_SECONDS <= now]
        if self.concurrency.is_unusual(len(slow)):
            self._piled_up_at = now


class Origins:
    """The origins that the settings name. That of the top level is called ""."""

    def __init__(self, namespaces: Namespaces) -> None:
        self.by_name: dict[str, NodeOrigin] = {}
        self._namespaces = namespaces
        for namespace, policy in [("", namespaces.default), *namespaces.by_name.items()]:
            self.by_name.setdefault(policy.origin, NodeOrigin(policy)).namespaces.append(namespace)

    def of(self, key: str) -> NodeOrigin:
        return self.by_name[self._namespaces.of(key).origin]

    def where(self, holds: Callable[[NodeOrigin], bool]) -> frozenset[str]:
        return frozenset([name for name, origin in self.by_name.items() if holds(origin)])

    def ring_changed(self, ring: Ring, node_id: str, active: Iterable[str] = ()) -> None:
        """Divides each stated limit among its keys' primaries. `active` nodes may have left the ring."""
        for origin in self.by_name.values():
            if origin.stated_limit and ring.members:
                weights = _weights(origin.namespaces, ring, active)
                origin.rule.share = _share(origin.stated_limit, weights, node_id)


def _weights(namespaces: list[str], ring: Ring, active: Iterable[str]) -> dict[str, int]:
    """Returns the primaries of these namespaces' keys, with their weights."""
    prefixes = [f"{name}:" for name in namespaces]
    if all(colocated_in(each, ring.colocated) for each in prefixes):
        return {ring.owners(each, 1)[0]: 1 for each in prefixes}
    return dict.fromkeys(active, 1) | {member.node_id: member.weight for member in ring.members}


def _share(limit: int, weights: dict[str, int], node_id: str) -> float:
    """Gives each node one place, and the others by weight, so that the shares add up to the limit.

    A node that is not among `weights` has loads only in place of one that is.
    """
    spare, total = limit - len(weights), sum(weights.values())
    if spare < 0 or node_id not in weights:
        return share_of(limit, len(weights))
    before = sum([weight for name, weight in weights.items() if name < node_id])
    return float(1 + spare * (before + weights[node_id]) // total - spare * before // total)
