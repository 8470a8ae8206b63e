"""Derives the next configuration from the nodes' statuses.

After a failure, the copies of a key may differ, and versions cannot tell which is right: a node that has
missed a deletion has the only entry. So a configuration records which nodes may have missed writes. It gives
each node a rank, and only a key's owners of the best rank are in sync.

For example, n1 and n2 own a key, and have the same rank. n1 is excluded, and falls behind n2, which then
deletes the key. When n1 returns, it keeps the worse rank, so nobody reads its old entry. Once all members
report that n1 has their hints, the deletion among them, another term makes the ranks equal again.

The functions here are pure. The caller collects a `Survey`, picks nodes with `choose_participants` and
`without_unfit`, and calls `successor`. The result is only a proposal: no node may serve under it before all
participants have accepted it (agreement.py). These are all the rules, in the words of node/__init__.py:

1. The members are nodes that can all reach each other, and have a quorum of the previous voters (quorums.py).
   A majority leaves out the nodes that are slow or whose disks fail (`without_unfit`). One whose disk
   fails first hands off the keys that only it has.
2. An owner that is not a member falls behind the members of its rank, because it misses their writes.
3. Once a node is back and has caught up, its earlier rank applies again (lagging.py).
4. If the nodes or the target ring change, or hints are lost, a handoff begins. Once all nodes have completed
   it, the entries are placed by the target ring, and only lagging nodes rank behind. If a new owner had no
   room for journaled noeviction entries, journaled keys keep their placement until there is room.
5. Volatile entries are kept even if the nodes that may have newer ones are gone, since an empty cache is
   worse. If the sides of a network partition meet again, one wins (`Survey.latest`), and the other offers
   its writes (replication/reconciliation.py). If it cannot list them, a gradual flush begins. Only if two
   majorities meet are all volatile entries dropped at once. A side that has stopped in order, and is back
   with its final snapshots, meets the others in the same way (`Status.continues`).
6. Only an operator gives up a missing disk with journaled or strict entries, even if its node is back with
   another. Keys that have lost their up-to-date disks are merged once all `Placement.holders` are present.
7. While rebalancing is delayed for absent nodes, volatile keys keep their placement (delayed_rebalancing.py).
8. If a node leaves with volatile entries that the others may lack, the members list which of its keys they
   write. The node brings the other entries back when it returns (returning/given_up.py).
9. Volatile keys that never evict wait for their nodes instead, for a limited time (noeviction.py).

A side that has stopped in order loses if it can offer all its writes. Otherwise it wins, if the running nodes
are a minority that can offer theirs. If neither can, the running nodes win, and a gradual flush begins. A
side never wins over nodes that have had a later majority, so an old volume brings no deleted value back.

Rule 6 waits only for disks that the members know to be in use. A node that joined while they were away, or
went down before the last handoff, must run when `forget` is called, or its copies may be discarded.

Voters change as in dynamic voting (Jajodia and Mutchler, TODS 1990).
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property

from cacheservice.clock import LOGICAL_BITS
from cacheservice.node.cluster.configuration import (
    FINAL,
    INCOMPLETE,
    MAX_FORKS,
    MAX_HOLDERS,
    MIN_STRICT_COPIES,
    SEPARATELY_FOUNDED,
    Configuration,
    MemberRecord,
    Placement,
    RebalancingDelay,
    Standing,
    Successors,
    Voters,
    covering,
    dense_ranks,
    placed_by,
)
from cacheservice.node.cluster.messages import Progress, Status
from cacheservice.node.namespaces import Guarantee
from cacheservice.node.returning.given_up import Departures, next_successors
from cacheservice.node.succession import noeviction
from cacheservice.node.succession.delayed_rebalancing import (
    after_handoff,
    has_all_missed_keys,
    next_delay,
    with_absent_nodes_away,
    with_entries_of,
)
from cacheservice.node.succession.flushes import next_flushes
from cacheservice.node.succession.lagging import (
    are_missed_keys_listed,
    has_handed_off,
    outranked,
    recovered,
    with_ranks_restored,
    would_lose_writes,
)
from cacheservice.node.succession.quorums import QUORUMS, Quorum, Tally
from cacheservice.node.succession.rivals import next_rivals, next_silent_holders
from cacheservice.ring import RingMember, shared_ring


@dataclass(frozen=True)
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
    has_waited_enough: bool = False
    """Whether requests have reached the proposer PATIENCE_MS apart, while it waited for silent voters."""
    lacks_seeds: bool = False
    """Whether seeds are missing; see joining.py. It matters only to processes that have had no majority."""
    min_members: int = 0
    """Fewer participants go on only as a majority."""
    expired_delay: int = 0
    """The `RebalancingDelay.since` of a delay whose time is up, or one of whose absent nodes has crashed."""
    silent_seeds: frozenset[str] = frozenset()
    """With `lacks_seeds`, their names or addresses, as far as the proposer has checked."""
    addresses: Mapping[str, str] = field(default_factory=dict)
    """The addresses of nodes, by which `silent_seeds` may still name them."""
    lost_holders: frozenset[str] = frozenset()
    """The nodes that `noeviction` keys wait for, if their time is up or their entries have ended."""

    def accepted(self) -> list[Configuration]:
        """Returns the accepted configurations. Of separately founded clusters, the fullest one counts.

        But a cluster yields to an earlier one if it was founded without its seeds. So does one on a single
        machine, if the earlier one has durable keys: a node with an empty folder may have founded it.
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
                vote.accepted.volatile.majority_term > 0 or founded == min(entries),
                founded <= min(durable, default=founded)
                or shared_ring(vote.accepted.target).failure_domain_count > 1,
                entries[founded],
                vote.is_committed,
                -founded,
            )
            for vote in votes
            for founded in vote.accepted.volatile.forks[:1]
        ]
        winner = -max(ranked)[-1] if ranked else 0
        distinct = {id(vote.accepted): vote.accepted for vote in votes}  # Most nodes share one object.
        return [each for each in distinct.values() if each.volatile.forks[0] == winner]

    def latest(self) -> Configuration:
        """Returns the configuration that the next one must build on; the empty one in a new cluster.

        That is the side with the most recent majority, unless that has restarted while a minority served.
        Of minorities that are equally recent, it is the largest. But a side that has stopped in order wins
        if only the running minority can offer its writes.
        """
        return self._latest

    @cached_property
    def _latest(self) -> Configuration:
        running, stopped = self._latest_running, self.stopped_side()
        # The minority goes on serving until the first node enters the ring.
        if stopped is None or not any(each.is_new and each.ring_member for each in self.statuses.values()):
            return running
        returned = {
            node_id: status
            for node_id, status in self.statuses.items()
            if status.continues(node_id) and status.vote.accepted.term == stopped.term
        }
        return running if all(_can_offer(*each, running.volatile) for each in returned.items()) else stopped

    def stopped_side(self) -> Configuration | None:
        """Returns the saved configuration of nodes that went on without the minority that is running now.

        Returns None if there is none, or if that minority cannot offer all that it has done since.
        """
        running = self._latest_running
        if not (running.term and running.volatile.is_minority and self._has_running_member(running)):
            return None
        stopped = next((each for each in self._by_precedence if not self._has_running_member(each)), None)
        if (
            stopped is None
            or stopped.volatile.majority_term < running.volatile.majority_term
            or not stopped.members.isdisjoint(running.members)
        ):
            return None
        can_offer = all(
            each in self.statuses
            and running.joined(each, self.statuses[each].process)
            and _can_offer(each, self.statuses[each], stopped.volatile)
            for each in running.members
        )
        return stopped if can_offer else None

    @cached_property
    def _by_precedence(self) -> list[Configuration]:
        return sorted(self.accepted(), key=lambda each: each.volatile.precedence, reverse=True)

    @cached_property
    def _latest_running(self) -> Configuration:
        accepted = self._by_precedence
        running = list(filter(self._has_running_member, accepted))
        if running and (first := running[0].volatile).is_minority:
            rivals = (
                each
                for each in running
                if each.volatile.majority_term == first.majority_term and each.volatile.diverged_at(first)
            )
            return max((running[0], *rivals), key=lambda each: len(each.members))
        return accepted[0] if accepted else Configuration()

    def _has_running_member(self, configuration: Configuration) -> bool:
        return any(
            configuration.joined(node_id, status.process) and status.takes_part
            for node_id, status in self.statuses.items()
        )

    def failing_minority(self, nodes: Collection[str]) -> set[str]:
        """Returns the nodes whose disks fail, if they are fewer than half and any keys need a disk."""
        failing = {each for each in nodes if self.statuses[each].progress.has_failing_disk}
        return failing if 0 < 2 * len(failing) < len(nodes) and self.latest().needs_disks else set()

    def slow_minority(self, nodes: Collection[str]) -> set[str]:
        """Returns the nodes that others accuse of late work, if they are fewer than half."""
        # The most accused node is removed first, and its own accusations then no longer count.
        fit = set(nodes)
        while counts := Counter(other for each in fit for other in self.statuses[each].accused & fit):
            fit.remove(max(counts, key=lambda each: (counts[each], each)))
        return set(nodes) - fit if 2 * len(fit) > len(nodes) else set()

    def settings_differ(self) -> bool:
        """Whether the nodes disagree on the entries that a partial handoff moves and drops."""
        guarantees = {each.guarantees_digest for each in self.statuses.values()}
        retentions = {each.retention_digest for each in self.statuses.values()}
        return len(guarantees) > 1 or len(retentions) > 1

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
        if status.ring_member is not None or (status.is_leaving and latest.needs(node_id))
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


