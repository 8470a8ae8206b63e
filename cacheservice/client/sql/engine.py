"""Runs queries on DuckDB, which reads tables as Arrow streams."""

import asyncio
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from tempfile import TemporaryDirectory
from typing import Any, Self

import duckdb
import pyarrow as pa
from duckdb._sources import ArrowScanSource

from cacheservice.client.sql.fetching import Fetch, all_rows
from cacheservice.client.sql.files import with_whole_samples
from cacheservice.client.sql.rounding import Parameters, refuse_rounding
from cacheservice.client.sql.source import Reading, Report
from cacheservice.client.sql.table import Table
from cacheservice.errors import InvalidArgument, ResourceExhausted

_VIEWS = "SELECT lower(view_name), sql FROM duckdb_views() WHERE NOT internal AND view_name NOT LIKE '%:'"
_OPEN_COMMENT = re.compile(rb"(?s)/\*(?!.*\*/)")
_IDENTIFIER = re.compile(rb'"((?:[^"]|"")*)"|([\w$\x80-\xff]+)')


@dataclass(frozen=True)
class Result:
    """The rows of a query, in memory. Polars and pandas read it as an Arrow stream."""

    arrow: pa.Table
    report: Report

    @property
    def columns(self) -> list[str]:
        return list(self.arrow.column_names)

    def rows(self) -> list[tuple[Any, ...]]:
        """Returns the rows as Python values. DuckDB's 128-bit integers, such as sums, become int."""
        return list(zip(*map(_python_values, self.arrow.columns), strict=True))

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return self.arrow.__arrow_c_stream__(requested_schema)


class QueryEngine:
    """A DuckDB database in memory, which runs one query at a time.

    `table` is `cache.table`, for `entries` and for the prefixes that queries name. Queries run in a thread,
    so that the caller can be interrupted while they wait for a node.
    """

    def __init__(self, table: Callable[..., Table], tables: Mapping[str, Any] | None = None) -> None:
        self._table = table
        self._tables = {"entries": table("", kind="entries")}
        self._tables |= {name.lower(): each for name, each in (tables or {}).items()}
        self._reading = Reading()
        self._may_have_views = False
        self._definitions: list[str] = []
        """The statements that may have created views or macros."""
        self._folder = TemporaryDirectory(prefix="cacheservice-sql-")
        self._database = duckdb.connect(config={"temp_directory": self._folder.name})
        self._database.execute("SET python_enable_replacements = false; SET enable_progress_bar = false")
        self._thread = ThreadPoolExecutor(1, "cacheservice-sql")
        self._running: Future[Result] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._interrupt()
        self._thread.shutdown()
        self._database.close()
        self._folder.cleanup()

    def run(self, query: str, parameters: Parameters = (), *, fetch: Fetch = all_rows) -> Result:
        """Runs the query's statements, and returns the result of the last one."""
        try:
            return self._submit(query, parameters, fetch).result()
        finally:
            self._interrupt()

    async def run_and_close(self, query: str, parameters: Parameters) -> Result:
        try:
            return await asyncio.wrap_future(self._submit(query, parameters, all_rows))
        finally:
            await asyncio.shield(asyncio.to_thread(self.close))

    def _submit(self, query: str, parameters: Parameters, fetch: Fetch) -> Future[Result]:
        def work() -> None:
            if running.set_running_or_notify_cancel():
                try:
                    running.set_result(self._execute(query, parameters, fetch))
                except BaseException as error:
                    running.set_exception(error)

        # Not the executor's own future: Ctrl-C can end `submit` after the query has begun.
        running: Future[Result] = Future()
        self._reading, self._running = Reading(), running
        self._thread.submit(work)
        return running

    def _interrupt(self) -> None:
        # DuckDB forgets an interrupt that comes before its query has begun.
        while self._running is not None and not (self._running.cancel() or self._running.done()):
            self._database.interrupt()
            self._reading.stop()
            wait([self._running], timeout=0.05)

    def _execute(self, query: str, parameters: Parameters, fetch: Fetch) -> Result:
        database, reading = self._database, self._reading
        tables: list[Table] = []
        try:
            registered = self._register(query)
            tables = [each.obj for each in registered.values() if isinstance(each, _Scans)]
            statements, rest = split_statements(query)
            *leading, last = [*statements, rest] if rest else statements or [query]
            for statement in leading:
                database.execute(self._checked(statement, (), registered))
            relation = database.sql(self._checked(last, parameters, registered), params=parameters or None)
            return Result(pa.table({}) if relation is None else fetch(relation), reading.report)
        except (duckdb.Error, pa.ArrowException, OSError) as error:
            if reading.error is not None:
                raise reading.error from None
            if isinstance(error, duckdb.BinderException):
                raise InvalidArgument("\n".join([str(error), *_without_fields(tables)])) from error
            if isinstance(error, duckdb.CatalogException):
                hint = f'The tables are {", ".join(self._tables)}, and prefixes written like "user:".'
                raise InvalidArgument(f"{error}\n{hint}") from error
            is_memory = isinstance(error, duckdb.OutOfMemoryException)
            raise (ResourceExhausted if is_memory else InvalidArgument)(str(error)) from error
        finally:
            reading.stop()

    def _checked(self, statement: str, parameters: Parameters, tables: Mapping[str, object]) -> str:
        statement = with_whole_samples(self._database, statement)
        refuse_rounding(self._database, statement, parameters, tables, self._definitions)
        if {"view", "macro", "function"} & set(map(str.lower, _identifiers(statement))):
            self._definitions.append(statement)
        return statement

    def _register(self, query: str) -> dict[str, object]:
        """Registers and returns the tables that the query mentions. Others need no inference."""
        tables: dict[str, object] = {}
        prefixes: dict[str, str] = {}
        for name in dict.fromkeys(self._mentioned(query)):
            table: object = self._tables.get(name.lower())
            if table is None and name.endswith(":"):
                if (other := prefixes.setdefault(name.lower(), name)) != name:
                    raise InvalidArgument(f"SQL ignores case: give {name!r} and {other!r} names of their own")
                table = self._table_for(name)
            if isinstance(table, Table):
                table.infer(self._reading)
                table = _Scans(table, lambda: self._reading)
            if table is not None:
                self._database.register(name, table)
                tables[name] = table
        return tables

    def _mentioned(self, query: str) -> Iterator[str]:
        """Yields the identifiers of a query, of the views that it names, and of the tables that it lists."""
        names = list(_identifiers(query))
        if {"show", "tables"} <= (words := set(map(str.lower, names))) or "information_schema" in words:
            names += self._tables
        views = dict(self._database.execute(_VIEWS).fetchall()) if self._may_have_views else {}
        self._may_have_views |= "view" in words
        while names:
            yield (name := names.pop(0))
            names += _identifiers(views.pop(name.lower(), ""))

    def _table_for(self, prefix: str) -> Table:
        """Returns the values under a prefix or, if there are none, its collections."""
        table = self._table(prefix)
        table.infer(self._reading)
        if table.columns:
            return table
        batches = self._table(prefix, kind="entries").reader(["kind"], self._reading)
        kinds = {kind for batch in batches for kind in batch[0].unique().to_pylist()}
        if len(kinds) > 1:
            raise InvalidArgument(f"{prefix!r} has the kinds {sorted(kinds)}: declare a table with one kind")
        return self._table(prefix, kind=kinds.pop()) if kinds else table


