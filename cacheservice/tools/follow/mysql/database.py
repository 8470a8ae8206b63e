"""The two connections to the server: one for queries, and one that receives the binary log."""

import os
import re
import secrets
import select
import ssl
from collections.abc import Iterator
from struct import pack
from typing import Any, Final
from urllib.parse import unquote, urlsplit

import pymysql
from pymysql.constants.COMMAND import COM_BINLOG_DUMP
from pymysql.err import raise_mysql_exception

from cacheservice.tools.follow.mysql.events import Xid
from cacheservice.tools.follow.source import CannotFollow
from cacheservice.tools.follow.urls import parse_options

_OPTIONS: Final = {"sslmode", "sslca", "sslcert", "sslkey", "sslaccept", "socket", "connecttimeout"}
_SSL_MODES: Final = ("disabled", "preferred", "required", "verify_ca", "verify_identity")
_MAX_PACKET_BYTES: Final = 0xFFFFFF
_OFFSET_BITS: Final = 40
_REPLICA: Final = """
SET @master_binlog_checksum = 'NONE', @source_binlog_checksum = 'NONE', @mariadb_slave_capability = 4,
    @master_heartbeat_period = 5000000000, @source_heartbeat_period = 5000000000
"""
"""The first event comes without a checksum. Heartbeats let the server notice a follower that is gone."""


def connection_parameters(url: str, timeout: float) -> tuple[dict[str, Any], str]:
    """Returns PyMySQL's arguments, and the database that the URL names. The ValueError never quotes it."""
    invalid = ValueError(
        "expected mysql://USER@HOST:PORT/DATABASE, with no other options than ssl-mode, ssl-ca, ssl-cert, "
        "ssl-key and socket; percent-encode any other @, /, ?, # and %"
    )
    try:
        parts = urlsplit(url)
        port = parts.port or 3306
    except ValueError:
        raise invalid from None
    options = {re.sub("^unix|[-_]", "", name.lower()): value for name, value in parse_options(parts.query)}
    if "sslcert" in options and "sslkey" not in options:
        options.setdefault("sslca", options.pop("sslcert"))  # What Prisma means by it.
    implied = {"strict": "verify_identity", "accept_invalid_certs": "required"}.get(
        options.get("sslaccept", "")
    )
    default = "verify_identity" if "sslca" in options else "required" if "sslkey" in options else "preferred"
    mode = options.get("sslmode", implied or default).lower()
    if options.keys() - _OPTIONS or mode not in _SSL_MODES or "@" in parts.path + parts.query or "#" in url:
        raise invalid
    parameters = {
        "host": parts.hostname,
        "port": port,
        "unix_socket": options.get("socket"),
        "user": unquote(parts.username or ""),
        "password": (unquote(parts.password or "") or os.environ.get("MYSQL_PWD", "")).encode(),
        "ssl_disabled": mode == "disabled",
        "ssl": None if mode in ("disabled", "preferred") else _ssl_context(mode, options),
        "connect_timeout": 5,
        "read_timeout": timeout,
        "write_timeout": timeout,
    }
    return parameters, unquote(parts.path.removeprefix("/"))


def _ssl_context(mode: str, options: dict[str, str]) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cafile=options.get("sslca"))
        if "sslcert" in options:
            context.load_cert_chain(options["sslcert"], options["sslkey"])
    except OSError as error:
        raise ValueError(f"cannot read a certificate or key: {error.strerror}") from None
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # MySQL's own certificates fail it.
    context.check_hostname = mode == "verify_identity"
    if mode == "required":
        context.verify_mode = ssl.CERT_NONE
    return context


def position_of(file: str, offset: int) -> int:
    """Orders the places in the numbered files of a binary log."""
    return int(file.rpartition(".")[2]) << _OFFSET_BITS | offset


