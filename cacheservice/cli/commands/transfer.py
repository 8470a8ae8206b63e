"""Commands that bring entries into a cluster from another cache: import and copy."""

import asyncio
import os
import re
import signal
import sys
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, nullcontext, suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple, Protocol

import typer

from cacheservice.cli.commands.evictions import EvictionCheck, Verdict
from cacheservice.cli.connecting import TIMEOUT_SECONDS, AllNodes, fetch_topology, open_client, with_tls_flags
from cacheservice.cli.early_signals import exit_on_signals
from cacheservice.cli.terminal.blocked_output import exit_if_output_blocks
from cacheservice.cli.terminal.output import (
    DEFAULT_TARGET,
    STOPPED_MESSAGE,
    Json,
    Target,
    checked_prefix,
    fail,
    pluralize,
    print_json,
    printable,
    run,
    split_targets,
)
from cacheservice.client import Client
from cacheservice.clock import SystemClock
from cacheservice.errors import CacheServiceError, PermissionDenied
from cacheservice.keys import DATABASE_MARK, DATABASES
from cacheservice.tools.importers.addresses import redis_address
from cacheservice.tools.importers.arrivals import Arrivals
from cacheservice.tools.importers.copier import Copier
from cacheservice.tools.importers.copy_history import (
    HISTORY_KEY,
    CompleteCopy,
    add_to_history,
    nodes_of,
    read_history,
)
from cacheservice.tools.importers.importer import Importer, ResumeFile, batch_keys
from cacheservice.tools.importers.key_rules import KeyRules
from cacheservice.tools.importers.source import KeyFilter, Position, ReportingSource, SourceFailed
from cacheservice.tools.importers.tally import KeyTally
from cacheservice.tools.importers.writer import EntryWriter
from cacheservice.v1.admin_pb2 import StatsRequest

_CLIENT_TIMEOUT_SECONDS: Final = 10.0
_SOURCE: Final = "SOURCE"
_SERVERS: Final = "A server is given as redis://HOST:PORT or rediss://HOST:PORT."

_NODES = "HOST:PORT of one node, or of several separated by commas."

RATE_OPTION: Final = typer.Option("--rate", min=1, help="Maximum number of entries per second.")
MatchOption = Annotated[
    list[str] | None,
    typer.Option(
        "--match", help="Import only keys that match a pattern such as 'session:*'. Can be repeated."
    ),
]
MapOption = Annotated[
    list[str] | None,
    typer.Option(
        "--map",
        help="Rename keys, as 'session:*=sess:*'. Can be repeated; the first match applies.",
    ),
]
ResumeOption = Annotated[
    Path | None,
    typer.Option("--resume", help="Save progress to this file, and resume from it if it exists."),
]

_SAVE_SECONDS: Final = 1.0
"""How often the position is written to the file of --resume."""


