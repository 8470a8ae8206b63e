"""Reads lists of keys as tools print them: redis-cli, psql, mysql, jq, and our own scan and hotkeys.

A line is one whole key, unless JSON, a table's frame or quotes say where the key ends. A line that could also
be something else is refused.
"""

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from typing import BinaryIO, Final

from cacheservice.keys import to_text
from cacheservice.limits import MAX_KEY_BYTES
from cacheservice.tools.traces.keys import has_columns
from cacheservice.tools.traces.request import (
    Doubt,
    Ignored,
    LogFormat,
    MalformedRecord,
    Request,
    by_lines,
    lines_of,
    quote_line,
)
from cacheservice.tools.traces.tables import MARKUP, column_name

_MAX_JSON_CHARACTERS: Final = 64 << 20
"""Of one value, such as an array."""
_AS_IT_IS: Final = "If each line is one key, add --format list"

_JSON: Final = re.compile(r'\s*(\[\s*([]["{]|$)|\{\s*("[^"]*"\s*:|$))')
_RULE: Final = re.compile(r"[|+]? ?:?-{3,}:? ?([|+] ?:?-{3,}:? ?)*[|+]?")
_FOOTER: Final = re.compile(r"\((\d+) \w+\)|(\d+) rows? in set\b.*")
_EXPRESSION: Final = re.compile(r"\?column\?|(?i:concat(_ws)?)(\(.*\))?")
"""What psql and mysql call a column that builds keys."""
_SCANNED: Final = re.compile(r"([^\t]+)\t(\d+\t[\d.e+-]+\t\d+|bytes\tttl\tversion)(\t.*)?")
_QUOTED: Final = re.compile(r'(?: *\d+\) )?(".*") *')
_REDIS_TEXT: Final = re.compile(r'"([^"\\]|\\(x[0-9a-fA-F]{2}|[nrtab"\\]))*+"')
_CSV_TEXT: Final = re.compile(r'"([^"]|"")*+"')
_DOUBTS: Final = {
    re.compile(
        r"[\0-\x08\x0b-\x1f\x7f\ufeff]"
    ): "it has control characters, such as a terminal's colour codes",
    re.compile(r"""^(b?'.*'|".*|\[['"].*)$"""): "its quotes may be part of the key or not",
    re.compile(r"^(null|NULL|\(nil\)|\\N)$"): "it may stand for a missing value",
    re.compile(
        r"^(?=.*\\)([^\\]|\\[\\tn0])*+$"
    ): "its backslashes may be escapes, which mysql --raw leaves out",
}


def has_frame(head: bytes) -> bool:
    """Whether the text surely is a tool's output, and no access log."""
    lines = lines_of(head)
    return bool(lines) and bool(_JSON.match(lines[0]) or _SCANNED.fullmatch(lines[0]) or _is_table(lines))


def _is_table(lines: list[str]) -> bool:
    return any(_RULE.fullmatch(line.rstrip()) for line in lines[:2])


def _is_header(line: str) -> bool:
    return column_name(line.strip('"')) == "key" or bool(_EXPRESSION.fullmatch(line))


def _read(head: bytes, file: BinaryIO) -> Iterator[Request | Ignored]:
    first = lines_of(head)

    def requests(lines: Iterator[str]) -> Iterator[Request]:
        lines = (line.removesuffix("\n") for line in lines)
        if first and _JSON.match(first[0]):
            return map(_request, _of_json(lines))
        return map(_request, _of_table(first, lines) if _is_table(first) else _of_lines(first, lines))

    return by_lines(requests)(head, file)


def _request(key: str) -> Request:
    if not 0 < len(key.encode(errors="replace")) <= MAX_KEY_BYTES or re.search("[\ud800-\udfff]", key):
        raise MalformedRecord(key, f"a key is text of 1 to {MAX_KEY_BYTES:,} bytes")
    return Request(key, None, 0.0, "get")


def _of_json(lines: Iterator[str]) -> Iterator[str]:
    """A value ends in the line in which its brackets are closed."""
    parts, size, depth = list[str](), 0, 0
    for line in lines:
        parts.append(line)
        size += len(line)
        if size > _MAX_JSON_CHARACTERS:
            raise MalformedRecord(line, "the JSON is too long; print a key in each line, as with jq '.[]'")
        bare = re.sub(r'"([^"\\]|\\.)*+"', "", line)
        depth += bare.count("[") + bare.count("{") - bare.count("]") - bare.count("}")
        if depth <= 0:
            try:
                yield from _keys_in(json.loads("\n".join(parts)))
            except (json.JSONDecodeError, RecursionError) as error:
                raise MalformedRecord(line, f"the JSON that ends here is not valid ({error})") from None
            parts, size, depth = [], 0, 0
    if parts:
        raise MalformedRecord(parts[-1], "the JSON is cut off")


def _keys_in(value: object) -> Iterator[str]:
    match value:
        case str(key) | {"key": str(key)} | {"cache_key": str(key)}:
            yield key
        case list(items) | {"keys": list(items)}:
            if any(isinstance(each, list) and len(each) > 1 for each in items):
                raise MalformedRecord(json.dumps(items[0]), "it is not clear which part of a row is its key")
            yield from chain.from_iterable(map(_keys_in, items))
        case _:
            raise MalformedRecord(json.dumps(value), 'JSON must have strings, or objects with a string "key"')


