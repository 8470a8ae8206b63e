"""Measures for how long nodes have been missing, and decides when they are no longer waited for."""

from cacheservice.clock import Clock
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.messages import Status
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.peers import Peers
from cacheservice.node.namespaces import Guarantee

OVERDUE_MS = 15_000
"""Time after which an excluded node's keys get new owners, although gossip has not declared it dead."""
RESTART_MS = 2_000
"""Replaces OVERDUE_MS for a key's last holders if they have exited and have disks: all may be restarting."""
NOEVICTION_WAIT_MS = 600_000
"""Time for which volatile `noeviction` keys wait for a node that may have their entries."""
PATIENCE_MS = 15_000
"""Time for which clients must reach a side without a majority before it serves all default keys."""


class Absences:
    """The times of excluded nodes, of absent nodes (delayed_rebalancing.py), and of a missing majority."""

    def __init__(self, clock: Clock, peers: Peers, ownership: Ownership) -> None:
        self.excluded_since: dict[str, int] = {}
        """When this node learned of each exclusion, its own included; read-only."""
        self._clock = clock
        self._peers = peers
        self._ownership = ownership
        self._aware: set[str] = set()
        """The excluded nodes that are known to have left the terms in which they were members."""
        self._away_since: dict[str, int] = {}
        """When this node learned that each of `Configuration.away` and `given_up_away` had left."""
        self._delayed_at = 0
        self._awaited_since: dict[str, int] = {}
        """When it learned of each of `Configuration.noeviction_holders` and `Configuration.ahead`."""
        self._clients_seen: tuple[int, int] | None = None
        """When clients first and last reached this node since it began to wait for silent voters."""

    def term_began(self, before: Configuration, current: Configuration, *, is_unbroken: bool) -> None:
        now, excluded = self._clock.now_ms(), sorted(current.records.keys() - current.members)
        self.excluded_since = {node_id: self.excluded_since.get(node_id, now) for node_id in excluded}
        self._aware.intersection_update(excluded if is_unbroken else ())
        known = self._away_since
        self._away_since = {each: known.get(each, now) for each in current.given_up_away}
        known = known if current.delayed_since == before.delayed_since else {}
        self._away_since |= {each: known.get(each, now) for each in current.away}
        if current.delayed_since != before.delayed_since:
            self._delayed_at = now
        awaited = current.ahead.union(dict(current.noeviction_holders))
        self._awaited_since = {each: self._awaited_since.get(each, now) for each in awaited}
        if not current.volatile.is_contested:
            self._clients_seen = None

    # Excluded nodes.

    def learn(self, node_id: str, status: Status) -> None:
        if node_id in self.excluded_since and status.vote.promised >= self._ownership.term:
            self._aware.add(node_id)

    def unaware(self) -> dict[str, int]:
        """Returns the nodes that may not know that they are excluded, each with the milliseconds since."""
        now = self._clock.now_ms()
        return {each: now - since for each, since in self.excluded_since.items() if each not in self._aware}

    def dead(self) -> frozenset[str]:
        return self._peers.view.dead | self._peers.view.left

    def overdue(self) -> frozenset[str]:
        """Returns the excluded nodes that are no longer waited for."""
        current, now = self._ownership.configuration, self._clock.now_ms()
        overdue = {each for each, since in self.excluded_since.items() if now - since >= OVERDUE_MS}
        if self.has_waited_enough():
            overdue |= self._peers.unreachable.keys()
        restart_ms = 0 if current.delays_rebalancing else RESTART_MS  # Others have the retained entries.
        ended = {
            node_id
            for node_id, since in self.excluded_since.items()
            for process, disk, *_ in [current.records[node_id]]
            if self._peers.unreachable.get(node_id) and (disk == process or now - since >= restart_ms)
            if (lifeline := self._peers.lifelines.get((node_id, disk))) and lifeline.has_ended and process
        }
        if ended:  # Their volatile entries have ended with them.
            overdue |= ended & current.awaited_holders[Guarantee.VOLATILE]
        return frozenset(overdue)

    # Absent nodes.

    def away_ms(self) -> dict[str, int]:
        return {each: self._clock.now_ms() - since for each, since in self._away_since.items()}

    def delayed_ms(self) -> int:
        """Returns the time since this node learned of the present delay."""
        return self._clock.now_ms() - self._delayed_at

    def delay_left_ms(self) -> int | None:
        """Returns the time for which absent nodes are still waited for; None if none is away."""
        current = self._ownership.configuration
        if current.rebalancing_delay is None or not current.away:
            return None
        for node_id, absent_node in current.away.items():
            lifeline = self._peers.lifelines.get((node_id, absent_node.disk))
            if lifeline and lifeline.has_ended and not absent_node.is_restarting:
                return 0
        since = min(self._away_since[each] for each in current.away)
        return max(0, since + current.rebalancing_delay.wait_ms - self._clock.now_ms())

    def noeviction_left_ms(self) -> dict[str, int]:
        """Returns the time for which `noeviction` keys still wait for each absent node."""
        now = self._clock.now_ms()
        return {each: max(0, since + NOEVICTION_WAIT_MS - now) for each, since in self._awaited_since.items()}

    def lost_holders(self) -> frozenset[str]:
        """Returns those whose time is up, or whose entries have ended with their processes."""
        state = self._ownership.configuration.noeviction
        return frozenset(
            node_id
            for node_id, left_ms in self.noeviction_left_ms().items()
            if not left_ms or (state and node_id in state.diskless and self._peers.has_stopped(node_id))
        )

    # A missing majority.

    def note_clients(self, now: int, *, has_quorum: bool) -> None:
        ownership = self._ownership
        if has_quorum and not ownership.is_contested:
            self._clients_seen = None
        elif ownership.has_clients:
            self._clients_seen = (self._clients_seen or (now,))[0], now
        ownership.has_clients = False

    def patience_left_ms(self) -> int | None:
        """Returns the time until this node serves without a majority; None while no client waits for that."""
        if self._clients_seen is None:
            return None
        return max(0, self._clients_seen[0] + PATIENCE_MS - self._clock.now_ms())

    def has_waited_enough(self) -> bool:
        """Whether clients have kept calling for PATIENCE_MS while this node lacked a majority."""
        return self._clients_seen is not None and self._clients_seen[1] >= self._clients_seen[0] + PATIENCE_MS
