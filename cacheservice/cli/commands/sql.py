"""The command `sql`."""

from __future__ import annotations

import re
import shutil
import sys
import tomllib
from collections.abc import Callable
from contextlib import suppress
from enum import StrEnum
from functools import partial
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated

import typer
from rich.cells import cell_len

from cacheservice.cli.connecting import open_client, with_tls_flags
from cacheservice.cli.terminal.output import (
    DEFAULT_TARGET,
    Target,
    describe_error,
    escape_controls,
    fail,
    pluralize,
    printable,
    run,
    split_targets,
)
from cacheservice.client import Client
from cacheservice.client.values.keys import checked_keys
from cacheservice.errors import CacheServiceError, InvalidArgument, Unavailable
from cacheservice.util.text_files import NotText, decode_text

if TYPE_CHECKING:
    from cacheservice.client.sql import QueryEngine, Report, Result, Table

_SHOWN_ROWS = 1_000
_PADDED_WIDTH = 80
_KEYS_PER_CALL = 1_000
_NUMBER = re.compile(r"-?\d[\d.e+-]*|NULL")


class Output(StrEnum):
    TABLE = "table"
    CSV = "csv"
    JSON = "json"
    PARQUET = "parquet"


class OnMisfit(StrEnum):
    ERROR = "error"
    NULL = "null"


@with_tls_flags
def sql(
    query: Annotated[str | None, typer.Argument(help="Without it, queries are read from stdin.")] = None,
    tables: Annotated[Path | None, typer.Option("--tables", help="A TOML file that declares tables.")] = None,
    output: Annotated[Output, typer.Option("--format", help="json is an object per line.")] = Output.TABLE,
    on_misfit: Annotated[
        OnMisfit, typer.Option("--on-misfit", help="What a value that does not fit its column becomes.")
    ] = OnMisfit.ERROR,
    is_partial: Annotated[bool, typer.Option("--partial", help="Go on if entries are unreachable.")] = False,
    invalidate: Annotated[
        bool, typer.Option("--invalidate", help="Delete the entries in the result's column `key`.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask before deleting.")] = False,
    target: Target = DEFAULT_TARGET,
) -> None:
    """Query entries with DuckDB's SQL.

    A quoted prefix that ends in a colon, such as "user:", is a table of its JSON values or its collections.
    The table `entries` has the metadata of all entries. The file of --tables has a section for each further
    table, with the arguments of the Python client's `table`: prefix, columns, kind and format.
    """
    try:
        from cacheservice.client.sql.engine import QueryEngine, split_statements
    except ImportError as error:
        fail(str(error), code=2)
    if query is None and (invalidate or output is Output.PARQUET):
        fail("--invalidate and --format parquet need the query as an argument", code=2)
    if output is Output.PARQUET and sys.stdout.isatty():
        fail("Parquet is binary: redirect the output to a file", code=2)
    cache = open_client(split_targets(target))
    table = partial(cache.table, on_misfit=on_misfit.value, partial=is_partial)
    with QueryEngine(table, _read_tables(tables, table) if tables else {}) as engine:
        try:
            if query is None and sys.stdin.isatty():
                _prompt(engine, output)
            elif query is not None and invalidate:
                _invalidate(cache, engine.run(query), yes)
            elif query is not None:
                _print(engine, query, output)
            else:
                statements, rest = split_statements(decode_text(sys.stdin.buffer.read()))
                for statement in filter(None, [*statements, rest]):
                    _print(engine, statement, output)
        except CacheServiceError as error:
            fail(_message(error), code=2 if isinstance(error, InvalidArgument) else 1)
        except NotText as error:
            fail(f"the standard input: {error}", code=2)
        except BrokenPipeError:
            raise  # Typer then exits without a message, as `| head` expects.
        except OSError as error:
            fail(f"cannot write the result: {error}")


def _read_tables(path: Path, table: Callable[..., Table]) -> dict[str, Table]:
    try:
        sections = tomllib.loads(decode_text(path.read_bytes()))
        return {name: table(**options) for name, options in sections.items()}
    except (OSError, ValueError, TypeError, InvalidArgument) as error:
        fail(f"--tables {path}: {error}", code=2)


