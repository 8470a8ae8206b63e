"""Takes a query's rows out of DuckDB, and refuses the types whose values would change on the way."""

from collections.abc import Callable, Sequence
from pathlib import Path

import duckdb
import pyarrow as pa
from duckdb.sqltypes import DuckDBPyType

from cacheservice.errors import InvalidArgument

Fetch = Callable[[duckdb.DuckDBPyRelation], pa.Table]
"""Runs a relation, and returns the rows of its Result."""


def all_rows(relation: duckdb.DuckDBPyRelation) -> pa.Table:
    _refuse(relation.types, "Arrow", {"uhugeint", "bignum", "bit", "time with time zone"})
    return relation.to_arrow_table()


def first_rows_as_text(count: int, relation: duckdb.DuckDBPyRelation) -> pa.Table:
    """A Fetch that lets DuckDB format the values, since Python has no type for some of them."""
    rows = relation.limit(count).project("COLUMNS(*)::VARCHAR")
    return rows.to_arrow_table().rename_columns(relation.columns)


def to_file(path: Path, form: str, relation: duckdb.DuckDBPyRelation) -> pa.Table:
    """A Fetch that streams the rows to a csv, json or parquet file, and returns none."""
    if form == "parquet":
        _without_hugeints(relation).write_parquet(str(path))
    elif form == "json":
        objects = relation.set_alias("cacheservice_row").project("to_json(cacheservice_row)")
        objects.write_csv(str(path), header=False, quotechar="", escapechar="")
    elif form == "csv":
        relation.write_csv(str(path))
    else:
        raise ValueError(f"unknown format: {form}")
    return pa.table({})


def _refuse(types: Sequence[object], target: str, lossy: set[str]) -> None:
    """Raises InvalidArgument if the id of a type, or of one nested in it, is in `lossy`."""
    for kind in (each for each in types if isinstance(each, DuckDBPyType)):
        if kind.id in lossy:
            raise InvalidArgument(f"{target} would change values of the type {kind}: cast them to VARCHAR")
        if kind.id in ("list", "array", "struct", "tuple", "map", "union"):
            _refuse([child for _, child in kind.children], target, lossy)


def _without_hugeints(relation: duckdb.DuckDBPyRelation) -> duckdb.DuckDBPyRelation:
    """DuckDB would write 128-bit integers, such as sums, to Parquet as DOUBLE."""
    columns = []
    for number, (name, kind) in enumerate(zip(relation.columns, relation.types, strict=True), 1):
        cast, escaped = "::DECIMAL(38,0)" if kind.id == "hugeint" else "", name.replace('"', '""')
        columns.append(f'#{number}{cast} AS "{escaped}"')
    exact = relation.project(", ".join(columns))
    _refuse(exact.types, "Parquet", {"hugeint", "uhugeint"})
    return exact
