"""Lets a silent node bring back the entries that only it has, although the members have gone on without it.

A node may pause while it has the only up-to-date copies of some volatile keys, as during another's restart.
The members give it up after some seconds, and serve these keys as if they were lost. From that term on, they
list which of them they write (given_up_writes.py). When the node returns, it offers its entries,
and the primaries take those whose keys are not listed. It may have stopped in order meanwhile. The rules:

1. The list is part of the configuration. Each participant adds its own writes with its promise, after it has
   stopped serving. So the list survives any handoff, drain or restart of single nodes. If all members stop in
   order, their final snapshots have the writes of the last term.
2. A key's primary and its replicas all list a write. So the list is complete unless the members that are
   missing from a term may have been all holders of a key. It is complete again if these bring their lists.
3. The list is dropped if they do not, or if a participant cannot go on with it. The node's entries are
   then compared like those of any new owner, so no old value returns.
4. Until a handoff has given the keys new owners, the `Successors` serve them. Otherwise another
   change of the ring could replace all holders of a key, and lose what was written or offered before.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from cacheservice.node.cluster.configuration import (
    MAX_GIVEN_UP,
    Configuration,
    GivenUp,
    Successors,
    count_domains,
)
from cacheservice.node.cluster.messages import Progress, Status
from cacheservice.node.returning import fingerprints
from cacheservice.ring import shared_ring


def next_given_up(
    last: Configuration,
    draft: Configuration,
    present: Mapping[str, Status],
    with_lists: Collection[str],
    stopped: Collection[str],
    forgotten: Collection[str],
) -> GivenUp | None:
    """Returns the record for `draft`, which has the next term's records, target ring and ranks.

    `present` has the statuses of its members. The nodes `with_lists` still have all that they have listed in
    the last term. `stopped` and `forgotten` are as in `Survey`.
    """
    if not all(each.progress.knows_given_up for each in present.values()):
        return None  # An earlier version takes part.
    found = _continued(last, draft, present, with_lists, forgotten)
    placed = draft.volatile
    ended = {
        each for each, record in last.records.items() if each in stopped and record.disk == record.process
    }
    lost = last.volatile.disks.keys() - placed.disks.keys() - {*present, *ended, *forgotten}
    if silent := {each: last.volatile.disks[each] for each in sorted(lost)}:
        theirs = replace(placed, disks=silent, temporary_replicas=())
        if any(map(theirs.in_sync, placed.unserved_without(placed.ranks.keys() - placed.disks.keys()))):
            found = found or GivenUp(draft.first_version)
            processes = {each: last.records[each].process for each in silent if each in last.records}
            found = replace(
                found,
                placements=(*found.placements, theirs)[-MAX_GIVEN_UP:],
                processes={**found.processes, **processes},
            )
    return found


def may_end_listing(current: Configuration, node_id: str, report: Progress) -> bool:
    """Whether a member has ended its list, or has offered its entries, so that it should poll."""
    found = current.given_up
    return found is not None and (
        report.discarded_list == found.version or (node_id in found.processes and not report.has_backlog)
    )


def _continued(
    last: Configuration,
    draft: Configuration,
    present: Mapping[str, Status],
    with_lists: Collection[str],
    forgotten: Collection[str],
) -> GivenUp | None:
    """Returns the last record with the participants' writes, and without the nodes that are done."""
    found = last.given_up
    if found is None or any(each.progress.discarded_list == found.version for each in present.values()):
        return None
    unreported = _unreported(found, last, present, with_lists)
    if not unreported.keys() <= draft.records.keys() - draft.members:
        return None
    processes = {
        node_id: process
        for node_id, process in found.processes.items()
        if node_id not in forgotten
        and not (node_id in present and _has_offered(node_id, present[node_id], last))
    }
    if not processes:
        return None
    written = found.written
    if added := [each.progress.written for each in present.values() if each.progress.written]:
        merged = fingerprints.unpacked(written).union(*map(fingerprints.unpacked, added))
        written = fingerprints.packed(fingerprints.bounded(merged, fingerprints.MAX_FINGERPRINTS))
    return replace(found, processes=processes, written=written, unreported=unreported)


def _unreported(
    found: GivenUp, last: Configuration, present: Mapping[str, Status], with_lists: Collection[str]
) -> dict[str, int]:
    """Returns the next `GivenUp.unreported`, and the participants that should have a list but do not."""
    unreported = {
        node_id: term
        for node_id, term in found.unreported.items()
        if not (
            (status := present.get(node_id))
            and status.has_own_state(node_id)
            and status.vote.accepted.term == term
        )
    }
    missing = last.members.difference(with_lists)
    copies = min(shared_ring(last.target).replication_factor, count_domains(last.target, last.members))
    if count_domains(last.target, missing) >= copies:
        unreported |= dict.fromkeys(sorted(missing), last.term)
    return unreported


def _has_offered(node_id: str, status: Status, last: Configuration) -> bool:
    _, accepted, is_committed = status.vote
    has_begun = is_committed and accepted.term == last.term and last.joined(node_id, status.process) > 0
    return has_begun and not status.progress.has_backlog


def next_successors(
    last: Configuration, draft: Configuration, present: Mapping[str, Status], with_lists: Collection[str]
) -> Successors:
    """Returns the successors for `draft`, which has its `given_up`. A further loss names new ones."""
    returning = {} if draft.given_up is None else draft.given_up.processes
    is_needed = (last.successors.node_ids or returning) and draft.volatile.has_lost_keys()
    if not (is_needed and all(each.progress.knows_given_up for each in present.values())):
        return Successors()
    staying = last.successors.node_ids.intersection(with_lists)
    if staying and draft.volatile.disks == last.volatile.disks:
        return last.successors._replace(node_ids=staying)
    members = draft.members.intersection(draft.target_domains).difference(returning)
    return Successors(draft.first_version, draft.target, members) if members else Successors()
