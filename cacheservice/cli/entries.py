"""Commands for entries: get, set, delete, touch, incr, invalidate, flush, scan and watch."""

from __future__ import annotations

import asyncio
import json as jsonlib
import os
import sys
from collections.abc import AsyncIterator, Sequence
from datetime import datetime
from typing import Annotated, Any

import typer

from cacheservice.cli.connecting import open_client, with_tls_flags
from cacheservice.cli.output import (
    DEFAULT_TARGET,
    Json,
    Target,
    pluralize,
    print_json,
    printable,
    run,
    split_targets,
    value_json,
)
from cacheservice.client import EntryInfo, Invalidated, Lookup, SetResult
from cacheservice.errors import InvalidArgument, ResourceExhausted
from cacheservice.rpc.channel import CallFailed
from cacheservice.v1.admin_pb2 import FlushRequest
from cacheservice.v1.cache_pb2 import Gap, WatchRequest, WatchResponse
from cacheservice.wire import from_call

Key = Annotated[str, typer.Argument(help="The key.")]
Ttl = Annotated[
    float, typer.Option("--ttl", help="Time to live in seconds; 0 for the namespace's default, or no expiry.")
]

_SCAN_TIMEOUT_SECONDS = 60.0
"""Timeout of scans and invalidations, which visit every entry and may wait for unreachable nodes."""

_RECONNECT_SECONDS = 1.0
_FATAL_WATCH_ERRORS = (InvalidArgument, ResourceExhausted)


@with_tls_flags
def get(key: Key, target: Target = DEFAULT_TARGET, json: Json = False) -> None:
    """Print the value of a key. If there is no entry, print nothing; the exit code is still 0."""

    async def work() -> Lookup:
        async with open_client(split_targets(target)) as client:
            return await client.lookup(key)

    found = run(work())
    if json:
        print_json(
            {
                "key": key,
                "outcome": found.outcome.value,
                **({} if found.value is None else value_json(found.value)),
                "bytes": found.size,
                "held_bytes": found.held_size,
                "version": str(found.version),
                "ttl_seconds": found.ttl,
                "age_seconds": found.age,
                "served_by": found.served_by,
                "hops": found.hops,
                "from_replica": found.from_replica,
            }
        )
    elif found.value is None:
        print(f"there is no entry {key!r}", file=sys.stderr)
    else:
        # A pipe gets exactly the value. On a terminal, a newline keeps the prompt on its own line.
        sys.stdout.buffer.write(found.value + (b"\n" if sys.stdout.isatty() else b""))
        sys.stdout.flush()