def without_unfit(survey: Survey, nodes: frozenset[str], term: int) -> frozenset[str]:
    """Leaves out the nodes that are slow or whose disks fail, if the others are a majority and have all keys.

    A write needs all holders, and their disks. But a term that admits a process or ends a partition takes all
    nodes, because it must learn of their writes.
    """
    if any(survey.statuses[each].is_new for each in nodes):
        return nodes
    failing = survey.failing_minority(nodes)
    choices = (failing | survey.slow_minority(nodes), failing)
    return next((nodes - each for each in choices if each and _can_spare(survey, nodes, each, term)), nodes)


def _can_spare(survey: Survey, nodes: frozenset[str], unfit: set[str], term: int) -> bool:
    draft = successor(survey, nodes - unfit, term) if 2 * len(unfit) < len(nodes) else None
    return (
        draft is not None
        and all(placed.majority_term == term for placed in draft.placements.values())
        and all(unfit.isdisjoint(placed.awaited(draft.records)) for placed in draft.placements.values())
        and not any(_may_have_own_writes(each, survey.statuses[each], draft) for each in unfit)
    )


def successor(survey: Survey, participants: frozenset[str], term: int) -> Configuration | None:
    """Returns the configuration for `term`; None if the participants have no quorum, or are all leaving."""
    next_ = _Succession(survey, participants, term).configuration()
    if next_ is None:
        return None
    last, seeds = survey.latest(), survey.silent_seeds if survey.lacks_seeds else None
    addresses = frozenset(survey.addresses[each] for each in participants if each in survey.addresses)
    next_ = replace(
        next_,
        rivals=next_rivals(last, next_, participants | survey.stopped | survey.forgotten, seeds, addresses),
        silent_holders=next_silent_holders(last, next_, survey.stopped),
    )
    return noeviction.with_awaited(last, next_, survey.statuses, survey.forgotten | survey.lost_holders)


