"""Tells for which keys this node has not seen all removals, because nodes have come or gone."""

from collections import deque
from typing import Final

from cacheservice.clock import LOGICAL_BITS, Clock
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.ownership import Layout
from cacheservice.node.namespaces import Guarantee

GAP_MS: Final = 3_600_000
"""Time for which a loss or handoff may explain a miss. Later, most keys that are in use have been read."""
MAX_LOSSES: Final = 4


class Gaps:
    """The recent losses of entries, and handoffs. Times are those of Clock.now_ms."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._losses: deque[tuple[int, Layout]] = deque(maxlen=MAX_LOSSES)
        """When each began, and a layout in which the lost keys have no holder that is in sync."""
        self._is_losing = False
        self._returned: tuple[int, Layout, set[str]] | None = None
        """The time of the last loss, the present layout, and the nodes that have joined since."""
        self._moved_until = 0

    def term_began(self, before: Configuration, current: Configuration, has_entries: bool) -> None:
        now, layout = self._clock.now_ms(), Layout(current, Guarantee.VOLATILE)
        was_losing, self._is_losing = self._is_losing, current.volatile.has_lost_keys()
        if self._is_losing:
            began = self._losses.pop()[0] if was_losing else now
            self._losses.append((began, layout))
        if current.lost_version:
            age_ms = max(0, self._clock.wall_ms() - (current.lost_version >> LOGICAL_BITS))
            since = {name for name, record in current.records.items() if record.joined > current.lost_in}
            self._returned = (max(1, now - age_ms), layout, since) if since and age_ms < GAP_MS else None
        if has_entries and (before.is_moving or current.is_moving or not before.term):
            self._moved_until = now + GAP_MS

    def lost_at(self, key: str, now: int) -> int:
        """Returns when all nodes that would have held the key were lost; 0 if they were not, lately."""
        for began, layout in reversed(self._losses):
            if now - began < GAP_MS and not layout.holders(key).last_in_sync:
                return began
        # Nodes that restart get their keys back, without having seen the loss.
        if self._returned is not None:
            began, layout, since = self._returned
            if now - began < GAP_MS and since.issuperset(layout.holders(key).targets):
                return began
        return 0

    def has_taken_over(self, now: int) -> bool:
        """Whether keys have lately come from other nodes or from a disk, without their removals."""
        return now < self._moved_until
