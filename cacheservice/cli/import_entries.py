"""import: brings the entries of Redis, Valkey or memcached into the cluster."""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import typer

from cacheservice.cli.connecting import connected, open_client
from cacheservice.cli.members import topology_of
from cacheservice.cli.output import (
    DEFAULT_TARGET,
    Json,
    Target,
    counted,
    fail,
    print_json,
    print_table,
    run,
    split_targets,
)
from cacheservice.cli.transfer import (
    ENTRY_RATE,
    STOPPED,
    MapOption,
    MatchOption,
    ResumeOption,
    begun,
    key_rules,
    run_transfer,
    unread_databases,
)
from cacheservice.clock import SystemClock
from cacheservice.tools.importers.addresses import memcached_servers, redis_address
from cacheservice.tools.importers.importer import Importer, batch_keys
from cacheservice.tools.importers.resume_file import ResumeFile
from cacheservice.tools.importers.source import ReportingSource, Selects, SourceFailed
from cacheservice.tools.importers.tally import KeyTally
from cacheservice.tools.importers.writer import EntryWriter

TIMEOUT_SECONDS: Final = 10.0
_SOURCE: Final = "SOURCE"
_SERVERS: Final = "A server is given as redis://HOST:PORT, rediss://HOST:PORT or memcached://HOST:PORT."


@connected
def import_(
    source: Annotated[
        str,
        typer.Argument(
            help="redis://HOST:PORT/DATABASE (also for Valkey; rediss:// with TLS),"
            " memcached://HOST:PORT,HOST:PORT, or the path of an RDB file, an AOF or an appendonlydir"
            " (- for the standard input).",
        ),
    ],
    match: MatchOption = None,
    rename: MapOption = None,
    overwrite: Annotated[
        bool, typer.Option("--overwrite", help="Replace entries that the cluster already has.")
    ] = False,
    rate: Annotated[int | None, ENTRY_RATE] = None,
    resume: ResumeOption = None,
    database: Annotated[
        int | None, typer.Option("--database", min=0, help="The Redis database to take from a file (0).")
    ] = None,
    partial: Annotated[
        bool,
        typer.Option(
            "--partial", help="Only warn if the source is or may be a part of the data, as a shard's file is."
        ),
    ] = False,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Import entries with their times to live from Redis, Valkey or memcached, while all of them are in use.

    Entries that the cluster already has are kept. The exit code is 1 if something was left out or not
    read, or if it was stopped.
    """
    rules = key_rules(match, rename)
    name, opened, database = _opened(source, rules.selects, batch_keys(rate), database)
    try:
        run(topology_of(target))
        file = None if resume is None else ResumeFile(resume, [name, database or 0, match, rename, overwrite])
        position, tally = begun(file)
    except typer.Exit:
        opened.close()
        raise
    client = open_client(split_targets(target), timeout=TIMEOUT_SECONDS)
    writer = EntryWriter(client, SystemClock(), overwrite=overwrite)
    importer = Importer(opened, writer, rules, start=position, tally=tally, rate=rate)

    async def work() -> None:
        async with client:
            await run_transfer("import", importer, file, opened.progress, show=not json)
        if file is not None and not importer.is_stopped:
            file.remove()

    began = time.monotonic()
    problems: list[str] = []
    try:
        run(work())
    except SourceFailed as error:
        problems.append(f"{name}: {error}")
    except OSError as error:
        problems.append(f"--resume: {error.strerror}")
    except typer.Exit:
        if tally.total:
            print_tally(
                tally, opened.other_databases, time.monotonic() - began, json, ["the cluster has failed"]
            )
        raise
    has_begun = not problems or tally.total
    if importer.is_stopped:
        problems.append(STOPPED)
    elif tally.lacking and not problems:
        problems.append(f"{counted(tally.lacking, 'key')} of {tally.total:,} could not be imported")
    gaps, warnings = list(opened.gaps), list(opened.warnings)
    # Whoever names a database wants no other one, unless the named one is empty.
    if opened.other_databases and (database is None or not tally.total):
        how = "in the address, as in redis://HOST:PORT/0" if "://" in name else "with --database"
        gaps.append(f"{unread_databases(opened.other_databases)}: name the one to import {how}")
    (warnings if partial else problems).extend(gaps)
    if has_begun:
        print_tally(tally, opened.other_databases, time.monotonic() - began, json, problems, warnings)
    for warning in warnings:
        print(f"warning: {warning}", file=sys.stderr)
    if problems:
        fail("\nerror: ".join(problems))


def print_tally(
    tally: KeyTally,
    other_databases: Mapping[int, int],
    seconds: float,
    as_json: bool,
    problems: Sequence[str] = (),
    warnings: Sequence[str] = (),
) -> None:
    """Prints what became of the keys. Only JSON includes `problems` and `warnings`."""
    if as_json:
        figures = {"other_databases": dict(other_databases), "seconds": round(seconds, 3)}
        verdict = {"complete": not problems, "problems": list(problems), "warnings": list(warnings)}
        print_json({**tally.as_json(), **figures, **verdict})
        return
    rows: list[tuple[str, int, str]] = [
        ("imported", tally.imported, "-"),
        ("kept, as the cluster had them already", tally.kept, "-"),
        ("expired, removed or invalidated at the source", tally.gone, "-"),
        ("not selected", tally.not_selected, "-"),
        *((f"left out: {reason}", named.count, named.example) for reason, named in tally.left_out.items()),
        *(
            (f"imported without their {what}", named.count, named.example)
            for what, named in tally.incomplete.items()
        ),
        *(
            (f"in database {database}, which was not read", count, "-")
            for database, count in other_databases.items()
        ),
    ]
    print_table(("keys", "number", "for example"), [row for row in rows if row[1]] or rows[:1])


class _Opened(NamedTuple):
    name: str
    """For messages and files: it has no password."""
    source: ReportingSource
    database: int | None
    """None unless the operator has named one."""


def _opened(source: str, selects: Selects, page: int, database: int | None) -> _Opened:
    """Returns the source. Exits with code 2 if it is none, or if the packages for it are missing."""
    scheme, separator, rest = source.partition("://")
    scheme = scheme.lower()
    clock = SystemClock()
    try:
        if not separator:
            from cacheservice.tools.importers.redis_files import FileSource

            return _Opened(source, FileSource(Path(source), selects, clock, page, database or 0), database)
        if database:
            raise typer.BadParameter(
                "it is for files; for a server it is part of the address, as in redis://HOST:PORT/3",
                param_hint="--database",
            )
        if scheme in ("redis", "rediss"):
            from cacheservice.tools.importers.redis_server import RedisSource

            name, named = redis_address(source)
            server = RedisSource(source, selects, clock, page, os.environ.get("REDISCLI_AUTH"))
            return _Opened(name, server, database if named is None else named)
        if scheme == "memcached":
            from cacheservice.tools.importers.memcached import MemcachedSource

            return _Opened(source, MemcachedSource(memcached_servers(rest), selects, clock, page), None)
    except SourceFailed as error:
        if os.path.exists(source):
            fail(f"{source}: {error}")
        # What is no file may be a misspelt address.
        shown = source if re.fullmatch(r"[\w./~-]*", source) else _SOURCE
        fail(f"{shown}: {error}\n{_SERVERS}", code=2)
    except ModuleNotFoundError as error:
        fail(f"{error.name} is missing: pip install 'cacheservice[import]'", code=2)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint=_SOURCE) from None
    shown = f"{scheme}://" if re.fullmatch(r"[a-z+-]+", scheme) else "its scheme"
    raise typer.BadParameter(f"{shown} is not known. {_SERVERS}", param_hint=_SOURCE)