@with_tls_flags
def import_(
    source: Annotated[
        str,
        typer.Argument(
            help="redis://HOST:PORT/DATABASE (also for Valkey; rediss:// with TLS),"
            " or the path of an RDB file (- for the standard input).",
        ),
    ],
    match: MatchOption = None,
    rename: MapOption = None,
    overwrite: Annotated[
        bool, typer.Option("--overwrite", help="Replace entries that the cluster already has.")
    ] = False,
    rate: Annotated[int | None, RATE_OPTION] = None,
    resume: ResumeOption = None,
    database: Annotated[
        int | None,
        typer.Option("--database", min=0, help="The Redis database to read from a file. [default: 0]"),
    ] = None,
    partial: Annotated[
        bool,
        typer.Option(
            "--partial",
            help="Warn instead of failing if the source may be incomplete, such as one shard's file.",
        ),
    ] = False,
    allow_eviction: Annotated[
        bool,
        typer.Option("--allow-eviction", help="Warn instead of failing if imported entries were evicted."),
    ] = False,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Import entries with their times to live from Redis or Valkey, while it and the cluster are in use.

    Entries that the cluster already has are kept. The exit code is 1 if something was left out, not
    read or evicted again, or if it was stopped.
    """
    rules = key_rules(match, rename)
    name, opened, database = _open_source(source, rules.selects, batch_keys(rate), database)
    try:
        if database and not rename:
            fail(_ask_for_map(database), code=2)
        run(fetch_topology(target))
        file = None if resume is None else ResumeFile(resume, [name, database or 0, match, rename, overwrite])
        position, tally = load_checkpoint(file)
    except typer.Exit:
        opened.close()
        raise
    client = open_client(split_targets(target), timeout=_CLIENT_TIMEOUT_SECONDS)
    writer = EntryWriter(client, SystemClock(), overwrite=overwrite)
    arrivals = _open_arrivals(file, position)
    importer = Importer(opened, writer, rules, start=position, tally=tally, rate=rate, arrivals=arrivals)

    async def work() -> Verdict:
        async with client:
            evictions = await EvictionCheck.begin(client, arrivals)
            await run_transfer("import", importer, file, opened.progress, show=not json)
            found = await evictions.end(lambda _: not allow_eviction, lambda: importer.is_stopped)
        if file is not None and not importer.is_stopped:
            file.remove()
        return found

    started_at = time.monotonic()
    problems: list[str] = []
    verdict = Verdict(0, [], [])
    try:
        with closing(arrivals):
            verdict = run(work())
    except SourceFailed as error:
        problems.append(f"{name}: {error}")
    except OSError as error:
        problems.append(f"--resume: {error.strerror}")
    except typer.Exit:
        if tally.total:
            print_tally(
                tally,
                opened.other_databases,
                time.monotonic() - started_at,
                json,
                ["the cluster returned an error"],
            )
        raise
    has_begun = not problems or tally.total
    if importer.is_stopped:
        problems.append(STOPPED_MESSAGE)
    elif tally.left_out_count and not problems:
        problems.append(f"{pluralize(tally.left_out_count, 'key')} of {tally.total:,} could not be imported")
    problems += [f"{each}. If they can be loaded again, add --allow-eviction" for each in verdict.problems]
    gaps, warnings = list(opened.gaps), [*opened.warnings, *verdict.warnings]
    # Unread databases are no problem if the user chose a database, unless that one is empty.
    if opened.other_databases and (database is None or not tally.total):
        how = "in the address, as in redis://HOST:PORT/0" if "://" in name else "with --database"
        gaps.append(f"{unread_databases(opened.other_databases)}: name the one to import {how}")
    (warnings if partial else problems).extend(gaps)
    if has_begun:
        seconds = time.monotonic() - started_at
        print_tally(tally, opened.other_databases, seconds, json, problems, warnings, verdict.evicted)
    warn(warnings)
    if problems:
        fail("\nerror: ".join(problems))


def _ask_for_map(database: int) -> str:
    same = f"--map '*={DATABASE_MARK}{database}:*' keeps them in database {database}, and "
    return (
        f"say where the keys of database {database} go: {same if database < DATABASES else ''}"
        "--map '*=*' puts them into database 0, which gRPC clients use too"
    )


def warn(warnings: Sequence[str]) -> None:
    for warning in warnings:
        print(f"warning: {warning}", file=sys.stderr)


def _open_arrivals(file: ResumeFile | None, position: Position | None) -> Arrivals:
    return Arrivals() if file is None else Arrivals(file.arrivals_path, resumes=position is not None)


def print_tally(
    tally: KeyTally,
    other_databases: Mapping[int, int],
    seconds: float,
    as_json: bool,
    problems: Sequence[str] = (),
    warnings: Sequence[str] = (),
    evicted: int = 0,
) -> None:
    """Prints the number of keys by import outcome. Only JSON includes `problems` and `warnings`."""
    if as_json:
        figures = {"other_databases": dict(other_databases), "seconds": round(seconds, 3)}
        verdict = {"complete": not problems, "problems": list(problems), "warnings": list(warnings)}
        print_json({**tally.as_json(), "evicted": evicted, **figures, **verdict})
        return
    rows: list[tuple[str, int, str]] = [
        ("imported", tally.imported, "-"),
        ("kept, as the cluster had them already", tally.kept, "-"),
        ("of those, evicted since", evicted, "-"),
        ("expired, removed or invalidated at the source", tally.gone, "-"),
        ("not selected", tally.not_selected, "-"),
        *((f"left out: {reason}", named.count, named.example) for reason, named in tally.left_out.items()),
        *(
            (f"in database {database}, which was not read", count, "-")
            for database, count in other_databases.items()
        ),
    ]
    from cacheservice.cli.terminal.tables import print_table

    print_table(("keys", "number", "for example"), [row for row in rows if row[1]] or rows[:1])


class _OpenedSource(NamedTuple):
    name: str
    """The source's address without its password, for messages and files."""
    source: ReportingSource
    database: int | None
    """Number of the Redis database; None unless the user chose one."""


def _open_source(source: str, selects: KeyFilter, page: int, database: int | None) -> _OpenedSource:
    """Opens an import source by URL or path. Exits with code 2 if it is invalid, or a package is missing."""
    scheme, separator, _ = source.partition("://")
    scheme = scheme.lower()
    clock = SystemClock()
    try:
        if not separator:
            from cacheservice.tools.importers.redis_files import FileSource

            return _OpenedSource(
                source, FileSource(Path(source), selects, clock, page, database or 0), database
            )
        if database:
            raise typer.BadParameter(
                "applies only to files; for a server it is part of the address, as in redis://HOST:PORT/3",
                param_hint="--database",
            )
        if scheme in ("redis", "rediss"):
            from cacheservice.tools.importers.redis_server import RedisSource

            name, named = redis_address(source)
            server = RedisSource(source, selects, clock, page, os.environ.get("REDISCLI_AUTH"))
            return _OpenedSource(name, server, database if named is None else named)
    except SourceFailed as error:
        if os.path.exists(source):
            fail(f"{source}: {error}")
        # A path that does not exist may be a misspelt URL with a password.
        shown = source if re.fullmatch(r"[\w./~-]*", source) else _SOURCE
        fail(f"{shown}: {error}\n{_SERVERS}", code=2)
    except ModuleNotFoundError as error:
        fail(f"{error.name} is missing: pip install 'cacheservice[import]'", code=2)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint=_SOURCE) from None
    shown = f"{scheme}://" if re.fullmatch(r"[a-z+-]+", scheme) else "its scheme"
    raise typer.BadParameter(f"{shown} is not known. {_SERVERS}", param_hint=_SOURCE)


