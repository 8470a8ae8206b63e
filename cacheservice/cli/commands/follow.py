"""The command that invalidates entries from a database's log."""

import logging
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from threading import Event
from typing import Annotated

import typer
from pydantic import ByteSize, TypeAdapter

from cacheservice.cli.connecting import as_service, open_client, with_tls_flags
from cacheservice.cli.early_signals import exit_on_signals
from cacheservice.cli.terminal.output import (
    DEFAULT_TARGET,
    Target,
    duration_parser,
    fail,
    pluralize,
    run,
    split_targets,
)
from cacheservice.keys import FOLLOWER_NAMESPACE
from cacheservice.tools.follow.follower import Config, Follower
from cacheservice.tools.follow.invalidator import Invalidator
from cacheservice.tools.follow.kinds import Kinds
from cacheservice.tools.follow.mapping import Table, parse_mapping
from cacheservice.tools.follow.problems import Problem, describe, pattern_problems
from cacheservice.tools.follow.sample import sample_entries
from cacheservice.tools.follow.source import Source
from cacheservice.tools.follow.status import Status, serve_status
from cacheservice.tools.follow.tenant_keys import KeyWatch, TenantKeys
from cacheservice.util.address import split_address
from cacheservice.util.text_files import decode_text
from cacheservice.util.units import normalize_size

_log = logging.getLogger(__name__)

_MIN_WAL_BYTES = 64 * 1024**2


def _wal_size(text: str) -> int:
    size = int(TypeAdapter(ByteSize).validate_python(normalize_size(text)))
    if size < _MIN_WAL_BYTES:
        raise typer.BadParameter(f"must be at least 64MiB, got {text}")
    return size


@with_tls_flags
def follow(
    url: Annotated[
        str,
        typer.Argument(
            envvar="DATABASE_URL",
            help="postgres://USER@HOST:PORT/DATABASE or mysql://... of the primary. "
            "Put the password in PGPASSWORD or MYSQL_PWD.",
        ),
    ],
    mapping: Annotated[Path, typer.Option(help="A TOML file that maps tables to keys and tags.")],
    publication: Annotated[
        str, typer.Option(help="PostgreSQL's publication with the tables.")
    ] = "cacheservice",
    check: Annotated[
        bool,
        typer.Option("--check", help="Only print what the database lacks, and keys that no row invalidates."),
    ] = False,
    max_lag: Annotated[
        float,
        typer.Option(
            parser=duration_parser(30, 3_600),
            help="Seconds of lag (30 to 3600) at which the follower starts anew, to free PostgreSQL's WAL.",
        ),
    ] = 60,
    repeat_after: Annotated[
        float,
        typer.Option(
            parser=duration_parser(0, 60),
            help="Seconds (at most 60) after which each invalidation is repeated, for loaders whose "
            "transaction began before the change. 0 for never.",
        ),
    ] = 5,
    max_wal: Annotated[
        int,
        typer.Option(
            parser=_wal_size,
            metavar="SIZE",
            show_default="4GiB",
            help="Retained WAL (at least 64MiB) at which PostgreSQL's replication slot is replaced.",
        ),
    ] = 4 * 1024**3,
    http_listen: Annotated[
        str | None, typer.Option(metavar="HOST:PORT", help="Serve /metrics, /healthz and /readyz.")
    ] = None,
    target: Target = DEFAULT_TARGET,
) -> None:
    """Invalidate entries when their rows change in PostgreSQL, MySQL or MariaDB, until stopped.

    After a time in which no follower was running, all mapped entries are invalidated. Run two to avoid that.
    """
    source, status = _source(url, max_lag, publication, max_wal), Status()
    config = Config(_read_mapping(mapping, source.default_schema), max_lag, repeat_after=repeat_after)
    count_of_tables, patterns = len(config.tables), list(pattern_problems(config.tables))
    with (
        as_service(FOLLOWER_NAMESPACE),
        closing(Invalidator(open_client(split_targets(target)), status)) as cache,
        closing(KeyWatch(open_client(split_targets(target)))) as watch,
    ):
        follower = Follower(source, config, cache, status, watch)
        if check:
            try:
                problems = [*patterns, *follower.check()]
                if all(each.is_note for each in problems):
                    kinds = source.column_kinds(config.tables)
                    count_of_tables = len(kinds)
                    problems += _sample(target, kinds)
            except follower.failures as error:
                fail(describe(error))
        else:
            _become_server(status, http_listen, hung_seconds=5 * max_lag)
            for pattern in patterns:
                _log.warning("%s", pattern)
            # Signal handlers do not run while the main thread waits in libpq.
            with ThreadPoolExecutor(1) as thread:
                problems = thread.submit(follower.run, Event()).result()
    for problem in problems:
        print(problem, flush=True)
    if count := sum(not each.is_note for each in problems):
        fail(f"found {pluralize(count, 'problem')}; further steps may follow, so check again")
    print(f"ready to follow {pluralize(count_of_tables, 'table')}")


def _sample(target: str, tables: Kinds) -> list[Problem]:
    async def sample() -> list[Problem]:
        async with open_client(split_targets(target)) as cache:
            return await sample_entries(cache, tables) + await TenantKeys(cache).check(tables)

    return run(sample())


def _source(url: str, timeout: float, publication: str, max_wal: int) -> Source:
    extra = "mysql" if url.startswith(("mysql", "mariadb")) else "postgres"
    try:
        if extra == "mysql":
            from cacheservice.tools.follow.mysql.feed import MysqlSource

            return MysqlSource(url, timeout)
        from cacheservice.tools.follow.postgres.feed import PostgresSource

        return PostgresSource(url, timeout, publication, max_wal)
    except ModuleNotFoundError as error:
        fail(f"{error.name} is missing: pip install 'cacheservice[{extra}]'", code=2)
    except ValueError as error:
        fail(f"URL: {error}", code=2)


def _read_mapping(path: Path, default_schema: str) -> list[Table]:
    try:
        return parse_mapping(decode_text(path.read_bytes()), default_schema)
    except OSError as error:
        fail(f"--mapping: {error.strerror}", code=2)
    except ValueError as error:
        fail(f"--mapping: {error}", code=2)


def _become_server(status: Status, http_listen: str | None, *, hung_seconds: float) -> None:
    exit_on_signals("serve")  # There is nothing to save, and the slot ends with the connection.
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    if http_listen:
        try:
            serve_status(status, *split_address(http_listen), hung_seconds=hung_seconds)
        except (OSError, ValueError) as error:
            fail(f"--http-listen: {error}", code=2)
