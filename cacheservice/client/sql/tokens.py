"""Finds parts of a statement outside its strings and comments. Places are in bytes."""

import re
from collections.abc import Iterator
from operator import attrgetter
from typing import Final, NamedTuple

import duckdb

FILE: Final = re.compile(
    rb"""(?<!\.)(?:(')|("))?((?(1)(?:[^']|'')|(?(2)[^"]|[\w.]))+\.([ct]sv|parquet|(?:nd)?jsonl?)"""
    rb"""(?:\.gz|\.zst)?)(?(1)'|(?(2)"|(?![\w.])))""",
    re.IGNORECASE,
)
"""A file's name in either kind of quotes, or in none. The groups 3 and 4 are the name and its format."""
_WORD: Final = re.compile(rb'"?(\w+)"?|\S')


class Group(NamedTuple):
    """A pair of parentheses, with the word before it if there is one, as in a call."""

    word: str
    """In lower case."""
    start: int
    opening: int
    end: int


def quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def file_name(file: re.Match[bytes]) -> str:
    return file[3].decode().replace("''", "'") if file[1] else file[3].decode()


def tokens(statement: str, pattern: re.Pattern[bytes]) -> Iterator[re.Match[bytes]]:
    text = statement.encode()
    places = (place for place, kind in duckdb.tokenize(statement) if kind != duckdb.token_type.comment)
    return filter(None, (pattern.match(text, place) for place in places))


def groups(statement: str) -> list[Group]:
    """Returns them in the order of their starts."""
    found, opened, word = list[Group](), list[Group](), None
    for token in tokens(statement, _WORD):
        if token[0] == b"(":
            name, start = (word[1].decode().lower(), word.start()) if word else ("", token.start())
            opened.append(Group(name, start, token.start(), 0))
        elif token[0] == b")" and opened:
            found.append(opened.pop()._replace(end=token.end()))
        word = token if token[1] else None
    return sorted(found, key=attrgetter("start"))
