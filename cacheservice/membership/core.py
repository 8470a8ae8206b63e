"""Cluster membership: the SWIM protocol as a state machine without I/O.

Das, Gupta and Motivala, "SWIM: Scalable Weakly-consistent Infection-style Process Group Membership Protocol",
DSN 2002, with the extensions of Dadgar, Phillips and Currey, "Lifeguard", 2017, and these:

- Each message carries a digest of the sender's view. Members whose views stay different exchange them in
  full.
- Every second probe goes to the next member on a circle of all members, so that a death is noticed within two
  intervals.
- Helpers that get no response either confirm a suspicion: it times out soon with them, and late without them.
- No member is declared dead on another node's report alone: the report starts, or confirms, a local
  suspicion.
- Time during which the process did not run is not held against any member.
- A process takes a node id over only from a process that no longer responds.
- Dead members, and seeds that are not known members, are retried forever at a low rate.

`handle(event, now)` returns the messages to send and the changes; `next_timer` says when the next Timer event
is due. Time is monotonic milliseconds, and the source of randomness is an argument.
"""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from random import Random
from typing import assert_never

from cacheservice.errors import ClusterIdMismatch, NodeIdMismatch
from cacheservice.membership.config import MembershipConfig
from cacheservice.membership.detector import Detector
from cacheservice.membership.member import Member, Phase, State
from cacheservice.membership.messages import (
    Ack,
    Enter,
    Event,
    Leave,
    Nack,
    Output,
    PeerDiffers,
    PeerFailed,
    Ping,
    PingRequest,
    Received,
    Rumour,
    SeedsResolved,
    SendFailed,
    Serve,
    Sync,
    Timer,
)
from cacheservice.membership.state import GossipState, LocalHealth, Outbox
from cacheservice.membership.view import MemberTable

_MAX_PINGS_IN_FLIGHT = 100
SYNC_FANOUT = 8
"""About how many nodes exchange full views with one node at a time. With all, its work would be quadratic."""


