"""Asks a database connection whether what its transaction reads may be shared with others."""

from __future__ import annotations

from contextlib import closing
from typing import Any, Final, NamedTuple

from cacheservice.util.interruptions import raise_if_interrupted

_MYSQL_WRITES: Final = (
    "SHOW SESSION STATUS WHERE Variable_name IN ('Com_insert', 'Com_insert_select', 'Com_replace',"
    " 'Com_replace_select', 'Com_update', 'Com_update_multi', 'Com_delete', 'Com_delete_multi', 'Com_load')"
)
_MYSQL_LEVEL: Final = (
    "SHOW SESSION VARIABLES WHERE Variable_name IN ('transaction_isolation', 'tx_isolation')"
)


class Reads(NamedTuple):
    """How a transaction's reads can differ from the rows that are committed now."""

    see_writes: bool = False
    """It has written, or that cannot be ruled out."""
    are_old: bool = False
    """It reads a snapshot, which may be older than the last deletion of a key."""

    @property
    def are_private(self) -> bool:
        return self.see_writes or self.are_old


def has_begun(driver: Any) -> bool:
    """False if the driver's connection says that no statement has begun a transaction."""
    if (status := getattr(getattr(driver, "info", None), "transaction_status", None)) is not None:
        return bool(status)  # psycopg
    return bool(getattr(driver, "in_transaction", True))  # sqlite3


class Isolation:
    """Belongs to one DB-API connection. Its queries bypass the framework, and so its log and its hooks."""

    def __init__(self, vendor: str, connection: Any) -> None:
        self.connection = connection
        self._vendor = vendor
        self._writes = 0
        """SQLite and MySQL count only the writes of a whole connection. This is the last such count."""
        self._writer: object = None
        """The transaction in which that count was first seen."""

    def reads(self, transaction: object, *, is_new: bool = False) -> Reads:
        """`transaction` identifies the open one. With `is_new`, it has begun during the load in question."""
        try:
            has_written, level = self._ask(transaction)
        except Exception as error:  # The transaction has failed, and its owner will find out.
            raise_if_interrupted(error)
            return Reads(see_writes=True, are_old=True)
        level = level.lower().replace("-", " ")
        if level == "read uncommitted" and self._vendor != "postgresql":
            return Reads(has_written, are_old=True)  # Those of others' transactions are never to be shared.
        return Reads(has_written, level in ("repeatable read", "serializable") and not is_new)

    def _ask(self, transaction: object) -> tuple[bool, str]:
        """Returns whether the transaction may have written, and its isolation level."""
        match self._vendor:
            case "postgresql":
                [(has_id, level)] = self._rows(
                    "SELECT txid_current_if_assigned() IS NOT NULL, current_setting('transaction_isolation')"
                )
                return has_id, level
            case "mysql" | "mariadb":
                writes = sum(int(count) for _, count in self._rows(_MYSQL_WRITES))
                level = self._rows(_MYSQL_LEVEL)[0][1]
            case "sqlite":
                [(writes,)], level = self._rows("SELECT total_changes()"), ""
            case _:
                return True, ""
        if writes != self._writes:
            self._writes, self._writer = writes, transaction
        return self._writer is transaction, level

    def _rows(self, query: str) -> list[Any]:
        with closing(self.connection.cursor()) as cursor:
            cursor.execute(query)
            return list(cursor.fetchall())
