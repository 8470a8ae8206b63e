"""Ties a client to the transactions of SQLAlchemy's sessions; see docs/guides/sqlalchemy.md."""

from cacheservice.contrib.sqlalchemy.cache import SessionCache

__all__ = ["SessionCache"]
