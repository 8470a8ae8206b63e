"""Holds back a term that changes the ring, if another would have to follow at once.

1. The nodes of one failure domain, such as a machine's workers, stop, start and are declared dead moments
   apart, and each ring would begin the handoff anew. They make one change, as in Rapid (Suresh et al., 2018).
2. A new process is admitted once gossip has told all members its address. They would otherwise exclude it.

A wait in vain delays that handoff. A node that has entered the ring forwards its requests meanwhile.

Silent nodes of one failure domain are replaced after OVERDUE_MS at most. Nothing waits while keys are
refused.
"""

from collections.abc import Mapping

from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.messages import Status
from cacheservice.node.cluster.peers import ClusterView

SIBLING_MS = 1_000
"""Time for which a node that enters or leaves the ring expects the others of its failure domain to follow."""
STARTING_MS = 10_000
"""Longest wait of a node that enters: for gossip, and for those that are known to be reading their files."""


class Siblings:
    """Tells which other nodes of its failure domain a node waits for."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._is_in_ring = False
        self._moved_at: int | None = None

    def awaited(self, view: ClusterView, now: int) -> frozenset[str]:
        """Returns `Status.moves_with`. The wait begins with the first call after the node has moved."""
        if self._is_in_ring != (self._node_id in view.ring.by_id):
            self._is_in_ring, self._moved_at = not self._is_in_ring, now
        if self._moved_at is None or now >= self._moved_at + STARTING_MS:
            return frozenset()
        domains, node_id = view.failure_domains, self._node_id
        siblings = frozenset([node_id, *(each for each in domains if domains[each] == domains.get(node_id))])
        if now < self._moved_at + SIBLING_MS:
            return siblings
        return siblings & (view.starting | view.active) if self._is_in_ring else frozenset()


def is_early(current: Configuration, draft: Configuration, statuses: Mapping[str, Status]) -> bool:
    """Whether `draft` should wait for more nodes to enter or leave the ring, or for gossip.

    All members of `current` must still be serving in it.
    """
    before, after = (
        {each.node_id: each.failure_domain for each in ring} for ring in (current.target, draft.target)
    )
    entered, left = draft.members - current.members, before.keys() - after.keys()
    silent_domains = {after.get(each) for each in draft.records.keys() - draft.members} - {""}
    is_partial = (
        any(not statuses[each].moves_with <= draft.members for each in entered)
        or any(not statuses[each].moves_with.isdisjoint(after) for each in left & draft.members)
        or any(before[each] in silent_domains for each in left - draft.members)
    )
    is_unheard_of = (
        any(statuses[each].moves_with and statuses[each].is_new for each in entered)
        and len({statuses[each].view_digest for each in draft.members}) > 1
    )
    return (is_partial or is_unheard_of) and not _is_urgent(current, draft)


def _is_urgent(current: Configuration, draft: Configuration) -> bool:
    """Whether requests may be waiting for the term."""
    return (
        not current.term
        or current.may_be_split
        or draft.placements.keys() != current.placements.keys()
        or any(map(current.refuses_keys, current.placements))
        or draft.begins_flush
        or draft.unsent_to != current.unsent_to
    )