@with_tls_flags
def copy(
    source: Annotated[str, typer.Option("--from", help=f"The source cluster: {_NODES}")],
    target: Annotated[str, typer.Option("--to", help=f"The target cluster: {_NODES}")],
    prefix: Annotated[
        str, typer.Option("--prefix", callback=checked_prefix, help="Copy only keys with this prefix.")
    ] = "",
    all_namespaces: Annotated[
        bool, typer.Option("--all-namespaces", help="Also copy journaled, strict and noeviction namespaces.")
    ] = False,
    full: Annotated[
        bool, typer.Option("--full", help="Copy everything again, also keys that the target has deleted.")
    ] = False,
    rate: Annotated[int | None, RATE_OPTION] = None,
    resume: ResumeOption = None,
    json: Json = False,
) -> None:
    """Copy entries with their times to live and tags to another cluster, while both are in use.

    A newer entry in the target is kept. A repeated copy takes only what was written since the last complete
    one began. Journaled, strict and noeviction namespaces are skipped unless --prefix names one. The exit
    code is 1 if entries may be missing, or if it was stopped. Entries that the target has evicted again are
    a warning, except in those namespaces.
    """
    sources, targets = split_targets(source, "--from"), split_targets(target, "--to")
    file = (
        None
        if resume is None
        else ResumeFile(resume, [source, target, prefix, all_namespaces] + ["full"] * full)
    )
    position, tally = load_checkpoint(file)

    async def work(arrivals: Arrivals) -> tuple[Copier, Verdict]:
        async with (
            open_client(sources, timeout=_CLIENT_TIMEOUT_SECONDS) as old,
            open_client(targets, timeout=_CLIENT_TIMEOUT_SECONDS) as new,
        ):
            await _check_distinct_clusters(old, new)
            nodes = nodes_of(await old.nodes.topology())
            copier = Copier(
                old,
                new,
                prefix,
                start=position,
                tally=tally,
                rate=rate,
                all_namespaces=all_namespaces,
                arrivals=arrivals,
                earlier=[] if full else await _earlier_copies(new, nodes),
            )
            total = None if prefix else await _estimate_entries(old)

            def done() -> float:
                return min(1.0, copier.tally.total / total) if total else 0.0

            evictions = await EvictionCheck.begin(new, arrivals)
            await run_transfer("copy", copier, file, done, show=not json)
            verdict = await evictions.end(copier.is_retained, lambda: not copier.is_complete)
            if copier.unreachable or copier.tally.left_out_count:
                verdict.problems.append("entries may be missing: run it again")
            if copier.is_complete and not verdict.problems:
                try:
                    await add_to_history(new, CompleteCopy(nodes, prefix, all_namespaces, copier.began))
                except CacheServiceError as error:
                    risk = "so another copy would bring back keys that the target deletes"
                    verdict.warnings.append(f"{HISTORY_KEY} could not be written, {risk}: {error.message}")
            return copier, verdict

    started_at = time.monotonic()
    with closing(_open_arrivals(file, position)) as arrivals:
        copier, verdict = run(work(arrivals), "--from or --to")
    _print_copied(copier, time.monotonic() - started_at, json)
    warn(verdict.warnings)
    if not copier.is_complete:
        fail(STOPPED_MESSAGE)
    if file is not None:
        file.remove()
    if verdict.problems:
        fail("\nerror: ".join(verdict.problems))


