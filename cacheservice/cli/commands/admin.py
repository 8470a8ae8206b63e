"""Commands that inspect and manage nodes: ping, members, ring, drain, forget and snapshot."""

import asyncio
import sys
from collections.abc import AsyncIterator
from datetime import datetime
from time import perf_counter
from typing import Annotated, Any

import typer

from cacheservice.cli.commands.status import print_handoff, print_problems, status_of_targets
from cacheservice.cli.connecting import (
    exit_if_incomplete,
    fetch_topology,
    open_client,
    query_all_nodes,
    with_tls_flags,
)
from cacheservice.cli.terminal.output import (
    DEFAULT_TARGET,
    Json,
    Target,
    duration_option,
    fail,
    pluralize,
    print_json,
    run,
    split_targets,
)
from cacheservice.cli.terminal.tables import print_table
from cacheservice.client.cluster.placement import is_in_ring, ring_of
from cacheservice.rpc.channel import CallFailed
from cacheservice.status import ClusterStatus
from cacheservice.v1.admin_pb2 import (
    DrainRequest,
    DrainResponse,
    ForgetRequest,
    ForgetResponse,
    SnapshotRequest,
)
from cacheservice.v1.cluster_pb2 import DescribeRequest, Member, MemberState, Topology, WatchTopologyRequest
from cacheservice.wire.status import from_call

_MEMBER_COLUMNS = ("node_id", "address", "state", "zone", "failure_domain", "weight", "version", "reason")
_STATE_PREFIX = "MEMBER_STATE_"
_RETRY_SECONDS = 1.0

_PING_TIMEOUT_SECONDS = 5.0
_FORGET_TIMEOUT_SECONDS = 60.0
_SNAPSHOT_TIMEOUT_SECONDS = 3_600.0
"""Time that each node has to write all its entries."""


@with_tls_flags
def ping(target: Target = DEFAULT_TARGET, json: Json = False) -> None:
    """Check that each target responds, and show its state, the round-trip time, and any keys that it refuses.

    The exit code is 1 if a target did not respond. For an exit code that follows the keys, use `status`.
    """
    addresses = split_targets(target)

    async def work() -> list[tuple[dict[str, Any], ClusterStatus]]:
        replies = await asyncio.gather(*map(_ping, addresses))
        asked = (status_of_targets([] if "error" in each else [each["address"]]) for each in replies)
        return list(zip(replies, await asyncio.gather(*asked), strict=True))

    replies = run(work())
    if json:
        print_json({"targets": [reply | status.as_json() for reply, status in replies]})
    for reply, status in replies:
        if "error" in reply:
            print(f"error: {reply['address']}: {reply['error']}", file=sys.stderr)
        elif not json:
            print(
                "PONG from {node_id} at {address} in {ms:.1f} ms ({state}, cluster {cluster_id})".format(
                    **reply
                )
            )
            print_problems(status, with_size=False)
    if any("error" in reply for reply, _ in replies):
        raise typer.Exit(1)


async def _ping(address: str) -> dict[str, Any]:
    async with open_client([address]) as client:
        try:
            # The first call also connects.
            for _ in range(2):
                started_at = perf_counter()
                response = await client.nodes.at(address).cluster.Describe(
                    DescribeRequest(), timeout=_PING_TIMEOUT_SECONDS
                )
        except CallFailed as failure:
            error = from_call(*failure.status)
            return {"address": address, "error": f"{error.reason}: {error.message}"}
        ms, topology = (perf_counter() - started_at) * 1_000, response.topology
    states = {member.node_id: state_of(member) for member in topology.members}
    return {
        "address": address,
        "node_id": topology.node_id,
        "cluster_id": topology.cluster_id,
        "state": states.get(topology.node_id, "unknown"),
        "ms": round(ms, 3),
    }


@with_tls_flags
def members(
    target: Target = DEFAULT_TARGET,
    json: Json = False,
    watch: Annotated[
        bool, typer.Option("--watch", help="Keep running, and print every change until Ctrl-C.")
    ] = False,
) -> None:
    """List the members of the cluster as one node sees them, with the reason for each state.

    Below them are the problems that the targets report.
    """
    if watch:
        try:
            run(_watch_members(split_targets(target), json))
        except KeyboardInterrupt:
            raise typer.Exit from None
    else:
        _print_members(run(fetch_topology(target)), run(status_of_targets(split_targets(target))), json)


