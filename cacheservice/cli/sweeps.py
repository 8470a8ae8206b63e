"""invalidate, flush, scan: operations on many entries."""

from __future__ import annotations

import json as jsonlib
import sys
from typing import Annotated, Any

import typer

from cacheservice.cli.connecting import connected, open_client
from cacheservice.cli.output import (
    DEFAULT_TARGET,
    Json,
    Target,
    as_text,
    counted,
    print_json,
    printable,
    run,
    split_targets,
)
from cacheservice.client import EntryInfo, Invalidated
from cacheservice.v1.admin_pb2 import FlushRequest

_TIMEOUT_SECONDS = 60.0
"""Long enough to search all entries of a node, and for some nodes not to answer."""


@connected
def invalidate(
    tag: Annotated[str | None, typer.Option("--tag", help="Remove entries with this tag.")] = None,
    prefix: Annotated[
        str | None, typer.Option("--prefix", help="Remove entries whose key begins with this prefix.")
    ] = None,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Remove entries by tag or prefix on all nodes. The exit code is 1 if a node could not be reached."""
    if (tag is None) == (prefix is None):
        raise typer.BadParameter("either --tag or --prefix is needed")

    async def work() -> Invalidated:
        async with open_client(split_targets(target), timeout=_TIMEOUT_SECONDS) as client:
            if tag is not None:
                return await client.invalidate_tag(tag)
            return await client.invalidate_prefix(prefix or "")

    _show_removed(run(work()), json)


@connected
def flush(
    cluster_id: Annotated[
        str, typer.Option("--cluster-id", help="The id of the cluster, as a confirmation.")
    ],
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Remove all entries on all nodes. The exit code is 1 if a node could not be reached."""

    async def work() -> Invalidated:
        async with open_client(split_targets(target), timeout=_TIMEOUT_SECONDS) as client:
            request = FlushRequest(cluster_id=cluster_id)
            response = await client.nodes.call(
                lambda node, timeout: node.admin.Flush(request, timeout=timeout), repeatable=True
            )
            return Invalidated(response.removed, tuple(response.unreachable))

    _show_removed(run(work()), json)


@connected
def scan(
    key_prefix: Annotated[
        str | None, typer.Argument(metavar="[PREFIX]", help="The same as --prefix.", show_default=False)
    ] = None,
    prefix: Annotated[
        str | None, typer.Option("--prefix", help="List only keys that begin with this.")
    ] = None,
    values: Annotated[bool, typer.Option("--values", help="Print the values too.")] = False,
    limit: Annotated[int | None, typer.Option("--limit", min=1, help="Maximum number of entries.")] = None,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """List entries, one per line.

    The columns are key, size in bytes, seconds to live (0 for no expiry) and version, separated by tabs. The
    exit code is 1 if a node could not be reached.
    """
    if None not in (key_prefix, prefix):
        raise typer.BadParameter("it was given twice", param_hint="--prefix")

    async def work() -> tuple[str, ...]:
        async with open_client(split_targets(target), timeout=_TIMEOUT_SECONDS) as client:
            found = client.scan(prefix or key_prefix or "", values=values)
            shown = 0
            async for entry in found:
                print(jsonlib.dumps(_as_dict(entry), ensure_ascii=False) if json else _line(entry))
                shown += 1
                if shown == limit:
                    break
            return found.unreachable

    unreachable = run(work())
    for node_id in unreachable:
        print(f"{node_id} could not be reached; some of its entries may be missing", file=sys.stderr)
    if unreachable:
        raise typer.Exit(1)


def _show_removed(done: Invalidated, json: bool) -> None:
    if json:
        print_json({"removed": done.removed, "unreachable": list(done.unreachable)})
    else:
        print(f"removed {counted(done.removed, 'entry', 'entries')}")
    for node_id in done.unreachable:
        print(f"{node_id} could not be reached; it will be informed as soon as it answers", file=sys.stderr)
    if done.unreachable:
        raise typer.Exit(1)


def _line(entry: EntryInfo) -> str:
    cells = [printable(entry.key), f"{entry.size}", f"{entry.ttl:g}", f"{entry.version}"]
    if entry.collection:
        cells.append(f"({entry.collection})")
    elif entry.value is not None:
        [text] = as_text(entry.value).values()
        cells.append(printable(text))
    return "\t".join(cells)


def _as_dict(entry: EntryInfo) -> dict[str, Any]:
    return {
        "key": entry.key,
        "bytes": entry.size,
        "held_bytes": entry.held_size,
        "ttl_seconds": entry.ttl,
        "version": str(entry.version),
        "age_seconds": entry.age,
        "stale_seconds": entry.stale,
        "load_seconds": entry.load,
        "tags": list(entry.tags),
        **({"collection": entry.collection} if entry.collection else {}),
        **({} if entry.value is None else as_text(entry.value)),
    }
