"""The two connections to PostgreSQL: one for queries, and one that owns a temporary replication slot."""

import os
import re
import secrets
import select
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final
from urllib.parse import quote, urlencode

import psycopg2
from psycopg2.errors import LockNotAvailable
from psycopg2.extensions import parse_dsn, quote_ident
from psycopg2.extras import LogicalReplicationConnection, NamedTupleCursor

from cacheservice.tools.follow.postgres.backlog import Snapshot
from cacheservice.tools.follow.source import INDIRECT
from cacheservice.tools.follow.urls import parse_options

_DEFAULTS: Final = {
    "application_name": "cacheservice_follow",
    "connect_timeout": "5",
    "keepalives_idle": "5",
    "keepalives_interval": "2",
    "tcp_user_timeout": "15000",
}
_REQUIRED: Final = {"client_encoding": "UTF8"}
_SETTINGS: Final = (
    "DateStyle=ISO",
    "TimeZone=UTC",
    "IntervalStyle=postgres",
    "bytea_output=hex",
    "jit=off",
    "search_path=pg_catalog",  # Else a user's function could run with the follower's rights.
)
_TIMEOUTS: Final = ("wal_sender", "idle_session", "idle_in_transaction_session", "lock", "statement")
"""One for each state of a session, so that the server itself drops the slot of a follower that hangs."""


def libpq_url(url: str) -> tuple[str, str]:
    """Translates a URL of Django, SQLAlchemy or Prisma. Also returns the schema that it names."""
    match = re.fullmatch(r"(?s)(?:postgres(?:ql)?|pgsql|psql|postgis|timescale(?:gis)?)(\+\w+)?://(.*)", url)
    if not match:
        return url, "public"
    address, _, query = match[2].partition("?")
    if "@" in query:  # A password with a question mark, which connection_parameters refuses.
        return f"postgres://{match[2]}", "public"
    pairs = parse_options(query.replace("+", "%20") if match[1] else query)
    options = dict(pairs)
    schema = options.pop("schema", None) or options.pop("currentSchema", None) or "public"
    _translate_tls_options(options, is_prisma="sslaccept" in options or "schema" in dict(pairs))
    _translate_hosts(options, [value for name, value in pairs if name == "host"])
    return f"postgres://{address.replace(' ', '%20')}?{urlencode(options, quote_via=quote)}", schema


def _translate_tls_options(options: dict[str, str], *, is_prisma: bool) -> None:
    """Replaces the TLS options of other drivers by those of libpq."""
    if (ssl := options.pop("ssl", None)) is not None:
        options.setdefault("sslmode", {"true": "require", "false": "disable"}.get(ssl.lower(), ssl))
    if is_prisma and "sslcert" in options and "sslkey" not in options:
        options["sslrootcert"] = options.pop("sslcert")  # What Prisma means by it.
    if options.pop("sslaccept", None) == "strict":
        options |= {"sslmode": "verify-full", "sslrootcert": options.get("sslrootcert", "system")}


def _translate_hosts(options: dict[str, str], given: list[str]) -> None:
    """Replaces SQLAlchemy's host=a:5432&host=b:5432 by libpq's lists of hosts and ports."""
    hosts = [re.fullmatch(r"(?s)([^:]*):(\d+)|.*", value) for value in given]
    if len(hosts) > 1 or any(each and each[2] for each in hosts):
        options["host"] = ",".join(each[1] or each[0] for each in hosts if each)
        options.setdefault("port", ",".join(each[2] or "" for each in hosts if each))


def connection_parameters(url: str, timeout: float) -> dict[str, Any]:
    """Parses a libpq URL or connection string. The ValueError never quotes it, unlike libpq's errors.

    After `timeout` seconds without progress, the server ends the statement or the connection.
    """
    invalid = ValueError(
        "expected postgres://USER@HOST:PORT/DATABASE with options of libpq, or mysql://...; "
        "percent-encode any other @, / and %"
    )
    try:
        given = parse_dsn(url)
    except psycopg2.Error, ValueError:
        raise invalid from None
    # In these cases libpq takes a part of the password for a host, port or database, which its errors show.
    if re.match(r"(?s)\w+://.*[@/?].*@", url) or not re.fullmatch(r"[\d,]*", given.get("port", "")):
        raise invalid
    if any("://" in given.get(name, "") for name in ("dbname", "host", "user")):
        raise invalid
    settings = [*_SETTINGS, *(f"{name}_timeout={round(timeout * 1_000)}" for name in _TIMEOUTS)]
    options = " -c ".join([given.get("options", os.environ.get("PGOPTIONS", "")), *settings])
    return {**_DEFAULTS, **given, **_REQUIRED, "options": options}


def _connect(parameters: dict[str, Any], **options: Any) -> Any:
    """Of several primaries, prefers one that takes writes. The follower's own role may be read-only."""
    connect: Callable[..., Any] = partial(psycopg2.connect, **parameters, **options)
    if "," in parameters.get("host", "") + parameters.get("hostaddr", ""):
        with suppress(psycopg2.OperationalError):
            return connect(target_session_attrs="read-write")
    try:
        return connect(target_session_attrs="primary")
    except psycopg2.OperationalError as error:
        if "startup parameter" in str(error):  # PgBouncer's. An error of a new connection has no code.
            raise psycopg2.OperationalError(f"{INDIRECT}: {error}") from error
        raise


