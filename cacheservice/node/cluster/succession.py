"""Derives the next configuration from the nodes' statuses. A pure function; these are all of its rules:

1. The members are nodes that can all reach each other. They need a majority of the previous voters, or must
   not be outnumbered by voters that may still be running (`_quorum_of`). A majority leaves out the nodes
   whose disks fail (`without_failing_disks`), if necessary after a handoff of their keys.
2. An owner that is not a member falls behind the members of its rank, because it misses their writes.
3. Once all nodes are back and all hints are delivered, the earlier ranks apply again.
4. If the nodes or the target ring change, or hints are lost, a handoff begins. Once all nodes have completed
   it, the entries are placed by the target ring, and all ranks are equal.
5. If writes may have been acknowledged that no member can list, all volatile entries are dropped: the nodes
   that may have served separately (`_find_rivals`) are lost, or return without a list of their writes.
   A voter whose disk is lost unheard may have written, unless a running node can rule that out.
   Nodes that may have lost their votes do not write (joining.py, `_may_be_voted_out`).
6. Only an operator gives up a missing disk with journaled or strict entries, even if its node is back with
   another. Keys that have lost their up-to-date disks are merged once all `Placement.holders` are present.

Voters change as in dynamic voting (Jajodia and Mutchler, TODS 1990).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from enum import IntEnum

from cacheservice.clock import LOGICAL_BITS
from cacheservice.node.cluster.configuration import (
    FINAL,
    INCOMPLETE,
    MAX_FORKS,
    MAX_HOLDERS,
    MIN_STRICT_COPIES,
    SEPARATELY_FOUNDED,
    Configuration,
    Evidence,
    Lifeline,
    Placement,
    Seat,
    Status,
    Voters,
    copies_in,
)
from cacheservice.node.shard.namespaces import Guarantee
from cacheservice.ring import RingMember, shared_ring


@dataclass(frozen=True, slots=True)
class Survey:
    """A proposer's knowledge of the nodes, by node id."""

    statuses: Mapping[str, Status]
    """The responses, the proposer's own included."""
    alive: frozenset[str] = frozenset()
    """Nodes that may be serving clients: gossip has them as alive, and their ports are not closed."""
    dead: frozenset[str] = frozenset()
    """Nodes that have died or left, according to gossip."""
    overdue: frozenset[str] = frozenset()
    """Nodes that have been excluded for too long to wait for them, or that stop with a failing disk."""
    forgotten: frozenset[str] = frozenset()
    """Nodes whose disks an operator has given up."""
    stopped: frozenset[str] = frozenset()
    """Nodes that serve no clients: their processes have ended, or they are still starting."""
    missing_evidence: Evidence = Evidence.NONE
    """What the seeds have failed to give in this round."""
    founder: str = ""
    """The first initial pod, which takes part in every start; "" if there is none. See joining.py."""

    def accepted(self) -> list[Configuration]:
        """Returns the accepted configurations. Of separately founded clusters, the fullest one counts.

        A cluster on a single machine yields to an earlier one with durable keys, however: a node with an
        empty folder may have founded it while the others were away.
        """
        entries: Counter[int] = Counter()
        votes = [status.vote for status in self.statuses.values() if status.vote.accepted.term]
        for status in self.statuses.values():
            if status.vote.accepted.term:
                entries[status.vote.accepted.volatile.forks[0]] += status.entries
        durable = {
            founded
            for vote in votes
            for founded in vote.accepted.volatile.forks[:1]
            if Guarantee.DURABLE in vote.accepted.placements and (vote.is_committed or entries[founded])
        }
        ranked = [
            (
                Guarantee.STRICT in vote.accepted.placements,
                founded <= min(durable, default=founded)
                or shared_ring(vote.accepted.target).failure_domain_count > 1,
                entries[founded],
                vote.is_committed,
                -founded,
            )
            for vote in votes
            for founded in vote.accepted.volatile.forks[:1]
        ]
        return [vote.accepted for vote in votes if vote.accepted.volatile.forks[0] == -max(ranked)[-1]]

    def latest(self) -> Configuration:
        """Returns the configuration that the next one must build on; the empty one in a new cluster."""
        return max(self.accepted(), key=lambda each: each.volatile.precedence, default=Configuration())

    def may_have_served_unseen(self) -> bool:
        """Whether other pods may have served while the voters were down, judging by the saved votes."""
        if not self.founder:
            return False
        latest, status = self.latest(), self.statuses.get(self.founder)
        served = (each.vote.accepted for each in self.statuses.values() if each.vote.is_committed)
        if any(each.term and each.volatile.forks[0] != latest.volatile.forks[0] for each in served):
            return True  # The founder has lost a disk, and the cluster from before may have served since.
        if self.founder in dict(latest.volatile.voters[-1]):
            return False
        if status is None or not status.vote.accepted.term:
            return True
        own = status.vote.accepted
        return own.volatile.diverged_at(latest.volatile) > 0 or own.first_version > latest.first_version

    def failing_minority(self, nodes: Collection[str]) -> set[str]:
        """Returns the nodes whose disks fail, if they are fewer than half and any keys need a disk."""
        failing = {each for each in nodes if self.statuses[each].progress.has_failing_disk}
        return failing if 0 < 2 * len(failing) < len(nodes) and len(self.latest().placements) > 1 else set()

    def ended(self) -> set[str]:
        """Returns the voters whose lifeline to one of the nodes has ended."""
        placements = sorted(self.latest().placements.values(), key=lambda placed: placed.term)
        disks = dict(voter for placed in placements for voter in placed.voters[-1])
        lifelines = (line for status in self.statuses.values() for line in status.lifelines)
        return {line.node_id for line in lifelines if line.has_ended and line.disk == disks.get(line.node_id)}


