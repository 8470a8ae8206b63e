"""The command line beside valkey-cli. A time includes the start of the program.

Valkey has no command that restores or imports. The peers are the fastest ways to fill one: it loads an RDB
file, or becomes the replica of another Valkey until it has all entries.
"""

# ruff: noqa: ARG005

import os
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, contextmanager, nullcontext
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import redis

from benchmarks.features.measure import Caller, Driver
from benchmarks.features.rows import (
    ALL,
    ALL_ENTRIES,
    BATCH,
    BYTES,
    HASH,
    KEY_BYTES,
    MANY_MEMBERS,
    PLAIN,
    Row,
    Server,
    has_batch,
    has_value,
    is_empty,
    once,
    tagged,
    value,
)  # fmt: skip
from benchmarks.harness import servers
from benchmarks.harness.go import ROOT

ONE_VALUE, ONE_KEY = BYTES._replace(is_bulk=True), KEY_BYTES._replace(is_bulk=True)
UNLINK_TAG = (
    "local keys = redis.call('SMEMBERS', KEYS[1])"
    " for i = 1, #keys, 1000 do redis.call('UNLINK', unpack(keys, i, math.min(i + 999, #keys))) end"
    " return redis.call('UNLINK', KEYS[1])"
)
RELOAD = "{cli} debug reload nosave"
REPLICATE = (
    "{cli} replicaof 127.0.0.1 {source_port} &&"
    " until {cli} info replication | grep -q master_link_status:up; do sleep 0.005; done &&"
    " {cli} replicaof no one"
)

# A row's calls are shell commands. Those that must read `items` print so many lines, or bytes for a value.
# fmt: off
ROWS = (
    Row("get", "GET", ONE_VALUE, PLAIN, "{cli} get {key}", "{cli} get {key}", ALL),
    Row("set", "SET", ONE_VALUE, None, "{cli} set {key} {value}", "{cli} set {key} {value}",
        leaves=has_value),
    once("delete", "DEL", ONE_VALUE, PLAIN, "{cli} delete {key}", "{cli} del {key}", leaves=is_empty),
    Row("touch", "EXPIRE", ONE_VALUE, PLAIN, "{cli} touch {key} 9000", "{cli} expire {key} 9000",
        leaves=lambda r, k, n: r.ttl(k) > 6_000),
    Row("incr", "INCR", ONE_KEY, None, "{cli} incr {key}", "{cli} incr {key}",
        leaves=lambda r, k, n: r.exists(k)),
    Row("get, a hash", "HGETALL", MANY_MEMBERS, HASH, "{cli} get {key}",
        "{cli} hgetall {key} | paste - -", ALL),
    Row("scan", "--scan", ALL_ENTRIES, BATCH, "{cli} scan", "{cli} --scan --count 1000", ALL),
    once("invalidate_tag", "SMEMBERS and UNLINK in Lua", ALL_ENTRIES, tagged, "{cli} invalidate --tag {key}",
         f"{{cli}} eval {shlex.quote(UNLINK_TAG)} 1 {{key}}", leaves=is_empty),
    once("invalidate_prefix", "--scan, xargs and UNLINK", ALL_ENTRIES, BATCH,
         "{cli} invalidate --prefix {key}:",
         "{cli} --scan --count 1000 --pattern '{key}:*' | xargs {cli} unlink", leaves=is_empty),
    Row("backup", "--rdb", ALL_ENTRIES, BATCH, "{cli} backup {output}", "{cli} --rdb {output}"),
    once("restore", "loading an RDB file", ALL_ENTRIES, None, "{cli} restore {backup}", RELOAD,
         leaves=has_batch),
    once("import, an RDB file", "loading it", ALL_ENTRIES, None, "{cli} import {rdb}", RELOAD,
         leaves=has_batch),
    once("import, from a server", "REPLICAOF", ALL_ENTRIES, None,
         "{cli} import redis://127.0.0.1:{source_port}", REPLICATE, leaves=has_batch),
)
# fmt: on


class Source(NamedTuple):
    """A Valkey with entries, and their file."""

    port: int
    rdb: Path


def shell(command: str, server: Server, **names: object) -> bytes:
    """Runs a row's command on a server, and returns its output."""
    cli = [sys.executable, "-m", "cacheservice"]
    if not server.is_ours:
        cli = [servers.program("valkey-cli"), "-e", "-p", str(server.redis_port)]
    words = {name: shlex.quote(str(word)) for name, word in names.items()}
    # An installed program has its bytecode.
    environment = os.environ | {"CACHESERVICE_TARGET": server.address, "PYTHONDONTWRITEBYTECODE": ""}
    command = command.format(cli=shlex.join(cli), **words)
    # The start of a shell would count much beside that of valkey-cli.
    arguments = ["sh", "-c", command] if "|" in command else shlex.split(command)
    ended = subprocess.run(arguments, cwd=ROOT, env=environment, capture_output=True)
    if ended.returncode:
        raise RuntimeError(f"{command:.200} has failed: {ended.stderr.decode()}")
    return ended.stdout


def rdb_of(client: redis.Redis) -> Path:
    return Path(client.config_get("dir")["dir"], "dump.rdb")


@contextmanager
def start() -> Iterator[Driver]:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory()))

        @cache
        def source(key: str, size: int) -> Source:
            options = ("--repl-diskless-sync-delay", "0")
            address = stack.enter_context(servers.redis(name="valkey-server", options=options))
            port = int(address.rpartition(":")[2])
            with redis.Redis("127.0.0.1", port) as client:
                BATCH(Server(False, address, port, client, 0), [key], size)
                client.save()
                return Source(port, rdb_of(client))

        def inputs(command: str, server: Server, key: str, size: int) -> dict[str, object]:
            """Makes what the command reads, and returns the names that it may use."""
            backup = folder / f"backup-{size}"
            (folder / "output").unlink(missing_ok=True)
            names = {"key": key, "value": value(size).decode(), "output": folder / "output", "backup": backup}
            if "{backup}" in command and not backup.exists():
                BATCH(server, [key], size)
                shell("{cli} backup {backup}", server, **names)
                server.redis.flushall()
            if command == RELOAD:
                shutil.copy(source(key, size).rdb, rdb_of(server.redis))
            if "{rdb}" in command or "{source_port}" in command:
                names["source_port"], names["rdb"] = source(key, size)
            return names

        def driver(row: Row, server: Server, size: int) -> AbstractAsyncContextManager[Caller]:
            command = row.ours if server.is_ours else row.theirs

            def seconds(key: str) -> float:
                names = inputs(command, server, key, size)
                began = time.perf_counter()
                printed = shell(command, server, **names).strip()
                took = time.perf_counter() - began
                items = len(printed) if row.size.unit == "bytes" else len(printed.splitlines())
                if row.items == ALL and items != size:
                    raise RuntimeError(f"{command} has printed {items} {row.size.unit} of {size}")
                # Even if it is compressed, an entry takes more than a byte.
                if "{output}" in command and (folder / "output").stat().st_size < size:
                    raise RuntimeError(f"{command} has not written the entries")
                return took

            async def run(keys: Sequence[str], calls: int) -> float:
                return sum(seconds(keys[0]) for _ in range(calls))

            return nullcontext(run)

        yield driver
