"""Parses the native access log format: one `key[,size[,ttl[,op]]]` per line, or columns with these names."""

import re
from collections.abc import Iterator
from typing import Final

from cacheservice.limits import MAX_TTL_SECONDS
from cacheservice.tools.traces.request import Doubt, Ignored, LogFormat, Request, lines_of, quote_line
from cacheservice.tools.traces.research import has_research_columns
from cacheservice.tools.traces.tables import (
    DELIMITERS,
    Row,
    Table,
    by_rows,
    cells_of,
    first_rows,
    malformed,
    table_of,
)

MAX_SIZE = 1 << 30
"""Maximum size of a value in bytes."""

_COLUMNS: Final = ("key", "size", "ttl", "op")
_OPERATIONS: Final = ("get", "set", "delete")
_FEW: Final = 10
_PLAIN_KEY: Final = re.compile(r'[^\s"]+')
_TIME: Final = re.compile(
    r"\[?(\d{4}-\d\d-\d\d|\d\d?[./]\w{1,3}[./]\d{2,4}|\d\d?:\d\d:\d\d)([T :.,][\d:.,+ APMZUTC-]*)?\]?"
    r"|1\d{9}[.,]\d+"
)
_WHOLE_LINE: Final = re.compile(r"[\s;|]|^'.*'$")
_SIZE: Final = re.compile(r"\d{1,20}(\.00?)? *")
_SECONDS: Final = re.compile(r"(\d+\.?\d*|\.\d+|\d+,(\d\d?|\d{4,}))([eE][+-]?\d+)? *")
"""Three digits after a comma may be a group of thousands."""
_SUMS: Final = frozenset(("Total", "TOTAL", "Sum", "SUM"))
_NAME_COLUMNS: Final = "name the columns in a first line, such as"


def _request(row: Row) -> Request:
    """Returns the request of a row whose cells are in the order of _COLUMNS. Raises ValueError."""
    key, size, ttl, op, *surplus = [*row, "", "", ""]
    if not key or "\n" in key:
        raise ValueError("a quote is not closed within its line" if key else "the key is empty")
    if any(surplus):
        raise ValueError("it has too many columns; put a key with a delimiter in quotes")
    if size and not (_SIZE.fullmatch(size) and int(size := size.partition(".")[0]) <= MAX_SIZE):
        raise ValueError(f"the size must be up to {MAX_SIZE} bytes, in digits only")
    if ttl and not (_SECONDS.fullmatch(ttl) and float(ttl := ttl.replace(",", ".")) <= MAX_TTL_SECONDS):
        raise ValueError(f"the ttl must be up to {MAX_TTL_SECONDS} seconds, written as 60 or 2.5")
    if (op := op.strip().lower() or "get") not in _OPERATIONS:
        raise ValueError("the op must be get, set or delete")
    return Request(key, int(size) if size else None, float(ttl) if ttl else 0.0, op)


def _fits(row: Row) -> bool:
    try:
        _request(row)
    except ValueError:
        return False
    return True


def has_columns(line: str) -> bool:
    """Whether the line can be read as a key with a size, a time to live or an operation."""
    rows = (cells_of(line, delimiter) for delimiter in DELIMITERS if delimiter in line)
    return any(len(row) > 1 and _fits(row) for row in rows)


def is_log(head: bytes) -> bool:
    """Whether the text is no mere list of keys.

    A log names columns or operations. Otherwise all its lines are rows, which repeat or begin with a quote.
    """
    table, lines = _layout(head), lines_of(head)
    if table.names:
        return len(table.names) > 1 or table.skipped > 1 or table.delimiter in lines[0]
    every = first_rows(table, head)
    rows = [tuple(row) for row in every if len(row) > 1 and _fits(row)]
    if any(any(row[3:]) for row in rows):
        return True
    return 0 < len(rows) == len(every) and (
        len(set(rows)) < len(rows) or all(line[0] == '"' for line in lines)
    )


def _layout(head: bytes) -> Table:
    return table_of(head, _fits)