def choose_participants(survey: Survey, proposer: str = "") -> frozenset[str]:
    """Returns nodes that can all reach each other, preferring the present members.

    Only a member's complaint excludes another member. Otherwise the two ends of a cut link would take turns.
    A single complaint may be the first sign that one end has lost all its links. So an accused proposer
    leaves the choice to others. A third node has just reached the accused, and so excludes the accuser.
    """
    latest, statuses = survey.latest(), survey.statuses
    members = {node_id for node_id, status in statuses.items() if latest.joined(node_id, status.process)}
    accused = {other for node_id in members for other in statuses[node_id].unreachable}
    if members and latest.members - statuses.keys() - accused:
        return frozenset()
    chosen = {
        node_id
        for node_id, status in statuses.items()
        if status.place is not None or (status.is_leaving and node_id in latest.seats)
    }
    while cuts := [(one, other) for one in chosen for other in statuses[one].unreachable & chosen]:
        counts = Counter(node_id for cut in cuts for node_id in cut)
        accusers = {one for one, _ in cuts}
        ranked = (
            (each not in members, count, each == proposer, each in accusers, each)
            for each, count in counts.items()
        )
        chosen.remove(max(ranked)[-1])
    return frozenset(chosen)


def without_failing_disks(survey: Survey, nodes: frozenset[str], term: int) -> frozenset[str]:
    """Leaves out the nodes whose disks fail, if the others are a majority and have all their keys.

    A write needs the disks of all holders. But a term that admits a process or ends a partition takes all
    nodes, because it must learn of their writes.
    """
    failing = survey.failing_minority(nodes)
    if not failing or any(survey.statuses[each].is_new for each in nodes):
        return nodes
    draft = successor(survey, nodes - failing, term)
    if draft is None or draft.missing_evidence != survey.latest().missing_evidence:
        return nodes
    can_serve = (
        all(placed.majority_term == term for placed in draft.placements.values())
        and all(failing.isdisjoint(placed.awaited(draft.seats)) for placed in draft.placements.values())
        and not any(_may_have_own_writes(each, survey.statuses[each], draft) for each in failing)
    )
    return nodes - failing if can_serve else nodes


def successor(survey: Survey, participants: frozenset[str], term: int) -> Configuration | None:
    """Returns the configuration for `term`; None if the participants have no quorum, or are all leaving."""
    return _Succession(survey, participants, term).configuration()


def changes_nothing(before: Configuration, after: Configuration) -> bool:
    """Whether two successive configurations differ only in their terms."""

    def outline(each: Configuration) -> object:
        quorums = {
            guarantee: (placed.term == each.term, placed.is_minority, placed.is_contested, placed.voters[-1])
            for guarantee, placed in each.placements.items()
        }
        return each.seats, each.volatile.rivals, each.handoff, each.is_moving, each.is_lagging, quorums

    return outline(before) == outline(after) and before.missing_evidence == after.missing_evidence


class _Quorum(IntEnum):
    NONE = 0
    HALF = 1
    """Exactly half of the voters that may be alive."""
    SURVIVORS = 2
    """The other voters have stopped, or seem dead and are no more than the participants."""
    MAJORITY = 3


class _Standing(IntEnum):
    """Orders nodes of one rank, the most reliable first."""

    UNBROKEN = 0
    REJOINED = 1
    RESTARTED = 2
    FAILING = 3
    ABSENT = 4
    INCOMPLETE = 5
    """Restarted with files that lack volatile entries, which an absent node may have."""
    LOST = 6


