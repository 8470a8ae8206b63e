"""The one way back for cached entries that only an absent node has, as in tests/model/given_up.pml.

A node that leaves with entries that the others may lack is *given up*: the members serve its keys without it,
and list those that they write (given_up_writes.py). When it returns, it offers its entries, and the primaries
take the unlisted ones (replication/reconciliation.py). An incomplete list is dropped.

A node is given up
- when it has been silent for some seconds with the only up-to-date copies of some keys;
- when it leaves before its drain has ended. Its replicas may have evicted any entry, so all its keys count;
- when rebalancing is delayed for it, and the other owner of some keys is lost. The list then begins with the
  keys that it has missed so far (rebalancing/missed_keys.py), and dates from when it left.

The rules:

1. The list is part of the configuration. Each participant adds its own writes with its promise, after it has
   stopped serving. So the list survives any handoff, drain or restart of single nodes. If all members stop in
   order, their final snapshots have the writes of the last term.
2. A key's primary and its replicas all list a write. So the list is complete unless the members that are
   missing from a term may have been all holders of a key. It is complete again if these bring their lists.
3. The list is dropped if they do not, or if a participant cannot go on with it. The node's entries are
   then compared like those of any new owner, so no old value returns.
4. Only the process that was given up offers entries, or one that has restored that process's last state
   (`Recovery.may_resume`, or a final snapshot). A primary takes them only while the record names that node.
5. Until a handoff has given the keys new owners, the `Successors` serve them. Otherwise another
   change of the ring could replace all holders of a key, and lose what was written or offered before.
6. A list that grows too large folds whole namespaces (fingerprints.py). A primary then takes only the entries
   that it has held in every term since, and of which it has seen no write (witness.py). That is so for all
   keys after a single unfinished drain.

The list has at most 65,536 fingerprints, or fewer on a small node. An incomplete one costs entries, and
brings no old value back. The absent node's entries are lost if

- it returns over ten minutes after it has left, has crashed, or has a clock that is off by more than some
  seconds;
- another node is lost, restarts or joins as well, and more of its keys are written than the list holds. That
  can cost the entries of the namespaces with the most written keys, or all if the writes came before a second
  node was lost. Without such an event, the others list the further keys in a 64th of `max_memory`, and lose
  about one entry in a million after a million keys for each GiB;
- a further node leaves just after they have returned, before they have been handed off;
- their namespace is scanned to the end, other than by a backup. A prefix without a colon counts for all
  namespaces; or
- the list is incomplete: as many machines as a key has copies have failed together, the others had to forget
  an invalidation, or another region has lost changes.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

from cacheservice.clock import LOGICAL_BITS
from cacheservice.node.cluster.configuration import (
    MAX_GIVEN_UP,
    Configuration,
    GivenUp,
    Placement,
    Successors,
    count_domains,
)
from cacheservice.node.cluster.messages import Progress, Status
from cacheservice.node.returning import fingerprints
from cacheservice.ring import shared_ring

MAX_LATER = fingerprints.MAX_FINGERPRINTS // 4
"""Maximum size of `GivenUp.later`, so that a vote with both lists fits into the manifest's reserve."""


