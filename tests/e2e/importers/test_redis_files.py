"""Files as operators get them, and AOFs, which a server has to load."""

import gzip
import secrets
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
import redis
from typer.testing import CliRunner

from cacheservice import SyncClient
from cacheservice.cli.main import app
from cacheservice.testing import ProcessCluster, wait_until
from cacheservice.tools.importers.source import SourceFailed
from tests.e2e.importers.contents import Contents, unpacked
from tests.e2e.importers.rdb_files import SAMPLES, opened, read
from tests.e2e.importers.servers import RedisProcess, ServerProcess


def contents(path: Path) -> dict[bytes, Contents | bytes]:
    found, _, _ = read(opened(path))
    return {key: unpacked(each.value) if each.is_collection else each.value for key, each in found.items()}


@pytest.mark.parametrize("program", ["redis-server", "valkey-server"])
@pytest.mark.parametrize(
    ("named", "rdb_base"),
    [
        ("appendonlydir", "yes"),
        ("appendonlydir/my.aof.1.incr.aof", "no"),
        ("single", "yes"),
        ("single", "no"),
    ],
)
def test_an_aof_is_refused_with_commands_that_import_it(
    shared_cluster: ProcessCluster, tmp_path: Path, program: str, named: str, rdb_base: str
) -> None:
    prefix, folder, copy = f"aof-{secrets.token_hex(4)}:", tmp_path / "appendonlydir", tmp_path / "copy"
    options = ("--appendonly", "yes", "--appendfsync", "always", "--appendfilename", "my.aof")
    writer = RedisProcess(tmp_path, program, *options, "--aof-use-rdb-preamble", rdb_base)
    try:
        writer.client.set(prefix + "a", b"\x0f")
        writer.client.bitop("NOT", prefix + "b", prefix + "a")
    finally:
        writer.stop()
    # One after the other, the files are a single AOF as Redis 6 writes it.
    parts = [*folder.glob("*.base.*"), *folder.glob("*.incr.aof")]
    (tmp_path / "single").write_bytes(b"".join(part.read_bytes() for part in parts))
    target = ("--target", shared_cluster.addresses[0])

    refused = CliRunner().invoke(app, ["import", str(tmp_path / named), *target])
    assert refused.exit_code == 1
    *advice, serve, load = refused.stderr.splitlines()
    copy.mkdir()
    if named == "single":
        assert "to COPY/appendonly.aof" in advice[-1]
        shutil.copy(tmp_path / named, copy / "appendonly.aof")
    else:
        assert f"{folder} to COPY/appendonlydir" in advice[-1]
        shutil.copytree(folder, copy / "appendonlydir")
    arguments = shlex.split(serve.replace("6390", "PORT").replace("COPY", str(copy)))[1:-1]
    server = ServerProcess(program, *arguments)
    try:
        with redis.Redis(port=server.port) as client:
            wait_until(lambda: not client.info("persistence")["loading"], "the AOF is loaded")
        done = CliRunner().invoke(app, [*shlex.split(load.replace("6390", str(server.port)))[1:], *target])
    finally:
        server.stop()
    assert done.exit_code == 0, done.stderr
    with SyncClient(shared_cluster.addresses, timeout=60) as cache:
        assert (cache.get(prefix + "a"), cache.get(prefix + "b")) == (b"\x0f", b"\xf0")


def test_the_base_of_an_aof_is_refused_under_any_name(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"REDIS0012\xfa\x08aof-base\x011\xfe\x00\x00\x01k\x01v\xff" + bytes(8))
    with pytest.raises(SourceFailed, match="this is an AOF"):
        contents(path)


def test_a_dump_printed_by_redis_cli_is_read_unless_damaged(tmp_path: Path) -> None:
    server = RedisProcess(tmp_path, "redis-server", "--repl-diskless-sync", "yes")
    try:
        server.client.set("k", "v")
        server.client.config_set("requirepass", "pw")
        command = ["redis-cli", "-p", str(server.port), "-a", "pw", "--rdb", "-"]
        printed = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=True).stdout
    finally:
        server.stop()
    assert printed.startswith(b"Warning")
    path = tmp_path / "file"
    for content in (printed, gzip.compress(printed)):
        path.write_bytes(content)
        assert contents(path) == {b"k": b"v"}
    for content in (gzip.compress(printed)[:-9], printed + printed):
        path.write_bytes(content)
        with pytest.raises(SourceFailed, match="damaged or incomplete"):
            contents(path)


def test_a_file_from_before_checksums(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"REDIS0004\xfe\x00\x00\x03old\x01v\xff")
    assert contents(path) == {b"old": b"v"}


def test_the_file_of_a_shard_says_so(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"REDIS0012\xfe\x00\xf4\x05\x01\x00\x00\x01k\x01v\xff" + bytes(8))
    read(shard := opened(path))
    read(whole := opened(SAMPLES["redis-8.8"]))
    assert "other shards were not read" in shard.gaps[0]
    assert not whole.gaps
