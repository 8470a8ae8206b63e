"""Keeps volatile `noeviction` keys from being served as missing while a node may still have them.

These keys normally share the placement of all volatile keys. That one gives a silent node up after some
seconds, because a cache must serve. At that moment the `noeviction` keys *split off*: they get a placement of
their own, which keeps the node, like that of journaled keys. The rules:

1. A node keeps its place until it is known to have lost its entries, is forgotten, or has been away for
   `absences.NOEVICTION_WAIT_MS`. Keys for which only absent nodes are in sync are refused.
2. A node that restarts is in sync only if its snapshot follows its last write. After a crash it is *partial*:
   what it has restored is unchanged, but it lacks the rest. If all nodes have crashed, that has to do, and it
   only ranks behind the absent nodes.
3. If a key's up-to-date owners are all lost or partial, it waits for all `Placement.holders`, and then gets
   the highest version among their copies; see rebalancing/survivors.py.
4. No old value may return by that. So while any owner is behind, all members list the version of each write.
   They are its *witnesses*. An owner that has missed writes counts only if each of these has a witness left.
5. A handoff moves these entries first. Once all nodes have done that, the new owners count as in sync. The
   keys move to them only with the next fault, so that all keys of a hash tag keep one primary until then.
6. The split ends with the first handoff after which no node is awaited.
7. A side without a majority cannot tell what the others have written. It refuses all these keys while an
   absent node may be *ahead*, and that wait ends like the one of rule 1. So if such a side wins a merge,
   these keys still go by the placement of the last majority.
8. None of this applies while the members differ in their `noeviction` namespaces, or one lacks these rules.

For example, n1 and n2 own a queue:

    term  members     primary
    7     n1, n2, n3  n1       n1 crashes
    8     n2, n3      n2       n2 pauses before another node has the queue
    9     n1, n3               n1 is back without entries. The queue is refused, and so are cached keys of n2
    10    n1, n3               n2 is given up. Its cached keys miss, and the queue splits off
    11    n1, n2, n3  n2       n2 wakes, and hands the queue over

The limits:

- An owner that had missed writes counts only while the others can list them: some 200,000 keys on each node,
  and not after two of these nodes are lost.
- An owner that misses more invalidations than the others can remember drops the entries that these may have
  covered; see tombstones/tombstones.py.
- After a fault, a command on both these keys and evictable ones may be refused until the handoff has ended.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from cacheservice.node.cluster.configuration import (
    FINAL,
    Configuration,
    Loss,
    Noeviction,
    Placement,
    Standing,
    count_domains,
    dense_ranks,
    placed_by,
)
from cacheservice.node.cluster.messages import Progress, Status
from cacheservice.node.namespaces import Guarantee
from cacheservice.ring import shared_ring


def placement_of(current: Configuration) -> Placement:
    """Returns the placement that the keys have if they split off after this term."""
    if current.noeviction is not None and current.noeviction.has_copies:
        placed = placed_by(current.target, Guarantee.NOEVICTION, current.volatile, current.records)
    elif Guarantee.NOEVICTION in current.placements:
        return current.placements[Guarantee.NOEVICTION]
    else:
        placed = _on_temporary_replicas(current.volatile)
    return replace(placed, holders=frozenset((each, record.disk) for each, record in current.records.items()))


def _on_temporary_replicas(placed: Placement) -> Placement:
    """Returns the placement by the ring of the last partial handoff, which has moved these entries."""
    if not (ring := placed.temporary_replicas):
        return placed
    node_ids = [each.node_id for each in ring]
    return replace(
        placed,
        ring=ring,
        disks={each: placed.disks[each] for each in node_ids if each in placed.disks},
        ranks=dense_ranks({each: (placed.ranks[each],) for each in node_ids}),
        ranks_after_hints=dense_ranks({each: (placed.ranks_after_hints[each],) for each in node_ids}),
        temporary_replicas=(),
    )


@dataclass(frozen=True)
class Changes:
    """What has happened since the term `last`. `draft` has the next term's records and volatile placement."""

    last: Configuration
    draft: Configuration
    statuses: Mapping[str, Status]
    """The responses, also of the nodes that do not take part."""
    is_cold: bool
    """Whether all members are restarting."""
    stopped: Collection[str]
    given_up: Collection[str]
    """The nodes that are forgotten, or whose time is up."""
    has_losers: bool
    """Whether nodes return from the losing side of a partition, with writes that no witness knows."""
    drops_volatile: bool
    accepted: Collection[Configuration]
    """See `Survey.accepted`."""

    def applied(self) -> tuple[Configuration, Configuration]:
        """Returns `last` and `draft`, both with the keys' own placement if they have or need one."""
        last, draft = self.last, self.draft
        if not _have_same_namespaces(draft, self.statuses):
            return last, replace(draft, noeviction=None)
        source = self._last_majority() or last
        before = placement_of(source)
        state = source.noeviction or Noeviction(has_gap=not _is_in_sync(last))
        has_changed = (draft.records, draft.target) != (last.records, last.target) or self.has_losers
        if source is not last:
            before, has_changed = _with_votes_of(last.volatile, before), True
        if state.has_copies and not has_changed:
            before = last.placements.get(Guarantee.NOEVICTION, before)
        placed, partial = self._ranked(before, () if state.has_copies and has_changed else state.partial)
        is_split = (
            Guarantee.NOEVICTION in last.placements
            or source is not last
            or (state.has_copies and has_changed)
            or self._parts_from_volatile(before, placed, partial)
        )
        state = replace(state, has_copies=state.has_copies and not has_changed)
        if self.is_cold:
            state = replace(state, loss=self._loss_by_crash(placed, state))
        if not is_split:
            return last, replace(draft, noeviction=self._with_lost_witnesses(state, ()))
        is_apart = placed.has_lost_keys() or placed.awaited(draft.records) - draft.volatile.awaited(
            draft.records
        )
        state = replace(
            self._with_lost_witnesses(state, dict(placed.holders)),
            partial=partial,
            is_apart=state.is_apart or bool(is_apart) or source is not last,
        )
        if source is last:
            last = _with_placement(last, before)
        else:  # The difference to this side's own placement begins a handoff.
            last = _with_placement(last, replace(before, holders=frozenset()))
        return last, replace(_with_placement(draft, placed), noeviction=state)

    def _loss_by_crash(self, placed: Placement, state: Noeviction) -> Loss | None:
        """Like `_loss`, after all nodes have ended. Those that crashed serve, but lack what had changed."""

        def has_crashed(node_id: str) -> bool:
            if not self._has_restarted(node_id):
                return False
            status = self.statuses[node_id]
            return status.restored != FINAL and not status.has_noeviction_entries

        disks = {each: disk for each, disk in placed.disks.items() if not has_crashed(each)}
        if disks == placed.disks:
            return state.loss
        return _loss(replace(_with_placement(self.draft, replace(placed, disks=disks)), noeviction=state))

    def _last_majority(self) -> Configuration | None:
        """Returns a configuration that is ahead of `last`, if these keys were refused since (rule 7)."""
        since = self.last.volatile.majority_term
        later = [each for each in self.accepted if each.volatile.majority_term > since and each.noeviction]
        return max(later, key=lambda each: each.volatile.precedence) if later and self.last.ahead else None

    def _parts_from_volatile(self, before: Placement, placed: Placement, partial: frozenset[str]) -> bool:
        """Whether the volatile placement would no longer say who has these entries."""
        was, now = self.last.volatile, self.draft.volatile
        if now.temporary_replicas != was.temporary_replicas:
            return True
        if was.disks == now.disks and not any(map(self._has_restarted, before.disks)):
            return False
        is_alike = (placed.ring, placed.disks, placed.ranks) == (now.ring, now.disks, now.ranks)
        return bool(partial) or placed.has_lost_keys() or not is_alike

    def _ranked(self, before: Placement, partial: Collection[str]) -> tuple[Placement, frozenset[str]]:
        """Returns the next placement and `Noeviction.partial`, by rules 1 and 2."""
        records = self.draft.records
        kept = {each for each in before.holders if not (self.drops_volatile or self._is_lost(*each))}
        disks = {each: disk for each, disk in before.disks.items() if (each, disk) in kept}
        crashed = {each for each in disks if self._has_restarted(each) and not self._is_in_line(each)}
        lost = {each for each, _ in before.holders - kept}
        partial = frozenset(crashed.union(partial) - lost)
        placed = replace(
            before,
            disks={each: disk for each, disk in disks.items() if each not in crashed},
            holders=frozenset(kept.union((each, records[each].disk) for each in self.draft.members)),
        )

        def standing(node_id: str) -> tuple[int, ...]:
            if not placed.is_present(node_id, records):
                return (Standing.ABSENT if node_id in disks or node_id in partial else Standing.LOST,)
            if not self._has_restarted(node_id):
                is_back = records[node_id].joined == self.draft.term
                return (Standing.REJOINED if is_back else Standing.UNBROKEN,)
            status = self.statuses[node_id]
            kind = Standing.RESTARTED if status.has_noeviction_entries else Standing.INCOMPLETE
            return kind, -status.restored, 0 if status.restored == FINAL else status.disk

        ranks = dense_ranks({each: (rank, *standing(each)) for each, rank in before.ranks.items()})
        return replace(placed, ranks=ranks), partial

    def _is_lost(self, node_id: str, disk: int) -> bool:
        status = self.statuses.get(node_id)
        if status is not None and status.disk != disk:
            return True
        has_ended = node_id in self.stopped and node_id in _diskless(self.last)
        return node_id not in self.draft.members and (has_ended or node_id in self.given_up)

    def _has_restarted(self, node_id: str) -> bool:
        """Whether the node takes part with a process that no earlier term has had."""
        status, record = self.statuses.get(node_id), self.last.records.get(node_id)
        if status is None or node_id not in self.draft.members:
            return False
        return status.is_new and (record is None or record.process != status.process)

    def _is_in_line(self, node_id: str) -> bool:
        """Whether a node that has restarted may serve with the entries that it has restored."""
        status = self.statuses[node_id]
        return status.has_noeviction_entries or (self.is_cold and status.restored > 0)

    def _with_lost_witnesses(self, state: Noeviction, awaited: Collection[str]) -> Noeviction:
        def with_list(node_id: str, process: int) -> int:
            """Returns the process that has the list of this one now, or 0. A final snapshot passes it on."""
            if node_id not in self.draft.members:
                return process if node_id in self.draft.records or node_id in awaited else 0
            status = self.statuses[node_id]
            has_restored = status.has_noeviction_entries and status.vote.accepted.joined(node_id, process)
            has_list = process and (status.process == process or has_restored)
            return status.process if has_list and not status.progress.dropped_noeviction_writes else 0

        # A node that has missed more invalidations than the others remember reports that like lost hints.
        has_gap = self.has_losers or any(
            self.statuses[each].progress.dropped_hints for each in self.draft.members
        )
        witnesses = {each: with_list(each, process) for each, process in state.witnesses.items()}
        return replace(state, witnesses=witnesses, has_gap=state.has_gap or has_gap)