async def _earlier_copies(target: Client, nodes: Sequence[int]) -> list[CompleteCopy]:
    with suppress(PermissionDenied):  # The copy ends with a warning, since it cannot be recorded either.
        return [each for each in await read_history(target) if each.is_from(nodes)]
    return []


async def _check_distinct_clusters(old: Client, new: Client) -> None:
    """Exits with code 2 if both clients are connected to the same cluster."""
    members = [
        {(member.node_id, member.address) for member in (await client.nodes.topology()).members}
        for client in (old, new)
    ]
    if members[0] & members[1]:
        fail("--from and --to are the same cluster", code=2)


async def _estimate_entries(client: Client) -> int | None:
    """Estimates the cluster's number of entries, without replicas; None if a node does not respond."""
    topology = await client.nodes.topology()
    request = StatsRequest()
    found, failures = await AllNodes(client, topology).ask(
        topology, lambda node: node.Stats(request, timeout=TIMEOUT_SECONDS)
    )
    if failures:
        return None
    return sum(response.entries for response in found.values()) // min(
        topology.replication_factor, len(found)
    )


def _print_copied(copier: Copier, seconds: float, as_json: bool) -> None:
    tally = copier.tally
    since = None if copier.since is None else round(time.monotonic() - copier.since)
    if as_json:
        missing = {reason: asdict(named) for reason, named in tally.left_out.items()}
        counts = {"copied": tally.imported, "kept": tally.kept, "missing": missing}
        skipped = {"skipped": tally.not_selected, "skipped_namespaces": sorted(copier.skipped)}
        times = {"seconds": round(seconds, 3), "since_seconds": since}
        print_json({**counts, **skipped, "unreachable": copier.unreachable, **times})
    else:
        print(
            f"copied {pluralize(tally.imported, 'entry', 'entries')} in {seconds:.1f} s,"
            f" {tally.kept:,} were up to date"
        )
        if since is not None:
            print(
                f"took only what was written since the last complete copy began, {since:,} s ago;"
                " --full copies everything again"
            )
    if tally.not_selected:
        names = ", ".join(printable(name) or "keys without one" for name in sorted(copier.skipped))
        print(
            f"skipped {pluralize(tally.not_selected, 'entry', 'entries')} of journaled, strict or noeviction"
            f" namespaces ({names or 'before --resume'}), because deleted ones would come back: stop their"
            " writers, and copy them once, with --prefix NAME: or --all-namespaces",
            file=sys.stderr,
        )
    for reason, named in tally.left_out.items():
        print(f"{named.count:,} not copied, such as {printable(named.example)}: {reason}", file=sys.stderr)
    for node_id in copier.unreachable:
        print(f"{node_id} could not be reached; some of its entries may be missing", file=sys.stderr)


