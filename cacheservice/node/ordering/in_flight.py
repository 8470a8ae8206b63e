"""Tracks the values that are on their way to replicas, to find those that a write may overtake.

A replica orders changes by version, but only while it holds the later one. If that has expired, was evicted
or was refused, an overtaken value is stored, and would be served after a failover. So a write that may have
overtaken a value of its key waits until that value has arrived, and has the replicas confirm the key again.
A transaction on several keys waits *before* it is sent, because its primary may die before that confirmation,
and leave the old value beside the transaction's other writes.

Requests on one lane (`Transport.lane`) do not overtake each other, so most writes wait for nothing.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence

from cacheservice.node.changes import Change


class ValueDelivery:
    """The requests of one write, or of one batch of a handoff."""

    def __init__(self) -> None:
        self.outstanding = 1
        """Number of requests without a response, plus one while more may be sent."""
        self.overtaken: dict[ValueDelivery, None] = {}
        """Deliveries whose older values may arrive after these requests."""
        self.on_progress: list[Callable[[], None]] = []
        """Scheduled once, when planned values are sent or nothing is outstanding any more."""
        self.sent: list[tuple[str, object, list[str]]] = []
        """The node, lane and keys of each request."""


class InFlight:
    """The deliveries of one term. A request that has failed may still arrive, so it stays in flight."""

    def __init__(self) -> None:
        self.term = 0
        self._latest: dict[str, dict[object, dict[str, ValueDelivery]]] = {}
        """By node, lane and key: the latest delivery of a value."""
        self._planned: dict[tuple[str, str], list[ValueDelivery]] = {}
        """By node and key: the deliveries that have read a value, and will send it in a later round."""
        self._ready: deque[Callable[[], None]] = deque()

    def plan(self, delivery: ValueDelivery, node_id: str, key: str) -> None:
        """Records a value that will be sent later. Call `unplan` once it is sent or given up."""
        self._planned.setdefault((node_id, key), []).append(delivery)

    def unplan(self, delivery: ValueDelivery, node_id: str, key: str) -> None:
        deliveries = self._planned[node_id, key]
        deliveries.remove(delivery)
        if not deliveries:
            del self._planned[node_id, key]
        self._notify(delivery)

    def ahead_of(self, delivery: ValueDelivery, node_id: str, lane: object, key: str) -> ValueDelivery | None:
        """Returns an earlier delivery of the key that `delivery` could overtake on this lane, or None."""
        planned = self._planned[node_id, key]
        if planned[0] is not delivery:
            return planned[planned.index(delivery) - 1]
        for other, by_key in self._latest.get(node_id, {}).items():
            if other != lane and by_key.get(key, delivery) is not delivery:
                return by_key[key]
        return None

    def add(self, delivery: ValueDelivery, node_id: str, lane: object, changes: Sequence[Change]) -> None:
        """Records a request, and the deliveries that it may overtake. Call `release` on its response."""
        lanes = self._latest.setdefault(node_id, {})
        for other, by_key in lanes.items():
            if other != lane:
                for change in changes:
                    if by_key.get(change.key, delivery) is not delivery:
                        delivery.overtaken[by_key[change.key]] = None
        if self._planned:
            for change in changes:
                for earlier in self._planned.get((node_id, change.key), []):
                    if earlier is delivery:
                        break
                    delivery.overtaken[earlier] = None
        self.add_values(delivery, node_id, lane, [change.key for change in changes if change.size])

    def add_values(self, delivery: ValueDelivery, node_id: str, lane: object, keys: list[str]) -> None:
        """Like `add`, for a request with values of these keys that waits for no other."""
        delivery.outstanding += 1
        if keys:
            delivery.sent.append((node_id, lane, keys))
            by_key = self._latest.setdefault(node_id, {}).setdefault(lane, {})
            for key in keys:
                by_key[key] = delivery

    def carrying(self, matches: Callable[[str], bool]) -> list[ValueDelivery]:
        """Returns the latest deliveries of the values whose keys match."""
        lanes = [by_key for each in self._latest.values() for by_key in each.values()]
        return [delivery for by_key in lanes for key, delivery in by_key.items() if matches(key)]

    def close(self, delivery: ValueDelivery) -> None:
        """Records that the delivery sends no more requests."""
        self.release(delivery)

    def release(self, delivery: ValueDelivery) -> None:
        """Records that one of the delivery's requests has arrived, or never will."""
        delivery.outstanding -= 1
        if delivery.outstanding:
            return
        for node_id, lane, keys in delivery.sent:
            lanes = self._latest.get(node_id, {})
            by_key = lanes.get(lane, {})
            for key in keys:
                if by_key.get(key) is delivery:
                    del by_key[key]
            if not by_key:
                lanes.pop(lane, None)
        # Otherwise the deliveries of a hot key would form an endless chain.
        delivery.overtaken = {}
        self._notify(delivery)

    def _notify(self, delivery: ValueDelivery) -> None:
        if delivery.on_progress:
            self._ready.extend(delivery.on_progress)
            delivery.on_progress.clear()
            asyncio.get_running_loop().call_soon(self._run_ready)

    def _run_ready(self) -> None:
        """Calls the callbacks that are ready, including those that become ready meanwhile."""
        # At one callback per turn of the event loop, a hot key's queue would never end.
        while self._ready:
            self._ready.popleft()()

    def term_began(self, term: int) -> None:
        """Forgets all requests, because replicas refuse those of earlier terms."""
        self.term, self._latest = term, {}
