"""Decides what the nodes must know about their seeds before a new process may change volatile keys.

The sides of a partition judge each other by their numbers, and by which processes have ended. Stopped nodes
judge their snapshots by the disks of their voters. A process that starts unseen would make either judgement
wrong. So it may join nodes that are certain to be the only ones that serve, and otherwise needs evidence from
every seed. The round that admits it gathers that evidence (`Agreement._check_seeds`).

The seeds of a StatefulSet omit pods without an address, and no pod knows how many there should be.
So a starting node also waits for the initial pods (`missing_pods`). The first one, the founder, takes part
whenever a cluster starts. Its disk therefore shows whether other nodes have served while the voters were down
(`Survey.may_have_served_unseen`).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from cacheservice.node.cluster.configuration import Configuration, Evidence, Placement, Status, Vote
from cacheservice.node.cluster.succession import Survey
from cacheservice.node.shard.namespaces import Guarantee
from cacheservice.ring import shared_ring


def evidence_needed(node_id: str, statuses: Mapping[str, Status]) -> Evidence:
    """`statuses` are those of the new process, and of all nodes that respond."""
    latest, own = Survey(statuses).latest(), statuses[node_id]
    has_disk = own.disk != own.process
    if not latest.term:
        is_volatile = own.guarantees == {Guarantee.VOLATILE}
        return Evidence.RESPONSE_OR_CLOSED_PORT if is_volatile and not has_disk else Evidence.RESPONSE
    if latest.missing_evidence:
        return latest.missing_evidence
    voters = dict(latest.volatile.voters[-1])
    running = _running(latest, statuses)
    if not latest.may_be_split and (running == latest.members or 2 * len(running) > len(voters)):
        return Evidence.NONE
    has_volatile_keys = Guarantee.VOLATILE in own.guarantees
    if not has_volatile_keys and has_durable_majority(statuses):
        return Evidence.NONE
    if has_volatile_keys and has_disk and not _has_majority(latest.volatile, statuses):
        return Evidence.RESPONSE  # The disks behind closed ports may no longer count these nodes as voters.
    # A firewall can feign closed ports, so they do not justify an additional vote.
    return Evidence.RESPONSE if running and node_id not in voters else Evidence.RESPONSE_OR_CLOSED_PORT


def evidence_to_enter(node_id: str, statuses: Mapping[str, Status]) -> Evidence:
    """Returns what a starting node waits for, so that it gets no requests while no round would admit it."""
    return Evidence.NONE if has_durable_majority(statuses) else evidence_needed(node_id, statuses)


def missing_pods(
    initial_pods: Sequence[str], present: Collection[str], statuses: Mapping[str, Status], evidence: Evidence
) -> list[str]:
    """Returns the initial pods that must take part, but are not present.

    If the founder loses its disk, volatile entries can be dropped. Others cannot, so a cluster that has
    them is founded by all initial pods, like one with Elasticsearch's `cluster.initial_master_nodes`.
    """
    latest = Survey(statuses).latest()
    if not evidence or (evidence is not Evidence.RESPONSE and _running(latest, statuses)):
        return []
    is_volatile = all(status.guarantees <= {Guarantee.VOLATILE} for status in statuses.values())
    needed = initial_pods[:1] if latest.term or is_volatile else initial_pods
    return [each for each in needed if each not in present]


def has_durable_majority(statuses: Mapping[str, Status]) -> bool:
    """Whether the nodes can serve journaled or strict keys, which need no evidence."""
    placements = Survey(statuses).latest().placements
    return any(_has_majority(placements[each], statuses) for each in placements.keys() - {Guarantee.VOLATILE})


def foreign_nodes(node_id: str, statuses: Mapping[str, Status]) -> list[str]:
    """Returns the nodes of separately founded clusters that keep a starting node out of the ring.

    A second cluster is founded when all nodes start without their volumes. Merging the two would discard the
    journaled and strict writes of one, so an operator must choose. A cluster that runs may still be rejoined.
    """
    own = statuses[node_id].vote
    foreign = sorted(each for each, status in statuses.items() if _are_in_conflict(own, status.vote))
    running = {each for each, status in statuses.items() if status.place and status.vote.accepted.term}
    return foreign if running.issubset(foreign) else []


def _are_in_conflict(*votes: Vote) -> bool:
    """Whether two votes are of different clusters, of which neither yields; see `Survey.accepted`."""
    if not all(map(_may_have_served, votes)):
        return False
    earlier, later = sorted((vote.accepted for vote in votes), key=lambda each: each.volatile.forks[0])
    return (
        earlier.volatile.forks[0] != later.volatile.forks[0]
        and {*earlier.placements, *later.placements} != {Guarantee.VOLATILE}
        and shared_ring(later.target).failure_domain_count > 1
    )


def _may_have_served(vote: Vote) -> bool:
    """Whether the vote shows more than an unfinished proposal to found a cluster."""
    accepted = vote.accepted
    return accepted.term > 0 and (vote.is_committed or accepted.first_version > accepted.volatile.forks[0])


def _running(latest: Configuration, statuses: Mapping[str, Status]) -> set[str]:
    return {
        each for each, status in statuses.items() if latest.joined(each, status.process) and not status.is_new
    }


def _has_majority(placed: Placement, statuses: Mapping[str, Status]) -> bool:
    disks = {(node_id, status.disk) for node_id, status in statuses.items()}
    return 2 * len(placed.voters[-1] & disks) > len(placed.voters[-1])
