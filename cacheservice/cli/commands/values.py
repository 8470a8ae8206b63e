"""Shows what clients have written: text, binary and compressed values, and collections.

Values are never passed to a codec: unpickling one would run its writer's code.
"""

import math
import zlib
from base64 import b64encode
from operator import itemgetter
from typing import Any, NamedTuple

from cacheservice.cli.terminal.output import printable
from cacheservice.client import Client
from cacheservice.client.values.values import decompress


class Collection(NamedTuple):
    """The contents of a hash, list, set or sorted set."""

    kind: str
    columns: tuple[str, ...]
    rows: list[tuple[str | bytes | float, ...]]

    def lines(self, separator: str) -> list[str]:
        return [separator.join(map(cell_text, row)) for row in self.rows]

    def as_json(self) -> dict[str, Any]:
        return {"collection": self.kind, "elements": list(map(self._row_json, self.rows))}

    def _row_json(self, row: tuple[str | bytes | float, ...]) -> dict[str, Any]:
        element: dict[str, Any] = {}
        for column, cell in zip(self.columns, row, strict=True):
            if isinstance(cell, bytes):
                element |= value_json(cell)
            else:
                element[column] = str(cell) if cell in (math.inf, -math.inf) else cell
        return element


async def read_collection(client: Client, key: str, kind: str, *, raw: bool) -> Collection:
    """Reads all elements, in pages. Raises WrongKind if the key holds another kind of entry by now."""
    if kind == "hash":
        fields = client.hash(key)
        return Collection(
            kind, ("field", "value"), [(name, expand(data, raw=raw)) async for name, data in fields]
        )
    if kind == "list":
        return Collection(kind, ("value",), [(expand(data, raw=raw),) async for data in client.list(key)])
    if kind == "set":
        return Collection(kind, ("member",), [(member,) async for member in client.unsorted_set(key, str)])
    if kind != "sorted_set":
        raise ValueError(f"unknown kind of collection: {kind}")
    pairs = [pair async for pair in client.sorted_set(key, str)]
    pairs.sort(key=itemgetter(1))
    return Collection(kind, ("member", "score"), list(pairs))


def expand(data: bytes, *, raw: bool) -> bytes:
    """Decompresses a value that a client with `compress_above` wrote, unless `raw`."""
    try:
        return data if raw else decompress(data)
    except ValueError, zlib.error:
        return data


def cell_text(cell: str | bytes | float) -> str:
    """Returns one line that is safe for a terminal. Binary data is quoted and escaped, as by redis-cli."""
    if not isinstance(cell, str | bytes):
        return str(cell).removesuffix(".0")
    if isinstance(cell, str):
        return printable(cell)
    try:
        return printable(cell.decode())
    except UnicodeDecodeError:
        escaped = cell.decode("latin-1").encode("unicode_escape").decode().replace('"', r"\"")
        return f'"{escaped}"'


def terminal_text(data: bytes) -> str:
    """Like `cell_text`, but text keeps its line breaks and tabs."""
    text = data.decode(errors="surrogateescape")
    return text if text.replace("\n", "").replace("\t", "").isprintable() else cell_text(data)


def value_json(value: bytes) -> dict[str, str]:
    """Represents a value in JSON: as text if it is valid UTF-8, otherwise in base64."""
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        return {"value_base64": b64encode(value).decode()}