class Membership:
    """The membership protocol of one node, and its view of the other members."""

    def __init__(self, local: Member, config: MembershipConfig, rng: Random, now: int) -> None:
        self._config = config
        self._rng = rng
        self._health = health = LocalHealth(config.max_health_score)
        self._state = state = GossipState(local, config, health, now)
        self._view = state.view
        self._outbox = outbox = Outbox(state, config)
        next_sequence = count(1).__next__
        self._detector = Detector(state, outbox, health, config, rng, next_sequence, now)
        self._announcement = Announcement(state.view, outbox, config, rng, next_sequence)
        self._challenge = Challenge(state, outbox, config, rng, next_sequence)
        self._seeds: tuple[str, ...] = ()
        self._now = now
        self._paused_ms = 0
        """Total time in milliseconds during which the process was paused."""
        self._was_late = False
        self._agreed_at = self._reconciled_at = self._asked_at = now
        self._reconcile_pause = config.reconcile_interval_ms
        self._next_round = now
        self._next_sync = now + self._sync_interval()
        self._next_search = now + config.join_interval_ms
        self._join_pause = config.join_interval_ms

    @property
    def local(self) -> Member:
        return self._view.local

    @property
    def members(self) -> tuple[Member, ...]:
        """All known members, ordered by node id, including this node and those that died or left."""
        return self._view.members

    @property
    def digest(self) -> int:
        """Hash of the view: the same for all nodes that agree about all reachable members."""
        return self._view.digest

    @property
    def has_joined(self) -> bool:
        """Whether the view contains any other member that is reachable."""
        return self._view.peer_count > 0

    @property
    def has_peer_in_other_domain(self) -> bool:
        """Whether any other member is in a different failure domain."""
        return any(not peer.shares_failure_domain(self.local) for peer in self._view.peers())

    @property
    def has_joined_others(self) -> bool:
        """Whether any other member is in the ring or in a different failure domain.

        Members in this failure domain that are only starting, like this node, do not count.
        """
        return any(
            peer.is_in_ring or not peer.shares_failure_domain(self.local) for peer in self._view.peers()
        )

    @property
    def rival(self) -> Member | None:
        """Another process with this node's id that may still be running. The node must not start serving
        while there is one."""
        return self._state.rival

    @property
    def is_announced(self) -> bool:
        """Whether enough members have acknowledged this node's latest announcement about itself."""
        return self._announcement.is_announced

    @property
    def health(self) -> int:
        """Local health score: 0 is healthy. Timeouts for other members are multiplied by 1 + this."""
        return self._health.score

    def get(self, node_id: str) -> Member | None:
        return self._view.get(node_id)

    def next_timer(self) -> int:
        """Returns when the next Timer event is due, in monotonic milliseconds."""
        return self._due() + self._paused_ms

    def handle(self, event: Event, now: int) -> list[Output]:
        """Processes `event` at time `now`; returns the changes, then the messages to send.

        Raises ClusterIdMismatch or NodeIdMismatch if the message is meant for another cluster or node; then
        nothing has changed.
        """
        self._advance_time(now)
        if self._state.is_superseded:
            return []
        match event:
            case Received():
                self._receive(event)
            case Timer():
                self._tick()
            case SendFailed(node_id):
                self._detector.on_send_failed(node_id, self._now)
                self._challenge.on_send_failed(node_id, self._now)
            case SeedsResolved(addresses):
                self._seeds = addresses
                self._join(SYNC_FANOUT)
                self._join_pause = self._config.join_interval_ms
                self._next_search = min(self._next_search, self._now + self._join_pause)
            case PeerFailed(node_id):
                self._detector.probe(self._view.get(node_id), self._now)
            case PeerDiffers(node_id):
                self._peer_differs(node_id)
            case Enter():
                self._announce(Phase.WARMING)
            case Serve():
                self._announce(Phase.SERVING)
            case Leave(final):
                owns_no_keys = self.local.phase is Phase.JOINING
                self._announce(Phase.LEAVING, State.LEFT if final or owns_no_keys else State.ALIVE)
            case _:
                assert_never(event)
        if self._has_round():
            self._next_round = max(self._next_round, self._now)
        return [*self._state.take_changes(), *self._outbox.take()]

    def _advance_time(self, now: int) -> None:
        """Advances the time, except for periods in which the process was suspended or its clock jumped.

        After the first such period it also skips probe_timeout_ms, so that the node can read the messages
        that arrived meanwhile before it suspects anybody. For a process that is always late, time runs
        slowly, but it does advance.
        """
        late = now - self._paused_ms - self._due()
        is_late = late > self._config.lag_ms
        if is_late:
            self._paused_ms += late + (0 if self._was_late else self._config.probe_timeout_ms)
            self._health.record_failure()
        self._was_late = is_late or (self._was_late and late < 0)
        self._now = max(self._now, now - self._paused_ms)

    def _due(self) -> int:
        if self._state.is_superseded:
            return self._now + self._config.search_interval_ms
        due = min(self._detector.due(), self._next_search, self._next_sync)
        return min(due, self._next_round) if self._has_round() else due

    def _has_round(self) -> bool:
        """Whether there is work for the next gossip round, which takes place every gossip_interval_ms."""
        state = self._state
        is_waiting = state.has_suspects or state.rival is not None or not self._announcement.is_announced
        return is_waiting or len(state.rumours) > 0

    def _receive(self, event: Received) -> None:
        if event.cluster_id != self._config.cluster_id:
            raise ClusterIdMismatch.of(
                self._config.cluster_id, event.cluster_id, is_serving=self.local.is_in_ring
            )
        if event.to_node not in ("", self.local.node_id):
            raise NodeIdMismatch.of(self.local.node_id, event.to_node)
        sender, message = event.sender, event.message
        self._state.merge(sender, sender.node_id, self._now)
        for rumour in message.rumours:
            self._state.merge(rumour.member, sender.node_id, self._now, rumour.accusers)
        local, known = self.local, self._view.get(sender.node_id)
        if known is local and sender.address != local.address and sender.rank > local.rank:
            self._state.yield_id(sender.address)
            return
        if known is not None and known.rank > sender.rank and message.body is not None:
            # The sender is ignored until it takes the id over, so it must hear of its rival at once.
            self._outbox.send_to(sender.address, sender.node_id, None, (Rumour(known),))
        match message.body:
            case Ping(sequence):
                # With a rival, the ping may be this node's own, sent to another name of its address.
                if self.rival is None:
                    self._outbox.send(sender, Ack(sequence))
            case Ack(sequence):
                self._detector.on_ack(sequence, self._now)
                self._announcement.on_ack(sequence)
                self._challenge.on_ack(sequence)
            case Nack(sequence):
                self._detector.on_nack(sequence, sender.node_id, self._now)
            case PingRequest() as request:
                self._detector.relay(sender, request, self._now)
            case Sync(members, reply_wanted):
                self._merge(sender, members)
                if reply_wanted:
                    self._outbox.send(sender, Sync(self.members, reply_wanted=False))
            case None:
                pass
            case _:
                assert_never(message.body)
        self._compare(sender, message.digest)

    def _announce(self, phase: Phase, state: State = State.ALIVE) -> None:
        self._state.update_local(self._now, phase, state)
        self._announcement.begin()

    def _tick(self) -> None:
        self._detector.tick(self._now)
        if self._now >= self._next_round:
            self._next_round = self._now + self._config.gossip_interval_ms
            self._state.expire_suspicions(self._now)
            self._announcement.tick()
            self._challenge.tick(self._now)
            self._gossip()
        if self._now >= self._next_search:
            self._search()
        if self._now >= self._next_sync:
            self._next_sync = self._now + self._sync_interval()
            for member in self._view.sample(self._rng, 1):
                self._outbox.send(member, Sync(self.members, reply_wanted=True))

    def _gossip(self) -> None:
        for member in self._view.sample(self._rng, self._config.gossip_fanout):
            if len(self._state.rumours):
                self._outbox.send(member, None)

    def _merge(self, sender: Member, members: tuple[Member, ...]) -> None:
        """Merges a full view from another member.

        The first one is not gossiped on, because the members in it already know it.
        """
        is_first = self._view.peer_count <= 1
        for member in members:
            self._state.merge(member, sender.node_id, self._now, disseminate=not is_first)

    def _compare(self, sender: Member, digest: int) -> None:
        """Requests a full exchange of views if the sender's view differs and gossip does not resolve it.

        That is the case if there were no updates for a while, or if the views have differed for long despite
        updates.
        """
        config = self._config
        if digest == self._view.digest:
            self._agreed_at = self._now
            self._reconcile_pause = config.reconcile_interval_ms
            return
        is_quiet = self._now - self._state.changed_at >= config.reconcile_interval_ms
        is_overdue = self._now - self._agreed_at >= config.search_interval_ms
        if (is_quiet or is_overdue) and self._now - self._reconciled_at >= self._reconcile_pause:
            self._reconciled_at = self._now
            self._reconcile_pause = min(2 * self._reconcile_pause, config.search_interval_ms)
            self._outbox.send(sender, Sync(self.members, reply_wanted=True))

    def _peer_differs(self, node_id: str) -> None:
        member = self._view.get(node_id)
        if member is not None and self._now - self._asked_at >= self._config.reconcile_interval_ms:
            self._asked_at, peers = self._now, self._view.peer_count
            # All members may notice it at once, as when that node proposes a term.
            if peers <= SYNC_FANOUT or self._rng.randrange(peers) < SYNC_FANOUT:
                self._outbox.send(member, Sync(self.members, reply_wanted=True))

    def _sync_interval(self) -> int:
        """Returns the time to the next full exchange, with jitter.

        It grows with the cluster, so that the exchanges do not take more of the network.
        """
        interval = self._config.sync_interval_ms * (1 + self._view.peer_count // 100)
        return interval // 2 + self._rng.randrange(interval)

    def _search(self) -> None:
        """Tries to reach seeds and dead members.

        While no member in another failure domain is known (or none at all, if every seed is a known member),
        it tries all seeds, with growing intervals. After that it occasionally tries one seed that is not a
        known member, and one dead member.
        """
        seeds, dead = self._unknown_seeds(), self._view.dead()
        is_joining = not (self.has_peer_in_other_domain if seeds else self.has_joined)
        config = self._config
        longest = config.seed_interval_ms if seeds else config.search_interval_ms
        interval = self._join_pause if is_joining else longest
        longer = min(2 * self._join_pause, longest)
        self._join_pause = longer if is_joining else config.join_interval_ms
        self._next_search = self._now + interval // 2 + self._rng.randrange(interval)
        if is_joining:
            self._join(len(seeds))
        elif seeds:
            self._sync_with(self._rng.choice(seeds))
        if dead:
            # Members that died last are the most likely to have returned.
            recent = dead[-config.recent_dead :]
            self._sync_with(self._rng.choice(recent if self._rng.random() < 0.5 else dead).address)

    def _join(self, most: int) -> None:
        seeds = self._unknown_seeds()
        for address in seeds if len(seeds) <= most else self._rng.sample(seeds, most):
            self._sync_with(address)

    def _sync_with(self, address: str) -> None:
        self._outbox.send_to(address, "", Sync(self.members, reply_wanted=True))

    def _unknown_seeds(self) -> list[str]:
        known = {self.local.address, *(member.address for member in self._view.peers())}
        return [address for address in self._seeds if address not in known]


class Announcement:
    """Announces a change of this node's phase or state: pings members in each gossip round until `witnesses`
    of them have acknowledged."""

    def __init__(
        self,
        view: MemberTable,
        outbox: Outbox,
        config: MembershipConfig,
        rng: Random,
        next_sequence: Callable[[], int],
    ) -> None:
        self._view = view
        self._outbox = outbox
        self._config = config
        self._rng = rng
        self._next_sequence = next_sequence
        self._is_open = False
        self._pinged: dict[int, str] = {}
        self._confirmed: set[str] = set()

    @property
    def is_announced(self) -> bool:
        """Whether enough members have acknowledged the announcement, or there is none."""
        if not self._is_open:
            return True
        alive = sum(peer.state is State.ALIVE for peer in self._view.peers())
        return len(self._confirmed) >= min(self._config.witnesses, alive)

    def begin(self) -> None:
        self._is_open = True
        self._pinged.clear()
        self._confirmed.clear()
        self.tick()

    def tick(self) -> None:
        if self.is_announced:
            self._is_open = False
            return
        pinged = {*self._pinged.values(), *self._confirmed}
        not_pinged = self._view.sample(
            self._rng, self._config.witnesses, lambda peer: peer.node_id not in pinged
        )
        for member in not_pinged or self._view.sample(self._rng, self._config.witnesses):
            sequence = self._next_sequence()
            self._pinged[sequence] = member.node_id
            if len(self._pinged) > _MAX_PINGS_IN_FLIGHT:
                del self._pinged[next(iter(self._pinged))]
            self._outbox.send(member, Ping(sequence))

    def on_ack(self, sequence: int) -> None:
        if sequence in self._pinged:
            self._confirmed.add(self._pinged.pop(sequence))


@dataclass(slots=True)
class _Attempt:
    address: str
    sequence: int
    began_at: int
    is_refused: bool = False
    """Whether the address refused the ping at once: no such node listens there."""


class Challenge:
    """Checks whether a rival, a higher-ranked process with this node's id, is still running.

    Pings the rival directly and through other members. If it responds, this process gives up the id. If it
    stays silent for suspicion_ms, this process takes over the id; probe_timeout_ms is enough if the rival was
    declared dead or its address refuses the ping.
    """

    def __init__(
        self,
        state: GossipState,
        outbox: Outbox,
        config: MembershipConfig,
        rng: Random,
        next_sequence: Callable[[], int],
    ) -> None:
        self._state = state
        self._outbox = outbox
        self._config = config
        self._rng = rng
        self._next_sequence = next_sequence
        self._attempt: _Attempt | None = None

    def tick(self, now: int) -> None:
        """Pings the rival again, or takes over its id after the timeout. Call once per gossip round."""
        rival, config = self._state.rival, self._config
        if rival is None:
            self._attempt = None
            return
        attempt = self._attempt
        if attempt is None or attempt.address != rival.address:
            attempt = self._attempt = _Attempt(rival.address, self._next_sequence(), now)
        is_gone = attempt.is_refused or rival.state is State.DEAD
        if now - attempt.began_at >= (config.probe_timeout_ms if is_gone else config.suspicion_ms):
            self._attempt = None
            self._state.take_over(rival, now)
        else:
            self._ping(rival, attempt.sequence)

    def on_ack(self, sequence: int) -> None:
        attempt = self._attempt
        if attempt is not None and attempt.sequence == sequence and self._state.rival is not None:
            self._state.yield_id(attempt.address)

    def on_send_failed(self, node_id: str, now: int) -> None:
        """Records that a ping to the rival was refused. Failures after probe_timeout_ms are ignored: they are
        connect timeouts, which a paused process also causes."""
        attempt = self._attempt
        if attempt is not None and node_id == self._state.local.node_id:
            attempt.is_refused |= now - attempt.began_at < self._config.probe_timeout_ms

    def _ping(self, rival: Member, sequence: int) -> None:
        self._outbox.send_to(rival.address, rival.node_id, Ping(sequence), (Rumour(rival),))
        helpers = self._state.view.sample(
            self._rng, self._config.indirect_probes, lambda helper: helper.state is State.ALIVE
        )
        for helper in helpers:
            self._outbox.send(helper, PingRequest(sequence, rival.node_id, rival.address))