class _Scans(ArrowScanSource):
    """Opens a new stream for each scan of a table, with only the columns of that scan.

    The base class is private to DuckDB, hence the narrow range of versions in pyproject.toml. The public
    Arrow stream interface has no way to ask for columns, and pyarrow's Dataset cannot be implemented in
    Python without leaving its native half uninitialized.
    """

    schema_is_stable = True

    def __init__(self, table: Table, reading: Callable[[], Reading]) -> None:
        super().__init__(table)
        self._reading = reading

    def __arrow_c_schema__(self) -> object:
        return self.obj.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return self.stream(None, ())[0]

    def stream(self, columns: Sequence[int] | None, filters: object) -> tuple[object, bool]:  # noqa: ARG002
        names = self.obj.schema.names
        chosen = [names[column] for column in columns] if columns else None
        return self.obj.reader(chosen, self._reading()).__arrow_c_stream__(), chosen is not None


def split_statements(script: str) -> tuple[list[str], str]:
    """Returns the statements that end with a semicolon, and the rest unless it has only comments."""
    text, statements = script.encode(), []
    start: int | None = None
    for position, kind in duckdb.tokenize(script):
        if text.startswith(b";", position):
            if start is not None:
                statements.append(text[start:position].decode())
            start = None
        elif start is None and (kind != duckdb.token_type.comment or _OPEN_COMMENT.match(text, position)):
            start = position
    return statements, "" if start is None else text[start:].decode()


def _identifiers(query: str) -> Iterator[str]:
    text = query.encode()
    for position, _ in duckdb.tokenize(query):
        if match := _IDENTIFIER.match(text, position):
            yield (match[2] or match[1]).decode().replace('""', '"')


def _without_fields(tables: list[Table]) -> Iterator[str]:
    for table in tables:
        if not table.columns and table.kind != "entries":
            found = f"No fields were found in entries of the kind {table.kind!r} under {table.prefix!r}."
            yield f"{found} Check the prefix, or declare the table's kind, format or columns."


def _python_values(column: pa.ChunkedArray) -> list[Any]:
    values: list[Any] = column.to_pylist()
    if column.type == pa.decimal128(38, 0):
        return [None if value is None else int(value) for value in values]
    return values
