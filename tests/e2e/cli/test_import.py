"""import, from real servers into a real node."""

import gzip
import json
import os
import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.core.cache.backends.redis import RedisCache
from typer.testing import CliRunner, Result

from cacheservice.cli.main import app
from cacheservice.client import SyncClient
from cacheservice.contrib.django import CacheServiceCache
from cacheservice.testing import NodeProcess, wait_until
from tests.e2e.importers import conftest as of_importers
from tests.e2e.importers.contents import assert_same_ttls
from tests.e2e.importers.servers import COLLECTIONS, EXPIRES_MS, STRINGS, RedisProcess, fill
from tests.e2e.processes import short_leases

SAMPLE = Path(__file__).resolve().parents[1] / "importers" / "samples" / "valkey-9.1.rdb"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    folder = tmp_path_factory.mktemp("import")
    made = NodeProcess(folder, "n1", *short_leases(folder, "k"))
    made.wait_ready()
    yield made
    assert made.stop() == 0


cache, server = of_importers.cache, of_importers.server


def cli(node: NodeProcess, *arguments: str) -> Result:
    return CliRunner().invoke(app, ["import", "--target", node.address, *arguments])


def test_every_entry_of_redis_is_imported(node: NodeProcess, cache: SyncClient, server: RedisProcess) -> None:
    chosen = random.Random(7)
    values = {f"k{number}": chosen.randbytes(chosen.randrange(300)) for number in range(3_000)}
    ttls = {key: chosen.choice([0, chosen.randrange(600_000, 10**9)]) for key in values}
    pipeline = server.client.pipeline(transaction=False)
    for key, value in values.items():
        pipeline.set(key, value, px=ttls[key] or None)
    pipeline.execute()
    done = cli(node, server.url, "--json")
    assert (done.exit_code, done.stderr) == (0, "")
    assert json.loads(done.stdout)["imported"] == len(values)
    entries = {entry.key: entry for entry in cache.scan(values=True)}
    assert {key: entry.value for key, entry in entries.items()} == values
    assert_same_ttls(cache, server.client)


def test_import_names_skipped_keys(node: NodeProcess, cache: SyncClient, server: RedisProcess) -> None:
    fill(server.client.client())
    done = cli(node, server.url)
    assert done.exit_code == 1
    assert "could not be imported" in done.stderr
    assert "other databases were not read (1 key in database 3)" in done.stderr
    lines = {" ".join(line.split()) for line in done.stdout.splitlines()}
    assert f"imported {len(STRINGS) + 2 + len(COLLECTIONS)}" in {line.removesuffix(" -") for line in lines}
    assert "left out: stream 1 stream" in lines
    assert "in database 3, which was not read 1 -" in lines
    assert cache.get("text") == STRINGS[b"text"]


@pytest.mark.usefixtures("cache")
def test_import_fails_on_several_databases_unless_one_is_named(
    node: NodeProcess, server: RedisProcess
) -> None:
    server.client.mset({"here": "v", "there": "v"})
    server.client.move("there", 3)
    server.client.save()
    file = f"{server.client.config_get('dir')['dir']}/dump.rdb"
    for source, named in ((server.url, [f"{server.url}/0"]), (file, [file, "--database", "0"])):
        done = cli(node, source, "--json")
        report = json.loads(done.stdout)
        assert (done.exit_code, report["complete"], report["other_databases"]) == (1, False, {"3": 1})
        assert done.stderr == f"error: {report['problems'][0]}\n"
        assert cli(node, *named).exit_code == 0
    accepted = cli(node, server.url, "--partial")
    assert (accepted.exit_code, accepted.stderr[:24]) == (0, "warning: other databases")
    assert cli(node, f"{server.url}/5", "--map", "*=*").exit_code == 1


def test_a_compressed_file_through_a_pipe(node: NodeProcess, cache: SyncClient) -> None:
    command = [sys.executable, "-m", "cacheservice", "import", "-", "--match", "t*", "--target", node.address]
    subprocess.run(command, input=gzip.compress(SAMPLE.read_bytes()), capture_output=True, check=True)
    assert cache.get("tiny") == b"-7"


