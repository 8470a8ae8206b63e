"""Refuses a statement in which DuckDB would round text, so that "19.99" equals 20.

DuckDB converts text and JSON to the type of the number beside it, and has no setting against that. Such a
cast shows in the statement's plan, as one that the statement does not spell out.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from itertools import count
from typing import Any, Final

import duckdb

from cacheservice.errors import InvalidArgument

Parameters = Sequence[Any] | Mapping[str, Any]

_ROUNDS: Final = re.compile(r"U?(INTEGER|(TINY|SMALL|BIG|HUGE)INT)|DECIMAL|BIGNUM")
_CAST: Final = re.compile(rb"::|(try_)?cast\b", re.IGNORECASE)
_PARAMETER: Final = re.compile(rb"\?(\d*)|\$(\w+)")
_FILE: Final = re.compile(rb"""(['"])([^'"]+\.(?:[ct]sv|parquet|(?:nd)?jsonl?)(?:\.gz|\.zst)?)\1""")


def refuse_rounding(
    database: duckdb.DuckDBPyConnection,
    statement: str,
    parameters: Parameters,
    tables: Mapping[str, object],
    definitions: Sequence[str],
) -> None:
    """Raises InvalidArgument. Other mistakes are left to the statement's execution.

    `tables` are the registered ones, and `definitions` the statements that have created views and macros.
    """
    with ExitStack() as stack, suppress(duckdb.Error):
        statement = _with_literals(statement, parameters)
        # DuckDB serializes no plan that reads a stream or a file, so empty tables stand in for them.
        for name, table in tables.items():
            stack.callback(database.register, name, table)
            _stand_in(database, name)
        for name in {found[2].decode() for found in _tokens(statement, _FILE)} - tables.keys():
            with suppress(duckdb.Error):
                _stand_in(database, name)
                stack.callback(database.unregister, name)
        [(plan,)] = database.execute("SELECT json_serialize_plan(?)", [statement]).fetchall()
        texts = [each.encode() for each in (statement, *definitions)]
        for cast in _nodes(json.loads(plan)):
            if _rounds_text(cast) and not _is_spelt_out(cast, texts):
                name = cast["children"][0].get("alias") or "text"
                raise InvalidArgument(
                    f"{name} is text or JSON, which would be rounded to {cast['return_type']['id']}, so that"
                    ' "19.99" equals 20: cast it, as in price::DOUBLE = 20, or compare it with text'
                )


def _stand_in(database: duckdb.DuckDBPyConnection, name: str) -> None:
    real = database.sql(f"FROM {_quoted(name)}")
    columns = (
        f"NULL::{kind} AS {_quoted(each)}" for each, kind in zip(real.columns, real.types, strict=True)
    )
    database.register(name, database.sql(f"SELECT {', '.join(columns)}"))


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def _tokens(statement: str, pattern: re.Pattern[bytes]) -> Iterator[re.Match[bytes]]:
    text = statement.encode()
    return filter(None, (pattern.match(text, position) for position, _ in duckdb.tokenize(statement)))


def _with_literals(statement: str, parameters: Parameters) -> str:
    """Puts the parameters' values in their places, because their types decide the casts."""
    given = parameters.items() if isinstance(parameters, Mapping) else enumerate(parameters, 1)
    values = {str(name).lower(): value for name, value in given}
    text, parts, end, numbers = statement.encode(), [], 0, count(1)
    for found in _tokens(statement, _PARAMETER):
        name = (found[1] or found[2] or b"").decode().lower() or str(next(numbers))
        parts += [text[end : found.start()].decode(), f"({duckdb.ConstantExpression(values.get(name))})"]
        end = found.end()
    return "".join([*parts, text[end:].decode()])


def _nodes(plan: object) -> Iterator[dict[str, Any]]:
    pending = [plan]
    while pending:
        if isinstance(node := pending.pop(), dict):
            yield node
            pending += node.values()
        elif isinstance(node, list):
            pending += node


def _rounds_text(node: dict[str, Any]) -> bool:
    target = node.get("return_type", {}).get("id", "")  # The query of a new view has no types yet.
    if node.get("type") != "OPERATOR_CAST" or not _ROUNDS.fullmatch(target):
        return False
    source = node["children"][0]
    if source["type"] == "VALUE_CONSTANT":  # As in id = '5'.
        value = source["value"]
        is_text = value["type"]["id"] == "VARCHAR" and target != "DECIMAL"
        return is_text and bool(re.search(r"\.\d*[1-9]", str(value.get("value"))))
    return bool(source.get("return_type", {}).get("id") == "VARCHAR")


def _is_spelt_out(cast: dict[str, Any], texts: Sequence[bytes]) -> bool:
    """An implicit cast has the place of what it converts."""
    place = cast.get("query_location", 0)
    is_own = place != cast["children"][0].get("query_location")
    return is_own and any(place < len(text) and _CAST.match(text, place) for text in texts)