def changes_nothing(before: Configuration, after: Configuration) -> bool:
    """Whether two successive configurations differ only in their terms."""

    def outline(each: Configuration) -> object:
        quorums = {
            guarantee: (placed.term == each.term, placed.is_minority, placed.is_contested, placed.voters[-1])
            for guarantee, placed in each.placements.items()
        }
        copies = bool(each.noeviction and each.noeviction.has_copies), each.merges_noeviction, each.ahead
        handoff = each.handoff, each.is_moving, each.lagging, copies
        given_up = each.given_up and each.given_up.processes
        return each.records, handoff, each.rebalancing_delay, each.unsent_to, given_up, quorums, each.rivals

    return not after.begins_flush and outline(before) == outline(after)


@dataclass(frozen=True, slots=True)
class _Merge:
    """What the participants bring from the losing sides of a partition; see rule 5."""

    losers: set[str]
    """The participants that may have acknowledged writes which the winning side lacks."""
    needs_flush: bool
    """Whether a loser cannot list its writes, so that a gradual flush must begin."""
    drops_volatile: bool
    """Whether two majorities meet, so that all volatile entries are dropped at once."""
    outdated_below: int
    """The version below which a majority that has stopped in order may have replaced entries, or 0."""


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
            if node_id in last.records and last.records[node_id].process == status.process
        }
        """The participants that have not restarted since the last configuration."""
        self._is_cold = self._is_restart()
        """Whether all members are restarting, so that snapshots are the best copies there are."""
        self._failing = survey.failing_minority(
            [each for each in participants if self._present[each].ring_member]
        )
        """Participants whose disks fail. They leave the ring, and are left out once their keys have moved."""

    def _is_restart(self) -> bool:
        """Whether no node of the last term is in the ring, or only excluded ones while members restart."""
        in_ring = {each for each in self._running if self._present[each].ring_member is not None}
        members, statuses = self._last.members, self._survey.statuses
        has_folder = any(statuses[each].disk != statuses[each].process for each in members & statuses.keys())
        return not in_ring or (has_folder and self._running.isdisjoint(members))

    def configuration(self) -> Configuration | None:
        """Returns the next configuration; None if the participants cannot begin a term, or not yet."""
        last = self._last
        if not last.term:
            return self._founding()
        if self._is_cold and any(map(self._is_about_to_enter, last.records)):
            return None
        before = self._latest_placements()
        quorums = {guarantee: self._quorum(guarantee, placed) for guarantee, placed in before.items()}
        live = {guarantee: placed for guarantee, placed in before.items() if quorums[guarantee]}
        merge = self._merge(live)
        next_ = self._draft(live, merge)
        if next_ is None:
            return None
        delay = None if merge.losers else self._rebalancing_delay(next_, quorums[Guarantee.VOLATILE])
        next_ = replace(next_, rebalancing_delay=delay)
        next_ = self._with_noeviction(self._with_given_up(next_, merge), merge)
        next_ = replace(next_, lagging=self._lagging(next_))
        if merge.losers or self._needs_handoff(next_):
            next_ = self._with_handoff(next_, keeps_hints=not merge.losers and self._keeps_hints(next_))
        elif next_.records == last.records:
            next_ = self._with_progress(next_)
        elected: dict[Guarantee, Placement] = {}
        for each, placed in next_.placements.items():
            guarantee = Guarantee.VOLATILE if each is Guarantee.NOEVICTION else each
            elected[each] = self._elected(guarantee, placed, quorums[guarantee], next_)
        return noeviction.with_witnesses(self._with_backlogs(replace(next_, placements=before | elected)))

    def _merge(self, live: Mapping[Guarantee, Placement]) -> _Merge:
        """Finds the participants that have served apart from `live`, the placements that have a quorum."""
        present, winner = self._present, self._last.volatile
        unlisted = {each for each, status in present.items() if _has_unlisted_majority(each, status, winner)}
        losers = unlisted | {each for each, status in present.items() if _has_diverged(status, live)}
        returned = {each for each in unlisted if present[each].continues(each)}
        running = unlisted - returned
        drops_volatile = any(not present[each].vote.accepted.volatile.is_minority for each in running)
        needs_flush = not drops_volatile and any(
            each in running or _has_incomplete_list(each, status, winner) for each, status in present.items()
        )
        # A volume may return after days. What the winner has written by itself is later than all on it.
        ends = (
            max(winner.diverged_at(saved.volatile) or self._first_version, saved.first_version)
            for saved in (present[each].vote.accepted for each in returned)
        )
        outdated_below = 0 if drops_volatile or needs_flush else max(ends, default=0)
        return _Merge(losers, needs_flush, drops_volatile, outdated_below)

    def _draft(self, live: Mapping[Guarantee, Placement], merge: _Merge) -> Configuration | None:
        """Returns the last configuration with the new term's members, target ring, ranks and flushes.

        It has only the `live` placements. Returns None if the volatile one is not live, or all nodes leave.
        """
        last, present = self._last, self._present
        unbroken = set() if merge.drops_volatile else self._running - merge.losers
        records = self._records(unbroken.intersection(*(placed.members for placed in live.values())))
        target = self._target(records)
        if Guarantee.VOLATILE not in live or not target:
            return None
        if merge.drops_volatile:
            live = {**live, Guarantee.VOLATILE: replace(live[Guarantee.VOLATILE], disks={})}
        is_restored = self._is_cold and any(present[each].restored for each in present.keys() - self._running)
        reported = [flush for each in self._survey.statuses.values() for flush in each.progress.flushes]
        return replace(
            last,
            term=self._term,
            first_version=self._first_version,
            records=records,
            target=target,
            placements={each: self._ranked(each, placed, records) for each, placed in live.items()},
            flushes=next_flushes(
                last,
                present.values(),
                self._first_version,
                reported,
                flushes_all=merge.needs_flush,
                outdated_below=merge.outdated_below,
            ),
            completion_gaps_ms=_completion_gaps(present),
            lost_in=self._term if is_restored else last.lost_in,
        )

    def _rebalancing_delay(self, draft: Configuration, quorum: Quorum) -> RebalancingDelay | None:
        survey, last = self._survey, self._last
        if self._is_cold or survey.settings_differ() or not draft.placements.keys() <= last.placements.keys():
            return None
        found = next_delay(last, draft, self._present, survey.ended(), is_majority=quorum is Quorum.MAJORITY)
        if found is None or found.since == survey.expired_delay:
            return None
        return found if survey.forgotten.isdisjoint(found.absent_nodes) else None

    def _with_given_up(self, draft: Configuration, merge: _Merge) -> Configuration:
        if merge.drops_volatile:
            return replace(draft, given_up=None, successors=Successors())
        last, survey, with_lists = self._last, self._survey, self._with_lists() - merge.losers
        departures = Departures(
            last,
            draft,
            survey.statuses,
            with_lists,
            survey.stopped,
            survey.forgotten,
            not (self._is_cold or merge.losers),
            has_all_missed_keys(last, draft, with_lists),
        )
        draft = replace(draft, given_up=departures.given_up())
        return replace(draft, successors=next_successors(last, draft, with_lists))

    def _with_noeviction(self, draft: Configuration, merge: _Merge) -> Configuration:
        survey = self._survey
        self._last, draft = noeviction.Changes(
            self._last,
            draft,
            survey.statuses,
            self._is_cold,
            survey.stopped,
            survey.forgotten | survey.lost_holders,
            bool(merge.losers),
            merge.drops_volatile,
            survey.accepted(),
        ).applied()
        return draft

    def _lagging(self, draft: Configuration) -> frozenset[str]:
        """Returns the nodes that have lagged so far, and those whose membership is or was interrupted."""
        last, records = self._last, draft.records
        interrupted = (
            each
            for each, record in records.items()
            if not record.joined or last.records.get(each, record) != record
        )
        return last.lagging.intersection(records).union(interrupted, outranked(draft))

    def _with_handoff(self, next_: Configuration, *, keeps_hints: bool) -> Configuration:
        """Begins a handoff. Unless it `keeps_hints`, only its end gives nodes their earlier ranks back."""
        placements, lagging = dict(next_.placements), next_.lagging
        for guarantee, placed in () if keeps_hints else next_.placements.items():
            if not (guarantee is Guarantee.VOLATILE and next_.delays_rebalancing):
                placements[guarantee] = replace(placed, ranks_after_hints=placed.ranks)
        if next_.rebalancing_delay is not None:  # Absent nodes that return get their missed keys first.
            lagging |= (
                next_.rebalancing_delay.absent_nodes.keys() & next_.records.keys()
            ) - next_.volatile.disks.keys()
        elif not keeps_hints:
            lagging -= next_.members
        return replace(
            next_,
            placements=placements,
            handoff=self._term,
            partial_after=self._last.full_handoff if next_.delays_rebalancing else 0,
            is_moving=True,
            lagging=lagging,
            hints_since=next_.hints_since if keeps_hints or next_.delays_rebalancing else self._term,
        )

    def _keeps_hints(self, next_: Configuration) -> bool:
        """Whether nodes only join or begin to leave, so that no hint and no entry is lost."""
        last = self._last
        entering = next_.records.keys() - last.records.keys()
        return (
            not (self._failing or last.rebalancing_delay)
            and _processes(last).items() <= _processes(next_).items()
            and not any(each.progress.dropped_hints for each in self._present.values())
            # Such a node cannot recover, and so would never do its part.
            and not any(
                self._present[each].progress.has_failing_disk for each in next_.lagging & next_.members
            )
            and all(
                placed.term == last.term
                and last.has_quorum(each)
                and placed.disks == last.placements[each].disks
                and entering.isdisjoint(placed.ranks)
                for each, placed in next_.placements.items()
            )
        )

    def _with_backlogs(self, next_: Configuration) -> Configuration:
        """Records what absent nodes, the other side of a partition, and `unsent_to` have missed."""
        last = self._last
        is_listing = next_.volatile.is_minority or (last.listed_since and next_.is_moving)
        return replace(
            next_,
            listed_since=(last.listed_since or self._first_version) if is_listing else 0,
            scanned=covering([prefix for each in self._present.values() for prefix in each.progress.scanned]),
            unsent_to=frozenset(last.unsent_to if next_.is_moving or not next_.is_whole else ()).union(
                *(each.progress.unsent_to for each in self._present.values())
            ),
        )

    def _is_about_to_enter(self, node_id: str) -> bool:
        """Whether a restarted node has restored its files, and is about to enter the ring."""
        status = self._survey.statuses.get(node_id)
        if status is None or status.ring_member or status.is_leaving:
            return False
        return status.restored > 0 and status.process != self._last.records[node_id].process

    def _founding(self) -> Configuration | None:
        """Returns the first configuration of a cluster, unless a silent node may know an earlier one."""
        if self._survey.alive - self._survey.statuses.keys():
            return None
        term, records = self._term, self._records(set())
        target = self._target(records)
        version, is_minority = self._first_version, self._survey.lacks_seeds
        if not target or (is_minority and len(records) < self._survey.min_members):
            return None
        empty = Placement(
            term,
            0 if is_minority else term,
            (version,),
            (_voters(records),),
            frozenset(records),
            (),
            0,
            {},
            {},
            {},
        )
        placements = {each: placed_by(target, each, empty, records) for each in self._guarantees(target)}
        is_moving = len(target) > 1 and any(each.restored for each in self._present.values())
        if is_moving:
            # Copied files may differ, so only one owner of each key is in sync. The others offer theirs.
            order = sorted((each.node_id for each in target), key=lambda each: -self._present[each].restored)
            ranks = {node_id: rank for rank, node_id in enumerate(order)}
            placements = {
                each: replace(placed, ranks=ranks, ranks_after_hints=ranks)
                for each, placed in placements.items()
            }
        listed_since = version if is_minority else 0
        return Configuration(
            term, version, records, target, placements, term, is_moving, listed_since=listed_since
        )

    def _guarantees(self, ring: tuple[RingMember, ...]) -> list[Guarantee]:
        """Returns the guarantees that are in use.

        STRICT begins once participants in enough failure domains can record that, and no seed or majority
        is missing. Otherwise it may have begun already, on nodes that are away.
        """
        used = {Guarantee.VOLATILE}.union(*(each.guarantees for each in self._survey.statuses.values()))
        has_begun = any(Guarantee.STRICT in each.placements for each in self._survey.accepted())
        present = shared_ring(tuple(each for each in ring if each.node_id in self._present))
        last = self._last
        is_complete = last.has_all_quorums and not (
            last.may_be_split if last.term else self._survey.lacks_seeds
        )
        if not (has_begun or (is_complete and present.failure_domain_count >= MIN_STRICT_COPIES)):
            used.discard(Guarantee.STRICT)
        return sorted(used)

    def _latest_placements(self) -> dict[Guarantee, Placement]:
        """Returns the latest placement of each guarantee. A new guarantee starts from the volatile one."""
        votes = [status.vote for status in self._survey.statuses.values()]
        committed = {vote.accepted.term for vote in votes if vote.is_committed}
        accepted, latest = self._survey.accepted(), {}
        for guarantee in self._guarantees(self._last.target):
            known = [each.placements[guarantee] for each in accepted if guarantee in each.placements]
            if guarantee is Guarantee.VOLATILE:
                known = [self._last.volatile]
            elif guarantee is Guarantee.DURABLE:
                known = [each for each in known if not any(map(each.is_abandoned_for, known))]
            placed = max(
                known, key=lambda each: (each.precedence, -len(each.voters)), default=self._last.volatile
            )
            is_committed = placed.term in committed
            latest[guarantee] = replace(placed, voters=placed.voters[-1:]) if is_committed else placed
        return latest

    def _quorum(self, guarantee: Guarantee, placed: Placement) -> Quorum:
        if len(self._holders(guarantee, placed)) > MAX_HOLDERS:
            return Quorum.NONE
        if guarantee is not Guarantee.VOLATILE:
            return min(
                QUORUMS[guarantee](self._disk_tally(guarantee, placed, each)) for each in placed.voters
            )
        survey = self._survey
        quorum = min(QUORUMS[guarantee](self._volatile_tally(placed, each)) for each in placed.voters)
        # Forgotten nodes and missing seeds may be serving by themselves. A fork shows that when they return.
        is_forced = any(2 * len(self._attending(each)) <= len(each) for each in placed.voters)
        if (survey.forgotten and is_forced) or self._has_started_apart(placed) or self._awaits_side(placed):
            quorum = min(quorum, Quorum.MINORITY)
        return (
            quorum if quorum is Quorum.MAJORITY or len(self._present) >= survey.min_members else Quorum.NONE
        )

    def _awaits_side(self, placed: Placement) -> bool:
        """Whether a minority must keep its complete list for nodes that have stopped with later writes."""
        statuses = self._present.values()
        awaited = {node_id for each in statuses for node_id in each.awaited} - self._survey.forgotten
        has_gap = any(each.progress.dropped_forked_keys for each in statuses)
        return placed.is_minority and not (has_gap or awaited <= self._present.keys())

    def _has_started_apart(self, placed: Placement) -> bool:
        """Whether all participants have started without a node that may still be serving its entries."""
        survey, voters = self._survey, dict(placed.voters[-1]).keys()
        if any(0 < self._last.records[each].joined <= placed.majority_term for each in self._running):
            return False
        if placed.is_minority and (voters & survey.alive) - survey.stopped - self._present.keys():
            return True  # It has been found. A majority would forget its list before they have merged.
        return survey.lacks_seeds and bool(voters - survey.statuses.keys() or not placed.majority_term)

    def _volatile_tally(self, placed: Placement, voters: Voters) -> Tally:
        survey, counted = self._survey, self._counted(Guarantee.VOLATILE, voters)
        absent = dict(counted).keys() - self._present.keys()
        silent = absent - survey.stopped
        if placed.is_minority and not placed.is_contested:
            silent &= placed.members  # The others have been waited for.
        if silent:  # The earlier process of a restarted node may have ended on their side, and have voted.
            restarted = (dict(voters - counted).keys() | absent) & (survey.statuses.keys() - self._running)
            silent |= (restarted - survey.ended()) & placed.members
        # Starting nodes have waited before they entered the ring.
        has_waited_enough = survey.has_waited_enough or all(each.is_new for each in self._present.values())
        return Tally(len(counted), len(self._attending(counted)), len(silent), has_waited_enough)

    def _disk_tally(self, guarantee: Guarantee, placed: Placement, voters: Voters) -> Tally:
        counted = self._counted(guarantee, voters)
        if len(self._attending(counted)) < len(counted):
            counted = voters  # An absent voter may have had a quorum with the forgotten ones, and its writes.
        attending = self._attending(counted)
        absent = [voter for voter in counted if voter[0] not in self._present]
        # A single voter that forgot having admitted other nodes would restart without them.
        needs_disk = max(len(counted), len(self._present)) > 1
        votes = sum(self._present[each].is_vote_saved or not needs_disk for each in attending)
        has_witness = any(
            0 < self._last.records[each].joined <= placed.term and not self._present[each].is_leaving
            for each in self._running & placed.members & attending
        )
        return Tally(
            len(counted),
            votes,
            silent=sum(node_id not in self._survey.stopped for node_id, _ in absent),
            continues=placed.is_minority and placed.members <= self._attending(placed.voters[-1]),
            has_unsaved_votes=votes < len(attending) and len(self._present) > 1,
            has_witness=has_witness and not any(map(self._has_gone_on, absent)),
        )

    def _has_gone_on(self, voter: tuple[str, int]) -> bool:
        """Whether a voter has told the participants that it has accepted a term without them."""
        reported = (line for node_id in self._running for line in self._present[node_id].lifelines)
        lifelines = [line for line in reported if (line.node_id, line.disk) == voter]
        return bool(lifelines) and all(each.has_gone_on for each in lifelines)

    def _attending(self, voters: Voters) -> set[str]:
        """Returns the voters that take part, and remember their earlier votes."""
        return {each for each, disk in voters if each in self._present and self._present[each].disk == disk}

    def _counted(self, guarantee: Guarantee, voters: Voters) -> Voters:
        """Returns the voters whose disks have not been given up."""
        return frozenset(voter for voter in voters if not self._is_disk_gone(guarantee, *voter))

    def _is_disk_gone(self, guarantee: Guarantee, node_id: str, disk: int) -> bool:
        """Whether a disk will never return. For journaled and strict entries, only an operator can say so."""
        status = self._survey.statuses.get(node_id)
        if status is not None and status.disk == disk:
            return False
        return node_id in self._survey.forgotten or (status is not None and guarantee is Guarantee.VOLATILE)

    def _records(self, unbroken: set[str]) -> dict[str, MemberRecord]:
        """Returns the records of the participants, and of the absent nodes that may still return."""
        survey, records = self._survey, {}
        for node_id, record in self._last.records.items():
            is_restarting = not record.process or (self._is_cold and record.disk != record.process)
            if node_id not in survey.overdue | survey.forgotten and (
                is_restarting or node_id not in survey.dead
            ):
                records[node_id] = MemberRecord(0 if is_restarting else record.process, record.disk, 0)
        for node_id, status in self._present.items():
            joined = self._last.records[node_id].joined if node_id in unbroken else 0
            has_joined = 0 < joined <= status.vote.accepted.term  # `_has_gap` relies on this.
            new = MemberRecord(status.process, status.disk, self._term, is_unsaved=not status.is_vote_saved)
            records[node_id] = self._last.records[node_id] if has_joined else new
            if joined == self._last.term and not (status.vote.is_committed or status.is_vote_saved):
                # The disk may have failed between that term's promise and its accept.
                records[node_id] = records[node_id]._replace(is_unsaved=True)
        return dict(sorted(records.items()))

    def _target(self, records: Mapping[str, MemberRecord]) -> tuple[RingMember, ...]:
        """Returns the ring that the participants ask for. Excluded nodes stay in it."""
        excluded = records.keys() - self._present.keys()
        ring_members = [
            status.ring_member for status in self._present.values() if status.ring_member is not None
        ]
        ring_members = [each for each in ring_members if each.node_id not in self._failing]
        return tuple(sorted(ring_members + [each for each in self._last.target if each.node_id in excluded]))

    def _has_entries(
        self, guarantee: Guarantee, node_id: str, disk: int, records: Mapping[str, MemberRecord]
    ) -> bool:
        """Whether a node still has the entries that it had in the last term."""
        restarted = None if node_id in self._running else self._present.get(node_id)
        if guarantee is not Guarantee.VOLATILE:
            return not self._is_disk_gone(guarantee, node_id, disk)
        if restarted is None:
            return node_id in records
        is_expected = self._is_cold or not self._last.records[node_id].process
        # A node that was expected to restart may only have been paused.
        majority_term = self._last.volatile.majority_term
        was_member = 0 < restarted.vote.accepted.joined(node_id, restarted.process) <= majority_term
        return is_expected and restarted.disk == disk and (restarted.restored > 0 or was_member)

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
        record = self._last.records.get(node_id)
        return status.has_journal_gap or (
            record is not None
            and record.disk == status.disk
            and not record.is_unsaved
            and status.vote.accepted.term < record.joined < self._last.term
        )

    def _ranked(
        self, guarantee: Guarantee, placed: Placement, records: Mapping[str, MemberRecord]
    ) -> Placement:
        """Splits each rank, so that the nodes that may miss writes come after those that do not."""
        disks = {
            each: disk
            for each, disk in placed.disks.items()
            if self._has_entries(guarantee, each, disk, records)
            and (guarantee is Guarantee.VOLATILE or not self._has_gap(each, placed))
        }

        def standing(node_id: str) -> tuple[int, ...]:
            rank = placed.ranks[node_id]
            if node_id not in disks:
                return rank, Standing.LOST
            if not placed.is_present(node_id, records):
                return rank, Standing.ABSENT
            if guarantee is not Guarantee.VOLATILE and node_id in self._failing:
                return rank, Standing.FAILING, records[node_id].disk
            if guarantee is Guarantee.VOLATILE and node_id not in self._running:
                status = self._present[node_id]
                kind = Standing.INCOMPLETE if status.restored == INCOMPLETE else Standing.RESTARTED
                return rank, kind, -status.restored, 0 if status.restored == FINAL else records[node_id].disk
            if node_id not in self._running or placed.term < min(self._last.term, records[node_id].joined):
                # Journals differ by the writes that were in flight, so all but one are compared.
                # A clock that is ahead has expired entries early, which the others must not drop too.
                status = self._present[node_id]
                flaws = status.progress.has_failing_disk, status.uncertain_ms, status.restored == INCOMPLETE
                return rank, Standing.RESTARTED, *flaws, records[node_id].disk
            return rank, Standing.REJOINED if records[node_id].joined == self._term else Standing.UNBROKEN

        ranks = dense_ranks({each: standing(each) for each in placed.ranks})
        # Unless they are final, a temporary replica's files may have entries from an earlier delay.
        restarted = {each.node_id for each in placed.temporary_replicas} & disks.keys() - self._running
        is_kept = guarantee is Guarantee.VOLATILE and all(
            (status.has_own_state(each) and status.vote.accepted.term >= placed.majority_term)
            or self._resumes(each)
            for each, status in self._present.items()
            if each in restarted
        )
        temporary_replicas = placed.temporary_replicas if is_kept else ()
        holders = self._holders(guarantee, placed)
        return replace(
            placed, disks=disks, ranks=ranks, holders=holders, temporary_replicas=temporary_replicas
        )

    def _resumes(self, node_id: str) -> bool:
        """Whether the node has the final state of the process that the last term names, even as excluded."""
        record, status = self._last.records.get(node_id), self._present[node_id]
        return record is not None and status.restored == FINAL and status.resumed_process == record.process

    def _needs_handoff(self, next_: Configuration) -> bool:
        """Whether hints cannot bring all owners in the target ring up to date."""
        last = self._last
        served = {
            each: (placed.disks, placed.holders)
            for each, placed in last.placements.items()
            if last.has_quorum(each)
        }
        return (
            next_.target != last.target
            or next_.delays_rebalancing != last.delays_rebalancing
            or _processes(next_) != _processes(last)
            or any(
                (placed.disks, placed.holders) != served.get(each)
                for each, placed in next_.placements.items()
            )
            or (next_.is_whole and any(each.progress.dropped_hints for each in self._present.values()))
            or (Guarantee.NOEVICTION in last.placements.keys() - next_.placements.keys())
            or (next_.is_whole and last.awaits_room and not self._lacks_room())
        )

    def _lacks_room(self) -> bool:
        return any(each.progress.lacks_room for each in self._present.values())

    def _with_progress(self, next_: Configuration) -> Configuration:
        """Counts lagging and new owners as in sync, once they have got their hints or entries."""
        votes = [each.vote for each in self._present.values()]
        reports = {node_id: each.progress for node_id, each in self._present.items()}
        if not all(each.accepted.term == self._last.term and each.is_committed for each in votes) or any(
            each.has_backlog or each.dropped_hints for each in reports.values()
        ):
            return next_
        if caught_up := recovered(next_, reports):
            next_, live = replace(next_, lagging=next_.lagging - caught_up), dict(next_.placements)
            if next_.delays_rebalancing:
                live[Guarantee.VOLATILE] = with_entries_of(
                    next_.volatile, {each: next_.records[each] for each in caught_up}
                )
            next_ = replace(next_, placements={each: with_ranks_restored(live[each], next_) for each in live})
        if all(has_handed_off(next_, *each) for each in reports.items()):
            next_ = self._after_handoff(next_, reports) or next_
        if all(noeviction.has_copied(next_, each) for each in reports.values()):
            next_ = noeviction.with_copies(next_)
        if next_.rebalancing_delay and all(are_missed_keys_listed(next_, *each) for each in reports.items()):
            next_ = replace(next_, rebalancing_delay=replace(next_.rebalancing_delay, is_replicated=True))
        return next_

    def _after_handoff(self, next_: Configuration, reports: Mapping[str, Progress]) -> Configuration | None:
        """Places the entries by the target ring. Returns None if that must wait for lagging nodes."""
        if any(placed.has_lost_keys() for placed in next_.placements.values()):
            next_ = replace(next_, lost_in=self._term, lost_version=self._first_version)
        if (split := next_.placements.get(Guarantee.NOEVICTION)) is not None and would_lose_writes(
            split, placed_by(next_.target, Guarantee.NOEVICTION, split, next_.records), next_, reports
        ):
            return None
        next_ = noeviction.after_handoff(next_)
        records, target, live = next_.records, next_.target, dict(next_.placements)
        staying = {each.node_id: records[each.node_id] for each in target}
        needed, next_ = set(staying), replace(next_, rebalancing_delay=after_handoff(next_))
        if next_.lagging and self._lacks_room():
            return None  # Journaled keys keep their ranks, which hints would then no longer restore.
        for guarantee, placed in next_.placements.items():
            keeps_owners = guarantee is Guarantee.DURABLE and self._lacks_room()
            if placed.awaited(staying if keeps_owners else records):
                needed.update(placed.disks)
            elif guarantee is Guarantee.VOLATILE and next_.delays_rebalancing:
                live[guarantee] = replace(
                    with_absent_nodes_away(placed, staying, next_.lagging), temporary_replicas=target
                )
            elif keeps_owners:  # The nodes that leave fall behind, as if they had crashed.
                ranked = self._ranked(guarantee, placed, staying)
                live[guarantee] = replace(ranked, ranks_after_hints=ranked.ranks)
            else:
                moved = placed_by(target, guarantee, placed, records)
                if would_lose_writes(placed, moved, next_, reports):
                    return None
                live[guarantee] = replace(
                    moved, ranks=dense_ranks({each: (each in next_.lagging,) for each in staying})
                )
        records = {node_id: record for node_id, record in records.items() if node_id in needed}
        next_ = replace(next_, records=records, placements=live, is_moving=False)
        if not next_.volatile.has_lost_keys():
            next_ = replace(next_, successors=Successors())
        if next_.delays_rebalancing and records.keys() != staying.keys():  # A node has to drain after all.
            return self._with_handoff(replace(next_, rebalancing_delay=None), keeps_hints=False)
        return next_

    def _elected(
        self, guarantee: Guarantee, placed: Placement, quorum: Quorum, next_: Configuration
    ) -> Placement:
        """Records that the placement has its quorum in the new term, and chooses its next voters."""
        voters, forks = self._next_voters(guarantee, placed.voters[-1], quorum, next_.records), placed.forks
        # A member that is lost takes its list of written keys along, so another fork begins.
        stayed = self._with_lists() & next_.members if guarantee is Guarantee.VOLATILE else self._running
        if quorum < Quorum.MAJORITY and not (placed.is_minority and placed.members <= stayed):
            forks = (forks[0], *(*forks[1:], self._first_version)[1 - MAX_FORKS :])
        return replace(
            placed,
            term=self._term,
            majority_term=self._term if quorum is Quorum.MAJORITY else placed.majority_term,
            forks=forks,
            forked_after=placed.forked_after if forks == placed.forks else placed.majority_term,
            voters=(*(each for each in placed.voters if each != voters), voters),
            members=next_.members,
            is_contested=quorum is Quorum.HALF,
        )

    def _with_lists(self) -> set[str]:
        """Returns the participants that still have their lists of written keys from the last term."""
        return self._running.union(
            node_id
            for node_id, status in self._present.items()
            if status.continues(node_id) and status.vote.accepted.term == self._last.term
        )

    def _next_voters(
        self, guarantee: Guarantee, previous: Voters, quorum: Quorum, records: Mapping[str, MemberRecord]
    ) -> Voters:
        """Returns the nodes in `records`, and the `previous` voters that must keep their votes."""
        voters = _voters(records)
        unsaved = {(each, status.disk) for each, status in self._present.items() if not status.is_vote_saved}
        if guarantee is not Guarantee.VOLATILE:
            # A vote that cannot be cast would only raise the majority.
            voters = voters - (unsaved - previous) or voters
        gone = sorted(
            voter
            for voter in self._counted(guarantee, previous)
            if voter[0] not in records and voter[0] not in self._present
        )
        if guarantee is Guarantee.VOLATILE and quorum < Quorum.MAJORITY:
            voters = voters.union(gone)  # Otherwise one new node would make a majority of one of three.
        elif guarantee is Guarantee.STRICT or quorum < Quorum.MAJORITY:
            # Dead nodes may be behind a partition, so each remains a voter until a new node replaces it.
            gone = gone[len(dict(voters).keys() - dict(previous).keys()) :]
            # Its replacement may have joined first. Going from an even count to an odd one loses no majority.
            is_surplus = guarantee is Guarantee.STRICT and (len(voters) + len(gone)) % 2 == 0
            voters = voters.union(gone[1:] if is_surplus else gone)
        if guarantee is Guarantee.STRICT and 2 * len(self._attending(voters - unsaved)) == len(voters):
            # A half could not admit a leaving node again, so that keeps its vote. The majority is no larger.
            leaving = self._attending(previous - voters)
            voters = voters.union(sorted(voter for voter in previous if voter[0] in leaving)[:1])
        return voters