def _with_votes_of(voted: Placement, placed: Placement) -> Placement:
    """Returns a placement with the quorum of `voted`, and the owners of `placed`."""
    return replace(
        voted,
        ring=placed.ring,
        copies=placed.copies,
        disks=placed.disks,
        ranks=placed.ranks,
        ranks_after_hints=placed.ranks,
        holders=placed.holders,
        temporary_replicas=(),
    )


def _have_same_namespaces(current: Configuration, statuses: Mapping[str, Status]) -> bool:
    digests = {statuses[each].noeviction_digest for each in current.members}
    return len(digests) == 1 and 0 not in digests


def _diskless(current: Configuration) -> set[str]:
    """Returns the nodes in the records, and the awaited ones, that have no data directory."""
    awaited = current.noeviction.diskless - current.records.keys() if current.noeviction else ()
    return {each for each, record in current.records.items() if record.disk == record.process}.union(awaited)


def with_awaited(
    last: Configuration, next_: Configuration, statuses: Mapping[str, Status], given_up: Collection[str]
) -> Configuration:
    """Records who may be ahead (rule 7), and which of the awaited nodes have no disks.

    `next_` is complete otherwise. The arguments are as in `Changes`.
    """
    if not _have_same_namespaces(next_, statuses):
        return next_
    state, diskless = next_.noeviction or Noeviction(has_gap=next_.is_moving), _diskless(last)
    lifelines = [line for each in next_.members for line in statuses[each].lifelines if line.has_ended]
    disks = dict(next_.volatile.voters[-1])

    def may_be_ahead(node_id: str) -> bool:
        if node_id in next_.rivals:
            return True
        status, lines = statuses.get(node_id), [each for each in lifelines if each.node_id == node_id]
        has_lost_all = node_id in diskless or (status is not None and status.disk != disks.get(node_id))
        return not has_lost_all and (not lines or any(each.has_gone_on for each in lines))

    is_continued = last.noeviction is not None and last.processes.items() & next_.processes.items()
    known = _missed(last) - last.ahead if is_continued else set()
    ahead = frozenset(filter(may_be_ahead, _missed(next_).difference(known, given_up)))
    holders = (
        next_.placements[Guarantee.NOEVICTION].holders if Guarantee.NOEVICTION in next_.placements else ()
    )
    state = replace(state, ahead=ahead, diskless=frozenset(diskless & ahead.union(dict(holders))))
    return replace(next_, noeviction=state)