class _Succession:
    """The computation of one successor."""

    def __init__(self, survey: Survey, participants: frozenset[str], term: int) -> None:
        self._survey = survey
        self._term = term
        self._present = {node_id: survey.statuses[node_id] for node_id in sorted(participants)}
        self._last = last = survey.latest()
        # The gap keeps the first versions apart from those that an excluded primary may still assign.
        half = 1 << LOGICAL_BITS - 1
        self._first_version = max(each.version for each in self._present.values()) + half + term % half
        self._running = {
            node_id
            for node_id, status in self._present.items()
            if node_id in last.seats and last.seats[node_id].process == status.process
        }
        """The participants that have not restarted since the last configuration."""
        self._is_cold = all(self._present[node_id].place is None for node_id in self._running)
        """Whether the whole cluster is restarting, so that snapshots are the best copies there are."""
        trusts = [
            each.trusts_snapshot for each in self._present.values() if each.restored or each.trusts_snapshot
        ]
        self._lacks_witness = not self._running and not (trusts and all(trusts))
        """Whether all participants have been down, so that any other voter may have served without them."""
        self._failing = survey.failing_minority([each for each in participants if self._present[each].place])
        """Participants whose disks fail. They leave the ring, and are left out once their keys have moved."""
        self._rivals: Voters = self._find_rivals() if last.term else frozenset()

    def configuration(self) -> Configuration | None:
        last, term = self._last, self._term
        if not last.term:
            return self._founding()
        if self._may_be_voted_out() or (self._is_cold and any(map(self._is_about_to_enter, last.seats))):
            return None
        before = self._latest_placements()
        quorums = {guarantee: self._quorum(guarantee, placed) for guarantee, placed in before.items()}
        live = {guarantee: placed for guarantee, placed in before.items() if quorums[guarantee]}
        diverged = {node_id for node_id, status in self._present.items() if _has_diverged(status, live)}
        is_outdated = self._is_any_rival_lost(quorums[Guarantee.VOLATILE]) or any(
            _has_unlisted_writes(node_id, status, last.volatile) for node_id, status in self._present.items()
        )
        is_outdated |= self._lacks_witness and self._survey.may_have_served_unseen()
        unbroken = set() if is_outdated else self._running - diverged
        seats = self._seats(unbroken.intersection(*(placed.members for placed in live.values())))
        target = self._target(seats)
        if Guarantee.VOLATILE not in live or not target:
            return None
        volatile = replace(live[Guarantee.VOLATILE], rivals=self._rivals)
        live[Guarantee.VOLATILE] = (
            replace(volatile, disks={}, rivals=frozenset()) if is_outdated else volatile
        )
        live = {guarantee: self._ranked(guarantee, placed, seats) for guarantee, placed in live.items()}
        is_restored = self._is_cold and any(
            self._present[each].restored for each in self._present.keys() - self._running
        )
        next_ = replace(
            last,
            term=term,
            first_version=self._first_version,
            seats=seats,
            target=target,
            placements=live,
            completions_lost_ms=max(each.completions_lost_ms for each in self._present.values()),
            lost_in=term if is_restored else last.lost_in,
            missing_evidence=self._survey.missing_evidence,
        )
        if diverged or self._needs_handoff(next_):
            live = {each: replace(placed, ranks_after_hints=placed.ranks) for each, placed in live.items()}
            next_ = replace(next_, placements=live, handoff=term, is_moving=True, is_lagging=False)
        elif seats != last.seats:
            next_ = replace(next_, is_lagging=True)
        elif last.is_whole:
            next_ = self._with_progress(next_)
        elected = {
            guarantee: self._elected(guarantee, placed, quorums[guarantee], next_)
            for guarantee, placed in next_.placements.items()
        }
        return replace(next_, placements=before | elected, is_lagging=next_.is_lagging or not next_.is_whole)

    def _may_be_voted_out(self) -> bool:
        """Whether other nodes may restore their snapshots without asking any of the participants."""
        if all(each.disk == each.process for each in self._present.values()):
            return False
        voters = self._counted(Guarantee.VOLATILE, self._last.volatile.voters[-1])
        votes = len(self._attending(voters))
        if not self._running:
            return not votes and any(node_id in self._survey.statuses for node_id, _ in voters)
        if self._last.volatile.is_minority or any(each.is_new for each in self._present.values()):
            return False  # An earlier term, or this round's check of the seeds, has ruled that out.
        return 2 * votes < len(voters) and any(map(self._has_gone_on, self._rivals))

    def _is_about_to_enter(self, node_id: str) -> bool:
        """Whether a restarted node has restored its files, and is about to enter the ring."""
        status = self._survey.statuses.get(node_id)
        if status is None or status.place or status.is_leaving:
            return False
        return status.restored > 0 and status.process != self._last.seats[node_id].process

    def _founding(self) -> Configuration | None:
        """Returns the first configuration of a cluster, unless a silent node may know an earlier one."""
        if self._survey.alive - self._survey.statuses.keys():
            return None
        term, seats = self._term, self._seats(set())
        target = self._target(seats)
        if not target:
            return None
        empty = Placement(
            term, term, (self._first_version,), (_voters(seats),), frozenset(seats), (), 0, {}, {}, {}
        )
        placements = {each: _placed_by(target, each, empty, seats) for each in self._guarantees(target)}
        is_moving = len(target) > 1 and any(each.restored for each in self._present.values())
        if is_moving:
            # Copied files may differ, so only one owner of each key is in sync. The others offer theirs.
            order = sorted(
                (place.node_id for place in target), key=lambda each: -self._present[each].restored
            )
            ranks = {node_id: rank for rank, node_id in enumerate(order)}
            placements = {
                each: replace(placed, ranks=ranks, ranks_after_hints=ranks)
                for each, placed in placements.items()
            }
        return Configuration(term, self._first_version, seats, target, placements, term, is_moving)

    def _guarantees(self, ring: tuple[RingMember, ...]) -> list[Guarantee]:
        """Returns the guarantees that are in use.

        STRICT begins once participants in enough failure domains can record that, and no quorum is missing.
        Otherwise it may have begun already, on disks that are away.
        """
        used = {Guarantee.VOLATILE}.union(*(each.guarantees for each in self._survey.statuses.values()))
        has_begun = any(Guarantee.STRICT in each.placements for each in self._survey.accepted())
        present = shared_ring(tuple(place for place in ring if place.node_id in self._present))
        if not (
            has_begun or (present.failure_domain_count >= MIN_STRICT_COPIES and self._last.has_all_quorums)
        ):
            used.discard(Guarantee.STRICT)
        return sorted(used)

    def _latest_placements(self) -> dict[Guarantee, Placement]:
        """Returns the latest placement of each guarantee. A new guarantee starts from the volatile one."""
        votes = [status.vote for status in self._survey.statuses.values()]
        committed = {vote.accepted.term for vote in votes if vote.is_committed}
        accepted, latest = self._survey.accepted(), {}
        for guarantee in self._guarantees(self._last.target):
            known = [each.placements[guarantee] for each in accepted if guarantee in each.placements]
            if guarantee is Guarantee.DURABLE:
                known = [each for each in known if not any(map(each.is_abandoned_for, known))]
            placed = max(
                known, key=lambda each: (each.precedence, -len(each.voters)), default=self._last.volatile
            )
            is_committed = placed.term in committed
            latest[guarantee] = replace(placed, voters=placed.voters[-1:]) if is_committed else placed
        return latest

    def _quorum(self, guarantee: Guarantee, placed: Placement) -> _Quorum:
        if len(self._holders(guarantee, placed)) > MAX_HOLDERS:
            return _Quorum.NONE
        return min(self._quorum_of(guarantee, placed, voters) for voters in placed.voters)

    def _quorum_of(self, guarantee: Guarantee, placed: Placement, voters: Voters) -> _Quorum:
        counted = self._counted(guarantee, voters)
        if guarantee is not Guarantee.VOLATILE and len(self._attending(counted)) < len(counted):
            counted = voters  # An absent voter may have had a quorum with the forgotten ones, and its writes.
        # A single voter that forgot having admitted other nodes would restart without them.
        needs_disk = guarantee is not Guarantee.VOLATILE and max(len(counted), len(self._present)) > 1
        votes = sum(self._present[each].is_vote_saved or not needs_disk for each in self._attending(counted))
        absent = {node_id for node_id, _ in counted if node_id not in self._present}
        silent = absent - self._survey.stopped
        continues = placed.is_minority and placed.members <= self._attending(placed.voters[-1])
        if (
            guarantee is Guarantee.VOLATILE
            and silent
            and not continues
            and self._is_outnumbered(voters, silent)
        ):
            return _Quorum.NONE
        if 2 * votes > len(counted) or not counted:
            # Forgotten nodes may have gone on by themselves. The fork shows that, should they ever return.
            is_forced = (
                guarantee is Guarantee.VOLATILE and self._survey.forgotten and 2 * votes <= len(voters)
            )
            return _Quorum.SURVIVORS if is_forced else _Quorum.MAJORITY
        is_informed = not any(map(self._has_gone_on, self._rivals))
        if guarantee is Guarantee.VOLATILE:
            alive = len(absent & self._survey.alive)
            if votes > alive or not alive:
                return _Quorum.SURVIVORS
            return _Quorum.HALF if votes == alive and is_informed else _Quorum.NONE
        if votes < len(self._attending(counted)) and len(self._present) > 1:
            return _Quorum.NONE  # After a restart, an unsaved voter would continue an earlier half.
        # Any later majority overlaps with a half, and learns of its writes. But two halves do not overlap, so
        # one of these voters must have been a member ever since the placement last had its quorum.
        has_witness = any(
            0 < self._last.seats[each].joined <= placed.term and not self._present[each].is_leaving
            for each in self._running & placed.members & self._attending(counted)
        )
        is_running_half = 2 * votes == len(counted) and is_informed and has_witness and not silent
        may_go_on = guarantee is Guarantee.DURABLE and (is_running_half or continues)
        return _Quorum.SURVIVORS if may_go_on else _Quorum.NONE

    def _is_outnumbered(self, voters: Voters, silent: set[str]) -> bool:
        """Whether the silent voters may be what is left of a majority, which expects no writes elsewhere."""
        were_members = (
            status.vote.accepted.joined(each, status.process) for each, status in self._present.items()
        )
        if not (self._running or any(were_members)):
            return False  # Restarted nodes know no addresses. This round has asked the seeds (joining.py).
        survey, node_ids = self._survey, dict(voters).keys()
        # The earlier process of a starting node may have ended on the other side.
        starting = (node_ids & survey.stopped & survey.statuses.keys()) - survey.ended()
        return node_ids.isdisjoint(self._present) or len(silent | starting) > len(self._present)

    def _attending(self, voters: Voters) -> set[str]:
        """Returns the voters that take part, and remember their earlier votes."""
        return {each for each, disk in voters if each in self._present and self._present[each].disk == disk}

    def _counted(self, guarantee: Guarantee, voters: Voters) -> Voters:
        return frozenset(voter for voter in voters if not self._is_disk_gone(guarantee, *voter))

    def _is_disk_gone(self, guarantee: Guarantee, node_id: str, disk: int) -> bool:
        """Whether a disk will never return. For journaled and strict entries, only an operator can say so."""
        status = self._survey.statuses.get(node_id)
        if status is not None and status.disk == disk:
            return False
        return node_id in self._survey.forgotten or (status is not None and guarantee is Guarantee.VOLATILE)

    def _find_rivals(self) -> Voters:
        """Returns the absent voters that may have acknowledged writes without the participants.

        Voters become rivals if they disappear and leave no majority or no witness behind. They are cleared
        when they take part again, or when a saved vote or a lifeline shows that they have not served.
        """
        placed, statuses = self._last.volatile, self._survey.statuses
        voters, rivals = placed.voters[-1], placed.rivals
        # A node that is still starting reports its saved vote, too.
        unheard = voters - {(node_id, status.disk) for node_id, status in statuses.items()}
        if self._lacks_witness:
            rivals |= unheard
        elif self._running and 2 * len(unheard) >= len(voters):
            rivals |= {voter for voter in unheard if voter[0] in placed.members or not placed.is_minority}
        unwitnessed = frozenset(filter(self._is_unwitnessed, rivals))
        returned = self._attending(rivals)
        witnesses = [self._present[each].vote.accepted for each in returned]
        has_forked = any(not each.term or each.volatile.diverged_at(placed) for each in witnesses)
        if witnesses and not has_forked and len(rivals) - len(returned) < len(self._attending(voters)):
            rivals = unwitnessed  # Without the returning nodes, the other rivals were too few to serve.
        return frozenset(
            each
            for each in rivals
            if not (self._has_stayed_down(each) if each in unwitnessed else each[0] in returned)
            and not self._has_stopped_in_time(each)
        )

    def _is_unwitnessed(self, rival: tuple[str, int]) -> bool:
        """Whether a rival has been away since all participants were down, when it could serve even alone."""
        seat = self._last.seats.get(rival[0])
        return self._lacks_witness or (seat is not None and not seat.process)

    def _has_stayed_down(self, rival: tuple[str, int]) -> bool:
        """Whether a rival has restarted, and its disk shows no term without the participants."""
        status, placed = self._survey.statuses.get(rival[0]), self._last.volatile
        if status is None or status.disk != rival[1]:
            return False
        has_kept_running = status.place and status.vote.accepted.joined(rival[0], status.process)
        return not (has_kept_running or _has_unlisted_writes(rival[0], status, placed))

    def _has_stopped_in_time(self, rival: tuple[str, int]) -> bool:
        """Whether a rival has ended before it accepted a term without the participants, and cannot serve."""
        is_confirmed = rival[0] in self._survey.stopped or rival[0] in self._survey.statuses
        return is_confirmed and any(
            each.has_ended and not each.has_gone_on for each in self._lifelines_to(rival)
        )

    def _lifelines_to(self, voter: tuple[str, int]) -> list[Lifeline]:
        reported = (line for node_id in self._running for line in self._present[node_id].lifelines)
        return [line for line in reported if (line.node_id, line.disk) == voter]

    def _has_gone_on(self, rival: tuple[str, int]) -> bool:
        """Whether a rival has excluded the participants, and either did so first or has stopped since."""
        lifelines = self._lifelines_to(rival)
        counts = rival not in self._last.volatile.rivals or rival[0] in self._survey.stopped
        return counts and bool(lifelines) and all(each.has_gone_on for each in lifelines)

    def _is_any_rival_lost(self, quorum: _Quorum) -> bool:
        """Whether the participants must do without the writes of a rival, because it is gone or replaced."""
        has_newcomers = not self._present.keys() <= dict(self._last.volatile.voters[-1]).keys()
        is_outage_over = has_newcomers or quorum is _Quorum.MAJORITY

        def is_given_up(node_id: str) -> bool:
            # A partition heals link by link, so a rival is awaited while one participant reaches it.
            voters = self._attending(self._last.volatile.voters[-1])
            is_silent = all(node_id in self._present[each].unreachable for each in voters)
            return is_outage_over and is_silent and node_id not in self._seats(set())

        def is_lost(rival: tuple[str, int]) -> bool:
            if not self._is_unwitnessed(rival):
                return self._has_gone_on(rival) or is_given_up(rival[0])
            seat = self._seats(set()).get(rival[0])
            return seat is None or seat.process > 0  # See `Configuration.unheard`.

        return any(self._is_disk_gone(Guarantee.VOLATILE, *rival) or is_lost(rival) for rival in self._rivals)

    def _seats(self, unbroken: set[str]) -> dict[str, Seat]:
        """Returns the seats of the participants, and of the absent nodes that may still return."""
        survey, seats = self._survey, {}
        for node_id, seat in self._last.seats.items():
            is_restarting = not seat.process or (self._is_cold and seat.disk != seat.process)
            if node_id not in survey.overdue | survey.forgotten and (
                is_restarting or node_id not in survey.dead
            ):
                seats[node_id] = Seat(0 if is_restarting else seat.process, seat.disk, 0)
        for node_id, status in self._present.items():
            joined = self._last.seats[node_id].joined if node_id in unbroken else 0
            has_joined = 0 < joined <= status.vote.accepted.term  # `_has_gap` relies on this.
            new = Seat(status.process, status.disk, self._term, is_unsaved=not status.is_vote_saved)
            seats[node_id] = self._last.seats[node_id] if has_joined else new
            if joined == self._last.term and not (status.vote.is_committed or status.is_vote_saved):
                # The disk may have failed between that term's promise and its accept.
                seats[node_id] = seats[node_id]._replace(is_unsaved=True)
        return dict(sorted(seats.items()))

    def _target(self, seats: Mapping[str, Seat]) -> tuple[RingMember, ...]:
        """Returns the places that the participants ask for. Excluded nodes keep theirs."""
        excluded = seats.keys() - self._present.keys()
        places = [status.place for status in self._present.values() if status.place is not None]
        places = [place for place in places if place.node_id not in self._failing]
        return tuple(sorted(places + [place for place in self._last.target if place.node_id in excluded]))

    def _has_entries(self, guarantee: Guarantee, node_id: str, disk: int, seats: Mapping[str, Seat]) -> bool:
        """Whether a node still has the entries that it had in the last term."""
        restarted = None if node_id in self._running else self._present.get(node_id)
        if guarantee is not Guarantee.VOLATILE:
            return not self._is_disk_gone(guarantee, node_id, disk)
        if restarted is None:
            return node_id in seats
        is_expected = self._is_cold or not self._last.seats[node_id].process
        return is_expected and restarted.disk == disk and restarted.restored > 0

    def _holders(self, guarantee: Guarantee, placed: Placement) -> Voters:
        """Returns the next `Placement.holders`."""
        if guarantee is Guarantee.VOLATILE:
            return frozenset()
        present = {(node_id, status.disk) for node_id, status in self._present.items()}
        return self._counted(guarantee, placed.holders) | present

    def _has_gap(self, node_id: str, placed: Placement) -> bool:
        """Whether a node has restarted with a journal that may lack writes of the placement's last term."""
        status = self._present.get(node_id)
        if status is None or (node_id in self._running and placed.term == self._last.term):
            return False
        if status.disk != placed.disks[node_id]:
            return False  # Another disk says nothing about the awaited one.
        # A member has accepted the term in which it joined, unless an older copy of its disk was put back.
        seat = self._last.seats.get(node_id)
        return status.has_journal_gap or (
            seat is not None
            and seat.disk == status.disk
            and not seat.is_unsaved
            and status.vote.accepted.term < seat.joined < self._last.term
        )

    def _ranked(self, guarantee: Guarantee, placed: Placement, seats: Mapping[str, Seat]) -> Placement:
        """Splits each rank, so that the nodes that may miss writes come after those that do not."""
        disks = {
            each: disk
            for each, disk in placed.disks.items()
            if self._has_entries(guarantee, each, disk, seats)
            and (guarantee is Guarantee.VOLATILE or not self._has_gap(each, placed))
        }

        def standing(node_id: str) -> tuple[int, ...]:
            rank = placed.ranks[node_id]
            if node_id not in disks:
                return rank, _Standing.LOST
            if not placed.is_present(node_id, seats):
                return rank, _Standing.ABSENT
            if guarantee is not Guarantee.VOLATILE and node_id in self._failing:
                return rank, _Standing.FAILING, seats[node_id].disk
            if guarantee is Guarantee.VOLATILE and node_id not in self._running:
                status = self._present[node_id]
                kind = _Standing.INCOMPLETE if status.restored == INCOMPLETE else _Standing.RESTARTED
                return rank, kind, -status.restored, 0 if status.restored == FINAL else seats[node_id].disk
            if node_id not in self._running or placed.term < min(self._last.term, seats[node_id].joined):
                # Journals differ by the writes that were in flight, so all but one are compared.
                # A clock that is ahead has expired entries early, which the others must not drop too.
                status = self._present[node_id]
                flaws = status.progress.has_failing_disk, status.uncertain_ms, status.restored == INCOMPLETE
                return rank, _Standing.RESTARTED, *flaws, seats[node_id].disk
            return rank, _Standing.REJOINED if seats[node_id].joined == self._term else _Standing.UNBROKEN

        order = sorted(set(map(standing, placed.ranks)))
        ranks = {each: order.index(standing(each)) for each in placed.ranks}
        return replace(placed, disks=disks, ranks=ranks, holders=self._holders(guarantee, placed))

    def _needs_handoff(self, next_: Configuration) -> bool:
        """Whether hints cannot bring all owners in the target ring up to date."""
        last = self._last

        def processes(each: Configuration) -> dict[str, int]:
            return {node_id: seat.process for node_id, seat in each.seats.items()}

        served = {
            each: (placed.disks, placed.holders)
            for each, placed in last.placements.items()
            if last.has_quorum(each)
        }
        return (
            next_.target != last.target
            or processes(next_) != processes(last)
            or any(
                (placed.disks, placed.holders) != served.get(each)
                for each, placed in next_.placements.items()
            )
            or (next_.is_whole and any(each.progress.dropped_hints for each in self._present.values()))
        )

    def _with_progress(self, next_: Configuration) -> Configuration:
        """Counts lagging and new owners as in sync, once all members have sent their hints or entries."""
        reports = self._present.values()
        if not all(
            each.vote.accepted.term == self._last.term
            and each.vote.is_committed
            and each.progress.is_caught_up
            for each in reports
        ):
            return next_
        seats, target = next_.seats, next_.target
        live = {
            each: replace(placed, ranks=placed.ranks_after_hints) for each, placed in next_.placements.items()
        }
        if not next_.is_moving or any(each.progress.handed_off != next_.handoff for each in reports):
            return replace(next_, placements=live, is_lagging=False)
        if any(placed.has_lost_keys() for placed in live.values()):
            next_ = replace(next_, lost_in=self._term)
        live = {
            each: placed if placed.awaited(seats) else _placed_by(target, each, placed, seats)
            for each, placed in live.items()
        }
        needed = {node_id for placed in live.values() for node_id in placed.disks}
        seats = {node_id: seat for node_id, seat in seats.items() if node_id in needed}
        return replace(next_, seats=seats, placements=live, is_moving=False, is_lagging=False)

    def _elected(
        self, guarantee: Guarantee, placed: Placement, quorum: _Quorum, next_: Configuration
    ) -> Placement:
        """Records that the placement has its quorum in the new term, and chooses its next voters."""
        voters, forks, previous = _voters(next_.seats), placed.forks, placed.voters[-1]
        unsaved = {(each, status.disk) for each, status in self._present.items() if not status.is_vote_saved}
        if guarantee is not Guarantee.VOLATILE:
            # A vote that cannot be cast would only raise the majority.
            voters = voters - (unsaved - previous) or voters
        gone = sorted(
            voter
            for voter in self._counted(guarantee, previous)
            if voter[0] not in next_.seats and voter[0] not in self._present
        )
        if guarantee is Guarantee.STRICT or quorum < _Quorum.MAJORITY:
            # Dead nodes may be behind a partition, so each remains a voter until a new node replaces it.
            gone = gone[len(dict(voters).keys() - dict(previous).keys()) :]
            # Its replacement may have joined first. Going from an even count to an odd one loses no majority.
            is_surplus = guarantee is Guarantee.STRICT and (len(voters) + len(gone)) % 2 == 0
            voters = voters.union(gone[1:] if is_surplus else gone)
        if guarantee is Guarantee.VOLATILE:
            voters |= placed.rivals
        elif guarantee is Guarantee.STRICT and 2 * len(self._attending(voters - unsaved)) == len(voters):
            # A half could not admit a leaving node again, so that keeps its vote. The majority is no larger.
            leaving = self._attending(previous - voters)
            voters = voters.union(sorted(voter for voter in previous if voter[0] in leaving)[:1])
        if quorum < _Quorum.MAJORITY and not (placed.is_minority and placed.members <= self._running):
            forks = (forks[0], *(*forks[1:], self._first_version)[1 - MAX_FORKS :])
        return replace(
            placed,
            term=self._term,
            majority_term=self._term if quorum is _Quorum.MAJORITY else placed.majority_term,
            forks=forks,
            forked_after=placed.forked_after if forks == placed.forks else placed.majority_term,
            voters=(*(each for each in placed.voters if each != voters), voters),
            members=next_.members,
            is_contested=quorum is _Quorum.HALF,
        )


