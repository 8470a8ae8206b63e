"""The options in a database's URL."""

from typing import Final
from urllib.parse import unquote

_IGNORED: Final = {
    *("atomic_requests", "autocommit", "conn_health_checks", "conn_max_age", "disable_server_side_cursors"),
    *("async_fallback", "prepare_threshold", "prepared_statement_cache_size", "charset", "collation"),
    *("connection_limit", "max_connection_lifetime", "max_idle_connection_lifetime", "pgbouncer"),
    *("pool_timeout", "socket_timeout", "statement_cache_size"),
}
"""What Django, SQLAlchemy and Prisma write for their own pools and sessions."""


def parse_options(query: str) -> list[tuple[str, str]]:
    """Returns the names and values after a URL's question mark, except those that concern only an ORM."""
    pairs = (part.partition("=") for part in query.split("&") if part)
    return [(unquote(name), unquote(value)) for name, _, value in pairs if name.lower() not in _IGNORED]