class Database:
    """A connection for queries. It reads no rows of the application."""

    def __init__(self, parameters: dict[str, Any]) -> None:
        self.connection: Any = pymysql.connect(
            **parameters, autocommit=True, program_name="cacheservice_follow"
        )
        self.is_mariadb = "MariaDB" in self.connection.server_version

    def close(self) -> None:
        if self.connection.open:
            self.connection.close()

    def query(self, statement: str, *parameters: object) -> list[Any]:
        with self.connection.cursor() as cursor:
            cursor.execute(statement, parameters or None)
            return list(cursor.fetchall())

    def stream(self, statement: str) -> Iterator[Any]:
        with self.connection.cursor(pymysql.cursors.SSCursor) as cursor:
            cursor.execute(statement)
            yield from cursor

    def identify(self) -> str:
        """Names the history in which positions are comparable. A restored disk differs in the start time."""
        schema = "information_schema" if self.is_mariadb else "performance_schema"
        [row] = self.query(
            "SELECT @@hostname, @@port, @@server_id, UNIX_TIMESTAMP() - variable_value"
            f" FROM {schema}.global_status WHERE variable_name = 'Uptime'"
        )
        return repr(row)

    def log_status(self) -> tuple[str, int, str, str]:
        """Returns the log's last file and its size, and the options binlog-do-db and binlog-ignore-db."""
        is_old = self.is_mariadb or self.connection.server_version.startswith("8.0.")
        for file, size, included, ignored, *_ in self.query(
            f"SHOW {'MASTER' if is_old else 'BINARY LOG'} STATUS"
        ):
            return file, int(size), included, ignored
        raise CannotFollow("the server has no binary log")

    def unfinished_gtids(self) -> dict[str, int]:
        """Returns MySQL's transactions that have a GTID and are not visible yet, with their connections."""
        found = {}
        for part in self.query("SELECT @@global.gtid_owned")[0][0].split(","):
            source = ""
            for piece in part.strip().split(":"):
                number, is_number, owner = piece.partition("#")
                if is_number:
                    found[f"{source}:{number}"] = int(owner)
                else:  # The server's UUID, or a tag.
                    source = f"{part.strip()[:36]}:{piece}" if source else piece
        return found

    def visible_position(self) -> int:
        """Returns the position before which MariaDB's commits are visible."""
        status = dict(self.query("SHOW STATUS LIKE 'Binlog\\_snapshot\\_%'"))
        return position_of(status["Binlog_snapshot_file"], int(status["Binlog_snapshot_position"]))

    def prepared_xids(self) -> set[Xid]:
        rows = self.query("XA RECOVER")
        found = ((size, data if isinstance(data, bytes) else data.encode()) for _, size, _, data in rows)
        return {(data[:size], data[size:]) for size, data in found}


class Stream:
    """Receives events without blocking.

    mysql-replication's own reader blocks, and resumes within a statement, whose rest is then lost.
    """

    def __init__(self, database: Database, file: str, offset: int) -> None:
        """Takes the connection over."""
        database.query(_REPLICA)
        server_id = 2**31 + secrets.randbits(31)  # The server disconnects a replica with the same one.
        database.connection._execute_command(
            COM_BINLOG_DUMP, pack("<IHI", offset, 0, server_id) + file.encode()
        )
        self._socket = database.connection._sock
        self._socket.setblocking(False)
        self._buffer = bytearray()
        self._parts: list[bytearray] = []

    def read(self) -> bytes | None:
        """Returns the next event, or None if there is none yet."""
        while True:
            end = 4 + int.from_bytes(self._buffer[:3], "little")
            if len(self._buffer) < end:
                if not self._fill():
                    return None
                continue
            self._parts.append(self._buffer[4:end])
            del self._buffer[:end]
            if end - 4 < _MAX_PACKET_BYTES:
                break
        packet, self._parts = b"".join(self._parts), []
        if packet.startswith(b"\xff"):
            raise_mysql_exception(packet)
        if not packet.startswith(b"\0"):
            raise CannotFollow("the stream has ended")
        return packet[1:]

    def wait(self, seconds: float) -> None:
        """Waits for more data, after `read` has returned None."""
        select.select([self._socket], [], [], seconds)

    def _fill(self) -> bool:
        try:
            data = self._socket.recv(256 * 1024)
        except BlockingIOError, ssl.SSLWantReadError:
            return False
        if not data:
            raise CannotFollow("the stream has ended")
        self._buffer += data
        return True