def state_of(member: Member) -> str:
    return MemberState.Name(member.state).removeprefix(_STATE_PREFIX).lower()


def _print_members(topology: Topology, status: ClusterStatus, json: bool) -> None:
    found = list(map(_member_json, topology.members))
    ring = ring_of(topology)
    if json:
        print_json(
            {
                "cluster_id": topology.cluster_id,
                "ring_epoch": str(topology.ring_epoch),
                "seen_by": topology.node_id,
                "replication_factor": ring.replication_factor,
                "replicas_missing": ring.replicas_missing,
                "members": found,
                **status.as_json(),
            }
        )
    else:
        print_table(_MEMBER_COLUMNS, [[member[column] for column in _MEMBER_COLUMNS] for member in found])
        print_problems(status)


def _member_json(member: Member) -> dict[str, Any]:
    return {
        "node_id": member.node_id,
        "address": member.address,
        "state": state_of(member),
        "zone": member.zone,
        "failure_domain": member.failure_domain,
        "weight": member.weight,
        "version": member.version,
        "incarnation": member.incarnation,
        "reason": member.reason,
    }


async def _watch_members(targets: list[str], json: bool) -> None:
    known: dict[str, dict[str, Any]] | None = None
    async for topology in _topologies(targets):
        found = {member.node_id: _member_json(member) for member in topology.members}
        if known is None:
            _print_members(topology, await status_of_targets(targets), json)
        else:
            for node_id in sorted(found.keys() | known.keys()):
                _print_change(topology.node_id, known.get(node_id), found.get(node_id), json)
        known = found


def _print_change(
    seen_by: str, before: dict[str, Any] | None, after: dict[str, Any] | None, json: bool
) -> None:
    """Prints a line if the member's state, address or version has changed."""
    shown = [(some["state"], some["address"], some["version"]) if some else None for some in (before, after)]
    member = after or before
    if member is None or shown[0] == shown[1]:
        return
    was, now = before["state"] if before else "unknown", after["state"] if after else "forgotten"
    time = datetime.now().astimezone()
    if json:
        change = {"time": time.isoformat(), "seen_by": seen_by, "before": was, **member, "state": now}
        print_json(change, indent=None)
    else:
        why = f" ({member['reason']})" if after and member["reason"] else ""
        moment = time.strftime("%H:%M:%S.%f")[:-3]
        print(
            f"{moment} {seen_by}: {member['node_id']} at {member['address']} {was} -> {now}{why}", flush=True
        )


async def _topologies(targets: list[str]) -> AsyncIterator[Topology]:
    """Yields the topology after each change, and fails over to another node when the stream ends.

    Raises Unavailable if the first request reaches no node.
    """
    async with open_client(targets) as client:
        topology = await client.nodes.topology()
        while True:
            client.nodes.set_members([member.address for member in filter(is_in_ring, topology.members)])
            for address in list(client.nodes.addresses):
                stream = client.nodes.at(address).cluster.WatchTopology(WatchTopologyRequest())
                try:
                    async for response in stream:
                        topology = response.topology
                        yield topology
                except CallFailed:
                    continue
            await asyncio.sleep(_RETRY_SECONDS)


