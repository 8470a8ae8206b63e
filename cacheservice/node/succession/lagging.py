"""Decides when a node that was excluded counts as up to date again, while others are still behind.

A node *lags* from its exclusion until it has caught up. Meanwhile it ranks behind the nodes that were well
for longer, and their hints for it are *pending*. In a large cluster some node always lags, so neither a
recovery nor a handoff waits for all of them. The rules, as in tests/model/replication.pml:

1. A member recovers once it has done its own part, and no member has pending hints for it. It also waits for
   the excluded nodes that rank ahead of it, because they may have been its keys' primaries, and have hints.
2. A handoff can end while members lag. They then share the last rank, and so are in sync for the keys that
   only they own. Therefore neither they nor these keys' earlier owners may have pending hints for them.

Both wait while a member cannot tell who needs its hints: see `Progress.has_backlog` and `dropped_hints`.
"""

from collections.abc import Mapping
from dataclasses import replace

from cacheservice.node.cluster.configuration import Configuration, Placement, dense_ranks
from cacheservice.node.cluster.messages import Progress
from cacheservice.ring import shared_ring


def outranked(current: Configuration) -> set[str]:
    """Returns the members that would have a better rank if all hints were delivered."""
    found: set[str] = set()
    for placed in current.placements.values():
        best: dict[int, int] = {}
        for node_id in sorted(placed.ranks, key=placed.ranks.__getitem__):
            rank = placed.ranks[node_id]
            is_behind = rank > best.setdefault(placed.ranks_after_hints[node_id], rank)
            if is_behind and placed.is_present(node_id, current.records):
                found.add(node_id)
    return found


def recovered(current: Configuration, reports: Mapping[str, Progress]) -> set[str]:
    """Returns the lagging members that have caught up, by the `reports` of all members (rule 1)."""
    without_hints = (current.lagging & current.members).difference(
        *(each.hint_recipients for each in reports.values())
    )
    return {
        each for each in without_hints if reports[each].is_caught_up and not current.awaits_excluded(each)
    }


def with_ranks_restored(placed: Placement, current: Configuration) -> Placement:
    """Gives the members that do not lag their `ranks_after_hints`. The other nodes keep their order."""
    well = {
        each for each in placed.ranks.keys() - current.lagging if placed.is_present(each, current.records)
    }
    order = {
        each: (placed.ranks_after_hints[each], -1 if each in well else rank)
        for each, rank in placed.ranks.items()
    }
    return replace(placed, ranks=dense_ranks(order))


def has_handed_off(current: Configuration, node_id: str, report: Progress) -> bool:
    """Whether the handoff may end, as far as this member is concerned."""
    if not (current.is_moving and current.is_whole and report.handed_off == current.handoff):
        return False
    if node_id in current.lagging:
        return not report.hint_recipients and current.is_in_target(node_id)
    if report.hint_recipients and not (
        report.hint_recipients <= current.lagging and current.is_in_target(node_id)
    ):
        return False
    # A rebalancing delay relies on the nodes of one failure domain having no hints for each other.
    domains = current.target_domains
    return report.is_caught_up and all(
        each in domains and domains[each] != domains[node_id] for each in report.hint_recipients
    )


def would_lose_writes(
    before: Placement, after: Placement, current: Configuration, reports: Mapping[str, Progress]
) -> bool:
    """Whether only lagging nodes own a key after a handoff, and an earlier owner may have a hint for it."""
    if not (
        pending := {
            node_id: each.hint_recipients for node_id, each in reports.items() if each.hint_recipients
        }
    ):
        return False
    old, new = shared_ring(before.ring), shared_ring(after.ring)
    may_be_anywhere = old.colocated != new.colocated or before.has_lost_keys()
    for owners, first, end in new.arcs_among(current.lagging, after.copies):
        position = first
        while position < end:
            earlier, position = old.arc_at(position, before.copies)
            if any(
                pending[each].intersection(owners)
                for each in pending.keys() & (pending if may_be_anywhere else earlier)
            ):
                return True
    return False


def are_missed_keys_listed(current: Configuration, node_id: str, report: Progress) -> bool:
    """Whether a member has done its part for `RebalancingDelay.is_replicated`, which is not recorded yet."""
    return (
        current.rebalancing_delay is not None
        and not current.rebalancing_delay.is_replicated
        and bool(current.away)
        and current.is_whole
        and report.hint_recipients.isdisjoint(current.rebalancing_delay.absent_nodes)
        and (report.is_caught_up or node_id in current.lagging)
    )


def may_advance(current: Configuration, node_id: str, report: Progress) -> bool:
    """Whether a member has done its part of something that a term must record, so that it should poll."""
    if report.dropped_hints or report.has_backlog:
        return report.dropped_hints and current.is_whole
    without_hints = (current.lagging & current.members) - report.hint_recipients
    if any(
        (report.is_caught_up or each != node_id) and not current.awaits_excluded(each)
        for each in without_hints
    ):
        return True
    return has_handed_off(current, node_id, report) or are_missed_keys_listed(current, node_id, report)
