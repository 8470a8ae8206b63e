"""Finds out which keys this node serves and why not others, for the rpc `Status`, metrics and the log."""

import logging
from collections.abc import Callable, Iterable
from dataclasses import replace
from math import ceil

from cacheservice.clock import LOGICAL_BITS, Clock
from cacheservice.errors import format_names
from cacheservice.node.cluster.availability import (
    DEBOUNCE_MS,
    Availability,
    Cause,
    Debouncer,
    Outage,
    Problem,
    Served,
)
from cacheservice.node.cluster.messages import Estimate
from cacheservice.node.cluster.timeouts import HEARTBEAT_MS
from cacheservice.node.namespaces import Guarantee
from cacheservice.node.node import Node
from cacheservice.node.rebalancing.estimate import describe
from cacheservice.persistence.snapshot import SnapshotStats
from cacheservice.server.config import Settings
from cacheservice.server.diagnostics.facts import EVICTED_HOURS, KINDS, NEARLY_FULL, Facts
from cacheservice.server.diagnostics.outages import assess
from cacheservice.server.diagnostics.roster import Roster
from cacheservice.server.peers.gossip import Gossip
from cacheservice.status import headline
from cacheservice.v1 import admin_pb2 as pb

_log = logging.getLogger(__name__)

START_MS = 10_000
"""Time after a node's start during which it does not log missing replicas: others may still be starting."""

_SERVED = {Served.NONE: pb.SERVED_NONE, Served.PARTLY: pb.SERVED_PARTLY, Served.ALL: pb.SERVED_ALL}


def facts_of(node: Node, starting: str | None = None, name_of: Callable[[str], str] = str) -> Facts:
    """Collects the node's current state for `assess`. `name_of` names the node at a seed's address."""
    ownership, agreement, progress = node.ownership, node.agreement, node.progress()
    own_disk = [node.node_id] if progress.has_failing_disk else []
    kept = {name: part for name, part in node.shard.store.parts.items() if not part.evicts}
    origins, state = node.shard.loading.figures().origins, ownership.configuration.noeviction
    loss, shown_since = state.loss if state else None, node.clock.wall_ms() - EVICTED_HOURS * 3_600_000
    return Facts(
        node.node_id,
        node.namespaces.guarantees,
        node.peers.view,
        ownership.configuration,
        starting,
        refuses_in_doubt=node.replica.refuses_in_doubt,
        is_member=ownership.joined > 0,
        has_read_lease=ownership.has_read_lease(),
        has_quorum=agreement.has_quorum,
        patience_left_ms=agreement.absences.patience_left_ms(),
        listing_left_seconds=ceil(node.replicator.given_up.left_ms() / 1_000),
        delay_left_seconds=ceil((agreement.absences.delay_left_ms() or 0) / 1_000),
        min_members=ownership.min_members,
        has_too_few_members=ownership.has_too_few_members,
        unreachable=frozenset(agreement.unreachable),
        recently_dead=frozenset(node.invalidations.recently_dead()),
        failing_disks=frozenset(agreement.reports.failing_disks.union(own_disk)),
        slow_nodes=frozenset(node.proposer.slow_nodes | agreement.lateness.accused),
        silent_seeds=frozenset(map(name_of, agreement.seeds.silent)),
        is_flushing_after_merge=any(
            not each.request and each.elapsed_ms < each.over_ms for each in progress.flushes
        ),
        nearly_full=frozenset(
            name for name, part in kept.items() if part.bytes > NEARLY_FULL * part.write_limit
        ),
        under_replicated=frozenset(name for name in kept if node.anti_entropy.under_replicated[name]),
        evicted=frozenset(
            name
            for name, at in node.misses.permanent_evicted_at.items()
            if node.now_ms() - at < EVICTED_HOURS * 3_600_000
        ),
        unread=frozenset(name for each in node.unread for name in each.namespaces),
        noeviction=frozenset(node.namespaces.noeviction_names()),
        noeviction_left_seconds={
            node_id: ceil(left_ms / 1_000)
            for node_id, left_ms in agreement.absences.noeviction_left_ms().items()
        },
        loss=loss if loss and loss.version >> LOGICAL_BITS > shown_since else None,
        at_limit=frozenset(origin.name for origin in origins if origin.is_at_limit),
        piling_up=frozenset(origin.name for origin in origins if origin.is_piling_up),
    )


