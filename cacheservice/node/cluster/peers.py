"""The nodes that gossip knows, the ring that they form, and the timeouts of requests to them."""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field

from xxhash import xxh3_64_intdigest

from cacheservice.clock import Clock
from cacheservice.membership import Member, Phase, State
from cacheservice.node.cluster.messages import Lifeline
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.ring import DEFAULT_REPLICATION_FACTOR, Ring, RingMember, shared_member, shared_ring


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The nodes as gossip knows them. Clients and topics route by this ring; see `Ownership` for entries."""

    ring: Ring
    dead: frozenset[str] = field(default_factory=frozenset)
    """Members that gossip considers dead."""
    active: frozenset[str] = field(default_factory=frozenset)
    """Members that own keys, or still have to hand them over."""
    left: frozenset[str] = field(default_factory=frozenset)
    """Members that have announced that they stop."""
    starting: frozenset[str] = field(default_factory=frozenset)
    """Members that have not entered the ring yet."""
    failure_domains: dict[str, str] = field(default_factory=dict)
    """The failure domain of each member that has one, whatever its state."""
    digest: int = 0
    """A hash of the addresses of the `active` members."""
    protocols: dict[str, int] = field(default_factory=dict)
    """The `Member.protocol` of each member, whatever its state."""

    def owners(self, key: str) -> tuple[str, ...]:
        """Returns the nodes that should hold `key`, the primary first."""
        return self.ring.owners(key, self.ring.replication_factor)


class ViewBuilder:
    """Builds views from the members that gossip knows. Rings that have not changed are reused."""

    def __init__(self, virtual_nodes: int, replication_factor: int = DEFAULT_REPLICATION_FACTOR) -> None:
        self._virtual_nodes = virtual_nodes
        self._replication_factor = replication_factor
        self._ring = Ring((), virtual_nodes, replication_factor)

    @property
    def ring(self) -> Ring:
        return self._ring

    def view_of(self, members: Collection[Member]) -> ClusterView:
        # Few members are in another state, so only those are classified.
        alive, serving = State.ALIVE, Phase.SERVING
        others = [each for each in members if each.state is not alive or each.phase is not serving]
        outside = {each.node_id: each for each in others if not each.is_in_ring}
        idle = {node_id: each for node_id, each in outside.items() if not each.is_established}
        holding = {each.node_id: each for each in members if each.node_id not in idle}
        self._ring = self._updated(self._ring, [each for each in members if each.node_id not in outside])
        return ClusterView(
            self._ring,
            frozenset(node_id for node_id, each in idle.items() if each.state is State.DEAD),
            frozenset(holding),
            frozenset(node_id for node_id, each in idle.items() if each.state is State.LEFT),
            frozenset(node_id for node_id, each in idle.items() if each.is_reachable),
            {member.node_id: member.failure_domain for member in members if member.failure_domain},
            xxh3_64_intdigest(" ".join(sorted([member.address for member in holding.values()])).encode()),
            {member.node_id: member.protocol for member in members},
        )

    def _updated(self, ring: Ring, members: Iterable[Member]) -> Ring:
        found = tuple(sorted(map(self._in_ring, members), key=lambda member: member.node_id))
        if found == ring.members:
            return ring
        return shared_ring(found) if found else Ring((), self._virtual_nodes, self._replication_factor)

    def _in_ring(self, member: Member) -> RingMember:
        return shared_member(
            member.node_id,
            member.zone,
            member.weight,
            member.failure_domain,
            member.virtual_nodes or self._virtual_nodes,
            member.replication_factor or self._replication_factor,
            member.colocated,
        )


NOWHERE: frozenset[str] = frozenset()
"""The empty set of node ids, for a request that has found no node unreachable."""


def timeout_for_size_ms(limit_ms: int, size: int) -> int:
    """Returns the timeout for a request of `size` bytes: `limit_ms` plus a second for each MiB.

    Large requests queue behind each other; failing over early would only slow all of them down.
    """
    return limit_ms + (size >> 20) * 1_000


def attempt_ms(left_ms: int, limit_ms: int, size: int = 0, *, idempotent: bool = True) -> int:
    """Returns the timeout for one attempt to send `size` bytes to a peer, `left_ms` before the deadline.

    An idempotent request gets at most half, which leaves time to fail over. Any other gets up to nine tenths,
    because giving up earlier would only leave its outcome unknown.
    """
    return max(1, min(timeout_for_size_ms(limit_ms, size), left_ms // 2 if idempotent else left_ms * 9 // 10))


class RequestBudget:
    """Deadline of a request, in milliseconds of the clock, and how often it may still be forwarded."""

    def __init__(self, clock: Clock, deadline: int, hops_left: int, term: int = 0) -> None:
        self.clock = clock
        self.deadline = deadline
        self.hops_left = hops_left
        self.term = term
        """The term in which the caller sent the request, from `Ownership.term_at`; 0 if unknown."""
        self.in_flight_until = 0
        """Until this time, an attempt with an unknown outcome may still be executed; 0 if there is none."""

    def record_unanswered(self, failure: PeerUnreachable, expires_at: int) -> None:
        """Records a forwarded attempt that has failed, and whose own deadline is `expires_at`."""
        if failure.maybe_executed:
            self.in_flight_until = max(self.in_flight_until, expires_at)

    def attempt_ms(self, limit_ms: int, size: int = 0) -> int:
        """Returns the timeout for one attempt to send `size` bytes: at most half of the remaining time."""
        return attempt_ms(self.deadline - self.clock.now_ms(), limit_ms, size)


MIN_FAILURE_WAIT_MS = 200
"""A timeout shorter than this does not count as a failure of the peer, which may only have been busy."""
LATE_PERCENT = 30
"""Share of the replication timeout after which a response counts as late; see lateness.py."""


def failure_wait_ms(replication_timeout_ms: int) -> int:
    """Returns the time that a peer must have had for a request before its silence counts against it."""
    return max(MIN_FAILURE_WAIT_MS, replication_timeout_ms * LATE_PERCENT // 100)


class Peers:
    """The current view, and the nodes that do not respond."""

    def __init__(
        self,
        node_id: str,
        view: ClusterView,
        probe: Callable[[str], None],
        suspect: Callable[[str, bool], None],
        min_wait_ms: int,
    ) -> None:
        """`probe` makes gossip check a node, and `suspect` is `Agreement.suspect`. See `failed`."""
        self.node_id = node_id
        self.view = view
        self.unreachable: dict[str, bool] = {}
        """The same object as `Agreement.unreachable`. `Links` maintains it."""
        self.lifelines: dict[tuple[str, int], Lifeline] = {}
        """The last news from each voter, by node id and disk. `Agreement` maintains it."""
        self.probe = probe
        self._suspect = suspect
        self._min_wait_ms = min_wait_ms

    def may_be_stalled(self, node_id: str) -> bool:
        """Whether a node that is missing may be back in a moment: it is not known to be dead."""
        return node_id in self.view.active and not self.unreachable.get(node_id)

    def are_all_stopping(self) -> bool:
        """Whether every node has left the ring or has stopped, so that none can take over entries.

        Gossip keeps a crashed node in the ring for half a minute if no third node confirms the suspicion.
        """
        return all(self.has_stopped(each.node_id) for each in self.view.ring.members)

    def are_stopping(self, node_ids: frozenset[str]) -> bool:
        """Like `are_all_stopping`, for those nodes alone."""
        return all(self.has_stopped(each) for each in node_ids if each in self.view.ring.by_id)

    def has_stopped(self, node_id: str) -> bool:
        """Whether the node's port is closed and its lifeline has ended, as for `Survey.stopped`."""
        if not self.unreachable.get(node_id):
            return False
        ended = [each.has_ended for each in self.lifelines.values() if each.node_id == node_id]
        return bool(ended) and all(ended)

    def failed(self, failure: PeerUnreachable, waited_ms: int, is_read: bool = False) -> None:
        """Reports a failed request to gossip and `Agreement`, unless the peer had less than `min_wait_ms`.

        Any failure but a closed port may then be due to the caller's deadline. Heartbeats find the others.
        """
        if waited_ms >= self._min_wait_ms or failure.is_refused:
            self.probe(failure.node_id)
            self._suspect(failure.node_id, is_read)
