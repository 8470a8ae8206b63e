"""watch: prints changes in the cluster as they happen."""

from __future__ import annotations

import asyncio
import json as jsonlib
from collections.abc import AsyncIterator, Sequence
from datetime import datetime
from typing import Annotated, Any

import typer

from cacheservice.cli.connecting import connected, open_client
from cacheservice.cli.output import DEFAULT_TARGET, Json, Target, printable, run, split_targets
from cacheservice.errors import InvalidArgument, ResourceExhausted
from cacheservice.rpc.http2.calls import CallFailed
from cacheservice.v1.cache_pb2 import Gap, WatchRequest, WatchResponse
from cacheservice.wire import from_call

_RETRY_SECONDS = 1.0
_REFUSED = (InvalidArgument, ResourceExhausted)


@connected
def watch(
    prefixes: Annotated[
        list[str] | None,
        typer.Argument(metavar="[PREFIX]...", help="Prefix of the keys; all keys by default."),
    ] = None,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Print writes, removals and invalidations on all nodes until Ctrl-C, one line per node and event."""

    async def work() -> None:
        async for message in _messages(split_targets(target), prefixes or []):
            if not message.HasField("heartbeat"):
                _show(message, json)

    try:
        run(work())
    except KeyboardInterrupt:
        raise typer.Exit from None


async def _messages(targets: Sequence[str], prefixes: Sequence[str]) -> AsyncIterator[WatchResponse]:
    """Yields the events that one node streams. Moves on to the next if it disconnects, forever.

    Raises an error if no node answers at first, or if one refuses the request.
    """
    async with open_client(targets) as client:
        has_begun = False
        while True:
            for address in targets:
                try:
                    async for message in client.nodes.at(address).cache.Watch(
                        WatchRequest(prefixes=prefixes)
                    ):
                        has_begun = True
                        yield message
                except CallFailed as failure:
                    error = from_call(*failure.status)
                    if isinstance(error, _REFUSED) or (address == targets[-1] and not has_begun):
                        raise error from None
                if has_begun:
                    yield WatchResponse(gap=Gap())
            await asyncio.sleep(_RETRY_SECONDS)


def _show(message: WatchResponse, json: bool) -> None:
    time = datetime.now().astimezone()
    event = _as_dict(message)
    if json:
        print(jsonlib.dumps({"time": time.isoformat(), **event}, ensure_ascii=False), flush=True)
        return
    moment = time.strftime("%H:%M:%S.%f")[:-3]
    node = message.node or "all nodes"
    if message.HasField("gap"):
        lost = (
            f"{message.gap.lost} events are missing" if message.gap.lost else "earlier events may be missing"
        )
        print(f"{moment} {node}: {lost}", flush=True)
    else:
        what, name = event["kind"], printable(event["name"])
        print(f"{moment} {node}: {what} {name} version {event['version']}", flush=True)


def _as_dict(message: WatchResponse) -> dict[str, Any]:
    if message.HasField("gap"):
        return {"node": message.node, "kind": "gap", "lost": message.gap.lost}
    kind = message.invalidation.WhichOneof("target") or ""
    return {
        "node": message.node,
        "kind": kind,
        "name": getattr(message.invalidation, kind, ""),
        "version": str(message.invalidation.version),
    }
