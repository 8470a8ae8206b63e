"""Says what endangers the keys that a node still serves, and what an operator should do about it."""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence

from cacheservice.errors import format_names
from cacheservice.node.cluster.availability import Cause, Problem, locks_refused, subject_text
from cacheservice.node.namespaces import Guarantee
from cacheservice.ring import shared_ring
from cacheservice.server.diagnostics.facts import (
    EVICTED_HOURS,
    KINDS,
    NEARLY_FULL,
    Facts,
    count_text,
    failing_disks_problem,
    namespaces_text,
)

RECOMMENDED_NODES = 3
SAMPLED_KEYS = 1_000


def _lost(facts: Facts) -> Iterator[Problem]:
    if (loss := facts.loss) is None:
        return
    spread = facts.noeviction - shared_ring(facts.configuration.target).colocated
    colocated = facts.noeviction & loss.colocated
    parts = [namespaces_text(colocated)] if colocated else []
    if spread:
        parts.append(f"about {max(loss.share, 0.01):.0%} of the keys of {namespaces_text(spread)}")
    if parts:
        yield Problem(
            Cause.LOST,
            f"noeviction entries may have been lost in the last {EVICTED_HOURS} hours: "
            f"{format_names(loss.node_ids)} had the only up-to-date copies of {', and of '.join(parts)}",
            'create these jobs or sessions again; with journal = "write", they survive any crash',
        )


def warnings_of(facts: Facts, blamed: set[str], risks: Sequence[Problem]) -> Iterator[Problem]:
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
    if given_up := frozenset(current.given_up_away) - blamed:
        yield _given_up(given_up, facts.listing_left_seconds)
        blamed, absent = blamed | given_up, absent | given_up
    if unnamed := down - blamed:
        yield Problem(
            Cause.DOWN,
            subject_text(unnamed, "does not respond", "do not respond"),
            f"bring {format_names(unnamed)} back, or start other nodes instead",
            unnamed,
        )
    if failing := facts.failing_disks - down:
        yield failing_disks_problem(failing)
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


def _given_up(node_ids: frozenset[str], left_seconds: int) -> Problem:
    subject = subject_text(node_ids, "is away", "are away")
    return Problem(
        Cause.AWAITED,
        f"{subject}, and may have the only copies of some cached entries, which miss",
        f"bring {format_names(node_ids)} back within {left_seconds} s, "
        f"or run `cacheservice forget {' '.join(sorted(node_ids))}`",
    )


def _awaited(facts: Facts) -> Problem:
    away, placed = facts.configuration.away, facts.configuration.volatile
    is_restart = all(each.is_restarting for each in away.values())
    verbs = ("restarts", "restart") if is_restart else ("is away", "are away")
    ring = shared_ring(placed.ring)
    # A sample, because a walk of the whole ring takes long with many members.
    sample = (ring.arc_at((each << 64) // SAMPLED_KEYS, placed.copies)[0] for each in range(SAMPLED_KEYS))
    share = sum(not away.keys().isdisjoint(owners) for owners in sample) / SAMPLED_KEYS
    copies = count_text(min(placed.copies, ring.failure_domain_count) - 1, "copy", "copies")
    return Problem(
        Cause.AWAITED,
        f"{subject_text(away, *verbs)}, and meanwhile about {share:.0%} of the default entries have {copies}",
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
            f"{namespaces_text(facts.evicted)}: entries without a time to live were evicted in the last"
            f" {EVICTED_HOURS} hours",
            'raise max_memory; set policy = "noeviction" with a share where they are jobs or sessions',
        )
    if facts.unread:
        yield Problem(
            Cause.UNREAD,
            f"{namespaces_text(facts.unread)}: entries without a time to live are not read, but keep memory"
            " from entries that are",
            "if they are a cache, set default_ttl_seconds there and flush them;"
            ' if they are jobs or sessions, set policy = "noeviction" with a share',
        )
    if facts.nearly_full:
        names = namespaces_text(facts.nearly_full)
        reason = f"{names}: over {NEARLY_FULL:.0%} full, and writes are refused at 100%"
        yield Problem(Cause.NAMESPACE_FULL, reason, action)
    if facts.under_replicated:
        reason = f"{namespaces_text(facts.under_replicated)}: entries have too few copies, for lack of memory"
        yield Problem(Cause.NO_ROOM_FOR_COPIES, reason, action)


def _minority(facts: Facts, missed: frozenset[str]) -> Problem:
    side = subject_text(facts.configuration.members, "serves", "serve")
    names = format_names(_best_names(missed)) if missed else "the other nodes"
    if missed and all(map(_is_address, missed)):
        action = f"bring {names} back, or remove it from seeds; DNS may keep a pod's old address for a minute"
    elif facts.silent_seeds:
        action = f"bring {names} back, or delete the pods or seeds that are gone for good"
    else:
        action = f"bring {names} back, or replace what is off for good"
    reason = f"{side} without a majority, and may return values that were replaced on {names}"
    return Problem(Cause.MINORITY, reason, action, missed)


def _is_address(name: str) -> bool:
    """Whether a missed node is known only as a seed's host:port."""
    return ":" in name


def _best_names(missed: frozenset[str]) -> frozenset[str]:
    """Returns the node ids among the names, or else the addresses, which may stand for the same nodes."""
    return frozenset(each for each in missed if not _is_address(each)) or missed


def _excluded(excluded: Collection[str], slow: Collection[str]) -> Problem:
    reason = subject_text(excluded, "runs, but is excluded", "run, but are excluded")
    return Problem(
        Cause.EXCLUDED,
        f"{reason}: the work of {format_names(slow)} was late" if slow else reason,
        f"if that lasts, check the network, CPU and disk of {format_names(excluded)}",
    )


def risks_of(facts: Facts) -> list[Problem]:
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
        f"the ring has {count_text(domains, 'node', 'nodes')}",
        "add nodes, or see why one does not start",
    )
    if shared := [repr(name) for name, count in counts.items() if count > 1]:
        size = f"the nodes are in {count_text(domains, 'failure domain', 'failure domains')}"
        size += f" (shared: {format_names(shared)})"
        action = _spread(format_names(shared))
    if absent:
        action = f"bring {format_names(absent)} back, or start other nodes instead"
    if ring.replicas_missing:
        copies = count_text(domains, "copy", "copies")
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
