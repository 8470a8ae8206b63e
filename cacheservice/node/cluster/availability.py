"""Says which keys a node serves, why it refuses the others, and what an operator should do about it.

`assess` is the only source of these words. The log, the gauges, the status page and the commands repeat them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum, StrEnum
from math import ceil, inf

from cacheservice.errors import format_names
from cacheservice.node.cluster.absences import NOEVICTION_WAIT_MS, OVERDUE_MS, PATIENCE_MS
from cacheservice.node.cluster.configuration import MIN_STRICT_COPIES, Configuration, Loss, Placement
from cacheservice.node.cluster.peers import ClusterView
from cacheservice.node.namespaces import Guarantee
from cacheservice.ring import shared_ring

DEBOUNCE_MS = 1_000
"""Time for which a problem must last before it is shown. Requests wait out an ordinary change of the term."""
RECOMMENDED_NODES = 3
NEARLY_FULL = 0.8
SAMPLED_KEYS = 1_000
EVICTED_HOURS = 24
"""Time for which a colocated namespace's loss of entries is shown, so that one at night is seen."""
KINDS = {Guarantee.VOLATILE: "default", Guarantee.DURABLE: "journaled", Guarantee.STRICT: "strict"}
"""What the documentation calls the keys of each guarantee."""


class Cause(StrEnum):
    """The kinds of problems. Each value is the anchor of an entry in docs/operations/runbook.md."""

    STARTING = "a-node-does-not-become-ready"
    TOO_FEW_MEMBERS = "fewer-nodes-than-min_members"
    NO_MAJORITY = "no-majority"
    NO_TERM = "the-nodes-keep-changing-terms"
    MISSING_DATA = "keys-wait-for-missing-nodes"
    FAILING_DISK = "a-disk-fails-or-is-full"
    MINORITY = "a-minority-serves"
    LOCKS_REFUSED = "locks-are-refused"
    DOWN = "a-node-is-down"
    AWAITED = "a-node-is-awaited"
    EXCLUDED = "a-node-is-excluded"
    INVALIDATIONS = "invalidations-hold-up-a-node"
    AT_LIMIT = "an-origin-is-at-its-limit"
    PILING_UP = "loads-pile-up"
    NAMESPACE_FULL = "a-namespace-is-full"
    EVICTED = "a-database-has-lost-entries"
    LOST = "noeviction-entries-were-lost"
    NO_ROOM_FOR_COPIES = "replicas-have-no-room"
    MISSING_REPLICAS = "entries-have-too-few-copies"
    CRITICAL_DOMAIN = "the-loss-of-one-machine-would-stop-keys"
    FEW_NODES = "fewer-than-three-nodes"
    DRAINING = "a-node-is-draining"
    MERGE_FLUSH = "old-values-are-being-flushed"


class Served(IntEnum):
    NONE = 1
    PARTLY = 2
    """Some keys, or some operations, are refused."""
    ALL = 3


@dataclass(frozen=True, slots=True)
class Problem:
    """Why keys are refused or at risk, and what to do. All nodes use the same words, so reports can merge."""

    cause: Cause
    reason: str
    action: str
    """The one thing to do. It begins with "wait" if the problem ends by itself."""
    unreachable: frozenset[str] = frozenset()
    """The nodes, or addresses of seeds, whose silence is the reason. They may run behind a partition."""


@dataclass(frozen=True, slots=True)
class Outage:
    served: Served
    problem: Problem


@dataclass(frozen=True, slots=True)
class Availability:
    outages: Mapping[Guarantee, Outage | None]
    """For each guarantee in use; None if all its keys are served."""
    warnings: tuple[Problem, ...] = ()
    """At most one for each cause, the most urgent first."""
    critical_domains: int = 0
    """The number of failure domains whose loss alone would stop some keys."""

    @property
    def is_starting(self) -> bool:
        return any(outage and outage.problem.cause is Cause.STARTING for outage in self.outages.values())

    def served(self, guarantee: Guarantee) -> Served:
        outage = self.outages[guarantee]
        return Served.ALL if outage is None else outage.served

    def warns_of(self, cause: Cause) -> bool:
        return any(warning.cause is cause for warning in self.warnings)


