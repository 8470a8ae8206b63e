"""Refuses a statement in which DuckDB would round text, so that "19.99" equals 20.

DuckDB converts text and JSON to the type of the number beside it, and has no setting against that. Such a
cast shows in the statement's plan, as one that the statement does not spell out.

DuckDB serializes no plan that reads a stream or a file, so empty tables stand in for them. Where that fails,
as within a macro, only EXPLAIN is left, which has no types: then every such cast is refused.

That is so for a file behind a macro, `query_table` or a view in another schema. The remedy is to copy its
rows first, with CREATE TABLE.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from itertools import count
from typing import Any, Final

import duckdb

from cacheservice.client.sql.tokens import FILE, file_name, groups, quoted, tokens
from cacheservice.errors import InvalidArgument

Parameters = Sequence[Any] | Mapping[str, Any]

_ROUNDS: Final = re.compile(r"U?(INTEGER|(TINY|SMALL|BIG|HUGE)INT)|DECIMAL|BIGNUM")
_CAST: Final = re.compile(rb"::|(try_)?cast\b", re.IGNORECASE)
_PARAMETER: Final = re.compile(rb"\?(\d*)|\$(\w+)")
_READS: Final = re.compile(r"\bread_\w+\s*\(", re.IGNORECASE)
_QUERY: Final = re.compile(rb"\(\s*(select|from|with)\b", re.IGNORECASE)
_EXPLAINED_CAST: Final = re.compile(rf"(CAST\((-?[\d.]+|NULL|'-?\d+'))? AS (?:{_ROUNDS.pattern})[()]")
_READERS: Final = """
SELECT DISTINCT function_name FROM duckdb_functions()
WHERE function_type = 'table' AND function_name NOT IN ('query', 'query_table')
"""
"""Those two can hold comparisons, which a table in their place would hide."""
_VIEWS: Final = (
    "SELECT view_name, sql, temporary FROM duckdb_views() WHERE NOT internal ORDER BY temporary DESC"
)
_SUMMARIZE: Final = re.compile(r"\s*summarize\b\s*(?:(?=(select|from|with)\b)|)", re.IGNORECASE)
_REGISTERED: Final = "__duckdb_source_"
"""In the definition of the view that stands for a registered table."""
_ADVICE: Final = 'so that "19.99" equals 20'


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
        for name, table in tables.items():
            stack.callback(database.register, name, table)
            database.register(name, database.sql(_empty(database, quoted(name))))
        if summary := _SUMMARIZE.match(statement):  # Its own casts are of counts.
            statement = ("" if summary[1] else "FROM ") + statement[summary.end() :]
        _check(database, _with_literals(statement, parameters), definitions)


def _check(database: duckdb.DuckDBPyConnection, statement: str, definitions: Sequence[str]) -> None:
    texts, text = [statement, *definitions], statement.encode()
    plan = {} if _READS.search(statement) else _plan(database, statement)  # Each plan reads the files.
    if has_files := not plan or _reads_files(plan):
        with ExitStack() as stack:
            texts += _replace_views(database, statement, stack)
            texts.append(_without_files(database, statement, stack))
            plan = _plan(database, texts[-1])
    if "MULTI" in plan.get("error_message", ""):  # A PIVOT, whose columns depend on its rows.
        for group in groups(statement):
            if _QUERY.match(text, group.opening):
                _check(database, text[group.opening + 1 : group.end - 1].decode(), definitions)
    elif has_files and plan["error"]:
        _refuse_any_cast(database, statement)
    encoded = [each.encode() for each in texts]
    for cast in _nodes(plan):
        if _rounds_text(cast) and not _is_spelt_out(cast, encoded):
            name = cast["children"][0].get("alias") or "text"
            raise InvalidArgument(
                f"{name} is text or JSON, which would be rounded to {cast['return_type']['id']}, {_ADVICE}:"
                " cast it, as in price::DOUBLE = 20, or compare it with text"
            )


def _plan(database: duckdb.DuckDBPyConnection, statement: str) -> dict[str, Any]:
    [(text,)] = database.execute("SELECT json_serialize_plan(?)", [statement]).fetchall()
    return dict(json.loads(text))


def _reads_files(plan: dict[str, Any]) -> bool:
    """Whether the statement is valid, and yet has no plan. DuckDB has no error code for that."""
    return "serializ" in plan.get("error_message", "").lower()


def _replace_views(database: duckdb.DuckDBPyConnection, statement: str, stack: ExitStack) -> list[str]:
    """Puts a temporary view that reads no files in the place of each view. Returns their definitions."""
    views = [each for each in database.execute(_VIEWS).fetchall() if _REGISTERED not in each[1]]
    definitions, taken = list[str](), set[str]()
    for name, sql, is_temporary in views if any(v[0].lower() in statement.lower() for v in views) else ():
        with suppress(duckdb.Error):
            rest = sql.removeprefix("CREATE TEMP VIEW " if is_temporary else "CREATE VIEW ")
            if rest.startswith((f"{name} ", f"{quoted(name)} ")) and name.lower() not in taken:
                taken.add(name.lower())
                definitions.append(_without_files(database, f"CREATE TEMP VIEW {rest}", stack))
                own, aside = quoted(name), quoted(f"{name} (set aside)")
                if is_temporary:
                    database.execute(f"ALTER VIEW temp.{own} RENAME TO {aside}")
                    stack.callback(_undo, database, f"ALTER VIEW temp.{aside} RENAME TO {own}")
                database.execute(definitions[-1])
                stack.callback(_undo, database, f"DROP VIEW temp.{own}")
    return definitions


def _undo(database: duckdb.DuckDBPyConnection, statement: str) -> None:
    """Outlasts Ctrl-C, or later queries would read the stand-in."""
    while True:
        with suppress(duckdb.InterruptException):
            database.execute(statement)
            return


def _without_files(database: duckdb.DuckDBPyConnection, statement: str, stack: ExitStack) -> str:
    """Returns the statement with empty tables for its calls of readers, and registers some for its files."""
    readers = {name for (name,) in database.execute(_READERS).fetchall()}
    text, parts, done = statement.encode(), [], 0
    for word, start, _, end in groups(statement):
        if word in readers and start >= done:
            call = text[start:end].decode()
            with suppress(duckdb.Error):  # Its arguments may be columns.
                if word.startswith("read_") or _reads_files(_plan(database, f"FROM {call}")):
                    empty = _empty(database, call, has_filename="filename" in statement.lower())
                    parts += [text[done:start].decode(), f"({empty})"]
                    done = end
    statement = "".join([*parts, text[done:].decode()])
    for name in set(map(file_name, tokens(statement, FILE))):
        with suppress(duckdb.Error):
            if _reads_files(_plan(database, f"FROM {quoted(name)}")):
                database.register(name, database.sql(_empty(database, quoted(name))))
                stack.callback(database.unregister, name)
    return statement


def _empty(database: duckdb.DuckDBPyConnection, source: str, *, has_filename: bool = False) -> str:
    """Returns a query with the columns of a source. Readers have the column filename only on request."""
    real = database.sql(f"FROM {source}")
    types = dict(zip(real.columns, map(str, real.types), strict=True))
    if has_filename:
        types.setdefault("filename", "VARCHAR")
    return "SELECT " + ", ".join(f"NULL::{kind} AS {quoted(name)}" for name, kind in types.items())


def _refuse_any_cast(database: duckdb.DuckDBPyConnection, statement: str) -> None:
    [(output,)] = database.execute("SELECT current_setting('explain_output')").fetchall()
    database.execute("SET explain_output = 'all'")
    try:
        (_, plan), *_ = database.execute(f"EXPLAIN (FORMAT json) {statement}").fetchall()
    finally:
        database.execute("SET explain_output = ?", [output])
    if not all(of_number for of_number, *_ in _EXPLAINED_CAST.findall(plan)):
        raise InvalidArgument(
            "the query converts something to an integer or a decimal, and its source hides whether that is"
            f" text, which would be rounded, {_ADVICE}: copy the rows first, with CREATE TABLE t AS FROM ..."
        )


def _with_literals(statement: str, parameters: Parameters) -> str:
    """Puts the parameters' values in their places, because their types decide the casts."""
    given = parameters.items() if isinstance(parameters, Mapping) else enumerate(parameters, 1)
    values = {str(name).lower(): value for name, value in given}
    text, parts, end, numbers = statement.encode(), [], 0, count(1)
    for found in tokens(statement, _PARAMETER):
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
    if node.get("type") != "OPERATOR_CAST":
        return False
    target = node.get("return_type", {}).get("id", "")  # The query of a new view has no types yet.
    if not _ROUNDS.fullmatch(target):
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
