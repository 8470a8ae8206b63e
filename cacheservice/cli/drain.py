"""drain: makes a node hand its entries over and leave the cluster."""

from __future__ import annotations

from typing import Annotated

import typer

from cacheservice.cli.connecting import connected, open_client
from cacheservice.cli.output import (
    DEFAULT_TARGET,
    Json,
    counted,
    fail,
    print_json,
    run,
    split_targets,
)
from cacheservice.rpc.http2.calls import CallFailed
from cacheservice.v1.admin_pb2 import DrainRequest, DrainResponse
from cacheservice.wire import from_call


@connected
def drain(
    deadline: Annotated[
        float,
        typer.Option("--deadline", help="Time limit in seconds; 0 for the node's drain_seconds."),
    ] = 0,
    target: Annotated[
        str, typer.Option("--target", envvar="CACHESERVICE_TARGET", help="HOST:PORT of the node.")
    ] = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Make one node hand its entries over and leave the cluster.

    Its process keeps running until it is stopped. The exit code is 1 if there was not enough time for all
    entries.
    """
    addresses = split_targets(target)
    if len(addresses) != 1:
        fail("--target: drain is for one node", code=2)

    async def work() -> DrainResponse:
        async with open_client(addresses) as client:
            try:
                return await client.nodes.at(addresses[0]).admin.Drain(
                    DrainRequest(deadline_seconds=deadline)
                )
            except CallFailed as error:
                raise from_call(*error.status) from None

    done = run(work())
    if json:
        print_json({"handed_off": done.handed_off, "left_behind": done.left_behind})
    else:
        entries = counted(done.handed_off, "entry", "entries")
        print(f"handed off {entries}, left {done.left_behind} behind")
    if done.left_behind:
        raise typer.Exit(1)