@dataclass(frozen=True, slots=True)
class Facts:
    """What a node knows at one moment. Most fields are those of `Agreement` and `Ownership`."""

    node_id: str
    guarantees: frozenset[Guarantee]
    view: ClusterView
    configuration: Configuration = field(default_factory=Configuration)
    starting: str | None = None
    """What a starting node waits for, perhaps with the remedy as further sentences; None after its start."""
    not_ready: str = ""
    """What a node that already serves waits for before it is ready."""
    refuses_in_doubt: bool = False
    is_member: bool = True
    has_read_lease: bool = True
    has_quorum: bool = True
    patience_left_ms: int | None = None
    delay_left_seconds: int = 0
    min_members: int = 0
    has_too_few_members: bool = False
    unreachable: frozenset[str] = frozenset()
    recently_dead: frozenset[str] = frozenset()
    """Gossip remembers dead nodes long after others have replaced them."""
    failing_disks: frozenset[str] = frozenset()
    slow_nodes: frozenset[str] = frozenset()
    silent_seeds: frozenset[str] = frozenset()
    """Names where they are known, and otherwise host:port."""
    missing_pods: frozenset[str] = frozenset()
    """Pods that the StatefulSet must have, and gossip has not met. DNS omits one that is Pending."""
    is_flushing_after_merge: bool = False
    nearly_full: frozenset[str] = frozenset()
    """The namespaces that never evict, and have used NEARLY_FULL of what clients may write here."""
    under_replicated: frozenset[str] = frozenset()
    """The namespaces that never evict, and have entries here for which a replica has no room."""
    evicted: frozenset[str] = frozenset()
    """The colocated namespaces whose entries without a time to live were evicted within EVICTED_HOURS."""
    noeviction: frozenset[str] = frozenset()
    """The volatile namespaces that never evict; "" is the default one."""
    noeviction_left_seconds: Mapping[str, int] = field(default_factory=dict)
    loss: Loss | None = None
    """`Noeviction.loss`, if that was within EVICTED_HOURS."""
    at_limit: frozenset[str] = frozenset()
    """The origins whose queue for max_concurrent_loads has been backed up lately."""
    piling_up: frozenset[str] = frozenset()
    """The origins without a limit that have lately had far more slow loads at a time than usual."""


def assess(facts: Facts) -> Availability:
    """Returns what the node serves at this moment. `Debouncer` hides what passes quickly."""
    guarantees = sorted(facts.guarantees)
    if facts.starting is not None or not facts.configuration.term:
        return Availability(dict.fromkeys(guarantees, Outage(Served.NONE, _starting(facts))))
    outages = {each: _outage(facts, each) for each in guarantees}
    blamed = {name for outage in outages.values() if outage for name in outage.problem.unreachable}
    risks = _risks(facts)
    return Availability(outages, tuple(_warnings(facts, blamed, risks)), len(risks))


class Debouncer:
    """Hides a problem until it has lasted for DEBOUNCE_MS. It must see several assessments in that time."""

    _AT_ONCE = (Cause.MISSING_REPLICAS, Cause.CRITICAL_DOMAIN, Cause.FEW_NODES, Cause.DRAINING)

    def __init__(self) -> None:
        # An outage counts from its beginning although its cause changes. The first is the node's start.
        self._since: dict[Guarantee | Cause, float] = dict.fromkeys(Guarantee, -inf)
        self._outages: Mapping[Guarantee, Outage | None] = {}

    def lasting(self, found: Availability, now_ms: int) -> Availability:
        outages = {guarantee: outage for guarantee, outage in found.outages.items() if outage}
        is_between_terms = any(each.problem.cause is Cause.NO_TERM for each in outages.values())
        present: list[Guarantee | Cause] = [*outages, *(each.cause for each in found.warnings)]
        if is_between_terms:
            present.append(Cause.NO_TERM)
        self._since = {each: self._since.get(each, now_ms) for each in present}
        shown = {*self._AT_ONCE, *(each for each, at in self._since.items() if now_ms - at >= DEBOUNCE_MS)}
        # A short change of the term does not replace the reason of another outage either.
        if not is_between_terms or Cause.NO_TERM in shown or not self._outages:
            self._outages = {each: outages[each] if each in shown else None for each in found.outages}
        warnings = tuple(each for each in found.warnings if each.cause in shown)
        return Availability(self._outages, warnings, found.critical_domains)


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
        _subject(names, *verbs)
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
            f"wait: {format_names(current.members)} will serve all cached keys, but no locks, {_when(facts)}",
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
    return _failing_disks(failing) if failing else None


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
    keys = f"noeviction keys of {_namespaces(names)}"
    if not awaited:
        reason = f"{keys} have lost their up-to-date holders, and the remaining copies are being merged"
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


