"""A real PostgreSQL server in a temporary folder, and its standbys, for tests and benchmarks."""

import os
import shutil
import signal
import subprocess
from contextlib import closing, suppress
from functools import cache
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, Self

import psycopg2
from psycopg2.extensions import connection

from cacheservice.testing.processes import free_port, wait_until
from cacheservice.testing.reaper import doomed_group

_USER = "nobody" if os.geteuid() == 0 else None
"""PostgreSQL refuses to run as root."""
_SETTINGS = {
    "listen_addresses": "127.0.0.1",
    "unix_socket_directories": "",
    "wal_level": "logical",
    "fsync": "off",
    "wal_retrieve_retry_interval": "100ms",
}


@cache
def programs() -> Path:
    """Returns the folder of PostgreSQL's programs: $POSTGRES_BIN, that of `make tools`, or Debian's."""
    if chosen := os.environ.get("POSTGRES_BIN"):
        return Path(chosen)
    debian = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
    for folder in [(Path(__file__).parents[2] / ".tools/postgresql/bin").resolve(), *debian]:
        with suppress(OSError):
            subprocess.run([folder / "postgres", "-V"], user=_USER, cwd="/", capture_output=True)
            return folder
    raise FileNotFoundError(
        "PostgreSQL was not found. Run `apt install postgresql` or `make tools`, or set POSTGRES_BIN to "
        "the folder with initdb. If you are root, the user nobody must be able to read it."
    )


class Postgres:
    """A running server that trusts everybody. As a context manager, it stops and removes its files."""

    def __init__(self, *, standby_of: Postgres | None = None, **settings: object) -> None:
        """`settings` are those of postgresql.conf."""
        self._programs = programs()
        self._settings = _SETTINGS | settings
        self._folder = Path(mkdtemp(prefix="postgres-"))
        self.log = self._folder / "log"
        self.port = free_port()
        self.url = f"postgres://postgres@127.0.0.1:{self.port}/postgres"
        if _USER:
            shutil.chown(self._folder, _USER)
        if standby_of is None:
            made = self._spawn("initdb", "--no-sync", "--auth=trust", "-Upostgres", "-EUTF8", "--no-locale")
        else:
            made = self._spawn("pg_basebackup", "--no-sync", "-R", "--checkpoint=fast", "-d", standby_of.url)
        if made.wait():
            raise RuntimeError(self.log.read_text())
        self.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        shutil.rmtree(self._folder)

    def standby(self, delay: float = 0) -> Postgres:
        """Starts a hot standby that applies each commit `delay` seconds after this server."""
        settings = self._settings | {"recovery_min_apply_delay": f"{round(delay * 1_000)}ms"}
        return Postgres(standby_of=self, **settings)

    def start(self) -> None:
        """Starts the server, also after `kill`, and waits until it accepts connections."""
        flags = [f"--{name}={value}" for name, value in self._settings.items()]
        self._process = self._spawn("postgres", f"--port={self.port}", *flags)
        wait_until(self._is_ready, "PostgreSQL to start", 60)

    def kill(self) -> None:
        """Ends all of the server's processes at once. The next start is a crash recovery."""
        self._process.send_signal(signal.SIGQUIT)
        self._process.wait()

    def connect(self) -> connection:
        """Opens a connection in autocommit mode."""
        opened = psycopg2.connect(self.url)
        opened.autocommit = True
        return opened

    def sql(self, statement: str, *parameters: object) -> list[tuple[Any, ...]]:
        """Runs a statement on a new connection, and returns its rows."""
        with closing(self.connect()) as opened, opened.cursor() as cursor:
            cursor.execute(statement, parameters or None)
            return cursor.fetchall() if cursor.description else []

    def _spawn(self, program: str, *arguments: str) -> subprocess.Popen[bytes]:
        command = [str(self._programs / program), "-D", "data", *arguments]
        with self.log.open("ab") as log:
            return subprocess.Popen(
                command, user=_USER, cwd=self._folder, stdout=log, stderr=log, process_group=doomed_group()
            )

    def _is_ready(self) -> bool:
        if self._process.poll() is not None:
            raise RuntimeError(self.log.read_text())
        with suppress(psycopg2.OperationalError):
            return bool(self.sql("SELECT 1"))
        return False
