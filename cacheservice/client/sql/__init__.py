"""SQL over cached entries: nodes export columns, and DuckDB runs the query here. See docs/guides/sql.md."""

try:
    from cacheservice.client.sql.engine import QueryEngine, Result
    from cacheservice.client.sql.source import Report
    from cacheservice.client.sql.table import Table, TableOptions
except ModuleNotFoundError as error:
    raise ImportError(f"SQL and tables need {error.name}: pip install 'cacheservice[sql]'") from error

__all__ = ["QueryEngine", "Report", "Result", "Table", "TableOptions"]
