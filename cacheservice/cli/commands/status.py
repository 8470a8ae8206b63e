"""status: says whether the cluster serves its keys, why not, and what to do."""

import asyncio
import sys
from collections.abc import Awaitable, Iterator, Sequence

import typer

from cacheservice.cli.connecting import TIMEOUT_SECONDS, Admin, open_client, with_tls_flags
from cacheservice.cli.terminal.output import (
    DEFAULT_TARGET,
    Json,
    Target,
    pluralize,
    print_json,
    printable,
    run,
    split_targets,
)
from cacheservice.client import Client
from cacheservice.errors import format_names
from cacheservice.rpc.channel import CallFailed
from cacheservice.status import ClusterStatus, Finding, merge_statuses
from cacheservice.status.summary import as_json
from cacheservice.v1.admin_pb2 import StatsRequest, StatsResponse, StatusRequest, StatusResponse
from cacheservice.wire.status import from_call

_ROUNDS = 2
"""After the targets, the nodes that they know are asked, and then those that these know."""
_MAX_FINDINGS = 5
"""Maximum number of reasons for each kind of key, and of warnings, on the screen."""
_HANDOFF_POLL_SECONDS = 2
_SMALL = ("entries-have-too-few-copies", "fewer-than-three-nodes")


@with_tls_flags
def status(target: Target = DEFAULT_TARGET, json: Json = False) -> None:
    """Show whether each kind of key is served, why not, and what to do.

    Asks all nodes that the targets know of. The exit code is 0 if all keys are served, also with warnings,
    and otherwise 1.
    """
    cluster_id, merged = run(_ask_cluster(split_targets(target)))
    if json:
        print_json({"cluster_id": cluster_id, **as_json(merged)})
    else:
        found, silent = merged.nodes, merged.silent
        nodes = f"{len(found)} of {len(found) + len(silent)} nodes responded: {format_names(found)}"
        print(printable(f"cluster {cluster_id}: {nodes}{f'; not {format_names(silent)}' if silent else ''}"))
        print(*map(printable, _screen(merged)), sep="\n")
    if not merged.is_served:
        raise typer.Exit(1)


async def status_of_targets(addresses: Sequence[str]) -> ClusterStatus:
    """Returns the status as these nodes see it. It is empty for a caller without an operator's rights."""
    if not addresses:
        return merge_statuses([])
    async with open_client(addresses) as client:
        replies = await asyncio.gather(*(_ask(client, address) for address in addresses))
    return merge_statuses([reply for reply in replies if isinstance(reply, StatusResponse)])


def print_problems(merged: ClusterStatus, *, with_size: bool = True) -> None:
    """Prints a line for each problem, for other commands. What to do depends on nodes that were not asked.

    Without `with_size`, a cluster that is merely small is no problem.
    """
    lines = [f"{verdict.headline}: {each.reason}" for verdict in merged.verdicts for each in verdict.findings]
    warnings = [each.reason for each in merged.warnings if with_size or each.cause not in _SMALL]
    for line in [*lines, *warnings]:
        print(f"warning: {printable(line)}", flush=True)
    if lines:
        print("`cacheservice status` says what to do", flush=True)


async def print_handoff(client: Client, address: str) -> None:
    """Prints the progress of a node's handoff to stderr whenever it has changed, until it is cancelled."""
    shown = ""
    while True:
        await asyncio.sleep(_HANDOFF_POLL_SECONDS)
        reply = await _ask(client, address)
        if isinstance(reply, StatusResponse) and reply.handoff.summary not in ("", shown):
            shown = reply.handoff.summary
            print(f"handoff: {printable(shown)}", file=sys.stderr, flush=True)


def _screen(merged: ClusterStatus) -> Iterator[str]:
    actions: set[str] = set()

    def lines(prefix: str, findings: Sequence[Finding]) -> Iterator[str]:
        """Shows as many different actions as fit, each below all its reasons."""
        first = {each.action: each for each in reversed(findings)}
        shown = sorted(findings, key=lambda each: each is not first[each.action])[:_MAX_FINDINGS]
        for action in dict.fromkeys(each.action for each in shown):
            yield from (f"{prefix}{each.reason}" for each in shown if each.action == action)
            if action not in actions:
                actions.add(action)
                yield f"  to do: {action}"
                yield f"  see:   {first[action].runbook}"
        if len(findings) > _MAX_FINDINGS:
            yield f"{prefix}and {len(findings) - _MAX_FINDINGS} more, which --json shows"

    for verdict in merged.verdicts:
        yield from ("", verdict.headline, *lines("  why:   ", verdict.findings))
    if count := merged.under_replicated_entries:
        yield f"about {pluralize(count, 'entry has', 'entries have')} too few copies, for lack of memory"
    if merged.handoff is not None:
        yield f"handoff: {merged.handoff.summary}"
    if merged.warnings:
        yield from ("", *lines("warning: ", merged.warnings))


async def _ask_cluster(targets: Sequence[str]) -> tuple[str, ClusterStatus]:
    """Returns the id and the status of the cluster. Raises if no target responds."""
    async with open_client(targets) as client:
        replies = dict(
            zip(targets, await asyncio.gather(*(_ask(client, each) for each in targets)), strict=True)
        )
        reached = {address: reply for address, reply in replies.items() if isinstance(reply, StatusResponse)}
        if not reached:
            failure = replies[targets[0]]
            assert isinstance(failure, CallFailed)
            raise client.nodes.with_connect_error(targets[0], from_call(*failure.status))
        relay, first = next(iter(reached.items()))
        found = {each.node_id: each for each in reached.values() if each.cluster_id == first.cluster_id}
        asked: set[tuple[str, str]] = set()
        for _ in range(_ROUNDS):
            known = {each for status in found.values() for each in _others(status) if each[0] not in found}
            calls = [call for each in sorted(known - asked) for call in _ways_to(client, relay, *each)]
            asked |= known
            for reply in await asyncio.gather(*calls):
                if isinstance(reply, StatusResponse) and reply.cluster_id == first.cluster_id:
                    found[reply.node_id] = reply
        stats = await asyncio.gather(*(_stats_of(client, relay, node_id) for node_id in found))
        # The first reply is as old as the timeouts, and may be from before its node noticed the silence.
        if merge_statuses(found.values()).silent:
            reply = await _ask(client, relay)
            if isinstance(reply, StatusResponse):
                found[reply.node_id] = reply
    return first.cluster_id, merge_statuses(found.values(), list(filter(None, stats)))


async def _stats_of(client: Client, relay: str, node_id: str) -> StatsResponse | None:
    """Asks through the relay, which so gives the statistics that its page has."""
    try:
        return await Admin(client.nodes.at(relay), node_id).Stats(StatsRequest(), timeout=TIMEOUT_SECONDS)
    except CallFailed:
        return None


def _others(status: StatusResponse) -> list[tuple[str, str]]:
    """Returns the ids and addresses of the nodes that one knows of. The id of a seed is empty."""
    return [*status.addresses.items(), *(("", seed) for seed in status.other_seeds)]


def _ways_to(
    client: Client, relay: str, node_id: str, address: str
) -> Iterator[Awaitable[StatusResponse | CallFailed]]:
    """Only a direct call passes a partition, and only a relayed one a port-forward."""
    yield _ask(client, address)
    if node_id:
        yield _ask(client, relay, node_id)


async def _ask(client: Client, address: str, relay_to: str = "") -> StatusResponse | CallFailed:
    try:
        return await Admin(client.nodes.at(address), relay_to).Status(
            StatusRequest(), timeout=TIMEOUT_SECONDS
        )
    except CallFailed as failure:
        return failure
