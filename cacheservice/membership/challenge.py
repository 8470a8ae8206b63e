"""Decides whether another process with this node's id is still running."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from cacheservice.membership.config import MembershipConfig
from cacheservice.membership.knowledge import Knowledge
from cacheservice.membership.member import Member, State
from cacheservice.membership.messages import Ping, PingRequest, Rumour
from cacheservice.membership.outbox import Outbox


@dataclass(slots=True)
class _Attempt:
    address: str
    sequence: int
    began_at: int
    is_refused: bool = False
    """Whether the address refused the ping at once: no such node listens there."""


class Challenge:
    """Pings the rival, a process that has this node's id and a higher rank, directly and through helpers.

    If the rival answers, this process gives way. If it stays silent for suspicion_ms, this process takes the
    id over; probe_timeout_ms is enough if the rival was declared dead or its address refuses the ping.
    """

    def __init__(
        self,
        knowledge: Knowledge,
        outbox: Outbox,
        config: MembershipConfig,
        rng: Random,
        next_sequence: Callable[[], int],
    ) -> None:
        self._knowledge = knowledge
        self._outbox = outbox
        self._config = config
        self._rng = rng
        self._next_sequence = next_sequence
        self._attempt: _Attempt | None = None

    def tick(self, now: int) -> None:
        """Must be called in each gossip round."""
        rival, config = self._knowledge.rival, self._config
        if rival is None:
            self._attempt = None
            return
        attempt = self._attempt
        if attempt is None or attempt.address != rival.address:
            attempt = self._attempt = _Attempt(rival.address, self._next_sequence(), now)
        is_gone = attempt.is_refused or rival.state is State.DEAD
        if now - attempt.began_at >= (config.probe_timeout_ms if is_gone else config.suspicion_ms):
            self._attempt = None
            self._knowledge.take_over(rival, now)
        else:
            self._ping(rival, attempt.sequence)

    def acknowledged(self, sequence: int) -> None:
        attempt = self._attempt
        if attempt is not None and attempt.sequence == sequence and self._knowledge.rival is not None:
            self._knowledge.give_way(attempt.address)

    def not_delivered(self, node_id: str, now: int) -> None:
        """A failure that comes late is a timeout while connecting, which a paused process causes, too."""
        attempt = self._attempt
        if attempt is not None and node_id == self._knowledge.local.node_id:
            attempt.is_refused |= now - attempt.began_at < self._config.probe_timeout_ms

    def _ping(self, rival: Member, sequence: int) -> None:
        self._outbox.send_to(rival.address, rival.node_id, Ping(sequence), (Rumour(rival),))
        helpers = self._knowledge.view.sample(
            self._rng, self._config.indirect_probes, lambda helper: helper.state is State.ALIVE
        )
        for helper in helpers:
            self._outbox.send(helper, PingRequest(sequence, rival.node_id, rival.address))