@with_tls_flags
def set_(
    key: Key,
    value: Annotated[str, typer.Argument(help="The value; - reads it from standard input.")],
    ttl: Ttl = 0,
    if_absent: Annotated[
        bool, typer.Option("--if-absent", help="Write only if the key has no entry.")
    ] = False,
    if_present: Annotated[
        bool, typer.Option("--if-present", help="Write only if the key has an entry.")
    ] = False,
    if_version: Annotated[
        int | None, typer.Option("--if-version", help="Write only if the entry has this version.")
    ] = None,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Write a value."""
    content = sys.stdin.buffer.read() if value == "-" else os.fsencode(value)
    if [if_absent, if_present, if_version is not None].count(True) > 1:
        raise typer.BadParameter("only one of --if-absent, --if-present and --if-version may be given")

    async def work() -> SetResult:
        async with open_client(split_targets(target)) as client:
            return await client.set(
                key, content, ttl, if_absent=if_absent, if_present=if_present, if_version=if_version
            )

    done = run(work())
    if json:
        print_json({"stored": done.stored, "version": str(done.version), "replicas": done.replicas})
    elif done.stored:
        print(f"stored on {pluralize(done.replicas, 'node')}, version {done.version}")
    elif done.version:
        print(f"not stored: the entry has version {done.version}")
    else:
        print("not stored: there is no entry")


@with_tls_flags
def delete(key: Key, target: Target = DEFAULT_TARGET, json: Json = False) -> None:
    """Delete an entry."""

    async def work() -> bool:
        async with open_client(split_targets(target)) as client:
            return await client.delete(key)

    deleted = run(work())
    if json:
        print_json({"deleted": deleted})
    else:
        print("deleted" if deleted else "not found")


@with_tls_flags
def touch(
    key: Key,
    ttl: Annotated[
        float,
        typer.Argument(help="New time to live in seconds; 0 for the namespace's default, or no expiry."),
    ],
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Set an entry's remaining time to live."""

    async def work() -> bool:
        async with open_client(split_targets(target)) as client:
            return await client.touch(key, ttl or None)

    touched = run(work())
    if json:
        print_json({"touched": touched})
    else:
        print("touched" if touched else "not found")


@with_tls_flags
def incr(
    key: Key,
    delta: Annotated[
        int, typer.Argument(help="Amount to add. Put -- before a negative one, as in: incr visits -- -5.")
    ] = 1,
    initial: Annotated[
        int, typer.Option("--initial", help="Initial value of a counter that does not exist.")
    ] = 0,
    ttl: Ttl = 0,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Add to a counter."""

    async def work() -> int:
        async with open_client(split_targets(target)) as client:
            return await client.incr(key, delta, initial=initial, ttl=ttl)

    value = run(work())
    if json:
        print_json({"value": value})
    else:
        print(value)


@with_tls_flags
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
        async with open_client(split_targets(target), timeout=_SCAN_TIMEOUT_SECONDS) as client:
            if tag is not None:
                return await client.invalidate_tag(tag)
            return await client.invalidate_prefix(prefix or "")

    _print_removed(run(work()), json)


@with_tls_flags
def flush(
    cluster_id: Annotated[
        str, typer.Option("--cluster-id", help="The id of the cluster, as a confirmation.")
    ],
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Remove all entries on all nodes. The exit code is 1 if a node could not be reached."""

    async def work() -> Invalidated:
        async with open_client(split_targets(target), timeout=_SCAN_TIMEOUT_SECONDS) as client:
            request = FlushRequest(cluster_id=cluster_id)
            response = await client.nodes.call(
                lambda node, timeout: node.admin.Flush(request, timeout=timeout), idempotent=True
            )
            return Invalidated(response.removed, tuple(response.unreachable))

    _print_removed(run(work()), json)


@with_tls_flags
def scan(
    key_prefix: Annotated[
        str | None, typer.Argument(metavar="[PREFIX]", help="The same as --prefix.", show_default=False)
    ] = None,
    prefix: Annotated[str | None, typer.Option("--prefix", help="List only keys with this prefix.")] = None,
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
        async with open_client(split_targets(target), timeout=_SCAN_TIMEOUT_SECONDS) as client:
            found = client.scan(prefix or key_prefix or "", values=values)
            shown = 0
            async for entry in found:
                print(jsonlib.dumps(_entry_json(entry), ensure_ascii=False) if json else _entry_line(entry))
                shown += 1
                if shown == limit:
                    break
            return found.unreachable

    unreachable = run(work())
    for node_id in unreachable:
        print(f"{node_id} could not be reached; some of its entries may be missing", file=sys.stderr)
    if unreachable:
        raise typer.Exit(1)


def _print_removed(done: Invalidated, json: bool) -> None:
    if json:
        print_json({"removed": done.removed, "unreachable": list(done.unreachable)})
    else:
        print(f"removed {pluralize(done.removed, 'entry', 'entries')}")
    for node_id in done.unreachable:
        print(f"{node_id} could not be reached; it will be notified when it is back", file=sys.stderr)
    if done.unreachable:
        raise typer.Exit(1)


def _entry_line(entry: EntryInfo) -> str:
    cells = [printable(entry.key), f"{entry.size}", f"{entry.ttl:g}", f"{entry.version}"]
    if entry.collection:
        cells.append(f"({entry.collection})")
    elif entry.value is not None:
        [text] = value_json(entry.value).values()
        cells.append(printable(text))
    return "\t".join(cells)


def _entry_json(entry: EntryInfo) -> dict[str, Any]:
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
        **({} if entry.value is None else value_json(entry.value)),
    }


@with_tls_flags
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
        async for message in _watch_events(split_targets(target), prefixes or []):
            if not message.HasField("heartbeat"):
                _print_event(message, json)

    try:
        run(work())
    except KeyboardInterrupt:
        raise typer.Exit from None


async def _watch_events(targets: Sequence[str], prefixes: Sequence[str]) -> AsyncIterator[WatchResponse]:
    """Yields Watch events forever. When a stream ends, yields a gap and fails over to the next target.

    Raises CacheServiceError if no target is reachable at the start, or if one rejects the request.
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
                    if isinstance(error, _FATAL_WATCH_ERRORS) or (address == targets[-1] and not has_begun):
                        raise error from None
                if has_begun:
                    yield WatchResponse(gap=Gap())
            await asyncio.sleep(_RECONNECT_SECONDS)


def _print_event(message: WatchResponse, json: bool) -> None:
    time = datetime.now().astimezone()
    event = _event_json(message)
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


def _event_json(message: WatchResponse) -> dict[str, Any]:
    if message.HasField("gap"):
        return {"node": message.node, "kind": "gap", "lost": message.gap.lost}
    kind = message.invalidation.WhichOneof("target") or ""
    return {
        "node": message.node,
        "kind": kind,
        "name": getattr(message.invalidation, kind, ""),
        "version": str(message.invalidation.version),
    }