@with_tls_flags
def ring(
    key: Annotated[str | None, typer.Option("--key", help="Show which nodes hold this key.")] = None,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Show each node's share of the ring, and which nodes hold a key."""
    topology = run(fetch_topology(target))
    whole = ring_of(topology)
    shares = whole.shares()
    owners = whole.owners(key, topology.replication_factor) if key else ()
    if json:
        print_json(
            {
                "ring_epoch": str(topology.ring_epoch),
                "virtual_nodes": topology.virtual_nodes,
                "replication_factor": topology.replication_factor,
                "nodes": [{"node_id": node_id, "share": share} for node_id, share in shares.items()],
                **({"key": key, "owners": list(owners)} if key else {}),
            }
        )
        return
    copies = min(topology.replication_factor, whole.failure_domain_count)
    print(f"ring {topology.ring_epoch}, each entry on {pluralize(copies, 'node')}")
    print_table(("node_id", "share"), [(node_id, f"{share:.1%}") for node_id, share in shares.items()])
    if owners:
        print(f"{key}: owner {owners[0]}, replicas {', '.join(owners[1:]) or 'none'}")


@with_tls_flags
def drain(
    deadline: Annotated[
        float,
        duration_option("--deadline", "Time limit, such as 2m; 0 for the node's drain_seconds."),
    ] = 0,
    target: Annotated[
        str, typer.Option("--target", envvar="CACHESERVICE_TARGET", help="HOST:PORT of the node.")
    ] = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Make one node hand its entries over and leave the cluster.

    Its process keeps running until it is stopped. The exit code is 1 if some entries were left behind, for
    lack of time, or of room on the other nodes.
    """
    addresses = split_targets(target)
    if len(addresses) != 1:
        fail("--target: drain is for one node", code=2)

    async def work() -> DrainResponse:
        async with open_client(addresses) as client:
            printing = asyncio.create_task(print_handoff(client, addresses[0]))
            try:
                return await client.nodes.at(addresses[0]).admin.Drain(
                    DrainRequest(deadline_seconds=deadline)
                )
            except CallFailed as error:
                raise from_call(*error.status) from None
            finally:
                printing.cancel()

    done = run(work())
    if json:
        print_json({"handed_off": done.handed_off, "left_behind": done.left_behind})
    else:
        entries = pluralize(done.handed_off, "entry", "entries")
        print(f"handed off {entries}, left {done.left_behind:,} behind")
    if done.left_behind:
        raise typer.Exit(1)


@with_tls_flags
def forget(
    nodes: Annotated[list[str], typer.Argument(help="Ids of all nodes whose data is lost for good.")],
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Give up the data of lost nodes, so that the cluster stops waiting for them.

    Acknowledged writes that only these nodes had are lost. Make sure that they are not running anywhere. The
    exit code is 1 if keys still wait for nodes. If rebalancing is delayed for a silent or restarting node,
    the others make new copies at once.
    """
    addresses, request = split_targets(target), ForgetRequest(node_ids=nodes)

    async def work() -> ForgetResponse:
        failures: list[CallFailed] = []
        async with open_client(addresses) as client:
            for address in addresses:
                try:
                    return await client.nodes.at(address).admin.Forget(
                        request, timeout=_FORGET_TIMEOUT_SECONDS
                    )
                except CallFailed as error:
                    failures.append(error)
        raise from_call(*failures[0].status)

    response = run(work())
    awaited, forgotten = list(response.awaited), list(response.forgotten)
    if json:
        print_json({"awaited": awaited, "forgotten": forgotten})
    else:
        if forgotten:
            print(f"gave up {', '.join(forgotten)}: any entries and writes that no other node has are lost")
        print(
            f"some keys are still unavailable, waiting for {', '.join(awaited)}"
            if awaited
            else "no keys are waiting for missing nodes"
        )
        if not set(awaited).isdisjoint(nodes) and (others := [each for each in awaited if each not in nodes]):
            print(
                f"{', '.join(others)} may have the latest writes: start these nodes with their data and "
                "repeat the command, or forget all in one command"
            )
    if awaited:
        raise typer.Exit(1)


@with_tls_flags
def snapshot(target: Target = DEFAULT_TARGET, json: Json = False) -> None:
    """Make each node write a snapshot of its entries, and wait until it is on the disk.

    The nodes must have a data_dir. The exit code is 1 if one of them wrote nothing.
    """
    request = SnapshotRequest()
    written, failures = run(
        query_all_nodes(target, lambda node: node.Snapshot(request, timeout=_SNAPSHOT_TIMEOUT_SECONDS))
    )
    if json:
        nodes = {
            node_id: {"entries": one.entries, "bytes": one.bytes, "path": one.path}
            for node_id, one in written.items()
        }
        print_json({"nodes": nodes, "silent": failures})
    else:
        rows = [(node_id, one.entries, one.bytes, one.path) for node_id, one in written.items()]
        print_table(("node_id", "entries", "bytes", "path"), rows)
    exit_if_incomplete(failures)