def test_no_password_is_shown_or_saved(node: NodeProcess, tmp_path: Path) -> None:
    file = tmp_path / "position"
    sound = "redis://:hunter2@127.0.0.1:1"
    addresses = [
        *(f"redis://:hunter2{sign}hunter2@127.0.0.1:1" for sign in "/?#[]@:&% \N{ACCOUNT OF}"),
        *(f"redis://127.0.0.1:1?password=hunter2{sign}hunter2" for sign in "&#@"),
        *(f"{start}:hunter2@127.0.0.1:1" for start in ("", "redis:/", "redis//", "REDIS://", "memcached://")),
        *(f"redis://127.0.0.1{rest}hunter2" for rest in (":1/", ":1?", ":1:", ",password=", ":1?db=")),
        "redis://user:1?hunter=hunter2@127.0.0.1:1",
        "redis://hunter2@127.0.0.1:1",
        "redis://:hunter2",
        "127.0.0.1:1,password=hunter2",
    ]
    for arguments in (
        *(["import", address] for address in addresses),
        ["import", sound, sound],
        ["import", "redis://:x", "hunter2"],
        ["import", "--rate", sound, sound],
        ["import", sound, f"--rate={sound}"],
        ["import", sound, "--target", sound],
        [sound],
    ):
        resume = ["--resume", str(file)]
        done = CliRunner().invoke(app, [*arguments, *resume], env={"CACHESERVICE_TARGET": node.address})
        assert isinstance(done.exception, SystemExit), arguments
        assert "hunter" not in done.output + (file.read_text() if file.exists() else ""), arguments


def test_a_file_is_imported_with_its_expiry_times(node: NodeProcess, cache: SyncClient) -> None:
    done = cli(node, str(SAMPLE), "--match", "t*", "--match", "later", "--map", "t*=T:*", "--json")
    assert (done.exit_code, done.stderr) == (0, "")
    assert json.loads(done.stdout)["imported"] == 3
    assert cache.get_many(["T:ext", "T:iny", "later"]) == {
        "T:ext": STRINGS[b"text"],
        "T:iny": b"-7",
        "later": b"v",
    }
    # Longer than a cluster keeps anything.
    assert EXPIRES_MS > 0 < (cache.lookup("later").ttl or 0) <= 315_360_000


def test_a_django_site_finds_its_entries(node: NodeProcess, cache: SyncClient, server: RedisProcess) -> None:
    params = {"KEY_PREFIX": "shop", "OPTIONS": {}}
    values = {"user:7": {"name": "Ada"}, "visits": 5, "text": "hello", "none": None}
    RedisCache(server.url, dict(params)).set_many(values, 500)
    assert cli(node, server.url, "--map", "shop:*=django:shop:*").exit_code == 0
    backend = CacheServiceCache(node.address, {**params, "OPTIONS": {"timeout": 10}})
    try:
        assert backend.get_many(values) == values
        assert backend.incr("visits") == 6
    finally:
        backend._shared.client.close()
    assert 400 < (cache.lookup("django:shop:1:visits").ttl or 0) <= 500


def test_own_entries_are_kept_unless_told_otherwise(node: NodeProcess, cache: SyncClient) -> None:
    cache.set("text", b"own")
    assert json.loads(cli(node, str(SAMPLE), "--match", "text", "--json").stdout)["kept"] == 1
    assert cache.get("text") == b"own"
    assert cli(node, str(SAMPLE), "--match", "text", "--overwrite").exit_code == 0
    assert cache.get("text") == STRINGS[b"text"]