def _processes(configuration: Configuration) -> dict[str, int]:
    return {node_id: record.process for node_id, record in configuration.records.items()}


def _voters(records: Mapping[str, MemberRecord]) -> Voters:
    return frozenset((node_id, record.disk) for node_id, record in records.items())


def _may_have_own_writes(node_id: str, status: Status, winner: Configuration) -> bool:
    """Whether the node may have served separately, and has not begun a term with the winners since."""
    return (
        not status.vote.is_committed
        or _has_diverged(status, winner.placements)
        or _has_unlisted_majority(node_id, status, winner.volatile)
    )


def _has_diverged(status: Status, winners: Mapping[Guarantee, Placement]) -> bool:
    """Whether the node was on the losing side of a partition, and may have acknowledged writes there."""
    own = status.vote.accepted.placements
    return any(own[each].diverged_at(winner) for each, winner in winners.items() if each in own)


def _can_offer(node_id: str, status: Status, winner: Placement) -> bool:
    """Whether the node's side has served apart from the winner, and has listed all that it wrote."""
    accepted = status.vote.accepted
    return (accepted.term > 0 and accepted.volatile.diverged_at(winner) > SEPARATELY_FOUNDED) and not (
        _has_unlisted_majority(node_id, status, winner) or _has_incomplete_list(node_id, status, winner)
    )


