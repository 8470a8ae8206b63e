"""A real MySQL or MariaDB server in a temporary folder, for tests and benchmarks."""

import os
import shutil
import subprocess
from contextlib import closing, suppress
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, Self

import pymysql
from pymysql.constants.CLIENT import MULTI_STATEMENTS

from cacheservice.testing.processes import free_port, wait_until
from cacheservice.testing.reaper import doomed_group

_SETTINGS = {
    "bind_address": "127.0.0.1",
    "log_bin": "binlog",
    "server_id": 1,
    "binlog_row_metadata": "FULL",
    "innodb_flush_log_at_trx_commit": 2,
    "sync_binlog": 0,
}
_MYSQL = {"gtid_mode": "ON", "enforce_gtid_consistency": "ON", "mysqlx": "OFF"}
_MARIADB = {"binlog_format": "ROW", "character_set_server": "utf8mb4"}


def program(kind: str) -> Path:
    """Finds the server "mysql-9" or "mysql-8.4" of `make tools` or in $MYSQL_TOOLS, or Debian's "mariadb"."""
    tools = Path(os.environ.get("MYSQL_TOOLS") or Path(__file__).parents[2] / ".tools")
    path = Path("/usr/sbin/mariadbd") if kind == "mariadb" else tools / kind / "bin/mysqld"
    if not path.exists():
        raise FileNotFoundError(
            f"{path} was not found. Run `make tools`, and `apt install mariadb-server-core`."
        )
    return path.resolve()


class Mysql:
    """A running server with the database `shop`. As a context manager, it stops and removes its files."""

    def __init__(self, kind: str = "mysql-9", **settings: object) -> None:
        self.kind = kind
        self.is_mariadb = kind == "mariadb"
        self._program = program(kind)
        self.settings = _SETTINGS | (_MARIADB if self.is_mariadb else _MYSQL) | settings
        """Those of my.cnf, for the next start."""
        self._folder = Path(mkdtemp(prefix="mysql-"))
        self.log = self._folder / "log"
        self.port = free_port()
        self.url = f"mysql://root@127.0.0.1:{self.port}/shop"
        (self._folder / "data").mkdir()
        script = b"CREATE DATABASE mysql;\nUSE mysql;\nSET @auth_root_socket = NULL;\n"
        for name in ("tables", "tables_data") if self.is_mariadb else ():
            script += next(Path("/usr/share").glob(f"m*/m*_system_{name}.sql")).read_bytes()
        flag = "--bootstrap" if self.is_mariadb else "--initialize-insecure"
        made = self._spawn(flag, stdin=subprocess.PIPE)
        made.communicate(script)
        if made.returncode:
            raise RuntimeError(self.log.read_text())
        self.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        shutil.rmtree(self._folder)

    @property
    def logs_cascades(self) -> bool:
        return self.kind == "mysql-9" and "innodb_native_foreign_keys" not in self.settings

    def start(self) -> None:
        """Starts the server, also after `kill`, and waits until it accepts connections."""
        flags = [f"--{name}={value}" for name, value in self.settings.items()]
        self._process = self._spawn(f"--port={self.port}", f"--socket={self._folder}/socket", *flags)
        wait_until(self._is_ready, "the database to start", 120)

    def kill(self) -> None:
        """The next start is a crash recovery."""
        self._process.kill()
        self._process.wait()

    def connect(self, database: str | None = "shop") -> Any:
        """Opens a connection in autocommit mode."""
        return pymysql.connect(
            host="127.0.0.1",
            port=self.port,
            user="root",
            database=database,
            autocommit=True,
            client_flag=MULTI_STATEMENTS,
            ssl_disabled=True,
        )

    def sql(self, statements: str, *parameters: object) -> list[tuple[Any, ...]]:
        """Runs statements on a new connection, and returns the rows of the last."""
        with closing(self.connect()) as opened, opened.cursor() as cursor:
            cursor.execute(statements, parameters or None)
            rows = cursor.fetchall()
            while cursor.nextset():
                rows = cursor.fetchall()
            return list(rows)

    def _spawn(self, *flags: str, stdin: int | None = None) -> subprocess.Popen[bytes]:
        command = [str(self._program), "--no-defaults", f"--datadir={self._folder}/data", *flags]
        command += ["--user=root"] if os.geteuid() == 0 else []
        with self.log.open("ab") as log:
            return subprocess.Popen(
                command, stdin=stdin, stdout=log, stderr=log, process_group=doomed_group()
            )

    def _is_ready(self) -> bool:
        if self._process.poll() is not None:
            raise RuntimeError(self.log.read_text())
        with suppress(pymysql.OperationalError), closing(self.connect(None)) as opened:
            opened.query("CREATE DATABASE IF NOT EXISTS shop")
            return True
        return False
