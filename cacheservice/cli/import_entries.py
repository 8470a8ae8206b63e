"""import: brings the entries of Redis, Valkey or memcached into the cluster."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Final

import typer

from cacheservice.address import split_address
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
    without_password,
)
from cacheservice.clock import SystemClock
from cacheservice.importers.importer import Importer, batch_keys
from cacheservice.importers.resume_file import ResumeFile
from cacheservice.importers.source import Selects, Source, SourceFailed
from cacheservice.importers.tally import KeyTally
from cacheservice.importers.writer import EntryWriter

TIMEOUT_SECONDS: Final = 10.0
_SOURCE: Final = "SOURCE"
_SERVERS: Final = "A server is given as redis://HOST:PORT, rediss://HOST:PORT or memcached://HOST:PORT."


@connected
def import_(
    source: Annotated[
        str,
        typer.Argument(
            help="redis://HOST:PORT/DATABASE (also for Valkey; rediss:// with TLS),"
            " memcached://HOST:PORT,HOST:PORT or the path of an RDB file.",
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
        int, typer.Option("--database", min=0, help="The Redis database to take from an RDB file.")
    ] = 0,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Import entries with their times to live from Redis, Valkey or memcached, while all of them are in use.

    Entries that the cluster already has are kept. The exit code is 1 if something was left out, or if it was
    stopped.
    """
    rules = key_rules(match, rename)
    run(topology_of(target))  # Nothing is opened if no node answers.
    name = without_password(source)
    file = None if resume is None else ResumeFile(resume, [name, database, match, rename, overwrite])
    position, tally = begun(file)
    opened = _opened(source, rules.selects, batch_keys(rate), database)
    client = open_client(split_targets(target), timeout=TIMEOUT_SECONDS)
    writer = EntryWriter(client, SystemClock(), overwrite=overwrite)
    importer = Importer(opened, writer, rules, start=position, tally=tally, rate=rate)

    async def work() -> None:
        async with client:
            await run_transfer("import", importer, file, opened.progress, show=not json)
        if file is not None and not importer.is_stopped:
            file.remove()

    began = time.monotonic()
    is_over = False
    try:
        run(work())
        is_over = True
    except SourceFailed as error:
        fail(f"{name}: {error}")
    finally:
        if is_over or tally.total:
            print_tally(tally, opened.other_databases, time.monotonic() - began, json)
    if importer.is_stopped:
        fail(STOPPED)
    if tally.lacking:
        fail(f"{counted(tally.lacking, 'key')} of {tally.total:,} could not be imported")


def print_tally(tally: KeyTally, other_databases: Mapping[int, int], seconds: float, as_json: bool) -> None:
    """Prints what became of the keys."""
    if as_json:
        figures = {"other_databases": dict(other_databases), "seconds": round(seconds, 3)}
        print_json({**tally.as_json(), **figures})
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


def _opened(source: str, selects: Selects, page: int, database: int) -> Source:
    """Returns the source. Exits with code 2 if it is none, or if the packages for it are missing."""
    scheme, separator, rest = source.partition("://")
    clock = SystemClock()
    try:
        if not separator:
            from cacheservice.importers.rdb_file import RdbSource

            return RdbSource(Path(source), selects, clock, page, database)
        if database:
            raise typer.BadParameter(
                "it is for RDB files; for a server it is part of the address, as in redis://HOST:PORT/3",
                param_hint="--database",
            )
        if scheme in ("redis", "rediss"):
            from cacheservice.importers.redis_server import RedisSource

            return RedisSource(source, selects, clock, page, os.environ.get("REDISCLI_AUTH"))
        if scheme == "memcached":
            from cacheservice.importers.memcached import MemcachedSource

            return MemcachedSource([split_address(part) for part in rest.split(",")], selects, clock, page)
    except SourceFailed as error:
        fail(f"{source}: {error}\n{_SERVERS}", code=2)
    except ModuleNotFoundError as error:
        fail(f"{error.name} is missing: pip install 'cacheservice[import]'", code=2)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint=_SOURCE) from None
    raise typer.BadParameter(f"{scheme}:// is not known. {_SERVERS}", param_hint=_SOURCE)