def _voters(seats: Mapping[str, Seat]) -> Voters:
    return frozenset((node_id, seat.disk) for node_id, seat in seats.items())


def _may_have_own_writes(node_id: str, status: Status, winner: Configuration) -> bool:
    """Whether the node may have served separately, and has not begun a term with the winners since."""
    return (
        not status.vote.is_committed
        or node_id in dict(winner.volatile.rivals)
        or _has_diverged(status, winner.placements)
        or _has_unlisted_writes(node_id, status, winner.volatile)
    )


def _has_diverged(status: Status, winners: Mapping[Guarantee, Placement]) -> bool:
    """Whether the node was on the losing side of a partition, and may have acknowledged writes there."""
    own = status.vote.accepted.placements
    return any(own[each].diverged_at(winner) for each, winner in winners.items() if each in own)


def _has_unlisted_writes(node_id: str, status: Status, winner: Placement) -> bool:
    """Whether the node's side of a partition may have written keys that it cannot offer to the winner.

    A side without a majority lists its keys in memory. The list is incomplete if it overflowed, if the node
    has restarted, or if the side lost a member, which begins another fork.
    """
    _, accepted, is_committed = status.vote
    if not accepted.term:
        return False
    own = accepted.volatile
    since = own.diverged_at(winner)
    has_restarted = not accepted.joined(node_id, status.process)
    return (
        (is_committed and winner.has_missed(own))
        or (since > 0 and status.progress.dropped_forked_keys)
        or (since > SEPARATELY_FOUNDED and (has_restarted or since != own.forks[-1]))
    )


def _placed_by(
    ring: tuple[RingMember, ...], guarantee: Guarantee, placed: Placement, seats: Mapping[str, Seat]
) -> Placement:
    """Returns the placement in which all owners in `ring` are up to date."""
    ranks = {place.node_id: 0 for place in ring}
    disks = {node_id: seats[node_id].disk for node_id in ranks}
    copies = copies_in(shared_ring(ring), guarantee)
    holders = frozenset(() if guarantee is Guarantee.VOLATILE else disks.items())
    return replace(
        placed, ring=ring, copies=copies, disks=disks, ranks=ranks, ranks_after_hints=ranks, holders=holders
    )
