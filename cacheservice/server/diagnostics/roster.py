"""Which nodes a cluster lacks. Gossip remembers a departed member long after another has taken its place."""

from collections.abc import Set

from cacheservice.server.diagnostics.warnings import RECOMMENDED_NODES


class Roster:
    """The members of the last term in which the cluster had its full size."""

    def __init__(self) -> None:
        self.node_ids: frozenset[str] = frozenset()

    def update(self, members: Set[str], departed: Set[str]) -> None:
        """Takes the present term's members, and the nodes that have left in order or died long ago.

        The cluster's full size shrinks with these, unless it would no longer survive a fault.
        """
        if len(members) >= RECOMMENDED_NODES:
            self.node_ids -= departed
        if len(members) >= len(self.node_ids):
            self.node_ids = frozenset(members)