def _matches(head: bytes) -> bool:
    """Whether the start of a log is unambiguously in the `keys` format.

    Lines of bare numbers are left to the LIRS parser, which yields the same keys. An ascending numeric first
    column is taken for timestamps.
    """
    table = _layout(head)
    if table.names:
        return not has_research_columns(table)
    rows = first_rows(table, head)
    if not all(_is_key(row[0], head) or any(row[3:]) for row in rows) or 2 * sum(map(_fits, rows)) <= len(
        rows
    ):
        return False
    keys = [row[0] for row in rows]
    if any(len(row) > 1 for row in rows):
        return not _are_ascending_numbers(keys)
    return b'"' in head or not all(key.isdecimal() or key == "*" for key in keys)


def _is_key(cell: str, head: bytes) -> bool:
    """Whether a first cell is no prose or JSON: only in quotes may it have spaces and quotes."""
    return bool(_PLAIN_KEY.fullmatch(cell)) or ('"' + cell.replace('"', '""') + '"').encode() in head


def _are_ascending_numbers(keys: list[str]) -> bool:
    numbers = [int(key) for key in keys if key.isdecimal() and len(key) < 20]
    return len(numbers) >= max(len(keys), _FEW) and numbers == sorted(numbers)


def _doubts(head: bytes) -> Iterator[Doubt]:
    """Questions what a log without a header seems to say. A header settles it."""
    table = _layout(head)
    rows = [] if table.names else first_rows(table, head)
    if b"\x1b[" in head:
        yield Doubt("it has a terminal's colour codes, which become part of the keys", changes_keys=True)
    if table.delimiter == "\t" and re.search(rb"(?m)^[^\t\n]*\\[\\tn0]", head):
        yield Doubt("its backslashes may be escapes: use mysql --raw, or save it as CSV", changes_keys=True)
    if not (keys := [row[0] for row in rows]):
        return
    example, is_table = quote_line(keys[0]), any(len(row) > 1 for row in rows)
    if all(map(_TIME.fullmatch, keys)) or (is_table and _are_ascending_numbers(keys)):
        yield Doubt(f"the keys look like times, such as {example}: {_NAME_COLUMNS} time,key,size")
    elif all(map(_WHOLE_LINE.search, keys)) and not is_table:
        yield Doubt(
            f"the keys look like whole lines, such as {example}: separate the columns by commas, and"
            f" {_NAME_COLUMNS} key,size, or only key"
        )
    elif table.delimiter == ";" and not any(row[3:] for row in rows):
        line = quote_line(";".join(next(row for row in rows if len(row) > 1)))
        advice = f"{_NAME_COLUMNS} key;size, or only key"
        yield Doubt(f"the semicolon in {line} may end the key, or be part of it: {advice}", changes_keys=True)
    elif is_table and not any(row[3:] for row in rows):
        advice = f"{_NAME_COLUMNS} key,size, or only key"
        yield Doubt(f"keys are taken to end at the first {table.delimiter!r}: {advice}", is_slight=True)


def _requests(table: Table, rows: Iterator[Row]) -> Iterator[Request | Ignored]:
    names = table.names
    places = [names.index(name) if name in names else None for name in _COLUMNS]
    for place, name in enumerate(names):
        if name and place not in places:
            yield Ignored(f"the column {quote_line(name)}")
    for row in rows:
        if not names and len(row) == 1 and "\n" not in row[0]:
            yield Request(row[0], None, 0.0, "get")
            continue
        cells = [row[at] if at is not None and at < len(row) else "" for at in places] if names else row
        if cells[0] in _SUMS and not any(cells[3:]):
            yield Ignored(f"rows that begin with {cells[0]}, and have no op")
            continue
        try:
            yield _request([*cells, *row[len(names) :]] if names else row)
        except ValueError as error:
            raise malformed(table, row, str(error)) from None


KEYS = LogFormat(
    "keys",
    "your own programs",
    "key[,size[,ttl[,op]]]",
    _matches,
    by_rows(_layout, _requests),
    _doubts,
)
