"""Says why a node refuses keys, and what an operator should do about it.

`assess` is the only source of these words. The log, the gauges, the status page and the commands repeat them.
"""

from collections.abc import Collection
from math import ceil

from cacheservice.errors import format_names
from cacheservice.node.cluster.absences import NOEVICTION_WAIT_MS, OVERDUE_MS, PATIENCE_MS
from cacheservice.node.cluster.availability import Availability, Cause, Outage, Problem, Served, subject_text
from cacheservice.node.cluster.configuration import MIN_STRICT_COPIES, Configuration, Placement
from cacheservice.node.namespaces import Guarantee
from cacheservice.ring import shared_ring
from cacheservice.server.diagnostics.facts import Facts, failing_disks_problem, namespaces_text
from cacheservice.server.diagnostics.warnings import risks_of, warnings_of


def assess(facts: Facts) -> Availability:
    """Returns what the node serves at this moment. `Debouncer` hides what passes quickly."""
    guarantees = sorted(facts.guarantees)
    if facts.starting is not None or not facts.configuration.term:
        return Availability(dict.fromkeys(guarantees, Outage(Served.NONE, _starting(facts))))
    outages = {each: _outage(facts, each) for each in guarantees}
    blamed = {name for outage in outages.values() if outage for name in outage.problem.unreachable}
    risks = risks_of(facts)
    return Availability(outages, tuple(warnings_of(facts, blamed, risks)), len(risks))


def _starting(facts: Facts) -> Problem:
    reason, _, remedy = (facts.starting or "it has not joined its cluster yet").partition(". ")
    action = remedy[:1].lower() + remedy[1:] or f"if that lasts, read the log of {facts.node_id}"
    return Problem(Cause.STARTING, f"{facts.node_id} is starting: {reason}", action)


def _outage(facts: Facts, guarantee: Guarantee) -> Outage | None:
    current = facts.configuration
    # A node that is no member forwards requests, for which one member is enough.
    others = current.members - facts.unreachable - {facts.node_id}
    can_route = facts.has_read_lease if facts.is_member else bool(others)
    reachable = {each.node_id for each in facts.view.ring.members} - facts.unreachable
    if facts.has_too_few_members or (not can_route and len(reachable) < facts.min_members):
        return Outage(Served.NONE, _too_few_members(facts, reachable))
    if not can_route:
        return Outage(Served.NONE, _no_route(facts, guarantee))
    if guarantee is Guarantee.STRICT and guarantee not in current.placements:
        return Outage(Served.NONE, _strict_has_not_begun(current))
    placed = current.placements.get(guarantee, current.volatile)
    if placed.term != current.term:
        return Outage(Served.NONE, _no_quorum(facts, placed.absent_voters(current.records)))
    problem = _partial_outage(facts, guarantee, placed)
    return None if problem is None else Outage(Served.PARTLY, problem)


def _too_few_members(facts: Facts, reachable: Collection[str]) -> Problem:
    silent = facts.unreachable | (facts.view.dead & facts.recently_dead)
    return Problem(
        Cause.TOO_FEW_MEMBERS,
        f"min_members is {facts.min_members}, but the only nodes in reach are: {format_names(reachable)}",
        f"bring {format_names(silent)} back, or start other nodes" if silent else "start more nodes",
        silent,
    )


def _no_route(facts: Facts, guarantee: Guarantee) -> Problem:
    current = facts.configuration
    silent = facts.unreachable
    if facts.is_member and (facts.has_quorum or not silent):
        return Problem(
            Cause.NO_TERM,
            "the nodes have not agreed on a new term yet",
            "if that lasts, look for nodes that stall or lose packets",
        )
    if guarantee is not Guarantee.VOLATILE:
        placed = current.placements.get(guarantee, current.volatile)
        return _no_quorum(facts, silent.intersection(name for name, _ in placed.voters[-1]) or silent)
    side = format_names(current.members - silent | {facts.node_id})
    reason = f"no majority: {_away(facts, silent)}"
    return Problem(Cause.NO_MAJORITY, reason, f"wait: {side} will serve alone {_when(facts)}", silent)


def _when(facts: Facts) -> str:
    """Says when this node will serve all default keys without a majority."""
    if facts.patience_left_ms is None:
        return f"{PATIENCE_MS // 1_000} s after a client's first request"
    return f"in {ceil(facts.patience_left_ms / 1_000)} s" if facts.patience_left_ms else "at the next request"


def _no_quorum(facts: Facts, absent: Collection[str]) -> Problem:
    if not absent:
        return Problem(
            Cause.FAILING_DISK,
            "no majority of the nodes can save its votes",
            "free or repair the disks of the nodes whose logs report errors",
        )
    return _waits_for(facts, Cause.NO_MAJORITY, "no majority", absent)