def _lost(facts: Facts) -> Iterator[Problem]:
    if (loss := facts.loss) is None:
        return
    spread = facts.noeviction - shared_ring(facts.configuration.target).colocated
    colocated = facts.noeviction & loss.colocated
    parts = [_namespaces(colocated)] if colocated else []
    if spread:
        parts.append(f"about {max(loss.share, 0.01):.0%} of the keys of {_namespaces(spread)}")
    if parts:
        yield Problem(
            Cause.LOST,
            f"noeviction entries may have been lost in the last {EVICTED_HOURS} hours: "
            f"{format_names(loss.node_ids)} had the only up-to-date copies of {', and of '.join(parts)}",
            'create these jobs or sessions again; with journal = "write", they survive any crash',
        )


def _failing_disks(nodes: Collection[str]) -> Problem:
    names = format_names(nodes)
    return Problem(
        Cause.FAILING_DISK,
        f"the disk of {names} fails or is slow",
        f"free or replace the disk; the log of {names} has the error",
    )


def _warnings(facts: Facts, blamed: set[str], risks: Sequence[Problem]) -> Iterator[Problem]:
    """Yields the warnings, the most urgent first. `blamed` are the silent nodes that an outage names."""
    current, view = facts.configuration, facts.view
    in_ring = {each.node_id for each in view.ring.members}
    down = (view.dead & facts.recently_dead) | (facts.unreachable & in_ring) | facts.missing_pods
    absent = down
    missed = (facts.silent_seeds | current.volatile.absent_voters(current.records)) - current.members
    # A new cluster takes a moment to notice that its last seed has joined.
    lacks_majority = current.volatile.is_minority and (missed or current.volatile.majority_term)
    if lacks_majority and not facts.has_too_few_members:
        yield _minority(facts, missed)
        blamed, absent = blamed | missed, down | _best_names(missed)
    if current.rivals and Guarantee.VOLATILE in facts.guarantees and not facts.has_too_few_members:
        yield locks_refused(current)
    yield from _lost(facts)
    if facts.is_flushing_after_merge:
        yield Problem(
            Cause.MERGE_FLUSH,
            "values may be outdated until a gradual flush ends: a minority could not list its writes",
            "wait: the flush takes ten minutes",
        )
    if current.away:
        yield _awaited(facts)
        blamed, absent = blamed.union(current.away), absent.union(current.away)
    if unnamed := down - blamed:
        yield Problem(
            Cause.DOWN,
            _subject(unnamed, "does not respond", "do not respond"),
            f"bring {format_names(unnamed)} back, or start other nodes instead",
            unnamed,
        )
    if failing := facts.failing_disks - down:
        yield _failing_disks(failing)
    if excluded := in_ring - current.members - down - facts.failing_disks:
        yield _excluded(excluded, excluded & facts.slow_nodes)
    yield from _waiting(facts)
    yield from _busy_origins(facts)
    yield from _short_of_memory(facts)
    if facts.node_id in in_ring:
        yield from _too_small(facts, absent, risks)
    else:
        yield Problem(
            Cause.DRAINING,
            f"{facts.node_id} is draining"
            if facts.node_id in view.active
            else f"{facts.node_id} has left the cluster",
            f"wait: {facts.node_id} can be stopped once it has left",
        )


def _busy_origins(facts: Facts) -> Iterator[Problem]:
    def loads(origins: frozenset[str]) -> str:
        names = format_names(name or "the default origin" for name in origins)
        return "loads" if origins == {""} else f"loads from {names}"

    if facts.at_limit:
        yield Problem(
            Cause.AT_LIMIT,
            f"{loads(facts.at_limit)} have queued at max_concurrent_loads, so callers may be refused",
            "wait if the cache is cold or the database is slow; if the database is idle, raise the limit",
        )
    if facts.piling_up:
        yield Problem(
            Cause.PILING_UP,
            f"slow {loads(facts.piling_up)} have piled up, and nothing limits them",
            "if the database suffers, set max_concurrent_loads; `cacheservice stats` suggests a number"
            " once it has seen ordinary traffic",
        )


