"""Commands for entries: get, inspect, set, delete, touch, incr, invalidate, flush, scan and watch."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from itertools import batched
from typing import Annotated, Any

import typer

from cacheservice.cli.commands.values import (
    Collection,
    cell_text,
    expand,
    read_collection,
    terminal_text,
    value_json,
)
from cacheservice.cli.connecting import AllNodes, open_client, with_tls_flags
from cacheservice.cli.redis_hints import pattern_hint
from cacheservice.cli.terminal.output import (
    DEFAULT_TARGET,
    Json,
    Target,
    Ttl,
    duration_option,
    duration_parser,
    fail,
    hint,
    json_text,
    pluralize,
    print_json,
    printable,
    run,
    split_targets,
)
from cacheservice.client import Client, Invalidated, Lookup, Outcome, SetResult
from cacheservice.client.loading.load import consume_exception
from cacheservice.client.scan import Scan
from cacheservice.driver.v1.driver_pb2 import EntryInfo, WatchRequest, WatchResponse
from cacheservice.errors import CacheServiceError, InvalidArgument, ResourceExhausted, WrongKind
from cacheservice.limits import MAX_FLUSH_SECONDS
from cacheservice.rpc.channel import CallFailed
from cacheservice.util.units import format_duration
from cacheservice.v1.admin_pb2 import FlushRequest, FlushResponse, StatsRequest, StatsResponse
from cacheservice.v1.cache_pb2 import Gap
from cacheservice.wire.status import from_call

Key = Annotated[str, typer.Argument(help="The key.")]
Raw = Annotated[bool, typer.Option("--raw", help="Do not decompress values that a client has compressed.")]

type _NextPage = asyncio.Task[list[EntryInfo] | None]

_COUNTED_ROWS = 20
"""On a terminal, `get` tells the number of elements if there are more than this."""
_LINES_PER_WRITE = 64
_FLUSH = "flush --cluster-id ID"
_SCAN_TIMEOUT_SECONDS = 60.0
"""Timeout of scans and invalidations, which visit every entry and may wait for unreachable nodes."""

_MEASURED_SECONDS = 1.0
_STATS_TIMEOUT_SECONDS = 2.0
Over = Annotated[
    float | None,
    duration_option(
        "--over",
        "Spread the misses over this time, such as 10m, to spare the database. Journaled and strict entries "
        "still go at once.",
        1,
        MAX_FLUSH_SECONDS,
    ),
]

_RECONNECT_SECONDS = 1.0
_FATAL_WATCH_ERRORS = (InvalidArgument, ResourceExhausted)


@with_tls_flags
def get(key: Key, raw: Raw = False, target: Target = DEFAULT_TARGET, json: Json = False) -> None:
    """Print the value of a key, or the elements of a hash, list, set or sorted set, one per line.

    A pipe gets the value's exact bytes; on a terminal, binary data is escaped. The exit code is 0 even if the
    key does not exist.
    """

    async def work() -> Lookup | Collection:
        async with open_client(split_targets(target)) as client:
            try:
                return await client.lookup(key)
            except WrongKind as error:
                return await read_collection(client, key, error.metadata["found"], raw=raw)

    found = run(work())
    if isinstance(found, Lookup):
        _print_value(key, found, raw, json)
    elif json:
        print_json({"key": key, "outcome": Outcome.HIT.value, **found.as_json()})
    elif found.rows:
        print("\n".join(found.lines("\t")))
        if sys.stdout.isatty() and len(found.rows) > _COUNTED_ROWS:
            print(f"({len(found.rows):,} elements)", file=sys.stderr)
    else:
        print(f"{key!r} is an empty {found.kind.replace('_', ' ')}", file=sys.stderr)


def _print_value(key: str, found: Lookup, raw: bool, json: bool) -> None:
    value = None if found.value is None else expand(found.value, raw=raw)
    if json:
        print_json(
            {
                "key": key,
                "outcome": found.outcome.value,
                **({} if value is None else value_json(value)),
                "bytes": found.size,
                "held_bytes": found.held_size,
                "version": str(found.version),
                "ttl_seconds": found.ttl or 0.0,
                "age_seconds": found.age,
                "served_by": found.served_by,
                "hops": found.hops,
                "from_replica": found.from_replica,
            }
        )
    elif found.outcome is Outcome.ABSENT:
        print(f"{key!r} is cached as not existing in the database", file=sys.stderr)
    elif value is None:
        _print_miss(key)
    elif sys.stdout.isatty():
        print(terminal_text(value))
    else:
        sys.stdout.buffer.write(value)
        sys.stdout.flush()


def _print_miss(key: str) -> None:
    print(f"there is no entry {key!r}", file=sys.stderr)
    hint(pattern_hint(key, "scan"))


@with_tls_flags
def inspect(key: Key, target: Target = DEFAULT_TARGET, json: Json = False) -> None:
    """Show an entry's type, size, time to live and tags.

    This scans the cluster for the key, so it is slower than get, and does not count as a read. The exit code
    is 1 if the entry may be on a node that could not be reached.
    """
    if not key:
        raise typer.BadParameter("the key must not be empty")

    async def work() -> EntryInfo | None:
        async with open_client(split_targets(target), timeout=_SCAN_TIMEOUT_SECONDS) as client:
            pages = client.scan(key)
            while (entries := await pages.raw_page()) is not None:
                for entry in entries:
                    if entry.key == key:
                        return entry
            _exit_if_unreachable(pages.unreachable)
            return None

    entry = run(work())
    if json:
        print_json(None if entry is None else _entry_json(entry))
    elif entry is None:
        _print_miss(key)
    else:
        for name, text in _entry_facts(entry).items():
            print(f"{name:<9}{text}")


def _entry_facts(entry: EntryInfo) -> dict[str, str]:
    ttl, expired, stale_seconds = entry.ttl_seconds, entry.expired_seconds, entry.stale_seconds
    compressed = f" ({entry.held_bytes:,} in memory)" if 0 < entry.held_bytes < entry.value_bytes else ""
    stale = f", then served stale for {format_duration(stale_seconds)}" if stale_seconds else ""
    expires = f"in {format_duration(ttl)}{stale}" if ttl else "never"
    return {
        "type": "cached absence" if entry.absent else entry.collection.replace("_", " ") or "value",
        "size": pluralize(entry.value_bytes, "byte") + compressed,
        **({"elements": f"{entry.element_count:,}"} if entry.collection else {}),
        "expires": f"{format_duration(expired)} ago{stale}" if expired else expires,
        "written": f"{format_duration(entry.age_seconds)} ago",
        "tags": ", ".join(map(printable, entry.tags)) or "(none)",
        "version": str(entry.version),
    }


@with_tls_flags
def set_(
    key: Key,
    value: Annotated[str, typer.Argument(help="The value; - reads it from standard input.")],
    ttl: Ttl = 0,
    tags: Annotated[
        list[str] | None, typer.Option("--tag", help="A tag for `invalidate --tag`. Can be repeated.")
    ] = None,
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
                key,
                content,
                ttl or None,
                tags=tags or (),
                if_absent=if_absent,
                if_present=if_present,
                if_version=if_version,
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
    if not deleted:
        hint(pattern_hint(key, "invalidate --prefix", _FLUSH))


@with_tls_flags
def touch(
    key: Key,
    ttl: Annotated[
        float | None,
        typer.Argument(parser=duration_parser(), help="New time to live, such as 30 (seconds) or 5m."),
    ] = None,
    persist: Annotated[
        bool, typer.Option("--persist", help="Remove the expiry, or reset it to the namespace's default.")
    ] = False,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Set an entry's remaining time to live."""
    if ttl == 0:
        fail(
            "unlike in Redis, a time to live of 0 does not delete an entry: "
            "use `cacheservice delete` for that, or --persist to make the entry permanent",
            code=2,
        )
    if persist == (ttl is not None):
        raise typer.BadParameter("give either a time to live or --persist")

    async def work() -> bool:
        async with open_client(split_targets(target)) as client:
            return await client.touch(key, ttl)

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
            return await client.incr(key, delta, initial=initial, ttl=ttl or None)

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
    over: Over = None,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Remove entries by tag or prefix on all nodes. The exit code is 1 if a node could not be reached."""
    if (tag is None) == (prefix is None):
        raise typer.BadParameter("either --tag or --prefix is needed")

    async def work() -> Invalidated:
        async with open_client(split_targets(target), timeout=_SCAN_TIMEOUT_SECONDS) as client:
            if tag is not None:
                return await client.invalidate_tag(tag, over=over)
            return await client.invalidate_prefix(prefix or "", over=over)

    done = run(work())
    if not done.removed:
        hint(pattern_hint(prefix or "", "invalidate --prefix", _FLUSH) or _tag_hint(tag))
    _print_removed(done, over, json)


def _tag_hint(tag: str | None) -> str:
    return "* is not a wildcard here; a tag must match exactly" if tag and "*" in tag else ""


@with_tls_flags
def flush(
    cluster_id: Annotated[
        str | None,
        typer.Option("--cluster-id", help="The cluster's id, as a confirmation. `ping` shows it."),
    ] = None,
    over: Over = None,
    all_namespaces: Annotated[
        bool,
        typer.Option("--all-namespaces", help="Also remove journaled, strict and noeviction namespaces."),
    ] = False,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Empty the cache on all nodes. The exit code is 1 if a node could not be reached.

    It spares journaled, strict and noeviction namespaces, and fails if there are no others. Namespaces that
    are replicated to other regions are emptied there too. Without --over, it first says how many reads a
    second will go to the database. Without --cluster-id, it removes nothing.
    """
    if over is None and (rate := round(run(_hits_per_second(split_targets(target))))):
        print(
            f"warning: the cache answers {pluralize(rate, 'read')} a second. A flush sends them to the "
            "database, until their keys are loaded again. To spread the loads, add --over 10m.",
            file=sys.stderr,
        )
    if not cluster_id:
        fail(
            "nothing was removed. Confirm with --cluster-id and the id that `cacheservice ping` shows.",
            code=2,
        )

    async def work() -> FlushResponse:
        async with open_client(split_targets(target), timeout=_SCAN_TIMEOUT_SECONDS) as client:
            request = FlushRequest(
                cluster_id=cluster_id, over_seconds=over or 0, all_namespaces=all_namespaces
            )
            return await client.nodes.call(
                lambda node, timeout: node.admin.Flush(request, timeout=timeout), idempotent=True
            )

    response = run(work())
    done, spared = Invalidated(response.removed, tuple(response.unreachable)), list(response.spared)
    if not json and (names := ", ".join(printable(name) for name in spared if name)):
        print(f"spared the journaled, strict and noeviction namespaces: {names}")
    if not json and "" in spared:
        print("spared all keys outside the configured namespaces: the node's settings protect them")
    if over or json or done.unreachable:
        _print_removed(done, over, json, spared=spared)
    else:  # Large nodes respond before they have counted their entries.
        print(f"removed all {'other ' if spared else ''}entries (at least {done.removed:,})")


