"""Types and helpers shared by the parsers of access logs."""

import io
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import compress, count, repeat
from typing import BinaryIO, NamedTuple

from cacheservice.util.text_files import ENCODING

_SHOWN_CHARACTERS = 100
_MARK = "\ufeff"
"""Files that were joined each begin with a byte order mark."""


class Request(NamedTuple):
    """A request in an access log. All reads are "get", all writes "set", and all removals "delete".

    With `read_trace(follows_ttls=True)`, there are also "change", a write that keeps the time to live,
    and "expire", which only sets that.
    """

    key: str
    size: int | None
    """Size of the value in bytes; None if unknown."""
    ttl: float
    """Time to live in seconds; 0 if there is none, or if it is unknown."""
    op: str
    time: float | None = None
    """Seconds since a moment that is the same for the whole log; None if unknown."""


class Ignored(NamedTuple):
    """A logged command or option that affects the cache, but cannot be expressed as a Request."""

    description: str
    times: int = 1


class Doubt(NamedTuple):
    """A sign that a log, although it can be read, does not mean what it is read as."""

    text: str
    changes_keys: bool = False
    """Whether the keys that are read may differ from the real ones."""
    is_slight: bool = False
    """Whether it is worth a warning only where keys must be whole."""


Reader = Callable[[bytes, BinaryIO], Iterator[Request | Ignored]]
"""Yields the requests of a log, given its beginning and all of it."""


class MalformedRecord(ValueError):
    """A line or record does not match the format of its access log."""

    def __init__(self, record: str, cause: str = "") -> None:
        super().__init__(record)
        self.cause = cause


@dataclass(frozen=True, slots=True)
class LogFormat:
    """A format of access logs."""

    name: str
    written_by: str
    form: str
    """Syntax of one request, for error messages."""
    matches: Callable[[bytes], bool]
    """Whether a log that begins like this has this format."""
    read: Reader
    """Raises MalformedRecord with the location of an invalid record."""
    doubts: Callable[[bytes], Iterable[Doubt]] = lambda _: ()
    """Questions a log that begins like this."""


def quote_line(line: str) -> str:
    """Truncates and quotes a log line for an error message."""
    return repr(line.rstrip("\n")[:_SHOWN_CHARACTERS])


def split_lines(head: bytes) -> list[str]:
    return re.split(r"\r\n?|\n", head.decode(ENCODING, "replace").replace(f"\n{_MARK}", "\n"))


def lines_of(head: bytes) -> list[str]:
    """Returns the complete lines at the beginning of a log, or a single one that is cut off.

    Empty lines are left out. Returns none if it is not text.
    """
    if b"\0" in head:
        return []
    *lines, last = split_lines(head)
    return list(filter(str.strip, lines)) or list(filter(str.strip, [last]))


def all_lines_match(line: re.Pattern[str]) -> Callable[[bytes], bool]:
    """Returns a format detector that checks every line at the start of a log against the pattern."""

    def matches(head: bytes) -> bool:
        lines = lines_of(head)
        return bool(lines) and all(map(line.match, lines))

    return matches


def by_lines(read: Callable[[Iterator[str]], Iterator[Request | Ignored]]) -> Reader:
    """Makes a reader of logs from a reader of lines.

    The lines end with "\\n", except perhaps the last, and none is empty. `read` raises MalformedRecord for
    a line that is not of its format.
    """

    def read_file(_: bytes, file: BinaryIO) -> Iterator[Request | Ignored]:
        numbers = count(1)
        with io.TextIOWrapper(file, ENCODING) as text:
            try:
                # `compress` takes a number for each line, which counts them faster than `enumerate`.
                lines = map(str.removeprefix, compress(text, numbers), repeat(_MARK))
                yield from read(filter(str.strip, lines))
            except MalformedRecord as error:
                where = f"line {next(numbers) - 1}: {quote_line(str(error))}"
                raise MalformedRecord(where, error.cause) from None

    return read_file
