"""Decides what a starting node must know about its seeds before it enters the ring.

The sides of a partition judge each other by their numbers, and by which processes have ended. A node that
starts on one side would make the other side's judgement wrong. So it may join nodes that are certain to be
the only ones that serve, and must otherwise rule out that a seed is serving behind a partition.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto

from cacheservice.node.cluster.configuration import Status
from cacheservice.node.cluster.succession import Survey
from cacheservice.node.shard.namespaces import Guarantee


class Evidence(Enum):
    """What a starting node needs from each seed."""

    NONE = auto()
    RESPONSE_OR_CLOSED_PORT = auto()
    RESPONSE = auto()


def evidence_needed(node_id: str, statuses: Mapping[str, Status]) -> Evidence:
    """`statuses` are those of the starting node, and of all nodes that it reaches."""
    latest = Survey(statuses).latest()
    if not latest.term:
        # The disk of a stopped seed may have journaled or strict keys.
        is_volatile = statuses[node_id].guarantees == {Guarantee.VOLATILE}
        return Evidence.RESPONSE_OR_CLOSED_PORT if is_volatile else Evidence.RESPONSE
    voters = dict(latest.volatile.voters[-1])
    running = {each for each, status in statuses.items() if latest.joined(each, status.process)}
    if not latest.may_be_split and (running == latest.members or 2 * len(running) > len(voters)):
        return Evidence.NONE
    # A majority of the disks must serve journaled and strict keys, even if all its nodes have restarted.
    disks = {(each, status.disk) for each, status in statuses.items()}
    for guarantee, placed in latest.placements.items():
        if guarantee is not Guarantee.VOLATILE and 2 * len(placed.voters[-1] & disks) > len(
            placed.voters[-1]
        ):
            return Evidence.NONE
    # A firewall can feign closed ports, so they do not justify an additional vote.
    return Evidence.RESPONSE if running and node_id not in voters else Evidence.RESPONSE_OR_CLOSED_PORT
