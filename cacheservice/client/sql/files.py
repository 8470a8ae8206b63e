"""Lets DuckDB infer the types of CSV and JSON files from all their rows.

By default it takes the first 20,480, and rounds a later 19.99 if those had only integers.

That takes further passes, so for a quick look at a large file, give `read_csv` a `sample_size`. `query` and
`query_table` take the types from the first rows.
"""

import re
from pathlib import PurePath
from typing import Final

import duckdb

from cacheservice.client.sql.tokens import FILE, file_name, groups, quoted, tokens

_READER: Final = re.compile(r"read_(csv|json|ndjson)(_auto)?")
_OWN_CHOICE: Final = re.compile(rb"(sample_size|files_to_sniff|maximum_sample_files)\b", re.IGNORECASE)
_ANY: Final = re.compile(rb".")
_CTE: Final = re.compile(
    rb"""["']([^"']+)["']\s*(\([^()]*\)\s*)?AS\s*((NOT\s+)?MATERIALIZED\s*)?\(""", re.IGNORECASE
)
_TABLES: Final = "SELECT lower(table_name) FROM information_schema.tables"


def with_whole_samples(database: duckdb.DuckDBPyConnection, statement: str) -> str:
    """Returns the statement with options for the readers that it calls or implies."""
    text = statement.encode()
    for file in reversed(list(tokens(statement, FILE))):
        before, name, after = text[: file.start()], file_name(file), text[file.end() :]
        kind, literal = file[4].decode().lower(), "'" + name.replace("'", "''") + "'"
        # Only a table can be LATERAL, and only once have an alias.
        if not _parses(database, before, "LATERAL (FROM t)", after) or _is_table(database, statement, file):
            continue
        if kind == "parquet":  # It has its types. In quotes, rounding.py can put a table in its place.
            text = b"%b %b %b" % (before, literal.encode(), after)
            continue
        reader = f"read_{'json' if 'json' in kind else 'csv'}({literal})"
        if _parses(database, before, f"{reader} AS t", after):
            reader += f" AS {quoted(PurePath(name).name.partition('.')[0] or name)}"
        text = b"%b %b %b" % (before, reader.encode(), after)
    calls = [each for each in groups(text.decode()) if _READER.fullmatch(each.word)]
    for call in sorted(calls, key=lambda each: -each.end):
        arguments = text[call.opening : call.end].decode()
        if not any(tokens(arguments, _OWN_CHOICE)):
            files = b"files_to_sniff" if "csv" in call.word else b"maximum_sample_files"
            comma = b"" if list(tokens(arguments, _ANY))[-2][0] == b"," else b","
            text = b"%b%b sample_size = -1, %b = -1%b" % (
                text[: call.end - 1],
                comma,
                files,
                text[call.end - 1 :],
            )
    return text.decode()


def _is_table(database: duckdb.DuckDBPyConnection, statement: str, file: re.Match[bytes]) -> bool:
    """Whether a table, a view or a WITH clause has the name. Without quotes, `a.csv` is also `csv` in `a`."""
    name = file_name(file).lower()
    tables = {each for (each,) in database.execute(_TABLES).fetchall()}
    tables.update(each[1].decode().lower() for each in tokens(statement, _CTE))
    return (name if file[1] or file[2] else name.rpartition(".")[2]) in tables


def _parses(database: duckdb.DuckDBPyConnection, before: bytes, middle: str, after: bytes) -> bool:
    try:
        database.extract_statements(f"{before.decode()} {middle} {after.decode()}")
    except duckdb.Error:
        return False
    return True