def _of_table(first: list[str], lines: Iterator[str]) -> Iterator[str]:
    """Reads the aligned tables of psql and mysql. With --skip-column-names, a frame has only rows."""
    has_header = len(first) > 3 and _RULE.fullmatch(first[2].rstrip())
    names, count = ["key"] if re.fullmatch(r"\+-+\+", first[0].rstrip()) and not has_header else [], 0
    for line in lines:
        if _RULE.fullmatch(line.rstrip()):
            continue
        if footer := _FOOTER.fullmatch(line.rstrip()):
            if int(footer[1] or footer[2]) != count:
                raise MalformedRecord(
                    line, f"it follows {count:,} lines with a key; is one empty, or wrapped?"
                )
            names, count = [], 0
            continue
        inner = line.rstrip()[1:-1] if line.startswith("|") and line.rstrip().endswith("|") else line
        cells = [each.strip(" ") for each in ([inner] if len(names) == 1 else re.split(r" \|(?= |$)", inner))]
        if not names:
            names = list(map(column_name, cells))
            if len(names) > 1 and "key" not in names:
                raise MalformedRecord(line, "the column with the keys must be the only one, or be named key")
        elif list(map(column_name, cells)) != names:
            if len(cells) != len(names) or not inner.startswith(" "):
                raise MalformedRecord(line, "it does not fit the table's columns; select only the keys")
            count += 1
            key = cells[names.index("key") if len(names) > 1 else 0]
            if key == "NULL":
                raise MalformedRecord(line, "the key is missing")
            yield key


def _of_lines(first: list[str], lines: Iterator[str]) -> Iterator[str]:
    header = first[0] if first and _is_header(first[0]) else None
    indent = " " if all(line.startswith(" ") for line in first) else ""  # Of psql --tuples-only.
    rows = first[1:] if _may_be_header(first) else first
    separators = [each for each in ",;|" if header is None and all(each in line for line in rows)]
    for line in lines:
        if line == header or MARKUP.match(line) or (header and _FOOTER.fullmatch(line)):
            continue
        if scanned := _SCANNED.fullmatch(line):
            if not scanned[2].startswith("bytes"):
                yield _of_scan(scanned[1])
        elif (quoted := _QUOTED.fullmatch(line)) and (key := _unquoted(quoted[1], is_csv=bool(header))):
            yield key
        else:
            key = line.removeprefix(indent)
            if doubt := _doubt(key, separators, has_header=bool(header)):
                raise MalformedRecord(line, f"{doubt}. {_AS_IT_IS}")
            yield key


def _doubt(line: str, separators: list[str], *, has_header: bool) -> str:
    """Returns why the line may not be a key as it stands."""
    for pattern, doubt in _DOUBTS.items():
        if pattern.search(line):
            return doubt
    if line != line.strip() or "\t" in line or (" " in line and not has_header):
        return "it has spaces or tabs, so it may be a remark or a row. Put such a key in quotes"
    if not has_header and (separators or has_columns(line)):
        return (
            "it may be one key, or a row. Print only the keys, or CSV with a first line such as key,size."
            " For an access log of key,size without that line, add --format keys"
        )
    return ""


def _of_scan(cell: str) -> str:
    """`cacheservice scan` quotes only the keys that are not printable."""
    key = _unquoted(cell, is_csv=False) if cell.startswith('"') else None
    return key if key and not key.isprintable() else cell


def _unquoted(text: str, *, is_csv: bool) -> str | None:
    """Returns None if the quotes are not those of redis-cli, JSON or CSV."""
    if not is_csv:
        if _REDIS_TEXT.fullmatch(text):
            return to_text(text[1:-1].encode().decode("unicode_escape").encode("latin-1"))
        with suppress(json.JSONDecodeError):
            return str(json.loads(text))
    return text[1:-1].replace('""', '"') if _CSV_TEXT.fullmatch(text) else None


def _may_be_header(lines: list[str]) -> bool:
    """Whether only the first line has no namespace, or is no number."""
    first, *others = lines or [""]
    if not others or ":" in first or MARKUP.match(first):
        return False
    return all(":" in line for line in others) or (all(map(str.isdecimal, others)) and not first.isdecimal())


def _doubts(head: bytes) -> Iterator[Doubt]:
    lines = lines_of(head)
    if _may_be_header(lines) and not (_is_header(first := lines[0]) or has_frame(head)):
        yield Doubt(f"{quote_line(first)} is taken for a key. If it names the column, call that key")


def _whole_lines(lines: Iterator[str]) -> Iterator[Request]:
    return (_request(line.removesuffix("\n")) for line in lines)


PRINTED: Final = LogFormat(
    "printed", "redis-cli, psql, mysql, jq and others", "key", has_frame, _read, _doubts
)
LIST: Final = LogFormat(
    "list", "any program; it is never detected", "key", lambda _: False, by_lines(_whole_lines)
)