def snapshot_warnings(node_id: str, stats: SnapshotStats) -> list[pb.Problem]:
    """Says so if the node's last snapshot has failed, or it keeps snapshots that it will never remove."""
    failing = pb.Problem(
        cause="snapshots-fail-or-are-old",
        reason=f"{node_id} could not write its last snapshot: {stats.failure}",
        action="make room on its volume, or repair it; then run `cacheservice snapshot`",
    )
    kept = pb.Problem(
        cause="a-node-warns-about-its-files",
        reason=f"{node_id} will never remove {format_names(map(str, stats.kept))}, so its volume may fill up",
        action="unless you need their entries, run `cacheservice snapshot`, and then delete these files",
    )
    return [failing] * stats.is_failing + [kept] * bool(stats.kept)


class NodeStatus:
    """Reports the node's availability, and logs its changes while `run` runs in the background.

    `starting` describes what a starting node waits for, and `not_ready` what it waits for once it serves.
    `process_warnings` returns the warnings about ports, memory and files, which are not logged here.
    """

    def __init__(
        self,
        settings: Settings,
        node: Node,
        gossip: Gossip,
        clock: Clock,
        starting: Callable[[], str | None],
        not_ready: Callable[[], str],
        process_warnings: Callable[[], Iterable[pb.Problem]],
    ) -> None:
        self._settings = settings
        self._node = node
        self._gossip = gossip
        self._clock = clock
        self._starting = starting
        self._not_ready = not_ready
        self._process_warnings = process_warnings
        self._debouncer = Debouncer()
        self._roster = Roster()
        self._facts: Facts | None = None
        self._assessed = Availability({})

    def current(self) -> Availability:
        for each in self._node.unread:
            each.maintain(self._clock.now_ms())
        facts = facts_of(self._node, self._starting(), self._name_of)
        view, members = facts.view, facts.configuration.members
        self._roster.update(members, view.left | (view.dead - facts.recently_dead))
        facts = replace(
            facts,
            recently_dead=facts.recently_dead & self._roster.node_ids,
            missing_pods=self._missing_pods(),
            not_ready=self._not_ready(),
        )
        if facts != self._facts:  # While nodes are away, an assessment looks at their arcs.
            self._facts, self._assessed = facts, assess(facts)
        return self._debouncer.lasting(self._assessed, self._clock.now_ms())

    def response(self) -> pb.StatusResponse:
        found, node = self.current(), self._node
        restarting = {name for name, each in node.ownership.configuration.away.items() if each.is_restarting}
        missed = self._roster.node_ids.union(node.agreement.unreachable) - restarting
        members = [each for each in self._gossip.members if each.is_reachable or each.node_id in missed]
        seeds = set(self._gossip.other_seeds()).difference(each.address for each in members)
        return pb.StatusResponse(
            node_id=node.node_id,
            cluster_id=self._settings.cluster_id,
            keys=[
                pb.KeyStatus(
                    kind=KINDS[guarantee],
                    served=_SERVED[found.served(guarantee)],
                    problem=None if outage is None else _to_proto(outage.problem),
                )
                for guarantee, outage in found.outages.items()
            ],
            warnings=[*map(_to_proto, found.warnings), *self._process_warnings()],
            is_starting=found.is_starting,
            addresses={each.node_id: each.address for each in members},
            other_seeds=sorted(seeds),
            under_replicated_entries=sum(node.anti_entropy.under_replicated.values()),
            handoff=_handoff_to_proto(node.estimator.cluster),
        )

    async def run(self) -> None:
        """Assesses the node periodically and logs changes, forever, except while it starts or drains."""
        logged, started_at = Availability({}), self._clock.now_ms()
        while True:
            found, now = self.current(), self._clock.now_ms()
            if found.is_starting:
                started_at = now
            elif now - started_at >= DEBOUNCE_MS and not found.warns_of(Cause.DRAINING):
                warnings = [each for each in found.warnings if self._is_news(each, now - started_at)]
                found = Availability(found.outages, tuple(warnings))
                _log_changes(logged, found, {*self._node.agreement.unreachable, *self._node.peers.view.dead})
                logged = found
            scheduler = self._node.scheduler
            await (scheduler.ticker.tick if any(self._assessed.outages.values()) else scheduler.next_round)(
                HEARTBEAT_MS
            )

    def _missing_pods(self) -> frozenset[str]:
        """Returns the first initial pod unless gossip knows it. The others may have been scaled away."""
        known = (member.node_id for member in self._gossip.members)
        return frozenset(self._settings.initial_node_ids[:1]).difference(known)

    def _name_of(self, seed: str) -> str:
        known = (member.node_id for member in self._gossip.members if member.address == seed)
        return next(known, "") or self._gossip.pod_names.name_of(seed)

    def _is_news(self, warning: Problem, served_ms: int) -> bool:
        """Whether to log a warning. Few nodes, or one node without seeds, are taken as intended."""
        if warning.cause is Cause.CRITICAL_DOMAIN:
            return served_ms >= START_MS
        if warning.cause is not Cause.MISSING_REPLICAS:
            return warning.cause not in (Cause.FEW_NODES, Cause.STARTING)  # `Readiness` logs the latter.
        settings = self._settings
        is_standalone = (
            len(self._gossip.members) == 1
            and all(seed in (settings.listen, settings.advertise) for seed in settings.seeds)
            and "replication_factor" not in settings.model_fields_set
        )
        return not is_standalone and (served_ms >= START_MS or bool(warning.unreachable))


