"""Decides whether the next term keeps the places of absent nodes, so that they return by what they missed.

A node that is declared dead, or that stops, loses its vote and leaves the target ring. Under a `Reservation`,
the handoff that follows is *partial*: it moves only the entries that cannot be loaded again, and volatile
keys keep their placement. Their new owners are *stand-ins*, which get the writes. All holders list the keys
that are written (replication/missed_keys.py), and their state is sent when the *absentee* is back.
Elasticsearch's delayed allocation has the same purpose. The rules, as in tests/model/reservation.pml:

1. Absentees are in one failure domain, and take no hints along. A majority reserves their places, while no
   full handoff runs.
2. Only the process that left returns by the lists, or one that has restored that process's whole state.
3. If nodes of one other failure domain are lost, a full handoff begins. The lists go on if the survivors have
   every key in theirs, so that the absentees can give back the entries that are unchanged.
4. Anything else ends the reservation, and a full handoff follows: its time is up, a list is incomplete, the
   ring changes, the sides of a partition merge, or an operator forgets an absentee.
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
)
from cacheservice.ring import RingMember, shared_ring

ENTRIES_PER_MS = 25
"""About the rate at which entries go to other nodes and come back; see docs/benchmarks/performance.md."""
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
    reservation = last.reservation or Reservation(draft.term, last.target, {})
    leaving = present.keys() - _ids(draft.target)
    is_draining = not all(present[each].restart_ms for each in leaving)
    if is_draining or any(each.progress.dropped_hints for each in present.values()):
        return None
    returned = {each: present[each] for each in reservation.absentees.keys() & present - last.records.keys()}
    if not all(_continues(status, reservation.absentees[each]) for each, status in returned.items()):
        return None
    back = {each: Absentee(status.process, status.disk) for each, status in returned.items()}
    reservation = replace(reservation, absentees={**reservation.absentees, **back})

    restarted = {each for each in last.records.keys() & present if _has_restarted(last, each, present[each])}
    gone = restarted | (last.records.keys() - draft.records.keys())
    going = gone | (leaving & _ids(last.target))
    if _may_have_hints(last.volatile, gone, reservation.absentees):
        return None
    if going and (reservation.lost or _domains(reservation.ring, {*going, *reservation.absentees}) != 1):
        return _after_loss(reservation, gone) if going == gone else None
    if going:
        is_again = not (going - gone).isdisjoint(reservation.absentees)
        if is_again or restarted or not gone.isdisjoint(ended) or last.may_be_split or not is_majority:
            return None
        reservation = _with_absentees(reservation, {each: last.records[each] for each in going}, present)
    is_valid = reservation.lost or (reservation.wait_ms and _keeps_ring(reservation, draft.target))
    return reservation if is_valid else None


def caught_up(placed: Placement, records: Mapping[str, MemberRecord]) -> Placement:
    """Returns the reserved placement in which exactly the nodes in `records` are up to date."""
    ranks = {each: int(each not in records) for each in placed.ranks}
    disks = {each: records[each].disk for each in ranks if each in records}
    # A worker that stood in for another before it left has caught up only on its own keys.
    stand_ins = (
        placed.stand_ins if _ids(placed.stand_ins).isdisjoint(disks.keys() - placed.disks.keys()) else ()
    )
    return replace(placed, disks=disks, ranks=ranks, ranks_after_hints=ranks, stand_ins=stand_ins)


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
    return replace(reservation, absentees=absentees, is_shared=True)


def _is_settled(last: Configuration) -> bool:
    """Whether hints alone would bring all owners of volatile keys up to date, and each key has several."""
    placed = last.volatile
    is_placed = placed.ring == last.target and placed.disks.keys() == _ids(last.target)
    return is_placed and placed.copies > 1 and not (last.is_moving or any(placed.ranks_after_hints.values()))


def _continues(status: Status, absentee: Absentee) -> bool:
    return status.disk == absentee.disk and absentee.process in (status.process, status.resumes)


def _has_restarted(last: Configuration, node_id: str, status: Status) -> bool:
    return last.records[node_id].process != status.process


def _may_have_hints(placed: Placement, gone: set[str], absentees: Collection[str]) -> bool:
    """Whether a node that is gone may have known of writes that a node in another failure domain lacks."""
    ranks, others = placed.ranks, placed.disks.keys() - gone - set(absentees)
    return not gone <= ranks.keys() or any(
        ranks[each] < ranks[other] and _domains(placed.ring, {each, other}) > 1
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
        is_shared=False,
    )


def _after_loss(reservation: Reservation, gone: set[str]) -> Reservation | None:
    """Returns None unless every missed key is still listed, on a node of a third failure domain."""
    ring, lost = reservation.ring, reservation.lost | gone
    is_listed = (
        reservation.is_shared
        and gone <= _ids(ring) - reservation.lost
        and _domains(ring, lost) == 1
        and _domains(ring, lost.union(reservation.absentees)) == 2 < _domains(ring, _ids(ring))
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


def _domains(ring: tuple[RingMember, ...], node_ids: Collection[str]) -> int:
    """Returns the number of failure domains of those nodes."""
    return len({each.failure_domain or each for each in ring if each.node_id in node_ids})


def _ids(ring: tuple[RingMember, ...]) -> set[str]:
    return {each.node_id for each in ring}
