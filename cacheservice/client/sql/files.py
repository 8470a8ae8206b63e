"""Lets DuckDB infer the types of CSV and JSON files from all their rows.

By default it takes the first 20,480, and rounds a later 19.99 if those had only integers.
"""

from __future__ import annotations

import re
from collections.abc import Container
from pathlib import PurePath
from typing import Final

import duckdb

from cacheservice.client.sql.tokens import FILE, groups, quoted, tokens

_READER: Final = re.compile(r"read_(csv|json|ndjson)(_auto)?")
_OWN_CHOICE: Final = re.compile(rb"(sample_size|files_to_sniff|maximum_sample_files)\b", re.IGNORECASE)


def with_whole_samples(database: duckdb.DuckDBPyConnection, statement: str, tables: Container[str]) -> str:
    """Returns the statement with options for the readers that it calls or implies. `tables` are no files."""
    text = statement.encode()
    for file in reversed(list(tokens(statement, FILE))):
        before, name, after = text[: file.start()], file[2].decode(), text[file.end() :]
        kind = file[3].decode().lower()
        # Only a table can be LATERAL, and only once have an alias.
        if (
            kind == "parquet"
            or name.lower() in tables
            or not _parses(database, before, "LATERAL (FROM t)", after)
        ):
            continue
        reader = f"read_{'json' if 'json' in kind else 'csv'}('{name}')"
        if _parses(database, before, f"{reader} AS t", after):
            reader += f" AS {quoted(PurePath(name).name.partition('.')[0] or name)}"
        text = b"%b %b %b" % (before, reader.encode(), after)
    calls = [each for each in groups(text.decode()) if _READER.fullmatch(each.word)]
    for call in sorted(calls, key=lambda each: -each.end):
        arguments = text[call.opening : call.end].decode()
        if not any(tokens(arguments, _OWN_CHOICE)):
            files = b"files_to_sniff" if "csv" in call.word else b"maximum_sample_files"
            comma = b"" if arguments[:-1].rstrip().endswith(",") else b","
            text = b"%b%b sample_size = -1, %b = -1%b" % (
                text[: call.end - 1],
                comma,
                files,
                text[call.end - 1 :],
            )
    return text.decode()


def _parses(database: duckdb.DuckDBPyConnection, before: bytes, middle: str, after: bytes) -> bool:
    try:
        database.extract_statements(f"{before.decode()} {middle} {after.decode()}")
    except duckdb.Error:
        return False
    return True
