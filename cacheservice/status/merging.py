"""Merges the statuses of nodes into that of their cluster, for the commands and the status page.

The reasons and actions are the nodes' own; see server/diagnostics/outages.py.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

from cacheservice.errors import format_names
from cacheservice.v1 import admin_pb2 as pb

RUNBOOK: Final = "docs/operations/runbook.md"
PARTITION: Final = "the-network-is-partitioned"
"""The cause of a problem that blames nodes which do respond. No single node can tell that."""
NO_REMEDY: Final = "keep this program on Redis"
"""The action for a refusal that no setting mends. Such warnings come last."""

STALE: Final = "hits-are-stale"
FAILING_REGION: Final = "a-region-fails-or-lags"
"""These two causes are found in the nodes' statistics."""
STALE_SECONDS: Final = 900
"""Time for which a stale entry is reported, as long as its alert fires."""

_FEW_NAMES: Final = 3
_SHORT_NAME: Final = 40
_SECONDS: Final = re.compile(r"(?<=in )\d+ s\b")
_WORDS: Final = {pb.SERVED_ALL: "served", pb.SERVED_PARTLY: "served in part", pb.SERVED_NONE: "not served"}


@dataclass(frozen=True, slots=True)
class Finding:
    """A `Problem`, and the nodes that report it."""

    cause: str
    reason: str
    action: str
    nodes: tuple[str, ...]

    @property
    def runbook(self) -> str:
        return f"{RUNBOOK}#{self.cause}"

    def as_json(self) -> dict[str, Any]:
        return asdict(self) | {"runbook": self.runbook}


@dataclass(frozen=True, slots=True)
class Verdict:
    """Whether the cluster serves some kinds of keys."""

    kinds: tuple[str, ...]
    served: pb.Served.ValueType
    findings: tuple[Finding, ...]
    """Why not. Empty if all are served."""

    @property
    def headline(self) -> str:
        return headline(self.kinds, self.served)


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    verdicts: tuple[Verdict, ...]
    """The worst first. Kinds of keys that fare alike share one."""
    warnings: tuple[Finding, ...]
    under_replicated_entries: int = 0
    """About how many entries lack a copy. In a full cache, the coldest do."""
    handoff: pb.HandoffStatus | None = None
    nodes: tuple[str, ...] = ()
    """The nodes that have given their status."""
    silent: tuple[str, ...] = ()
    """The others that these count on. A node that was replaced is not among them."""

    @property
    def is_served(self) -> bool:
        return all(verdict.served == pb.SERVED_ALL for verdict in self.verdicts)

    def as_json(self) -> dict[str, Any]:
        keys = {
            kind: {
                "served": pb.Served.Name(verdict.served).removeprefix("SERVED_").lower(),
                "headline": verdict.headline,
                "problems": [each.as_json() for each in verdict.findings],
            }
            for verdict in self.verdicts
            for kind in verdict.kinds
        }
        warnings = [each.as_json() for each in self.warnings]
        return {
            "keys": keys,
            "warnings": warnings,
            "under_replicated_entries": self.under_replicated_entries,
            "handoff": None if self.handoff is None else _handoff_as_json(self.handoff),
        }


def _handoff_as_json(handoff: pb.HandoffStatus) -> dict[str, Any]:
    seconds = handoff.remaining_seconds if handoff.HasField("remaining_seconds") else None
    return {"done": handoff.done, "remaining_seconds": seconds, "summary": handoff.summary}


def headline(kinds: Sequence[str], served: pb.Served.ValueType) -> str:
    """Returns words such as "default and strict keys are not served"."""
    *others, last = kinds
    return f"{', '.join(others)}{' and ' if others else ''}{last} keys are {_WORDS[served]}"


def few_names(names: Iterable[str]) -> str:
    """Lists names in a line or two. A long one loses its middle, since names tend to differ at their ends."""
    half = _SHORT_NAME // 2
    short = (each if len(each) <= _SHORT_NAME else f"{each[:half]}...{each[3 - half :]}" for each in names)
    return format_names(short, _FEW_NAMES)


def merge_statuses(
    statuses: Collection[pb.StatusResponse], stats: Collection[pb.StatsResponse] = ()
) -> ClusterStatus:
    """A kind of key is served if all nodes serve it, apart from starting ones, which get no clients.

    The nodes' `stats` add warnings about stale entries and failing regions.
    """
    ordered = sorted(map(deepcopy, statuses), key=lambda status: status.node_id)
    running = [status for status in ordered if not status.is_starting]
    by_kind: dict[str, dict[str, pb.KeyStatus]] = {}
    for status in running or ordered:
        for keys in status.keys:
            by_kind.setdefault(keys.kind, {})[status.node_id] = keys
    # A seed that DNS cannot name is known by its address.
    names = {
        name: each.node_id
        for each in running
        for name in (each.node_id, each.addresses.get(each.node_id, ""))
    }
    _align_countdowns(ordered)
    alike: dict[tuple[pb.Served.ValueType, tuple[Finding, ...]], list[str]] = {}
    for kind, by_node in by_kind.items():
        alike.setdefault(_verdict(by_node, names), []).append(kind)
    verdicts = [Verdict(tuple(kinds), served, findings) for (served, findings), kinds in alike.items()]
    warnings = [(status.node_id, problem) for status in running for problem in status.warnings]
    if running:
        warnings += [(status.node_id, status.keys[0].problem) for status in ordered if status.is_starting]
    warnings.sort(key=lambda each: each[1].action == NO_REMEDY)
    handoffs = [status.handoff for status in ordered if status.HasField("handoff")]
    nodes = tuple(status.node_id for status in ordered)
    return ClusterStatus(
        tuple(sorted(verdicts, key=lambda each: each.served)),
        (*_merged(warnings, names), *_failing_regions(stats), *_stale_entries(stats)),
        sum(status.under_replicated_entries for status in running),
        max(handoffs, key=lambda each: (each.id, each.done), default=None),  # The most recent news.
        nodes,
        tuple(sorted({name for status in ordered for name in _expected_by(status)}.difference(nodes))),
    )