class Database:
    """A connection for queries. It reads only system catalogs, and waits for no lock on a table."""

    def __init__(self, parameters: dict[str, Any]) -> None:
        self._connection = _connect(parameters)
        self._connection.autocommit = True
        self.version: int = self._connection.server_version

    def close(self) -> None:
        self._connection.close()

    def query(self, statement: str, *parameters: object) -> list[Any]:
        """Returns the rows as named tuples."""
        with self._connection.cursor(cursor_factory=NamedTupleCursor) as cursor:
            cursor.execute(statement, parameters)
            return list(cursor.fetchall())

    def identify(self) -> str:
        """Names the running server, and the database, whose name may pass to another."""
        query = (
            "SELECT pg_postmaster_start_time()::text, oid FROM pg_database WHERE datname = current_database()"
        )
        return repr(tuple(self.query(query)[0]))

    def snapshot(self) -> Snapshot:
        return Snapshot.parse(self.query("SELECT pg_current_snapshot()")[0][0])

    def running_xids(self) -> list[int]:
        rows = self.query("SELECT transactionid FROM pg_locks WHERE locktype = 'transactionid' AND granted")
        return [int(xid) for (xid,) in rows]

    def are_empty(self, oids: list[int]) -> bool:
        """Whether the tables have no pages. False if one of them is locked, or gone."""
        try:
            [(answer,)] = self.query(
                "SET LOCAL lock_timeout = '100ms';"
                " SELECT bool_and(pg_relation_size(oid) IS NOT DISTINCT FROM 0) FROM unnest(%s::oid[]) oid",
                oids,
            )
        except LockNotAvailable:
            return False
        return answer is not False

    def writer_xids(self, oids: list[int]) -> list[int]:
        """Returns the open transactions that may have written to these tables."""
        rows = self.query(
            "SELECT x.transactionid FROM pg_locks x JOIN pg_locks r USING (virtualtransaction)"
            " WHERE x.locktype = 'transactionid' AND x.granted"
            " AND r.relation = ANY(%s::oid[]) AND r.mode = 'RowExclusiveLock'",
            oids,
        )
        return [int(xid) for (xid,) in rows]

    def wal_range(self, slot: str) -> range:
        """Returns the LSNs that a slot retains, up to the end of the flushed WAL."""
        rows = self.query(
            "SELECT restart_lsn, pg_current_wal_flush_lsn() FROM pg_replication_slots"
            " WHERE slot_name = %s AND restart_lsn IS NOT NULL",
            slot,
        )
        if not rows:
            raise psycopg2.OperationalError("the slot is gone, or the address leads to several servers")
        return range(*map(_lsn, rows[0]))


class Stream:
    """A replication connection. The server drops its slot when it ends."""

    def __init__(self, parameters: dict[str, Any]) -> None:
        self._connection = _connect(parameters, connection_factory=LogicalReplicationConnection)
        self._cursor: Any = self._connection.cursor()
        self.slot = f"cacheservice_{secrets.token_hex(8)}"

    def close(self) -> None:
        self._connection.close()

    def identify(self) -> str:
        """Names the history in which LSNs are comparable. A restored disk differs only in the start time."""
        system, timeline, _, database = self._row("IDENTIFY_SYSTEM")
        return repr((system, timeline, database, self._row("SELECT pg_postmaster_start_time()::text")))

    def start(self, publication: str) -> tuple[int, Snapshot]:
        """Creates the slot, which waits for running writers. Returns its first LSN, and what precedes it."""
        self._cursor.execute("BEGIN READ ONLY ISOLATION LEVEL REPEATABLE READ")
        slot = self._row(f"CREATE_REPLICATION_SLOT {self.slot} TEMPORARY LOGICAL pgoutput (SNAPSHOT 'use')")
        snapshot = Snapshot.parse(self._row("SELECT pg_current_snapshot()")[0])
        self._cursor.execute("COMMIT")
        if self._connection.get_parameter_status("server_encoding") == "SQL_ASCII":
            # Else the stream would end at any value that is not UTF-8, even in a column that is not mapped.
            self._cursor.execute("SET client_encoding = SQL_ASCII")
        options = {"proto_version": "1", "publication_names": quote_ident(publication, self._cursor)}
        self._cursor.start_replication(self.slot, options=options)
        return _lsn(slot[1]), snapshot

    @property
    def sent(self) -> int:
        """The LSN of the last message or keepalive."""
        return int(self._cursor.wal_end)

    def read(self) -> bytes | None:
        """Returns the next message, or None if there is none yet."""
        try:
            message = self._cursor.read_message()
        except psycopg2.Error as error:
            # After a clean shutdown of the server, the message is only "no COPY in progress".
            raise psycopg2.OperationalError(f"the stream has ended: {error}") from error
        return None if message is None else message.payload

    def wait(self, seconds: float) -> None:
        """Waits for more data, after `read` has returned None."""
        select.select([self._connection], [], [], max(0, seconds))

    def confirm(self, lsn: int) -> None:
        """Lets the server recycle the WAL before `lsn`, and asks for a keepalive."""
        self._cursor.send_feedback(write_lsn=lsn, flush_lsn=lsn, apply_lsn=lsn, reply=True)

    def _row(self, command: str) -> Any:
        self._cursor.execute(command)
        return self._cursor.fetchone()


def _lsn(text: str) -> int:
    high, low = text.split("/")
    return int(high, 16) << 32 | int(low, 16)