class EntryTransfer(Protocol):
    """An import, copy, backup or restore that reports its progress and can be stopped."""

    @property
    def position(self) -> Position | None: ...

    @property
    def tally(self) -> KeyTally: ...

    def stop(self) -> None: ...

    def run(self, on_progress: Callable[[], None]) -> Coroutine[Any, Any, None]: ...


def key_rules(match: Sequence[str] | None, rename: Sequence[str] | None) -> KeyRules:
    """Returns the rules of --match and --map."""
    try:
        return KeyRules(match or (), rename or ())
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--match or --map") from None


def unread_databases(counts: Mapping[int, int]) -> str:
    """Returns the sentence about databases that were not read, given their numbers of keys."""
    listed = ", ".join(
        f"{pluralize(count, 'key')} in database {number}" for number, count in sorted(counts.items())
    )
    return f"other databases were not read ({listed})"


def load_checkpoint(file: ResumeFile | None) -> tuple[Position | None, KeyTally]:
    """Returns the position and counts saved in the --resume file. Exits with code 2 if it is unusable."""
    if file is None:
        return None, KeyTally()
    try:
        position, tally = file.read() or (None, KeyTally())
        file.write(position, tally)
    except OSError as error:
        fail(f"--resume: {error.strerror}", code=2)
    except ValueError as error:
        fail(f"--resume: {error}", code=2)
    return position, tally


def stop_on_signals(stop: Callable[[], None]) -> None:
    """Calls `stop` on SIGINT or SIGTERM. Repeating the signal ends the process."""
    loop = asyncio.get_running_loop()

    def handle(number: int) -> None:
        exit_if_output_blocks(number)
        stop()
        loop.remove_signal_handler(number)
        if number == signal.SIGTERM:
            exit_on_signals()

    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, handle, number)


async def run_transfer(
    name: str, transfer: EntryTransfer, file: ResumeFile | None, done: Callable[[], float], *, show: bool
) -> None:
    """Runs a transfer with a progress bar, and saves its position to `file` every second.

    `done` returns the completed fraction. SIGINT or SIGTERM stops the transfer after the batches in flight;
    repeating the signal ends the process.
    """
    stop_on_signals(transfer.stop)
    saved = time.monotonic()
    with _progress_bar(name) if show else nullcontext() as update:

        def notify() -> None:
            nonlocal saved
            if update is not None:
                update(completed=done(), entries=transfer.tally.imported)
            if file is not None and time.monotonic() - saved >= _SAVE_SECONDS:
                file.write(transfer.position, transfer.tally)
                saved = time.monotonic()

        try:
            await transfer.run(notify)
        finally:
            if file is not None:
                file.write(transfer.position, transfer.tally)


@contextmanager
def _progress_bar(name: str) -> Iterator[Callable[..., None]]:
    """Shows a bar on a terminal, and yields the function that updates it."""
    from rich.console import Console  # Too slow to import for a command that shows no bar.
    from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeRemainingColumn

    console = Console(stderr=True)
    with Progress(
        TextColumn(name),
        BarColumn(),
        TaskProgressColumn(),
        TextColumn("{task.fields[entries]:,} entries"),
        TimeRemainingColumn(),
        console=console,
        disable=not console.is_terminal,
        refresh_per_second=4,
    ) as progress:
        yield partial(progress.update, progress.add_task(name, total=1.0, entries=0))
