"""Judges the other nodes by their work, because one may respond to pings and still hold up every write.

The cause does not matter: a network that loses large packets, a starved process or a slow disk.
`without_unfit` in succession.py excludes the nodes that are accused here.

A request is late after LATE_PERCENT of the replication timeout (peers.py), plus a second for each MiB and for
each 10,000 changes that were in flight when it was sent: a bulk of writes queues at whichever replica is a
little slower. Only a node's own lateness counts: a failed request is ignored if its caller's deadline left
the node less than `failure_wait_ms`, unless the port is closed. For an invalidation's first round, two thirds
of that suffice. A node is excluded only if the others are a majority, and have all keys.

So `replication_timeout_seconds` must be raised if one zone is more than 150 ms from the others. An excluded
node forwards its requests, and is tried again after 10 s, then after 20 s, and so on up to 320 s.
"""

from collections.abc import Mapping
from typing import Final

LATE_TICKS: Final = 8
"""A node is accused once it has been late in this many more heartbeats than not."""
HELD_TICKS: Final = 3
"""Number of heartbeats for which a late request counts, unless the next one is in time."""
WARMING_TICKS: Final = 80
"""Number of heartbeats for which a new node may be late after it has stored entries of a handoff."""
FIRST_BACKOFF_MS: Final = 10_000
MAX_BACKOFF_MS: Final = 320_000
"""An accusation lasts twice as long as the previous one, unless that ended this long ago."""


class _Peer:
    def __init__(self, process: int) -> None:
        self.process = process
        self.timely = 0
        self.late = 0
        self.missed = 0
        """The requests of this heartbeat: answered in time, answered late, and still unanswered."""
        self.reads = 0
        self.missed_reads = 0
        """Forwarded reads count apart, so that those which are answered cannot hide late writes."""
        self.holds_up_writes = False
        """Whether the last verdict "late" was due to other requests than reads."""
        self.score = 0
        self.is_silent = False
        """Whether a request was missed since the last response."""
        self.late_for = 0
        """The heartbeats without requests for which the last verdict "late" still holds."""
        self.warming_for = 0
        """The heartbeats for which the node's lateness is still excused; see WARMING_TICKS."""
        self.accused_until = 0
        self.backoff_ms = 0

    def excuse(self) -> None:
        self.timely = self.late = self.missed = self.reads = self.missed_reads = 0
        self.late_for = self.score = 0

    def end_tick(self) -> None:
        misses_reads = 3 * self.missed_reads > self.reads + self.timely
        if self.timely or self.late or self.missed or misses_reads:
            self.holds_up_writes = 3 * (self.late + self.missed) > self.timely
            self.late_for = HELD_TICKS if self.holds_up_writes or misses_reads else 0
            self.is_silent = not (self.timely or self.late)
        elif self.reads and not self.holds_up_writes:
            self.late_for = 0
        self.score = min(max(self.score + (1 if self.late_for else -1), 0), LATE_TICKS)
        self.late_for = max(0, self.late_for - 1)
        self.warming_for = max(0, self.warming_for - 1)
        self.timely = self.late = self.missed = self.reads = self.missed_reads = 0

    def accuse(self, now: int) -> None:
        is_relapse = self.backoff_ms > 0 and now < self.accused_until + MAX_BACKOFF_MS
        self.backoff_ms = min(2 * self.backoff_ms, MAX_BACKOFF_MS) if is_relapse else FIRST_BACKOFF_MS
        self.accused_until = now + self.backoff_ms


class Lateness:
    """Scores how often each other node answers late, and accuses the worst. A restart clears the scores."""

    def __init__(self, node_id: str) -> None:
        self.accused: frozenset[str] = frozenset()
        """The nodes that should be excluded, possibly this one."""
        self._node_id = node_id
        self._peers: dict[str, _Peer] = {}

    def answered(self, node_id: str, is_late: bool) -> None:
        peer = self._peers.get(node_id)
        if peer is not None:
            peer.late += int(is_late)
            peer.timely += int(not is_late)

    def answered_read(self, node_id: str) -> None:
        peer = self._peers.get(node_id)
        if peer is not None:
            peer.reads += 1

    def missed(self, node_id: str, is_read: bool = False) -> None:
        """Records that a request has failed, or is overdue."""
        peer = self._peers.get(node_id)
        if peer is not None:
            peer.missed += int(not is_read)
            peer.missed_reads += int(is_read)

    def excuse_all(self) -> None:
        """Forgets the recent requests. Nodes that wait for a paused one seem late too."""
        for peer in self._peers.values():
            peer.excuse()

    def handed_off(self, node_id: str, is_taken: bool) -> None:
        """Records that the node has stored entries of a handoff, or that a batch of them has failed."""
        peer = self._peers.get(node_id)
        if peer is not None:
            peer.warming_for = WARMING_TICKS if is_taken else 0

    def excuse_warming(self, node_id: str) -> None:
        """Forgets the recent requests to a node that is busy storing the entries of a handoff.

        The handoff is what makes the node late. Excluding it would restart the handoff, again and again. For
        the same reason, such a node does not judge the others.
        """
        peer = self._peers.get(node_id)
        if node_id == self._node_id:
            self.excuse_all()
        elif peer is not None and peer.warming_for:
            peer.excuse()

    def term_began(self, processes: Mapping[str, int]) -> None:
        """Forgets the nodes that have restarted. `processes` has each `MemberRecord.process` of the term.

        Waiting for the next heartbeat would let an old accusation exclude the new process.
        """
        self._peers = {
            node_id: peer
            for node_id, peer in self._peers.items()
            if processes.get(node_id, peer.process) == peer.process
        }
        self.accused = self.accused.intersection(self._peers)

    def tick(self, members: Mapping[str, int], now: int) -> None:
        """Ends a heartbeat. `members` has the `MemberRecord.process` of each member, this node's too."""
        self._peers = {
            node_id: peer
            for node_id, peer in self._peers.items()
            if node_id in members or (peer.backoff_ms and now < peer.accused_until + MAX_BACKOFF_MS)
        }
        for node_id, process in members.items():
            if node_id not in self._peers:
                self._peers[node_id] = _Peer(process)
            self._peers[node_id].end_tick()
        for node_id in self._culprits(members):
            if now >= self._peers[node_id].accused_until:
                self._peers[node_id].accuse(now)
        for node_id, peer in self._peers.items():
            if node_id not in members:  # After its return, it is accused in half the time.
                peer.score = LATE_TICKS // 2
        self.accused = frozenset([each for each, peer in self._peers.items() if now < peer.accused_until])

    def _culprits(self, members: Mapping[str, int]) -> list[str]:
        """Returns the nodes to accuse: the late ones, if they are fewer than half of the members."""
        # If many nodes are late, the cause is the load. If many do not answer at all, it is this node.
        peers = self._peers
        late = [each for each in members if peers[each].score >= LATE_TICKS // 2]
        if 2 * len(late) < len(members):
            return [each for each in late if peers[each].score >= LATE_TICKS]
        silent = sum([peers[each].is_silent and peers[each].score == LATE_TICKS for each in late])
        is_own_fault = self._node_id in members and silent > 1 and 2 * silent >= len(members)
        return [self._node_id] if is_own_fault else []
