"""The other nodes: which of them hold a key, and which to avoid."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field

from cacheservice.clock import Clock
from cacheservice.membership import Member, State
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.ring import DEFAULT_REPLICATION_FACTOR, Ring, RingMember, shared_ring


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The nodes as gossip knows them. Clients and topics route by this ring; see `Ownership` for entries."""

    ring: Ring
    suspects: frozenset[str] = field(default_factory=frozenset)
    """Members of the ring that gossip suspects to be dead."""
    before: Ring | None = None
    """The ring by which the entries are placed until a handoff is complete.

    It lacks the nodes that joined recently, and still has those that are leaving. None if no node is joining
    or leaving.
    """
    dead: frozenset[str] = field(default_factory=frozenset)
    """Members that gossip considers dead."""
    membership_generations: Mapping[str, int] = field(default_factory=dict)
    """A generation number for each node that owns keys or still has to hand them over.

    It changes whenever the node may have missed writes: it is new, has restarted, or had dropped out.
    """
    left: frozenset[str] = field(default_factory=frozenset)
    """Members that have announced that they stop."""

    def owners(self, key: str) -> tuple[str, ...]:
        """Returns the nodes that should hold `key`, the primary first."""
        return self.ring.owners(key, self.ring.replication_factor)


class ViewBuilder:
    """Builds views from the members that gossip knows. Rings that have not changed are reused."""

    def __init__(self, virtual_nodes: int, replication_factor: int = DEFAULT_REPLICATION_FACTOR) -> None:
        self._virtual_nodes = virtual_nodes
        self._replication_factor = replication_factor
        self._ring = self._before = Ring((), virtual_nodes, replication_factor)
        self._known: dict[str, Member] = {}
        self._generations: dict[str, int] = {}
        self._last_generation = 0

    @property
    def ring(self) -> Ring:
        return self._ring

    def view_of(self, members: Collection[Member]) -> ClusterView:
        holding = {member.node_id: member for member in members if member.is_in_ring or member.is_established}
        membership_generations: dict[str, int] = {}
        for node_id, member in holding.items():
            membership_generations[node_id] = self._generations.get(node_id, 0)
            if _may_have_missed_writes(self._known.get(node_id), member):
                self._last_generation += 1
                membership_generations[node_id] = self._last_generation
        self._generations = membership_generations
        self._known = holding
        self._ring = self._updated(self._ring, (m for m in holding.values() if m.is_in_ring))
        self._before = self._updated(self._before, (m for m in holding.values() if m.is_established))
        return ClusterView(
            self._ring,
            frozenset(m.node_id for m in holding.values() if m.is_in_ring and m.state is State.SUSPECT),
            None if self._before.members == self._ring.members else self._before,
            frozenset(member.node_id for member in members if member.state is State.DEAD),
            self._generations,
            frozenset(member.node_id for member in members if member.state is State.LEFT),
        )

    def _updated(self, ring: Ring, members: Iterable[Member]) -> Ring:
        found = tuple(sorted(map(self._in_ring, members)))
        if found == ring.members:
            return ring
        return shared_ring(found) if found else Ring((), self._virtual_nodes, self._replication_factor)

    def _in_ring(self, member: Member) -> RingMember:
        return RingMember(
            member.node_id,
            member.zone,
            member.weight,
            member.failure_domain,
            member.virtual_nodes or self._virtual_nodes,
            member.replication_factor or self._replication_factor,
        )


def _may_have_missed_writes(before: Member | None, now: Member) -> bool:
    return before is None or (before.epoch, before.absences) != (now.epoch, now.absences)


NOWHERE: frozenset[str] = frozenset()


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

    def __init__(self, clock: Clock, deadline: int, hops_left: int) -> None:
        self.clock = clock
        self.deadline = deadline
        self.hops_left = hops_left

    def attempt_ms(self, limit_ms: int, size: int = 0) -> int:
        """Returns the timeout for one attempt to send `size` bytes: at most half of the remaining time."""
        return attempt_ms(self.deadline - self.clock.now_ms(), limit_ms, size)


