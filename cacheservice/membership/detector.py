"""Failure detector: probes members directly, through helpers, and on behalf of others."""

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from cacheservice.membership.config import MembershipConfig
from cacheservice.membership.member import Member, State
from cacheservice.membership.messages import Ack, Nack, Ping, PingRequest
from cacheservice.membership.state import GossipState, LocalHealth, Outbox


@dataclass(slots=True)
class _Probe:
    """A probe of a member: first direct, then through helpers, then failed."""

    member: Member
    sequence: int
    indirect_at: int
    failed_at: int
    helpers: frozenset[str] | None = None
    """Node ids of the members that were asked to probe it too; None while the probe is direct."""
    nacks: set[str] = field(default_factory=set)
    """Node ids of the helpers that reported no response."""

    @property
    def due(self) -> int:
        return self.indirect_at if self.helpers is None else self.failed_at

    @property
    def silent_helpers(self) -> frozenset[str]:
        return (self.helpers or frozenset()) - self.nacks


@dataclass(frozen=True, slots=True)
class _Relay:
    """A probe on behalf of `origin`, which identifies it by `origin_sequence`."""

    node_id: str
    sequence: int
    origin: Member
    origin_sequence: int
    due: int


class Detector:
    """SWIM failure detector. Probes one member per interval, and any member reported as unresponsive."""

    def __init__(
        self,
        state: GossipState,
        outbox: Outbox,
        health: LocalHealth,
        config: MembershipConfig,
        rng: Random,
        next_sequence: Callable[[], int],
        now: int,
    ) -> None:
        self._state = state
        self._view = state.view
        self._outbox = outbox
        self._health = health
        self._config = config
        self._rng = rng
        self._next_sequence = next_sequence
        self._probes: dict[str, _Probe] = {}
        self._relays: dict[int, _Relay] = {}
        self._round: list[str] = []
        """Node ids of the members to probe in this round; the next one is the last element."""
        self._successor_is_next = False
        self._last_response_at = now
        """Time when any member last responded to a probe or a request to probe."""
        self._next_probe = now + rng.randrange(config.probe_interval_ms)

    def due(self) -> int:
        """Returns when `tick` must be called next, in monotonic milliseconds."""
        due = self._next_probe
        for probe in self._probes.values():
            due = min(due, probe.due)
        for relay in self._relays.values():
            due = min(due, relay.due)
        return due

    def tick(self, now: int) -> None:
        for probe in [probe for probe in self._probes.values() if probe.due <= now]:
            self._advance(probe, now)
        for relay in [relay for relay in self._relays.values() if relay.due <= now]:
            self._send_nack(relay)
        if now >= self._next_probe:
            self._next_probe = now + self._health.scale(self._config.probe_interval_ms)
            self.probe(self._next_to_probe(), now)
            for suspect in self._state.own_suspects()[: self._config.max_probes]:
                # The ping carries the suspicion, so that the suspect can refute it at once (Lifeguard).
                self._outbox.send(suspect, Ping(self._next_sequence()))

    def probe(self, member: Member | None, now: int) -> None:
        """Starts to probe a member that is reachable, unless it is being probed or too many others are."""
        if member is None or member.node_id in self._probes or len(self._probes) >= self._config.max_probes:
            return
        if not member.is_reachable or member.node_id == self._view.local.node_id:
            return
        sequence = self._next_sequence()
        self._probes[member.node_id] = _Probe(
            member,
            sequence,
            now + self._health.scale(self._config.probe_timeout_ms),
            now + self._health.scale(self._config.probe_interval_ms),
        )
        self._outbox.send(member, Ping(sequence))

    def relay(self, origin: Member, request: PingRequest, now: int) -> None:
        """Probes a member on behalf of `origin`, which gets an Ack or a Nack."""
        if len(self._relays) >= self._config.max_probes:
            return
        sequence = self._next_sequence()
        due = now + self._config.nack_timeout_ms
        self._relays[sequence] = _Relay(request.node_id, sequence, origin, request.sequence, due)
        self._outbox.send_to(request.address, request.node_id, Ping(sequence))

    def on_ack(self, sequence: int, now: int) -> None:
        self._last_response_at = now
        relay = self._relays.pop(sequence, None)
        if relay is not None:
            self._outbox.send(relay.origin, Ack(relay.origin_sequence))
            return
        probe = self._probe_of(sequence)
        if probe is not None:
            del self._probes[probe.member.node_id]
            self._health.record_success()

    def on_nack(self, sequence: int, helper: str, now: int) -> None:
        """Records a Nack: `helper` got no response from the probed member either.

        The probe fails early once all helpers have sent one.
        """
        self._last_response_at = now
        probe = self._probe_of(sequence)
        if probe is not None and probe.helpers is not None and helper in probe.helpers:
            probe.nacks.add(helper)
            if not probe.silent_helpers:
                self._fail(probe, now)

    def on_send_failed(self, node_id: str, now: int) -> None:
        """Stops waiting for a direct response from a member that is not at its address."""
        probe = self._probes.get(node_id)
        if probe is not None and probe.helpers is None:
            self._advance(probe, now)
        for relay in [relay for relay in self._relays.values() if relay.node_id == node_id]:
            self._send_nack(relay)

    def _next_to_probe(self) -> Member | None:
        """Returns the next member to probe, alternating between this node's successor and a random member.

        Probing the successor bounds the time until a failure is detected. The random order, shuffled for each
        round, detects neighbours that fail together (SWIM, section 4.3).
        """
        self._successor_is_next = not self._successor_is_next
        if self._successor_is_next:
            return self._view.successor()
        if not self._round:
            self._round = [member.node_id for member in self._view.peers()]
            self._rng.shuffle(self._round)
        while self._round:
            member = self._view.get(self._round.pop())
            if member is not None and member.is_reachable:
                return member
        return None

    def _advance(self, probe: _Probe, now: int) -> None:
        if probe.helpers is None:
            self._ask_helpers(probe)
        else:
            self._fail(probe, now)

    def _ask_helpers(self, probe: _Probe) -> None:
        member = self._still_probed(probe)
        if member is None:
            del self._probes[probe.member.node_id]
            return
        helpers = self._view.sample(
            self._rng,
            self._config.indirect_probes,
            lambda helper: helper.state is State.ALIVE and helper.node_id != member.node_id,
        )
        probe.helpers = frozenset(helper.node_id for helper in helpers)
        for helper in helpers:
            self._outbox.send(helper, PingRequest(probe.sequence, member.node_id, member.address))

    def _fail(self, probe: _Probe, now: int) -> None:
        """Suspects the member. If no other member responds either, this node itself may be at fault."""
        del self._probes[probe.member.node_id]
        if now - self._last_response_at >= self._config.probe_interval_ms:
            self._health.record_failure(len(probe.silent_helpers))
        member = self._still_probed(probe)
        if member is not None:
            self._state.suspect(member, frozenset(probe.nacks), now)

    def _still_probed(self, probe: _Probe) -> Member | None:
        """Returns the current state of the probed member; None if it is gone, has restarted or has moved."""
        member = self._view.get(probe.member.node_id)
        if member is None or not member.is_reachable:
            return None
        was = probe.member
        return member if (member.epoch, member.address) == (was.epoch, was.address) else None

    def _probe_of(self, sequence: int) -> _Probe | None:
        return next((probe for probe in self._probes.values() if probe.sequence == sequence), None)

    def _send_nack(self, relay: _Relay) -> None:
        del self._relays[relay.sequence]
        self._outbox.send(relay.origin, Nack(relay.origin_sequence))
