"""Decides whether the next term keeps the places of absent nodes, so that they return by what they missed.

A node that is declared dead, or that stops, loses its vote and leaves the target ring. Under a `Reservation`,
the handoff that follows is *partial*: it moves only the entries that cannot be loaded again, and volatile
keys keep their placement. Their new owners are *stand-ins*, which get the writes. All holders list the keys
that are written (rebalancing/missed_keys.py), and their state is sent when the *absentee* is back.
Elasticsearch's delayed allocation has the same purpose. The rules, as in tests/model/delayed_rebalancing.pml:

1. Absentees are in one failure domain, and no other node depends on their hints. A majority reserves their
   places, while no full handoff runs.
2. Only the process that left returns by the lists, or one that has restored that process's whole state.
3. If nodes of one other failure domain are lost, a full handoff begins. The lists go on if the survivors have
   every key in theirs, so that the absentees can give back the entries that are unchanged.
4. Anything else ends the reservation, and a full handoff follows: time is up, a list is incomplete, a node
   drains, the ring changes before any loss, the sides of a partition merge, an absentee is forgotten, or the
   nodes differ in which entries they retain.

For example, n1 and n2 own a key, and n1 restarts:

    term  members     primary
    8     n1, n2, n3  n1       n1 has been told to stop, and a partial handoff runs
    9     n2, n3      n2       n1 writes its snapshot; writes go to n2 and the stand-in n3
    10    n1, n2, n3  n2       n1 has restored the snapshot, and gets the keys that it has missed
    11    n1, n2, n3  n1       a partial handoff brings its journaled entries up to date
    12    n1, n2, n3  n1       the reservation has ended; n3 drops its copies

Term 10 names the new process, so an older copy of the volume, or a second use of it, causes a full handoff. A
stand-in lacks the unchanged entries, so it becomes the primary only when all up-to-date owners are lost.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from cacheservice.node.cluster.configuration import (
    Absentee,
    Configuration,
    MemberRecord,
    Placement,
    Reservation,
    Status,
    count_domains,
    dense_ranks,
)
from cacheservice.ring import RingMember, shared_ring

ENTRIES_PER_MS = 25
"""About the rate at which entries go to other nodes and come back; see docs/benchmarks/faults.md."""
MIN_WAIT_MS = 1_000
"""A silent node that can be replaced in less time is not waited for."""
MAX_WAIT_MS = 600_000


def replacement_ms(entries: int, size: int, bytes_per_second: int) -> int:
    """Returns about how long it takes to replace a node whose entries have `size` bytes, or MAX_WAIT_MS."""
    return min(MAX_WAIT_MS, max(entries // ENTRIES_PER_MS, 1_000 * size // bytes_per_second))


def next_reservation(
    last: Configuration,
    draft: Configuration,
    present: Mapping[str, Status],
    ended: Collection[str],
    *,
    is_majority: bool,
) -> Reservation | None:
    """Returns the reservation for `draft`, which has the next term's records and target ring.

    `present` has the statuses of its members, and `ended` the nodes whose processes are known to have ended.
    """
    if last.reservation is None and not _is_settled(last):
        return None
    leaving = present.keys() - _ids(draft.target)
    is_draining = not all(present[each].restart_ms for each in leaving)
    if is_draining or any(each.progress.dropped_hints for each in present.values()):
        return None  # Rule 4.
    entering = {node_id: status for node_id, status in present.items() if node_id not in last.records}
    reservation = _with_returned(last.reservation or Reservation(draft.term, last.target, {}), entering)
    processes = {(node_id, record.process) for node_id, record in draft.records.items()}
    gone = {node_id for node_id, record in last.records.items() if (node_id, record.process) not in processes}
    if reservation is None or _may_have_hints(last.volatile, gone, reservation.absentees):
        return None  # Rules 2 and 1.

    stepping_aside = leaving & _ids(last.target)
    if added := gone | stepping_aside:
        if reservation.lost or count_domains(reservation.ring, added.union(reservation.absentees)) != 1:
            return None if stepping_aside else _after_loss(reservation, gone)  # Rule 3.
        has_crashed = not gone.isdisjoint([*ended, *present])
        leaves_again = not stepping_aside.isdisjoint(reservation.absentees)
        if has_crashed or leaves_again or last.may_be_split or not is_majority:
            return None
        reservation = _with_absentees(reservation, {each: last.records[each] for each in added}, present)
    is_valid = reservation.lost or (reservation.wait_ms and _keeps_ring(reservation, draft.target))
    return reservation if is_valid else None


def with_absentees_away(placed: Placement, staying: Collection[str], lagging: Collection[str]) -> Placement:
    """Returns the reserved placement after a partial handoff. The nodes that leave owe nothing."""
    ranks = dense_ranks({each: (each not in staying, each in lagging) for each in placed.ranks})
    return replace(
        placed, disks={each: disk for each, disk in placed.disks.items() if each in staying}, ranks=ranks
    )


def with_entries_of(placed: Placement, caught_up: Mapping[str, MemberRecord]) -> Placement:
    """Returns the reserved placement in which the entries of absentees that have caught up count again."""
    returned = {each: caught_up[each].disk for each in sorted(caught_up.keys() - placed.disks.keys())}
    # A worker that stood in for another before it left has caught up only on its own keys.
    stand_ins = placed.stand_ins if _ids(placed.stand_ins).isdisjoint(returned) else ()
    return replace(placed, disks={**placed.disks, **returned}, stand_ins=stand_ins)


def after_handoff(current: Configuration) -> Reservation | None:
    """Returns what remains of the reservation once the handoff has ended; None if all absentees are back."""
    reservation, staying = current.reservation, _ids(current.target)
    if reservation is None or staying.issuperset(reservation.absentees):
        return None
    leaving = current.records.keys() - staying
    absentees = {
        node_id: each._replace(is_restarting=True) if node_id in leaving else each
        for node_id, each in reservation.absentees.items()
    }
    return replace(reservation, absentees=absentees)


def _is_settled(last: Configuration) -> bool:
    """Whether hints alone would bring all owners of volatile keys up to date, and each key has several."""
    placed = last.volatile
    is_placed = placed.ring == last.target and placed.disks.keys() == _ids(last.target)
    return is_placed and placed.copies > 1 and not (last.is_moving or any(placed.ranks_after_hints.values()))


def _with_returned(reservation: Reservation, entering: Mapping[str, Status]) -> Reservation | None:
    """Names the processes with which absentees return. Returns None if one does not continue the last."""
    absentees = dict(reservation.absentees)
    for node_id in absentees.keys() & entering.keys():
        status, before = entering[node_id], absentees[node_id]
        if status.disk != before.disk or before.process not in (status.process, status.resumed_process):
            return None
        absentees[node_id] = Absentee(status.process, status.disk)
    return replace(reservation, absentees=absentees)


def _may_have_hints(placed: Placement, gone: set[str], absentees: Collection[str]) -> bool:
    """Whether a node that is gone may have known of writes that a node in another failure domain lacks."""
    ranks, others = placed.ranks, placed.disks.keys() - gone - set(absentees)
    return not gone <= ranks.keys() or any(
        ranks[each] < ranks[other] and count_domains(placed.ring, {each, other}) > 1
        for each in gone
        for other in others
    )


def _with_absentees(
    reservation: Reservation, records: Mapping[str, MemberRecord], present: Mapping[str, Status]
) -> Reservation:
    silent_ms = max(each.progress.replacement_ms for each in present.values())
    silent_ms = silent_ms if silent_ms >= MIN_WAIT_MS else 0
    waits_ms = [present[each].restart_ms if each in present else silent_ms for each in records]
    added = {node_id: Absentee(record.process, record.disk) for node_id, record in sorted(records.items())}
    return replace(
        reservation,
        absentees={**reservation.absentees, **added},
        wait_ms=max(reservation.wait_ms, *waits_ms),
        is_replicated=False,
    )


def _after_loss(reservation: Reservation, gone: set[str]) -> Reservation | None:
    """Returns None unless every missed key is still listed, on a node of a third failure domain."""
    ring, lost = reservation.ring, reservation.lost | gone
    is_listed = (
        reservation.is_replicated
        and gone <= _ids(ring) - reservation.lost
        and count_domains(ring, lost) == 1
        and count_domains(ring, lost.union(reservation.absentees)) == 2 < count_domains(ring, _ids(ring))
    )
    return replace(reservation, lost=lost) if is_listed else None


def _keeps_ring(reservation: Reservation, target: tuple[RingMember, ...]) -> bool:
    """Whether the target places keys like the reserved ring without some absentees, and loses no key."""
    ring, away = reservation.ring, reservation.absentees.keys() - _ids(target)
    before, after = shared_ring(ring), shared_ring(target)
    return (
        _anonymous([each for each in ring if each.node_id not in away]) == _anonymous(target)
        and (before.colocated, before.replication_factor) == (after.colocated, after.replication_factor)
        and before.failure_domain_count > 1
    )


def _anonymous(ring: Collection[RingMember]) -> list[RingMember]:
    """Names each failure domain after one of its nodes, because a pod may return on another machine."""
    names = {each.failure_domain: each.node_id for each in ring if each.failure_domain}
    return [replace(each, failure_domain=names.get(each.failure_domain, each.node_id)) for each in ring]


def _ids(ring: tuple[RingMember, ...]) -> set[str]:
    return {each.node_id for each in ring}