MIN_FAILURE_WAIT_MS = 200
"""A timeout shorter than this does not count as a failure of the peer, which may only have been busy."""


class CircuitBreaker:
    """Circuit breaker for peers: an unresponsive peer is tried last until it responds again.

    Gossip needs seconds to suspect a node that hangs. Until then, only the calls in progress, and one more
    every `pause_ms`, wait for it in vain.
    """

    def __init__(self, pause_ms: int) -> None:
        self._pause_ms = pause_ms
        self._until: dict[str, int] = {}

    def failed(self, node_id: str, now: int) -> None:
        self._until[node_id] = now + self._pause_ms

    def succeeded(self, node_id: str) -> None:
        self._until.pop(node_id, None)

    def retain(self, node_ids: frozenset[str]) -> None:
        """Forgets all peers that are not in `node_ids`."""
        self._until = {node_id: until for node_id, until in self._until.items() if node_id in node_ids}

    def is_open(self, node_id: str, now: int) -> bool:
        """Whether to avoid the peer. After each pause, a single caller may try it."""
        until = self._until.get(node_id)
        if until is None:
            return False
        if now >= until:
            self._until[node_id] = now + self._pause_ms
            return False
        return True


class Peers:
    """The current view, and a circuit breaker for its nodes; `on_failed` is called for each failure."""

    def __init__(
        self,
        node_id: str,
        view: ClusterView,
        breaker_pause_ms: int,
        clock: Clock,
        on_failed: Callable[[str], None],
    ) -> None:
        self.node_id = node_id
        self.view = view
        self._clock = clock
        self._breaker = CircuitBreaker(breaker_pause_ms)
        self._on_failed = on_failed

    def set_view(self, view: ClusterView) -> None:
        self.view = view
        self._breaker.retain(
            frozenset(view.membership_generations) | {member.node_id for member in view.ring.members}
        )

    def is_avoided(self, node_id: str) -> bool:
        """Whether gossip suspects the peer, or it did not respond recently."""
        return node_id in self.view.suspects or self._breaker.is_open(node_id, self._clock.now_ms())

    def succeeded(self, node_id: str) -> None:
        self._breaker.succeeded(node_id)

    def failed(self, failure: PeerUnreachable, waited_ms: int) -> None:
        """Records that a peer did not respond, which opens its circuit breaker.

        A very short timeout says nothing about the peer, and is ignored.
        """
        if failure.maybe_executed and waited_ms < MIN_FAILURE_WAIT_MS:
            return
        self._breaker.failed(failure.node_id, self._clock.now_ms())
        self._on_failed(failure.node_id)


MAX_REMEMBERED = 16


class SettledRings:
    """Remembers recent settled rings: rings whose owners had received all their entries.

    A scan that follows one such ring lists each entry once, even while entries move.
    """

    def __init__(self, view: ClusterView) -> None:
        self.latest = _settled(view)
        self._previous: dict[int, tuple[Ring, int]] = {}
        """By epoch, the oldest first: the ring, and the count of dropped entries when it was superseded."""

    def view_changed(self, view: ClusterView, dropped_unowned: int) -> None:
        """Records a new view, and how many entries this node has dropped so far because others own them."""
        ring = _settled(view)
        if ring.epoch == self.latest.epoch:
            return
        self._previous.pop(self.latest.epoch, None)
        self._previous[self.latest.epoch] = self.latest, dropped_unowned
        if len(self._previous) > MAX_REMEMBERED:
            del self._previous[next(iter(self._previous))]
        self.latest = ring

    def find(self, epoch: int) -> Ring | None:
        if epoch == self.latest.epoch:
            return self.latest
        found = self._previous.get(epoch)
        return None if found is None else found[0]

    def is_whole(self, epoch: int, dropped_unowned: int) -> bool:
        """Whether this node still has everything that it owned in the ring of that epoch."""
        if epoch == self.latest.epoch:
            return True
        found = self._previous.get(epoch)
        return found is not None and found[1] == dropped_unowned


def _settled(view: ClusterView) -> Ring:
    """Returns the ring by which the entries are placed: during a change, it is the previous one."""
    return view.before or view.ring