@pytest.mark.parametrize(
    "number", [signal.SIGINT, pytest.param(signal.SIGTERM, marks=pytest.mark.soak), signal.SIGKILL]
)
def test_import_resumes_after_an_interruption(
    node: NodeProcess, cache: SyncClient, tmp_path: Path, number: signal.Signals
) -> None:
    server = RedisProcess(tmp_path, "redis-server")
    file = tmp_path / "position"
    try:
        server.client.mset({f"k:{each}": "v" for each in range(4_000)})
        server.client.xadd("stream", {"a": "b"})
        options = [server.url, "--target", node.address, "--resume", str(file)]
        command = [sys.executable, "-m", "cacheservice", "import", *options, "--rate", "1000"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
            wait_until(lambda: file.exists() and imported_by(file) > 500, "a part is imported")
            process.send_signal(number)
            _, stderr = process.communicate()
        if number != signal.SIGKILL:
            assert (process.returncode, stderr) == (
                1,
                "error: stopped before the end: run it again to continue\n",
            )
        before = imported_by(file)
        assert 500 < before < 4_000
        done = cli(node, *options[:1], "--resume", str(file), "--json")
    finally:
        server.stop()
    found = json.loads(done.stdout)
    assert found["left_out"] == {"stream": {"count": 1, "example": "stream"}}
    assert found["imported"] + found["kept"] == 4_000
    # Killed without notice, it imports those of the last second again, and finds them there.
    assert found["kept"] == 0 or number == signal.SIGKILL
    assert len(list(cache.scan("k"))) == 4_000
    assert not file.exists()


def imported_by(file: Path) -> int:
    tally: dict[str, Any] = json.loads(file.read_text())["tally"]
    return int(tally["imported"])


def test_the_file_of_another_import_is_refused(node: NodeProcess, tmp_path: Path) -> None:
    file = tmp_path / "position"
    server = "redis://user:secret@127.0.0.1:1"
    for match in ("a*", "b*"):  # Without a position, it can be the file of any import.
        assert cli(node, server, "--resume", str(file), "--match", match).exit_code == 1
        assert "secret" not in file.read_text()
    file.write_text(file.read_text().replace('"position": null', '"position": {}'))
    done = cli(node, server, "--resume", str(file), "--match", "a*")
    assert (done.exit_code, done.stdout) == (2, "")
    assert "a run with other options" in done.stderr
    file.write_text("{}")
    done = cli(node, server, "--resume", str(file))
    assert (done.exit_code, done.stdout) == (2, "")
    assert "not written by this command" in done.stderr


def test_a_password_from_the_environment(
    node: NodeProcess, cache: SyncClient, server: RedisProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.client.set("k", "v")
    server.client.config_set("requirepass", "secret")
    refused = cli(node, server.url)
    assert refused.exit_code == 1
    assert "REDISCLI_AUTH" in refused.stderr
    monkeypatch.setenv("REDISCLI_AUTH", "secret")
    assert cli(node, server.url).exit_code == 0
    assert cache.get("k") == b"v"


@pytest.mark.parametrize("source", [str(SAMPLE), "redis://127.0.0.1:1"])
def test_missing_packages_are_named(node: NodeProcess, source: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("redis", "crcmod"):
        monkeypatch.setitem(sys.modules, name, None)
    for name in ("redis_server", "redis_files", "rdb"):
        monkeypatch.delitem(sys.modules, f"cacheservice.tools.importers.{name}", raising=False)
    done = cli(node, source)
    assert (done.exit_code, done.stdout) == (2, "")
    assert "pip install 'cacheservice[import]'" in done.stderr


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (["http://127.0.0.1"], 2, "http:// is not known"),
        (["127.0.0.1:6379"], 2, "redis://HOST:PORT"),
        (["redis://127.0.0.1:1/sessions"], 2, "the number of a database"),
        (["redis://127.0.0.1:1?timeout=3"], 2, "no option 'timeout'"),
        (["redis://127.0.0.1:1?ssl_ca_certs=ca.pem"], 2, "no option 'ssl_ca_certs'"),
        (["redis://127.0.0.1:1", "--database", "3"], 2, "redis://HOST:PORT/3"),
        (["redis://127.0.0.1:1/1"], 2, "--map '*=@db1:*'"),
        ([str(SAMPLE), "--database", "2"], 2, "--map '*=@db2:*'"),
        (["/no/such/file"], 2, "No such file"),
        ([__file__], 1, "not an RDB file"),
        ([str(SAMPLE), "--map", "a"], 2, "OLD=NEW"),
        ([str(SAMPLE), "--match", "**"], 2, "more than one"),
        ([str(SAMPLE), "--rate", "0"], 2, "--rate"),
        ([str(SAMPLE), "--resume", "/no/such/folder/file"], 2, "No such file"),
        (["redis://127.0.0.1:1"], 1, "Connection refused"),
        ([str(SAMPLE), "--target", "127.0.0.1:1"], 1, "UNAVAILABLE"),
    ],
)
def test_wrong_usage_is_explained_without_a_traceback(
    node: NodeProcess, arguments: list[str], code: int, words: str
) -> None:
    done = cli(node, *arguments)
    assert (done.exit_code, done.stdout) == (code, "")
    assert words in done.stderr
    assert done.exception is None or isinstance(done.exception, SystemExit)


def test_a_terminal_shows_the_progress(node: NodeProcess, cache: SyncClient) -> None:
    command = f"{sys.executable} -m cacheservice import {SAMPLE} --match 't*' --target {node.address}"
    done = subprocess.run(
        ["script", "--quiet", "--return", "--command", command, "/dev/null"],
        capture_output=True,
        text=True,
        env={**os.environ, "TERM": "xterm"},
        check=True,
    )
    assert "100%" in done.stdout
    assert "2 entries" in done.stdout
    assert cache.get("tiny") == b"-7"
