"""Prints tables. Separate from output.py, so that commands without tables start without importing rich."""

from collections.abc import Iterable, Iterator, Sequence
from operator import itemgetter
from typing import Any

from rich.console import Console, ConsoleOptions
from rich.table import Table
from rich.text import Text

from cacheservice.cli.terminal.output import printable

_ANY_WIDTH = 10_000


def print_table(columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    """Prints the rows to stdout as an aligned table with a header."""
    console_for_tables().print(build_table(columns, rows))


def console_for_tables() -> Console:
    """Returns a console that cuts long lines only at the edge of a terminal."""
    console = Console()
    return console if console.is_terminal else Console(width=_ANY_WIDTH)


def build_table(columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> Table:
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
    """A table that wraps at the terminal's width: further columns follow below, with the first repeated."""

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
        return build_table(of_row(self._columns), map(of_row, self._rows))