def _waits_for(facts: Facts, cause: Cause, what: str, absent: Collection[str]) -> Problem:
    names, forget = format_names(absent), f"run `cacheservice forget {' '.join(sorted(absent))}`"
    current = facts.configuration
    if any(record.disk != record.process for record in current.records.values()):
        action = f"bring {names} back with the same data; only if it is lost, {forget}"
    elif current.members.issuperset(absent) and facts.unreachable.isdisjoint(absent):
        action = f"{forget}: without a data_dir, a node's data ends with its process"
    else:
        action = f"repair the network to {names}; only if they have stopped, {forget}"
    return Problem(cause, f"{what}: {_away(facts, absent)}", action, facts.unreachable.intersection(absent))


def _away(facts: Facts, absent: Collection[str]) -> str:
    """Says of each absent node that it is away or, if it is a member, that it runs without its data."""
    emptied = facts.configuration.members.intersection(absent) - facts.unreachable
    parts = [
        subject_text(names, *verbs)
        for names, verbs in (
            (set(absent) - emptied, ("is away", "are away")),
            (emptied, ("runs without its earlier data", "run without their earlier data")),
        )
        if names
    ]
    return ", and ".join(parts) or "no member is in reach"


def _strict_has_not_begun(current: Configuration) -> Problem:
    domains = shared_ring(current.target).failure_domain_count
    if domains < MIN_STRICT_COPIES:
        return Problem(
            Cause.FEW_NODES,
            f"strict namespaces need {MIN_STRICT_COPIES} failure domains, and the cluster has {domains}",
            "add nodes on other machines",
        )
    return Problem(
        Cause.MISSING_DATA,
        "strict namespaces have not begun yet",
        "if that lasts, start the nodes that are missing",
    )


def _partial_outage(facts: Facts, guarantee: Guarantee, placed: Placement) -> Problem | None:
    current = facts.configuration
    awaited = placed.awaited(current.records)
    if guarantee is Guarantee.VOLATILE and awaited:
        return Problem(
            Cause.MISSING_DATA,
            f"some keys have no up-to-date copy in reach: {_away(facts, awaited)}",
            f"wait: these keys become misses within {OVERDUE_MS // 1_000} s",
            facts.unreachable & awaited,
        )
    if awaited:
        return _waits_for(facts, Cause.MISSING_DATA, "some keys have no up-to-date copy in reach", awaited)
    if current.volatile.is_contested:
        absent = current.volatile.absent_voters(current.records)
        return Problem(
            Cause.NO_MAJORITY,
            f"exactly half of the nodes serve only reads and plain writes: {_away(facts, absent)}",
            f"wait: {format_names(current.members)} will serve evictable keys, but no locks, {_when(facts)}",
            facts.unreachable & absent,
        )
    if guarantee is Guarantee.VOLATILE:
        return _noeviction_outage(facts)
    if placed.has_lost_keys():
        return Problem(
            Cause.MISSING_DATA,
            "a disk was lost, and the remaining copies of its keys are being merged",
            "wait: that takes as long as a handoff",
        )
    failing = facts.failing_disks & current.members
    return failing_disks_problem(failing) if failing else None


def _noeviction_outage(facts: Facts) -> Problem | None:
    current = facts.configuration
    if not current.ahead and Guarantee.NOEVICTION not in current.placements:
        return None
    placed = current.placements.get(Guarantee.NOEVICTION, current.volatile)
    awaited = current.ahead | current.awaited_holders.get(Guarantee.NOEVICTION, frozenset())
    ring = shared_ring(placed.ring)

    def is_refused(name: str) -> bool:
        if current.ahead or name not in ring.colocated:
            return bool(awaited) or placed.has_lost_keys()
        in_sync = placed.in_sync(ring.owners(f"{name}:", placed.copies))
        return not any(placed.is_present(each, current.records) for each in in_sync)

    if not (names := list(filter(is_refused, facts.noeviction))):
        return None
    keys = f"noeviction keys of {namespaces_text(names)}"
    if not awaited:
        reason = f"{keys} have lost their up-to-date owners, and the remaining copies are being merged"
        return Problem(Cause.MISSING_DATA, reason, "wait: these entries are the first in the handoff")
    doubt = "may have been written elsewhere" if current.ahead else "have no up-to-date copy in reach"
    left = max(facts.noeviction_left_seconds.get(each, NOEVICTION_WAIT_MS // 1_000) for each in awaited)
    return Problem(
        Cause.MISSING_DATA,
        f"{keys} {doubt}: {_away(facts, awaited)}",
        f"bring {format_names(awaited)} back; what only they have is given up in {left} s, "
        f"or at once after `cacheservice forget {' '.join(sorted(awaited))}`",
        facts.unreachable & awaited,
    )