def _to_proto(problem: Problem) -> pb.Problem:
    return pb.Problem(
        cause=problem.cause,
        reason=problem.reason,
        action=problem.action,
        unreachable=sorted(problem.unreachable),
    )


def _handoff_to_proto(estimate: Estimate | None) -> pb.HandoffStatus | None:
    if estimate is None:
        return None
    return pb.HandoffStatus(
        id=estimate.handoff,
        done=estimate.done,
        remaining_seconds=None if estimate.left_ms is None else estimate.left_ms / 1_000,
        summary=describe(estimate),
    )


def _log_changes(before: Availability, after: Availability, silent: set[str]) -> None:
    """Logs each new problem and each recovery. Only reasons are compared: advice may contain a countdown."""
    changed: dict[Outage | None, list[Guarantee]] = {}
    for guarantee, outage in after.outages.items():
        if _reason(outage) != _reason(before.outages.get(guarantee)):
            changed.setdefault(outage, []).append(guarantee)
    for outage, guarantees in changed.items():
        if outage is None:
            _log.info("%s again", _headline(guarantees, Served.ALL))
        else:
            _warn(f"{_headline(guarantees, outage.served)}: ", outage.problem)
    for warning in after.warnings:
        if all(warning.reason != each.reason for each in before.warnings):
            _warn("", warning)
    for warning in before.warnings:
        # This warning also ends when another problem names its nodes, or they died long ago.
        is_still_true = warning.cause is Cause.DOWN and not silent.isdisjoint(warning.unreachable)
        if not (after.warns_of(warning.cause) or is_still_true):
            _log.info("no longer true: %s", warning.reason)


def _reason(outage: Outage | None) -> str:
    return "" if outage is None else outage.problem.reason


def _headline(guarantees: Iterable[Guarantee], served: Served) -> str:
    return headline([KINDS[each] for each in guarantees], _SERVED[served])


def _warn(prefix: str, problem: Problem) -> None:
    _log.warning("%s%s. To do: %s", prefix, problem.reason, problem.action)
