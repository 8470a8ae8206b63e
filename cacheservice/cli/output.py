"""Output and error handling of all commands."""

from __future__ import annotations

import asyncio
import json
import sys
from base64 import b64encode
from collections.abc import Awaitable, Iterable, Iterator, Sequence
from operator import itemgetter
from typing import Annotated, Any, NoReturn, TypeVar

import typer
from rich.console import Console, ConsoleOptions
from rich.table import Table
from rich.text import Text

from cacheservice.address import split_address
from cacheservice.errors import CacheServiceError, Unavailable

DEFAULT_TARGET = "127.0.0.1:7700"

Target = Annotated[
    str,
    typer.Option(
        "--target",
        envvar="CACHESERVICE_TARGET",
        help="HOST:PORT of one node, or of several separated by commas.",
    ),
]
Json = Annotated[bool, typer.Option("--json", help="Print JSON.")]
KeysLimit = Annotated[int, typer.Option("--limit", min=1, max=1_000, help="Maximum number of keys.")]

_ANY_WIDTH = 10_000
_OTHER_TARGETS = "If that node is down, name another one, or several separated by commas, with"

T = TypeVar("T")


def fail(message: str, code: int = 1) -> NoReturn:
    """Prints the message to stderr and exits."""
    print(f"error: {message}", file=sys.stderr)
    raise typer.Exit(code)


def run(work: Awaitable[T], flag: str = "--target") -> T:
    """Runs the coroutine. If the cluster returns an error, prints it and exits with code 1.

    `flag` is the option that names the nodes.
    """

    async def awaited() -> T:
        return await work

    try:
        return asyncio.run(awaited())
    except CacheServiceError as error:
        message = f"{error.reason or 'UNKNOWN'}: {error.message}"
        # Errors that the cluster itself reports belong to subclasses of Unavailable.
        fail(f"{message}\n{_OTHER_TARGETS} {flag}." if type(error) is Unavailable else message)


def split_targets(target: str, flag: str = "--target") -> list[str]:
    """Splits and checks the addresses, which the option `flag` has. Exits with code 2 if one is invalid."""
    targets = [part.strip() for part in target.split(",") if part.strip()]
    try:
        for part in targets:
            split_address(part)
    except ValueError as error:
        fail(f"{flag}: {error}", code=2)
    return targets or [DEFAULT_TARGET]


def counted(count: int, noun: str, plural: str = "") -> str:
    """Formats a number with its noun, in the singular or plural."""
    return f"{count:,} {noun if count == 1 else plural or f'{noun}s'}"


def print_json(value: Any) -> None:
    print(json.dumps(value, indent=2, ensure_ascii=False), flush=True)


def print_table(columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    """Prints a table; see `table_of`."""
    console_for_tables().print(table_of(columns, rows))


def console_for_tables() -> Console:
    """Returns a console that cuts long lines only at the edge of a terminal."""
    console = Console()
    return console if console.is_terminal else Console(width=_ANY_WIDTH)


def table_of(columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> Table:
    """Returns a table, with numbers aligned right and `printable` text aligned left."""
    table = Table(box=None, pad_edge=False, header_style="bold")
    kept = list(rows)
    for index, column in enumerate(columns):
        numbers = [row[index] for row in kept if row[index] != "-"]
        numeric = bool(numbers) and all(isinstance(number, int | float) for number in numbers)
        table.add_column(column, justify="right" if numeric else "left", no_wrap=True)
    for row in kept:
        table.add_row(*(Text(f"{cell:,}" if isinstance(cell, int) else printable(str(cell))) for cell in row))
    return table


class FoldedTable:
    """A table whose columns go on below, again after the first one, where the terminal ends."""

    def __init__(self, columns: Sequence[str], rows: Sequence[Sequence[Any]]) -> None:
        self._columns = columns
        self._rows = rows

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[Table]:
        unbounded = options.update_width(_ANY_WIDTH)
        shown = [0, 1]
        for column in range(2, len(self._columns)):
            if console.measure(self._part([*shown, column]), options=unbounded).maximum > options.max_width:
                yield self._part(shown)
                shown = [0]
            shown.append(column)
        yield self._part(shown)

    def _part(self, columns: Sequence[int]) -> Table:
        of_row = itemgetter(*columns)
        return table_of(of_row(self._columns), map(of_row, self._rows))


def printable(text: str) -> str:
    """Returns the text, or its JSON form if it has characters that are not printable.

    Line breaks in keys would break a table, and escape sequences would be executed by the terminal.
    """
    return text if text.isprintable() else json.dumps(text)


def as_text(value: bytes) -> dict[str, str]:
    """Represents a value in JSON: as text if it is valid UTF-8, otherwise in base64."""
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        return {"value_base64": b64encode(value).decode()}