def _missed(current: Configuration) -> set[str]:
    """Returns the nodes that the members lack for a majority; none if they have one."""
    placed = current.volatile
    absent = dict(placed.voters[-1]).keys() - current.members
    is_short = placed.is_minority and (2 * len(absent) >= len(placed.voters[-1]) or not placed.majority_term)
    return absent | current.rivals if is_short else set()


def with_witnesses(next_: Configuration) -> Configuration:
    """Makes the members witnesses if an owner is behind. Otherwise their lists are no longer needed."""
    if (state := next_.noeviction) is None:
        return next_
    if _is_in_sync(next_):
        return replace(next_, noeviction=replace(state, witnesses={}, lone=frozenset(), has_gap=False))
    staying = next_.members.intersection(next_.target_domains)
    witnesses = {each: next_.records[each].process for each in sorted(staying)} | dict(state.witnesses)
    copies = min(shared_ring(next_.target).replication_factor, count_domains(next_.target, staying))
    lone = state.lone if copies > 1 else state.lone | staying
    return replace(next_, noeviction=replace(state, witnesses=witnesses, lone=lone))


def _is_in_sync(current: Configuration) -> bool:
    placed = placement_of(current)
    return not (current.lagging or any(placed.ranks.values())) and all(
        placed.is_present(each, current.records) for each in placed.ranks
    )