def _prompt(engine: QueryEngine, output: Output) -> None:
    from cacheservice.client.sql.engine import split_statements

    with suppress(ImportError):
        import_module("readline")
    print("End a query with a semicolon. Ctrl-C cancels it, and Ctrl-D exits.", file=sys.stderr)
    while True:
        try:
            if (line := input("sql> ")).strip(" ;").lower() in ("exit", "quit", "\\q"):
                return
            while True:
                statements, rest = split_statements(line)
                for statement in statements:
                    _print(engine, statement, output)
                if not rest:
                    break
                line = f"{rest}\n{input('...> ')}"
        except CacheServiceError as error:
            print(f"error: {_message(error)}", file=sys.stderr)
        except KeyboardInterrupt:
            print()
        except EOFError:
            return


def _print(engine: QueryEngine, query: str, output: Output) -> None:
    from cacheservice.client.sql.fetching import first_rows_as_text, to_file

    if output is Output.TABLE:
        result = engine.run(query, fetch=partial(first_rows_as_text, _SHOWN_ROWS + 1))
        _print_table(result.columns, result.rows()[:_SHOWN_ROWS])
        if len(result.arrow) > _SHOWN_ROWS:
            print(f"these are the first {_SHOWN_ROWS:,} rows; other formats print all", file=sys.stderr)
    else:
        # Through a file, so that a query that fails halfway prints nothing.
        with TemporaryDirectory() as folder:
            path = Path(folder, "result")
            path.touch()
            result = engine.run(query, fetch=partial(to_file, path, output))
            with path.open("rb") as file:
                if sys.stdout.isatty():
                    sys.stdout.writelines(escape_controls(line.decode()) for line in file)
                else:
                    shutil.copyfileobj(file, sys.stdout.buffer)
            sys.stdout.flush()
    _warn(result.report)


def _print_table(names: list[str], rows: list[tuple[str | None, ...]]) -> None:
    """Unlike the tables of other commands, it never drops text or columns at the edge of a terminal."""
    if names == ["explain_key", "explain_value"]:
        names, rows = ["plan"], [(line,) for _, plan in rows for line in str(plan).splitlines()]
    for row in zip(*map(_aligned, zip(names, *rows, strict=True)), strict=True):
        print("  ".join(row).rstrip())


def _aligned(column: tuple[str | None, ...]) -> list[str]:
    """Pads a name and its values to one width. Numbers are aligned right."""
    cells = ["NULL" if cell is None else printable(cell) for cell in column]
    width = min(_PADDED_WIDTH, max(map(cell_len, cells)))
    pad = str.rjust if all(map(_NUMBER.fullmatch, cells[1:])) else str.ljust
    return [pad(cell, width + len(cell) - cell_len(cell)) for cell in cells]


def _message(error: CacheServiceError) -> str:
    message = describe_error(error) if isinstance(error, Unavailable) else error.message
    return "\n".join(map(printable, message.splitlines()))


def _warn(report: Report) -> None:
    if report.misfits:
        heading = f"warning: {pluralize(report.misfits, 'value')} did not fit and became NULL, such as"
        print(heading, *map(printable, report.examples), sep="\n  ", file=sys.stderr)
    if not report.is_complete:
        print("warning: the result is partial: some entries could not be read", file=sys.stderr)


def _invalidate(cache: Client, result: Result, is_confirmed: bool) -> None:
    _warn(result.report)
    if not result.report.is_complete:  # With NOT IN, for instance, missing rows add keys.
        fail("nothing was deleted: a partial result can have wrong keys")
    if result.columns.count("key") != 1 or result.arrow["key"].type != "string":
        fail("--invalidate needs a result with one VARCHAR column named key", code=2)
    keys = checked_keys(result.arrow["key"].drop_null().to_pylist())
    print(f"the query returned {pluralize(len(keys), 'key')}", flush=True)
    if keys and not is_confirmed:
        typer.confirm("Delete their entries?", abort=True, err=True)

    async def delete() -> int:
        async with cache:
            starts = range(0, len(keys), _KEYS_PER_CALL)
            return sum([await cache.delete_many(keys[start : start + _KEYS_PER_CALL]) for start in starts])

    print(f"deleted {pluralize(run(delete()), 'entry', 'entries')}")
