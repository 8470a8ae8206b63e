"""Reads the access logs that are tables, as programs, databases and spreadsheets save them.

A header may stand below a title. Without a header, the user is warned if the keys look like times or whole
lines. A line such as `user:1,120` may be one key, so `warm` can ask for the header or `--format`.
"""

import csv
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import filterfalse, islice
from typing import Final, NamedTuple

from cacheservice.tools.traces.request import Ignored, MalformedRecord, Reader, Request, by_lines, lines_of

Row = list[str]

DELIMITERS: Final = ",;\t"
_MAX_TITLE_LINES: Final = 10
_SYNONYMS: Final = {"keys": "key", "cache_key": "key", "operation": "op", "time_to_live": "ttl"}
MARKUP: Final = re.compile(r"(sep=.|```\w*)\s*$")
"""Lines that are no rows: Excel's declaration of the delimiter, and the fences of Markdown."""
_VALUE: Final = re.compile(r"[\d.,]+|get|set|delete")


class Table(NamedTuple):
    """The layout of a table, which its first lines show."""

    delimiter: str
    names: tuple[str, ...] = ()
    """The columns' names, in lower case and with underscores; none if there is no header."""
    skipped: int = 0
    """Number of lines of the title and the header, without empty ones."""

    def rows(self, lines: Iterable[str]) -> Iterator[Row]:
        """Yields the rows below the header, except empty ones. Raises csv.Error."""
        lines = iter(lines)
        header = [cells_of(line, self.delimiter) for line in islice(lines, self.skipped)][-1:]
        lines = filterfalse(MARKUP.match, lines)
        for row in csv.reader(lines, delimiter=self.delimiter, skipinitialspace=True, strict=True):
            if any(row) and row not in header:  # Files that were joined repeat it.
                yield row


def table_of(head: bytes, fits: Callable[[Row], bool] = lambda _: False) -> Table:
    """Returns the layout of a log that begins with `head`.

    Without a header, the delimiter is the one with which most rows have several cells and `fits` them.
    """
    lines = lines_of(head)
    for number, line in enumerate(lines[: _MAX_TITLE_LINES + 1]):
        delimiter = max(DELIMITERS, key=line.count)
        names = tuple(map(column_name, cells_of(line.rstrip(delimiter), delimiter)))
        # Alone in its line, and below what may be keys, `key` is one of them.
        is_apart = len(names) > 1 or all(" " in title or MARKUP.match(title) for title in lines[:number])
        if "key" in names and is_apart and not any(map(_VALUE.fullmatch, names)):
            return Table(delimiter, names, number + 1)

    def fitting(delimiter: str) -> int:
        rows = (cells_of(line, delimiter) for line in lines if delimiter in line)
        return sum(len(row) > 1 and fits(row) for row in rows)

    return Table(max(DELIMITERS, key=fitting))


def first_rows(table: Table, head: bytes) -> list[Row]:
    """Returns the rows in `head`; none if its quotes are wrong."""
    try:
        return list(table.rows(lines_of(head)))
    except csv.Error:
        return []


def by_rows(
    layout: Callable[[bytes], Table], read: Callable[[Table, Iterator[Row]], Iterator[Request | Ignored]]
) -> Reader:
    """Makes a reader of logs from a reader of rows, which raises MalformedRecord for a wrong one."""

    def read_lines(table: Table, lines: Iterator[str]) -> Iterator[Request | Ignored]:
        try:
            yield from read(table, table.rows(lines))
        except csv.Error as error:
            raise MalformedRecord(f"a row with wrong quotes ({error})") from None

    return lambda head, file: by_lines(lambda lines: read_lines(layout(head), lines))(head, file)


def malformed(table: Table, row: Sequence[str], cause: str = "") -> MalformedRecord:
    return MalformedRecord(table.delimiter.join(row), cause)


def cells_of(line: str, delimiter: str) -> Row:
    try:
        return next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))
    except csv.Error:
        return []


def column_name(cell: str) -> str:
    name = re.sub(r"[\s-]+", "_", cell.strip("# \t").lower())
    return _SYNONYMS.get(name, name)