def has_witnesses(current: Configuration, node_id: str) -> bool:
    """Whether each write that the node has missed is still listed by another (rule 4)."""
    if (state := current.noeviction) is None or state.has_gap:
        return False
    lost = {each for each, process in state.witnesses.items() if not process} - {node_id}
    known = {each.node_id: each.domain for each in (*placement_of(current).ring, *current.target)}
    return lost.isdisjoint(state.lone) and len({known.get(each, each) for each in lost}) < 2


def has_copied(current: Configuration, report: Progress) -> bool:
    """Whether a member has done its part for rule 5, and a term should record that once all have."""
    state = current.noeviction
    if state is None or state.has_copies or current.is_partial or current.lagging or not current.is_moving:
        return False
    if report.copied != current.handoff or report.hint_recipients or not report.is_caught_up:
        return False
    placed = placement_of(current)
    is_safe = _is_in_sync(current) and all(map(current.is_in_target, placed.ranks))  # Nodes only join.
    return not (is_safe or current.awaited_holders.get(Guarantee.NOEVICTION))


def with_copies(next_: Configuration) -> Configuration:
    """Records that the owners in the target ring are in sync. Merged keys move at once, to be served."""
    assert next_.noeviction is not None
    copied = replace(next_, noeviction=replace(next_.noeviction, has_copies=True))
    if not placement_of(next_).has_lost_keys():
        return copied
    state = replace(next_.noeviction, partial=frozenset(), loss=_loss(next_))
    return replace(_with_placement(next_, placement_of(copied)), noeviction=state)


def after_handoff(next_: Configuration) -> Configuration:
    """Ends the split, unless a node is awaited. Call it before the handoff's end changes anything else."""
    if (state := next_.noeviction) is None or placement_of(next_).awaited(next_.records):
        return next_
    placements = dict(next_.placements)
    placements.pop(Guarantee.NOEVICTION, None)
    state = replace(state, has_copies=False, partial=frozenset(), is_apart=False, loss=_loss(next_))
    return replace(next_, placements=placements, noeviction=state)


def _loss(current: Configuration) -> Loss | None:
    """Returns the keys for which no owner that counts has all entries. If there are none, the last loss."""
    assert current.noeviction is not None
    placed = placement_of(current)
    ring = shared_ring(placed.ring)
    intact = {each for each in placed.disks if has_witnesses(current, each)}

    def is_lost(owners: tuple[str, ...]) -> bool:
        return intact.isdisjoint(owners) and not placed.in_sync(owners)

    arcs = ring.arcs_among(placed.ranks.keys() - intact, placed.copies) if placed.has_lost_keys() else ()
    if not (lost := [(owners, end - first) for owners, first, end in arcs if is_lost(owners)]):
        return current.noeviction.loss
    return Loss(
        current.first_version,
        frozenset(each for owners, _ in lost for each in owners if each not in placed.disks),
        sum(size for _, size in lost) / (1 << 64),
        frozenset(each for each in ring.colocated if is_lost(ring.owners(f"{each}:", placed.copies))),
    )


def _with_placement(current: Configuration, placed: Placement) -> Configuration:
    return replace(current, placements={**current.placements, Guarantee.NOEVICTION: placed})
