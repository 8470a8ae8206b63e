"""Settings of the failure detector and of gossip.

`suspicion_ms` is no setting. Its 4 seconds tolerate a process that pauses for 5, as a throttled pod or a
migrating virtual machine does. Each second less reports a death a second sooner, and takes shorter pauses for
deaths. Many deaths at once take longer, because a node cannot tell them from a fault of its own connection.
"""

from dataclasses import dataclass
from math import ceil, log


@dataclass(frozen=True, slots=True)
class MembershipConfig:
    """Settings of the membership protocol. Times are in milliseconds."""

    cluster_id: str = "cacheservice"
    probe_interval_ms: int = 1_000
    """Interval between probes; each probes one member.

    Shorter intervals detect failures sooner and cost more messages.
    """
    probe_timeout_ms: int = 500
    """Time to wait for a direct response before other members are asked to probe.

    Must exceed a slow round trip.
    """
    indirect_probes: int = 3
    """Number of members that are asked to probe a member that did not respond."""
    nack_timeout_ms: int = 400
    """Time after which a member that probes on another's behalf sends a Nack.

    Less than probe_interval_ms minus probe_timeout_ms, so that the Nack arrives in time.
    """
    suspicion_ms: int = 4_000
    """Time that a suspect has to refute the suspicion, not counting the time that gossip takes.

    Must exceed the longest pause of a process that should be tolerated.
    """
    suspicion_max_multiplier: int = 6
    """Factor by which the suspicion timeout is longer if no other member confirms the suspicion."""
    gossip_interval_ms: int = 200
    """Interval between dedicated gossip messages. Rumours are also piggybacked on probes."""
    gossip_fanout: int = 3
    """Number of members that receive rumours in each gossip round."""
    retransmit_multiplier: int = 4
    """Factor for retransmissions: each rumour is sent this x ceil(log10(members + 1)) times."""
    max_health_score: int = 3
    """Maximum of the local health score.

    The probes of an unhealthy node take up to 1 + this times as long.
    """
    lag_ms: int = 200
    """Timer delay above which the process counts as paused. Pauses do not count towards timeouts."""
    reconcile_interval_ms: int = 1_000
    """Minimum time between two exchanges of full views with members whose view differs.

    It must also have passed since the last change. It doubles while the views keep differing, up to
    search_interval_ms.
    """
    search_interval_ms: int = 10_000
    """Interval at which the node tries to reach one dead member."""
    seed_interval_ms: int = 2_000
    """The same while a seed is not a known member. It may be serving separately, so one is tried as well."""
    join_interval_ms: int = 300
    """Initial interval at which seeds are tried while none has responded.

    Doubles each time, up to seed_interval_ms.
    """
    sync_interval_ms: int = 60_000
    """Interval of full exchanges with a random member even if views agree, times 1 + members / 100."""
    recent_dead: int = 10
    """Every second attempt to reach a dead member picks among this many most recently dead members."""
    max_members: int = 10_000
    """Maximum number of members; more are ignored."""
    max_departed: int = 1_000
    """Maximum number of dead and left members to remember, so that old updates do not revive them.

    The latest ones are kept.
    """
    max_rumours: int = 32
    """Maximum number of rumours in one message."""
    max_probes: int = 32
    """Maximum number of own probes in flight, and of probes on behalf of other members."""
    witnesses: int = 3
    """Number of members that must acknowledge that this node is ready, or that it is leaving."""

    def transmissions(self, members: int) -> int:
        """Returns how many times each member sends a rumour in a cluster of `members`."""
        return self.retransmit_multiplier * _digits(members)

    def spread_ms(self, members: int) -> int:
        """Returns roughly how long a rumour takes to reach all members.

        Each round multiplies the members that know it by 1 + gossip_fanout.
        """
        return self.gossip_interval_ms * ceil(log(max(members, 2)) / log(1 + self.gossip_fanout))

    def refutable_ms(self, members: int) -> int:
        """Returns how long a suspect has to refute a suspicion that others have confirmed."""
        return self.suspicion_ms + 2 * self.spread_ms(members)


def _digits(number: int) -> int:
    """Returns ceil(log10(number + 1)), without rounding errors."""
    return len(str(number))
