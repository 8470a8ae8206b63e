"""copy: copies the entries of one cluster to another, for instance before services move to it."""

from __future__ import annotations

import sys
import time
from dataclasses import asdict
from typing import Annotated

import typer

from cacheservice.cli.all_nodes import TIMEOUT_SECONDS, AllNodes
from cacheservice.cli.connecting import connected, open_client
from cacheservice.cli.output import Json, counted, fail, print_json, printable, run, split_targets
from cacheservice.cli.transfer import ENTRY_RATE, STOPPED, ResumeOption, begun, run_transfer
from cacheservice.client import Client
from cacheservice.tools.importers.copier import Copier
from cacheservice.tools.importers.resume_file import ResumeFile
from cacheservice.v1.admin_pb2 import StatsRequest

_TIMEOUT_SECONDS = 10.0
_NODES = "HOST:PORT of one node, or of several separated by commas."


@connected
def copy(
    source: Annotated[str, typer.Option("--from", help=f"The cluster that has the entries: {_NODES}")],
    target: Annotated[str, typer.Option("--to", help=f"The cluster that gets them: {_NODES}")],
    prefix: Annotated[str, typer.Option("--prefix", help="Copy only keys that begin with this.")] = "",
    rate: Annotated[int | None, ENTRY_RATE] = None,
    resume: ResumeOption = None,
    json: Json = False,
) -> None:
    """Copy entries with their times to live and tags to another cluster, while both are in use.

    A newer entry in the target is kept. The exit code is 1 if entries may be missing, or if it was stopped.
    """
    sources, targets = split_targets(source, "--from"), split_targets(target, "--to")
    file = None if resume is None else ResumeFile(resume, [source, target, prefix])
    position, tally = begun(file)

    async def work() -> Copier:
        async with (
            open_client(sources, timeout=_TIMEOUT_SECONDS) as old,
            open_client(targets, timeout=_TIMEOUT_SECONDS) as new,
        ):
            await _check_differ(old, new)
            copier = Copier(old, new, prefix, start=position, tally=tally, rate=rate)
            total = None if prefix else await _entries_of(old)

            def done() -> float:
                return min(1.0, copier.tally.total / total) if total else 0.0

            await run_transfer("copy", copier, file, done, show=not json)
            return copier

    began = time.monotonic()
    copier = run(work(), "--from or --to")
    _print(copier, time.monotonic() - began, json)
    if not copier.is_complete:
        fail(STOPPED)
    if file is not None:
        file.remove()
    if copier.unreachable or copier.tally.lacking:
        fail("entries may be missing: run it again")


async def _check_differ(old: Client, new: Client) -> None:
    """Exits with code 2 if both are clients of the same cluster. Raises an error if one does not answer."""
    members = [
        {(member.node_id, member.address) for member in (await client.nodes.topology()).members}
        for client in (old, new)
    ]
    if members[0] & members[1]:
        fail("--from and --to are the same cluster", code=2)


async def _entries_of(client: Client) -> int | None:
    """Returns about how many entries the cluster has; None if a node does not tell."""
    topology = await client.nodes.topology()
    request = StatsRequest()
    found, silent = await AllNodes(client, topology).ask(
        topology, lambda node: node.Stats(request, timeout=TIMEOUT_SECONDS)
    )
    if silent:
        return None
    return sum(answer.entries for answer in found.values()) // min(topology.replication_factor, len(found))


def _print(copier: Copier, seconds: float, as_json: bool) -> None:
    tally = copier.tally
    if as_json:
        missing = {reason: asdict(named) for reason, named in tally.left_out.items()}
        counts = {"copied": tally.imported, "kept": tally.kept, "missing": missing}
        print_json({**counts, "unreachable": copier.unreachable, "seconds": round(seconds, 3)})
    else:
        print(
            f"copied {counted(tally.imported, 'entry', 'entries')} in {seconds:.1f} s,"
            f" {tally.kept:,} were up to date"
        )
    for reason, named in tally.left_out.items():
        print(f"{named.count:,} not copied, such as {printable(named.example)}: {reason}", file=sys.stderr)
    for node_id in copier.unreachable:
        print(f"{node_id} could not be reached; some of its entries may be missing", file=sys.stderr)