def _expected_by(status: pb.StatusResponse) -> list[str]:
    """Returns the ids of the nodes that one counts on. It may lack an address, as for a Pending pod."""
    problems = [*status.warnings, *(keys.problem for keys in status.keys)]
    return [*status.addresses, *(name for problem in problems for name in named_nodes(problem))]


def _failing_regions(stats: Iterable[pb.StatsResponse]) -> Iterator[Finding]:
    failing = [(node.node_id, peer) for node in stats for peer in node.regions if peer.error]
    if failing:
        regions = {peer.region for _, peer in failing}
        reason = f"replication to region{'s' * (len(regions) > 1)} {few_names(regions)} is failing"
        action = f"check the other region, and the network to it; the error is: {failing[0][1].error}"
        yield Finding(FAILING_REGION, reason, action, tuple(sorted({node_id for node_id, _ in failing})))


def _stale_entries(stats: Iterable[pb.StatsResponse]) -> Iterator[Finding]:
    stale = [
        (node.node_id, usage.namespace or "(none)")
        for node in stats
        for usage in node.namespaces
        if usage.verified.stale and usage.verified.stale_seconds_ago < STALE_SECONDS
    ]
    if stale:
        names = {name for _, name in stale}
        reason = f"stale entries in the namespace{'s' * (len(names) > 1)} {few_names(names)}"
        action = "search the logs for `is stale`, and look for a missing invalidation of these keys"
        yield Finding(STALE, reason, action, tuple(sorted({node_id for node_id, _ in stale})))


def _align_countdowns(statuses: Iterable[pb.StatusResponse]) -> None:
    """Makes actions equal that differ only in their seconds, which each node counts by itself."""
    first: dict[str, str] = {}
    for status in statuses:
        for problem in [*(each.problem for each in status.keys if each.problem.action), *status.warnings]:
            problem.action = first.setdefault(_SECONDS.sub("", problem.action), problem.action)


def _verdict(
    by_node: Mapping[str, pb.KeyStatus], running: Mapping[str, str]
) -> tuple[pb.Served.ValueType, tuple[Finding, ...]]:
    levels = {keys.served for keys in by_node.values()}
    problems = [(node_id, keys.problem) for node_id, keys in by_node.items() if keys.served != pb.SERVED_ALL]
    findings = _merged(problems, running)
    if len(levels) == 1:
        return levels.pop(), findings
    return pb.SERVED_PARTLY, tuple(
        replace(each, reason=f"on {format_names(each.nodes)}: {each.reason}") for each in findings
    )


def _merged(problems: Iterable[tuple[str, pb.Problem]], running: Mapping[str, str]) -> tuple[Finding, ...]:
    by_reason: dict[str, dict[str, pb.Problem]] = {}
    for node_id, problem in problems:
        by_reason.setdefault(problem.reason, {})[node_id] = problem
    # Only some nodes may know the details, which follow after a colon.
    explained = {reason.rpartition(": ")[0] for reason in by_reason}
    # A reverse lookup may have failed on only some nodes.
    named = {each.cause for by_node in by_reason.values() for each in by_node.values() if named_nodes(each)}
    explained |= {
        reason
        for reason, by_node in by_reason.items()
        if all(
            each.cause in named and each.unreachable and not named_nodes(each) for each in by_node.values()
        )
    }
    return tuple(_finding(each, running) for reason, each in by_reason.items() if reason not in explained)


def named_nodes(problem: pb.Problem) -> list[str]:
    """Returns the ids of the nodes that a problem blames, without the seeds that have only an address."""
    return [name for name in problem.unreachable if ":" not in name]


def _finding(by_node: Mapping[str, pb.Problem], running: Mapping[str, str]) -> Finding:
    problem, nodes = next(iter(by_node.values())), tuple(by_node)
    if cut_off := {running[each] for each in problem.unreachable if each in running}:
        # The nodes' own advice, such as to forget the others, would do harm.
        one, other = sorted([format_names(set(nodes) - cut_off or nodes), format_names(cut_off)])
        action = f"all these nodes run: if this lasts, repair the network between {one} and {other}"
        return Finding(PARTITION, problem.reason, action, nodes)
    return Finding(problem.cause, problem.reason, problem.action, nodes)