def _has_unlisted_majority(node_id: str, status: Status, winner: Placement) -> bool:
    """Whether the node `has_own_state`, and its side had a majority whose writes the winner lacks."""
    # Only a minority lists the keys that it writes, so these writes cannot be merged.
    _, accepted, is_committed = status.vote
    return is_committed and status.has_own_state(node_id) and winner.has_missed(accepted.volatile)


def _has_incomplete_list(node_id: str, status: Status, winner: Placement) -> bool:
    """Whether the node `has_own_state`, and its side has written keys that it cannot offer to the winner.

    A side without a majority lists its keys in memory, and in its final snapshots. The list is incomplete if
    it overflowed, or if the side lost a member, which begins another fork.
    """
    accepted = status.vote.accepted
    since = accepted.volatile.diverged_at(winner) if status.has_own_state(node_id) else 0
    return (since > 0 and status.progress.dropped_forked_keys) or (
        since > SEPARATELY_FOUNDED and since != accepted.volatile.forks[-1]
    )


def _completion_gaps(statuses: Mapping[str, Status]) -> dict[str, int]:
    """Returns the largest gap in the nodes' completion records for each key prefix."""
    gaps: dict[str, int] = {}
    for status in statuses.values():
        for prefix, gap_ms in status.completion_gaps_ms.items():
            gaps[prefix] = max(gap_ms, gaps.get(prefix, 0))
    return gaps