@dataclass(frozen=True)
class Departures:
    """What has happened since the term `last`. `draft` has the next term's records, ranks and delay."""

    last: Configuration
    draft: Configuration
    statuses: Mapping[str, Status]
    """The responses, also of the nodes that do not take part."""
    with_lists: Collection[str]
    """The participants that still have all that they have listed in the last term."""
    stopped: Collection[str]
    forgotten: Collection[str]
    is_unbroken: bool
    """Whether some members have kept running, and no partition ends."""
    has_all_missed_keys: bool
    """Whether rebalancing was delayed, and the remaining nodes list all that the absent ones have missed."""

    def given_up(self) -> GivenUp | None:
        """Returns the record for `draft`."""
        present = {each: self.statuses[each] for each in sorted(self.draft.members)}
        found = _continued(self.last, self.draft, present, self.with_lists, self.forgotten)
        found = self._with_awaited(found, present)
        cut_short = self._cut_short()
        found = self._with_members(found, self.last.volatile, cut_short)
        return self._with_members(found, self.draft.volatile, self._last_holders() - cut_short)

    def _cut_short(self) -> set[str]:
        """Returns the members that have left before the end of their drains, and may return with disks."""
        last, draft = self.last, self.draft
        if not self.is_unbroken or draft.rebalancing_delay is not None:
            return set()
        return {
            node_id
            for node_id in last.members.difference(last.target_domains, last.lagging, self.forgotten)
            for record in [last.records[node_id]]
            if record.process != record.disk == last.volatile.disks.get(node_id)
            for status in [self.statuses.get(node_id)]
            if not (status and status.takes_part and status.process == record.process)
        }

    def _last_holders(self) -> set[str]:
        """Returns the silent nodes that the placement loses, if they alone were in sync for some keys."""
        last, placed = self.last, self.draft.volatile
        ended = {each for each, record in last.records.items() if record.disk == record.process}
        lost = last.volatile.disks.keys() - placed.disks.keys() - ended.intersection(self.stopped)
        if not (silent := lost.difference(self.draft.members, self.forgotten)):
            return set()
        theirs = self._of(placed, silent)
        unserved = placed.unserved_without(placed.ranks.keys() - placed.disks.keys())
        return silent if any(map(theirs.in_sync, unserved)) else set()

    def _of(self, placed: Placement, node_ids: Collection[str]) -> Placement:
        disks = {each: self.last.volatile.disks[each] for each in sorted(node_ids)}
        return replace(placed, disks=disks, temporary_replicas=())

    def _with_members(self, found: GivenUp | None, placed: Placement, node_ids: set[str]) -> GivenUp | None:
        """Gives up nodes with the keys for which they are in sync by the ranks of `placed`."""
        if not node_ids:
            return found
        records = self.last.records
        processes = {each: records[each].process for each in sorted(node_ids) if each in records}
        return _adding(found or GivenUp(self.draft.first_version), self._of(placed, node_ids), processes)

    def _with_awaited(self, found: GivenUp | None, present: Mapping[str, Status]) -> GivenUp | None:
        """Gives up the nodes for which rebalancing was delayed, with the keys that no other owner has."""
        placed, delay = self.draft.volatile, self.last.rebalancing_delay
        if delay is None or not (self.is_unbroken and self.has_all_missed_keys and placed.has_lost_keys()):
            return found
        behind = sorted(delay.absent_nodes.keys() - {*self.last.volatile.disks, *self.forgotten})
        away = {each: delay.absent_nodes[each] for each in behind}
        reports = [present[each].progress for each in self.with_lists]
        missed = [each.missed for each in reports if each.missed is not None]
        if not (away and missed) or len(missed) < len(reports):
            return found
        since = self.draft.first_version - (max([each.delayed_ms for each in reports]) << LOGICAL_BITS)
        found = found or GivenUp(since)
        if found.version > since:  # The members may have forgotten invalidations from before that list.
            return found
        theirs = replace(
            placed,
            disks={each: absent.disk for each, absent in away.items()},
            ranks={each: 0 if each in placed.disks else 1 if each in away else 2 for each in placed.ranks},
            temporary_replicas=(),
        )
        found = replace(
            found,
            written=_united(found.written, missed),
            awaited=found.awaited.union(away),
            later=found.later if found.awaited else _united(b"", [found.written], MAX_LATER),
        )
        return _adding(found, theirs, {each: absent.process for each, absent in away.items()})


def _adding(found: GivenUp, theirs: Placement, processes: Mapping[str, int]) -> GivenUp:
    placements = (*found.placements, theirs)[-MAX_GIVEN_UP:]
    return replace(found, placements=placements, processes={**found.processes, **processes})


def _united(written: bytes, reported: Iterable[bytes], limit: int = fingerprints.MAX_FINGERPRINTS) -> bytes:
    if not (added := [fingerprints.unpacked(each) for each in reported if each]):
        return written
    merged = fingerprints.united([fingerprints.unpacked(written), *added])
    return fingerprints.packed(fingerprints.bounded(merged, limit))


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
    reported = [each.progress.written for each in present.values()]
    written = _united(found.written, reported)
    later = _united(found.later, reported, MAX_LATER) if found.awaited else b""
    return replace(found, processes=processes, written=written, unreported=unreported, later=later)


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


def next_successors(last: Configuration, draft: Configuration, with_lists: Collection[str]) -> Successors:
    """Returns the successors for `draft`, which has its `given_up`. A further loss names new ones."""
    returning = {} if draft.given_up is None else draft.given_up.processes
    is_needed = (last.successors.node_ids or returning) and draft.volatile.has_lost_keys()
    if not is_needed:
        return Successors()
    staying = last.successors.node_ids.intersection(with_lists)
    if staying and draft.volatile.disks == last.volatile.disks:
        return last.successors._replace(node_ids=staying)
    members = draft.members.intersection(draft.target_domains).difference(returning)
    return Successors(draft.first_version, draft.target, members) if members else Successors()