def _awaited(facts: Facts) -> Problem:
    away, placed = facts.configuration.away, facts.configuration.volatile
    is_restart = all(each.is_restarting for each in away.values())
    verbs = ("restarts", "restart") if is_restart else ("is away", "are away")
    if not facts.configuration.delays_rebalancing:
        return Problem(
            Cause.AWAITED,
            f"{_subject(away, *verbs)}, and may have the only copies of some cached entries, which miss",
            f"bring {format_names(away)} back within {facts.delay_left_seconds} s; stop no other node",
        )
    ring = shared_ring(placed.ring)
    # A sample, because a walk of the whole ring takes long with many members.
    sample = (ring.arc_at((each << 64) // SAMPLED_KEYS, placed.copies)[0] for each in range(SAMPLED_KEYS))
    share = sum(not away.keys().isdisjoint(owners) for owners in sample) / SAMPLED_KEYS
    copies = _count(min(placed.copies, ring.failure_domain_count) - 1, "copy", "copies")
    return Problem(
        Cause.AWAITED,
        f"{_subject(away, *verbs)}, and meanwhile about {share:.0%} of the default entries have {copies}",
        f"wait, and stop no other node: new copies are made in {facts.delay_left_seconds} s, "
        f"or at once after `cacheservice forget {' '.join(sorted(away))}`",
    )


def _waiting(facts: Facts) -> Iterator[Problem]:
    if facts.refuses_in_doubt:
        yield Problem(
            Cause.INVALIDATIONS,
            f"{facts.node_id} waits for journaled, strict or noeviction entries: "
            "it cannot remember all the invalidations that may cover them",
            "pause the invalidations until it has caught up, or raise max_memory",
        )
    elif facts.not_ready:
        yield Problem(
            Cause.STARTING,
            f"{facts.node_id} is not ready yet: {facts.not_ready}",
            "wait: stop no other node until the handoff has ended",
        )


def _short_of_memory(facts: Facts) -> Iterator[Problem]:
    action = "delete entries, add nodes, or raise the namespace's share or max_memory"
    if facts.evicted:
        yield Problem(
            Cause.EVICTED,
            f"{_namespaces(facts.evicted)}: entries without a time to live were evicted in the last"
            f" {EVICTED_HOURS} hours",
            'raise max_memory; set policy = "noeviction" with a share where they are jobs or sessions',
        )
    if facts.nearly_full:
        reason = (
            f"{_namespaces(facts.nearly_full)}: over {NEARLY_FULL:.0%} full, and writes are refused at 100%"
        )
        yield Problem(Cause.NAMESPACE_FULL, reason, action)
    if facts.under_replicated:
        reason = f"{_namespaces(facts.under_replicated)}: entries have too few copies, for lack of memory"
        yield Problem(Cause.NO_ROOM_FOR_COPIES, reason, action)


def _namespaces(names: Collection[str]) -> str:
    return f"the namespace{'s' * (len(names) > 1)} {format_names([name or '(default)' for name in names])}"


def _minority(facts: Facts, missed: frozenset[str]) -> Problem:
    side = _subject(facts.configuration.members, "serves", "serve")
    names = format_names(_best_names(missed)) if missed else "the other nodes"
    if missed and all(map(_is_address, missed)):
        action = f"bring {names} back, or remove it from seeds; DNS may keep a pod's old address for a minute"
    elif facts.silent_seeds:
        action = f"bring {names} back, or delete the pods or seeds that are gone for good"
    else:
        action = f"bring {names} back, or replace what is off for good"
    reason = f"{side} without a majority, and may return values that were replaced on {names}"
    return Problem(Cause.MINORITY, reason, action, missed)


def locks_refused(current: Configuration) -> Problem:
    """Describes a side that has `Configuration.rivals`."""
    side, names = _subject(current.members, "grants", "grant"), format_names(current.rivals)
    forget = f"cacheservice forget {' '.join(sorted(current.rivals))}"
    return Problem(
        Cause.LOCKS_REFUSED,
        f"no majority: {side} no locks, because {names} may be granting them behind a partition",
        f"bring {names} back; only if they have stopped, run `{forget}`",
        current.rivals,
    )


def _is_address(name: str) -> bool:
    """Whether a missed node is known only as a seed's host:port."""
    return ":" in name


def _best_names(missed: frozenset[str]) -> frozenset[str]:
    """Returns the node ids among the names, or else the addresses, which may stand for the same nodes."""
    return frozenset(each for each in missed if not _is_address(each)) or missed


def _excluded(excluded: Collection[str], slow: Collection[str]) -> Problem:
    reason = _subject(excluded, "runs, but is excluded", "run, but are excluded")
    return Problem(
        Cause.EXCLUDED,
        f"{reason}: the work of {format_names(slow)} was late" if slow else reason,
        f"if that lasts, check the network, CPU and disk of {format_names(excluded)}",
    )


def _risks(facts: Facts) -> list[Problem]:
    """Returns a problem for each failure domain whose loss would stop some keys, the largest first.

    Each node votes, wherever it runs. A dead machine is silent, so a surviving half is not enough.
    """
    current = facts.configuration
    members = current.members
    domains: dict[tuple[str, str], set[str]] = {}
    for each in current.target:
        if each.node_id in members:
            key = each.failure_domain, "" if each.failure_domain else each.node_id
            domains.setdefault(key, set()).add(each.node_id)
    risks: dict[tuple[str, str], Problem] = {}
    for guarantee in sorted(facts.guarantees & current.placements.keys()):
        placed = current.placements[guarantee]
        voters = placed.voters[-1]
        present = {name for name, disk in voters if name in members and current.records[name].disk == disk}
        for (domain, node_id), nodes in domains.items():
            what = f"{KINDS[guarantee]} keys"
            if 2 * len(nodes) >= len(members):
                why = f"keys: it has {len(nodes)} of {len(members)} nodes ({format_names(nodes)})"
                action = _spread(repr(domain))
            elif 2 * len(present - nodes) <= len(voters):
                gone = format_names({name for name, _ in voters} - present or members - present)
                why = f"{what}: the others have no majority without the votes of {gone}"
                action = f"bring {gone} back, or start other nodes instead"
            elif guarantee is Guarantee.DURABLE and placed.copies == 1:
                why, action = f"{what}: they have only one copy", "set replication_factor to 2 or more"
            else:
                continue
            lost = f"the machine {domain!r}" if domain else node_id
            reason = f"the loss of {lost} would stop {why}"
            risks.setdefault((domain, node_id), Problem(Cause.CRITICAL_DOMAIN, reason, action))
    return [risks[key] for key in sorted(risks, key=lambda key: (-len(domains[key]), key))]


def _spread(machines: str) -> str:
    return (
        f"move nodes from {machines} to other machines, or add some there, until each failure_domain has "
        "fewer than half; on Kubernetes, delete one such pod at a time once another machine has room"
    )


def _too_small(facts: Facts, absent: Collection[str], risks: Sequence[Problem]) -> Iterator[Problem]:
    ring = facts.view.ring
    domains = ring.failure_domain_count
    counts = Counter(each.failure_domain for each in ring.members if each.failure_domain)
    size, action = (
        f"the ring has {_count(domains, 'node', 'nodes')}",
        "add nodes, or see why one does not start",
    )
    if shared := [repr(name) for name, count in counts.items() if count > 1]:
        size = f"the nodes are in {_count(domains, 'failure domain', 'failure domains')}"
        size += f" (shared: {format_names(shared)})"
        action = _spread(format_names(shared))
    if absent:
        action = f"bring {format_names(absent)} back, or start other nodes instead"
    if ring.replicas_missing:
        copies = _count(domains, "copy", "copies")
        # The others may run behind a partition, with enough copies.
        where = f" on {format_names([each.node_id for each in ring.members])}" if absent else ""
        reason = (
            f"each entry{where} has {copies}, but replication_factor is {ring.replication_factor}: {size}"
        )
        yield Problem(Cause.MISSING_REPLICAS, reason, action, frozenset(absent))
    if absent:
        return
    # While nodes join, leave or are excluded, the risk is passing, or another warning has its remedy.
    is_settled = facts.configuration.members == {each.node_id for each in ring.members}
    if risks and is_settled and domains > 1 and len(ring.members) >= RECOMMENDED_NODES:
        yield risks[0]
    elif domains < RECOMMENDED_NODES:
        yield Problem(Cause.FEW_NODES, f"{size}; it takes three to keep a majority when one fails", action)


def _subject(names: Collection[str], singular: str, plural: str) -> str:
    return f"{format_names(names)} {singular if len(names) == 1 else plural}"


def _count(number: int, singular: str, plural: str) -> str:
    return f"{number} {singular if number == 1 else plural}"