async def _hits_per_second(targets: list[str]) -> float:
    """Returns the rate of hits on the nodes that respond. A cluster in trouble must still be flushed."""
    with suppress(CacheServiceError):
        async with open_client(targets, timeout=_STATS_TIMEOUT_SECONDS) as client:
            topology = await client.nodes.topology()
            nodes = AllNodes(client, topology)

            async def stats() -> dict[str, StatsResponse]:
                found, _ = await nodes.ask(
                    topology, lambda node: node.Stats(StatsRequest(), timeout=_STATS_TIMEOUT_SECONDS)
                )
                return found

            before = await stats()
            await asyncio.sleep(_MEASURED_SECONDS)
            pairs = [(before[name], now) for name, now in (await stats()).items() if name in before]
            return sum(
                (now.hits - then.hits) / (now.uptime_seconds - then.uptime_seconds)
                for then, now in pairs
                if now.uptime_seconds > then.uptime_seconds
            )
    return 0


@with_tls_flags
def scan(
    key_prefix: Annotated[
        str | None, typer.Argument(metavar="[PREFIX]", help="The same as --prefix.", show_default=False)
    ] = None,
    prefix: Annotated[str | None, typer.Option("--prefix", help="List only keys with this prefix.")] = None,
    tag: Annotated[str | None, typer.Option("--tag", help="List only entries with this tag.")] = None,
    values: Annotated[bool, typer.Option("--values", help="Add a column with the value.")] = False,
    tags: Annotated[bool, typer.Option("--show-tags", help="Add a column with the tags.")] = False,
    raw: Raw = False,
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

    start = prefix or key_prefix or ""

    is_terminal = sys.stdout.isatty()

    def json_line(entry: EntryInfo, content: bytes | Collection | None = None) -> str:
        return json_text(_entry_json(entry, content), is_terminal=is_terminal) + "\n"

    line_of: Callable[..., str] = json_line if json else partial(_entry_line, tags)

    async def work() -> Sequence[str]:
        async with open_client(split_targets(target), timeout=_SCAN_TIMEOUT_SECONDS) as client:
            pages, shown = client.scan(start, values=values), 0
            ahead: _NextPage | None = None
            while shown != limit and (entries := await (ahead or pages.raw_page())) is not None:
                if tag is not None:
                    entries = [entry for entry in entries if tag in entry.tags]
                if limit is not None:
                    entries = entries[: limit - shown]
                if entries and not shown and not json and is_terminal:
                    print("key\tbytes\tttl\tversion" + "\ttags" * tags + "\tvalue" * values)
                shown += len(entries)
                if values:  # Collections are read and printed one at a time.
                    for entry in entries:
                        sys.stdout.write(line_of(entry, await _content(client, entry, raw)))
                else:
                    texts: Iterable[str] = map(
                        "".join, batched(map(line_of, entries), _LINES_PER_WRITE, strict=False)
                    )
                    if shown != limit:
                        texts, ahead = await read_ahead_during(texts, pages)
                    sys.stdout.writelines(texts)
            if not shown:
                hint(pattern_hint(start, "scan") or _tag_hint(tag))
                hint("scan takes a key prefix, not a cursor; try `cacheservice scan`" if start == "0" else "")
            return pages.unreachable

    _exit_if_unreachable(run(work()))


async def read_ahead_during(texts: Iterable[str], pages: Scan[bytes]) -> tuple[list[str], _NextPage]:
    """Makes the texts of a lazy iterable while the node makes the next page.

    It returns only after that page has come. Output can block for longer than a call's timeout, as under a
    pager, so no call may be in flight then.
    """
    ahead = asyncio.create_task(pages.raw_page())
    ahead.add_done_callback(consume_exception)  # Awaiting it raises that, unless the command ends before.
    await asyncio.sleep(0)  # Sends the request.
    made = list(texts)
    await asyncio.wait([ahead])
    return made, ahead


async def _content(client: Client, entry: EntryInfo, raw: bool) -> bytes | Collection | None:
    """Returns a scanned entry's value or elements; None for an absence, or a collection replaced since."""
    if entry.collection:
        with suppress(WrongKind):
            return await read_collection(client, entry.key, entry.collection, raw=raw)
        return None
    return None if entry.absent else expand(entry.value, raw=raw)


def _exit_if_unreachable(unreachable: Sequence[str]) -> None:
    for node_id in unreachable:
        print(f"{node_id} could not be reached; some of its entries may be missing", file=sys.stderr)
    if unreachable:
        raise typer.Exit(1)


def _print_removed(done: Invalidated, over: float | None, json: bool, **more_json: object) -> None:
    if json:
        print_json({"removed": done.removed, "unreachable": list(done.unreachable), **more_json})
    elif over:
        print(f"the entries will be removed over the next {format_duration(over)}")
        if done.removed:
            print(f"removed {pluralize(done.removed, 'entry', 'entries')} at once (journaled or strict)")
    else:
        print(f"removed {pluralize(done.removed, 'entry', 'entries')}")
    for node_id in done.unreachable:
        print(f"{node_id} could not be reached; it will be notified when it is back", file=sys.stderr)
    if done.unreachable:
        raise typer.Exit(1)


def _entry_line(tags: bool, entry: EntryInfo, content: bytes | Collection | None = None) -> str:
    ttl = f"{seconds:.12g}" if (seconds := entry.ttl_seconds) else "0"
    line = f"{printable(entry.key)}\t{entry.value_bytes}\t{ttl}\t{entry.version}"
    if tags:
        line += "\t" + ",".join(map(printable, entry.tags))
    if content is None:
        return f"{line}\t({entry.collection})\n" if entry.collection else f"{line}\n"
    if isinstance(content, Collection):
        return f"{line}\t({content.kind}) {', '.join(content.lines('='))}\n"
    return f"{line}\t{cell_text(content)}\n"


def _entry_json(entry: EntryInfo, content: bytes | Collection | None = None) -> dict[str, Any]:
    return {
        "key": entry.key,
        "bytes": entry.value_bytes,
        "held_bytes": entry.held_bytes,
        "ttl_seconds": entry.ttl_seconds,
        "version": str(entry.version),
        "age_seconds": entry.age_seconds,
        "expired_seconds": entry.expired_seconds,
        "absent": entry.absent,
        "stale_seconds": entry.stale_seconds,
        "load_seconds": entry.load_seconds,
        "tags": list(entry.tags),
        **(
            {"collection": entry.collection, "element_count": entry.element_count} if entry.collection else {}
        ),
        **(content.as_json() if isinstance(content, Collection) else {}),
        **(value_json(content) if isinstance(content, bytes) else {}),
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
    for prefix in prefixes or ():
        hint(pattern_hint(prefix, "watch"))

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
                    async for message in client.nodes.at(address).driver.Watch(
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
        print_json({"time": time.isoformat(), **event}, indent=None)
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
