"""A node's part of a scan of the whole cluster."""

from __future__ import annotations

from collections.abc import Collection

from cacheservice.clock import Clock
from cacheservice.errors import NotReady
from cacheservice.node.cluster.agreement import Agreement
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.ownership import Layout, Ownership
from cacheservice.node.rebalancing.handoff import Handoff
from cacheservice.node.shard.shard import Shard
from cacheservice.node.shard.sweeps import Limits, Page, Sweeps

MAX_TERMS = 64
"""Number of changes of the cluster's configuration after which a scan must be started again."""


class Listing:
    """Lists the keys whose primary this node was in the scan's first term, so that each appears once.

    An entry is listed only while the node is still in sync for it. Otherwise the page is incomplete.
    """

    def __init__(
        self,
        node_id: str,
        shard: Shard,
        sweeps: Sweeps,
        clock: Clock,
        ownership: Ownership,
        agreement: Agreement,
        handoff: Handoff,
    ) -> None:
        self._node_id = node_id
        self._shard = shard
        self._sweeps = sweeps
        self._clock = clock
        self._ownership = ownership
        self._agreement = agreement
        self._handoff = handoff
        self._ended: dict[int, tuple[Configuration, int]] = {}
        """By term, the oldest first: its configuration, and `Handoff.dropped_unowned` at its end."""

    def term_ended(self, configuration: Configuration) -> None:
        self._ended[configuration.term] = configuration, self._handoff.dropped_unowned
        if len(self._ended) > MAX_TERMS:
            del self._ended[next(iter(self._ended))]

    async def configuration(self, term: int, deadline: int) -> Configuration:
        """Returns the configuration of `term`, or the current one for 0.

        Raises NotReady if the term is unknown, or if this node does not hold its lease by `deadline`.
        An excluded node that reaches all members needs none: they list the entries under their own leases.
        """
        while not (self._ownership.is_serving() or self._can_forward()):
            may_serve_soon = self._ownership.joined or not self._ownership.term
            if not (may_serve_soon and await self.wait(deadline)):
                raise self._ownership.no_lease()
        if term in (0, self._ownership.term):
            return self._ownership.configuration
        if term not in self._ended:
            raise NotReady("the cluster has changed too much since the scan started; start it again")
        return self._ended[term][0]

    def _can_forward(self) -> bool:
        members = self._ownership.configuration.members
        return bool(members) and members.isdisjoint((self._node_id, *self._agreement.unreachable))

    async def page(
        self, term: int, skipped: Collection[str], prefix: str, start: int, limits: Limits, deadline: int
    ) -> tuple[Page, bool]:
        """Returns a page like `Sweeps.scan`, and whether it is complete. Raises like `configuration`.

        The node stands in for the `skipped` primaries. If it lags, it waits until `deadline` to catch up.
        """
        while True:
            first = await self.configuration(term, deadline)
            if not self._ownership.joined:
                raise self._ownership.no_lease()
            page, is_complete = await self._read(first, skipped, prefix, start, limits)
            if is_complete or not (self._ownership.configuration.is_lagging and await self.wait(deadline)):
                ended = self._ended.get(first.term)
                return page, is_complete and (ended is None or ended[1] == self._handoff.dropped_unowned)

    async def _read(
        self, first: Configuration, skipped: Collection[str], prefix: str, start: int, limits: Limits
    ) -> tuple[Page, bool]:
        namespaces = self._shard.namespaces
        layouts = {guarantee: Layout(first, guarantee) for guarantee in namespaces.guarantees}
        is_complete = True

        def lists(key: str) -> bool:
            nonlocal is_complete
            holders = layouts[namespaces.of(key).guarantee].holders(key)
            if next((each for each in holders.in_sync if each not in skipped), None) != self._node_id:
                return False
            is_in_sync = self._node_id in self._ownership.holders(key).in_sync
            is_complete &= is_in_sync
            return is_in_sync

        page = await self._sweeps.scan(prefix, start, limits, lists)
        return page, is_complete

    async def wait(self, deadline: int) -> bool:
        """Waits until the cluster's configuration changes or is confirmed. Returns False after `deadline`."""
        left_ms = deadline - self._clock.now_ms()
        if left_ms > 0:
            await self._agreement.changed(left_ms)
        return left_ms > 0
