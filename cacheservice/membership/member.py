"""A member's record, and the ordering of gossip updates about it."""

from dataclasses import dataclass, replace
from enum import IntEnum


class State(IntEnum):
    """A member's liveness according to the failure detector, ordered from least to most final."""

    ALIVE = 1
    SUSPECT = 2
    DEAD = 3
    LEFT = 4


class Phase(IntEnum):
    """A member's lifecycle stage, as announced by the member itself."""

    JOINING = 1
    """Takes part in gossip, but owns no keys yet."""
    WARMING = 2
    """Is in the ring, but forwards requests to the present primaries until it has received its entries."""
    SERVING = 3
    LEAVING = 4
    """Hands off its entries to other nodes, and still serves requests."""


PROTOCOL = 17
"""Version of the protocol between nodes. Raise it with every change that other nodes must know about.

During a rolling update, nodes may use only features that all members support.
"""
OLDEST_PROTOCOL = 16
"""Lowest protocol of nodes that this version works with. It must stay that of proto/BASELINE."""


def is_compatible(protocol: int, oldest_protocol: int) -> bool:
    """Whether this version works with a node that has the given PROTOCOL and OLDEST_PROTOCOL."""
    return protocol >= OLDEST_PROTOCOL and oldest_protocol <= PROTOCOL


@dataclass(frozen=True, slots=True)
class Member:
    """A member as one node sees it.

    `epoch` is the start time of its process, in milliseconds since 1970 by its own clock; `incarnation` is a
    counter within that process. Only the member itself raises them.
    """

    node_id: str
    address: str
    state: State = State.ALIVE
    phase: Phase = Phase.SERVING
    zone: str = ""
    weight: int = 1
    version: str = ""
    epoch: int = 0
    incarnation: int = 0
    absences: int = 0
    """Number of times that this process learned that others had declared it dead."""
    failure_domain: str = ""
    """Name shared by members that fail together, such as those on one machine; empty if it shares none."""
    virtual_nodes: int = 0
    """Virtual nodes per unit of weight; 0 for the ring's default."""
    replication_factor: int = 0
    """The member's configured number of copies of each entry; 0 for the ring's default."""
    protocol: int = 0
    """Version of the node-to-node protocol that the member speaks; see PROTOCOL."""
    snapshot: int = 0
    """Time of the files that the member found at startup, in milliseconds since 1970; 0 for none."""
    candidate_since: int = 0
    """Start time of the member's process (for a worker, its parent), in microseconds since 1970. 0 once the
    process has taken over the id from another. See `rank`."""
    colocated: tuple[str, ...] = ()
    """The namespaces that the member's settings colocate, sorted."""
    front_end_address: str = ""
    """HOST:PORT that a front end announces to its clients, if any."""

    @property
    def rank(self) -> tuple[int, int, str]:
        """Orders the processes that have one node id. All members use the process with the highest rank.

        A process that has taken the id over outranks all candidates, and earlier such processes. Of two
        candidates, the one that started first ranks higher. So a start alone never displaces a process.
        """
        return -self.candidate_since, self.epoch, self.address

    @property
    def is_reachable(self) -> bool:
        """Whether it makes sense to contact the member: it is not known to be dead or to have left."""
        return self.state <= State.SUSPECT

    @property
    def is_in_ring(self) -> bool:
        """Whether the member owns keys."""
        return self.is_reachable and self.phase in (Phase.WARMING, Phase.SERVING)

    @property
    def is_established(self) -> bool:
        """Whether the member is reachable and has finished warming, so that it holds the entries it owned."""
        return self.is_reachable and self.phase in (Phase.SERVING, Phase.LEAVING)

    @property
    def label(self) -> str:
        """State and phase in one word: joining, warming, alive, leaving, suspect, dead or left."""
        if self.state is State.ALIVE and self.phase is not Phase.SERVING:
            return self.phase.name.lower()
        return self.state.name.lower()

    def shares_failure_domain(self, other: Member) -> bool:
        """Whether `other` is in the same failure domain."""
        return self.failure_domain != "" and self.failure_domain == other.failure_domain

    def supersedes(self, other: Member) -> bool:
        """Whether this record of a member is newer than `other`.

        A total order by rank, incarnation, then state (SWIM, section 4.2), with the remaining fields as the
        last tie-break. Merging records is therefore commutative, associative and idempotent.
        """
        if self is other:
            return False
        rank, other_rank = self.rank, other.rank
        if rank != other_rank:
            return rank > other_rank
        if self.incarnation != other.incarnation:
            return self.incarnation > other.incarnation
        return self._tie_break() > other._tie_break()

    def _tie_break(self) -> tuple[int, int, int, str, int, str, str, int, int, tuple[str, ...], int, int]:
        rest = (self.state, self.phase, self.absences, self.zone, self.weight, self.version)
        placement = (self.failure_domain, self.virtual_nodes, self.replication_factor, self.colocated)
        return (*rest, *placement, self.protocol, self.snapshot)

    def with_state(self, state: State) -> Member:
        return replace(self, state=state)
