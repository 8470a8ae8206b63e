"""The command line shows what clients write, and helps people who know redis-cli."""

import json
import math
import os
import subprocess
import sys
import termios
from collections.abc import Iterator

import pytest
from typer.testing import CliRunner, Result

from cacheservice.cli.commands.values import terminal_text
from cacheservice.cli.main import app
from cacheservice.client import SyncClient
from cacheservice.client.values.values import COMPRESSED
from cacheservice.testing import LocalCluster, wait_until
from tests.e2e.processes import PATIENT_VARIABLES

LONG = "hello " * 20


@pytest.fixture(scope="module", autouse=True)
def cache() -> Iterator[SyncClient]:
    with (
        LocalCluster() as cluster,
        SyncClient(cluster.addresses, timeout=60, compress_above=50) as client,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv("CACHESERVICE_TARGET", cluster.addresses[0])
        client.hash("hash").set({"a": LONG.encode(), "b\n": b"\xff"})
        client.list("list").push(b"b", b"a")
        client.unsorted_set("set", str).add("b", "a")
        client.sorted_set("sorted", str).add({"a": math.inf, "b": 2})
        yield client


def cli(line: str, stdin: bytes | None = None) -> Result:
    return CliRunner().invoke(app, line, stdin, catch_exceptions=False)


@pytest.mark.parametrize(
    ("key", "text", "elements"),
    [
        (
            "hash",
            f'a\t{LONG}\n"b\\n"\t"\\xff"\n',
            [{"field": "a", "value": LONG}, {"field": "b\n", "value_base64": "/w=="}],
        ),
        ("list", "b\na\n", [{"value": "b"}, {"value": "a"}]),
        ("set", "a\nb\n", [{"member": "a"}, {"member": "b"}]),
        ("sorted", "b\t2\na\tinf\n", [{"member": "b", "score": 2}, {"member": "a", "score": "inf"}]),
    ],
    ids=["hash", "list", "set", "sorted set"],
)
def test_collections_are_shown(key: str, text: str, elements: object) -> None:
    assert cli(f"get {key}").stdout == text
    for command in ("get", "scan --values"):
        assert json.loads(cli(f"{command} {key} --json").stdout)["elements"] == elements


def test_a_large_collection_has_its_true_size(cache: SyncClient) -> None:
    members = [f"{number:0100}" for number in range(1_500)]
    cache.unsorted_set("large", str).add(*members)
    assert cli("get large").stdout.splitlines() == members
    assert "elements 1,500\n" in cli("inspect large").stdout
    entry = json.loads(cli("inspect large --json").stdout)
    assert 150_000 < entry["bytes"] == entry["held_bytes"] < 250_000
    big = json.loads(cli("bigkeys --json").stdout)["keys"][0]
    assert (big["key"], big["bytes"], big["element_count"]) == ("large", entry["bytes"], 1_500)


def test_compressed_values_are_expanded_unless_raw_or_damaged(cache: SyncClient) -> None:
    cache.set("page", LONG.encode())
    assert cli("get page").stdout == LONG
    assert cli("scan page --values").stdout.endswith(f"\t{LONG}\n")
    stored = cli("get page --raw").stdout_bytes
    assert stored.startswith(COMPRESSED)
    cli("set cut -", stored[:-5])
    assert cli("get cut").stdout_bytes == stored[:-5]


def test_a_terminal_gets_no_escape_sequences() -> None:
    shown = map(terminal_text, ["é\n\tb".encode(), b"\x1b[2J", b'\x9b"'])
    assert list(shown) == ["é\n\tb", r'"\u001b[2J"', r'"\x9b\""']


def test_tags_and_times_to_live(cache: SyncClient) -> None:
    cli("SET user:1 Ada --ttl 1h30m --tag a --tag b")
    assert "tags     a, b\n" in cli("inspect user:1").stdout
    assert cli("inspect user: --json").stdout == "null\n"
    key, *_, tags = cli("scan --tag b --show-tags").stdout.split("\t")
    assert (key, tags) == ("user:1", "a,b\n")
    assert cli("touch user:1 0").exit_code == 2
    assert 5_000 < (cache.lookup("user:1").ttl or 0) <= 5_400
    cli("touch user:1 --persist")
    assert "expires  never\n" in cli("inspect user:1").stdout


def test_a_stale_entry_does_not_pass_for_a_permanent_one(cache: SyncClient) -> None:
    cache.set("old", b"v", ttl=0.001, stale=600)
    wait_until(lambda: "ago, then served stale for 10m" in cli("inspect old").stdout, "the entry is stale")


@pytest.mark.parametrize(
    ("line", "code", "words"),
    [
        ("invalidate --prefix session:*", 0, "`cacheservice invalidate --prefix session:`"),
        ("delete session:*:cart", 0, "with grep"),
        ("invalidate --tag org:*", 0, "a tag must match exactly"),
        ("get session:*", 0, "`cacheservice scan session:`"),
        ("scan *", 0, "`cacheservice scan`"),
        ("scan 0", 0, "not a cursor"),
        ("HGETALL k", 2, "`cacheservice get KEY`"),
        ("set k v EX 60 NX", 2, "--ttl 60 for EX and --if-absent for NX"),
        ("get k -p 6379", 2, "--target HOST:PORT"),
        ("incr k -5", 2, "Put -- before"),
        ("flush", 2, "`cacheservice ping`"),
        ("touch k 0", 2, "`cacheservice delete`"),
        ("touch k", 2, "either a time to live or --persist"),
        ("touch k 5min", 2, "a duration such as"),
    ],
)
def test_habits_get_hints(line: str, code: int, words: str) -> None:
    done = cli(line)
    assert done.exit_code == code
    assert words in done.stderr


def test_ping_reports_each_target() -> None:
    address = os.environ["CACHESERVICE_TARGET"]
    assert cli("ping").exit_code == 0
    done = cli(f"ping --target 127.0.0.1:1,{address}")
    assert done.exit_code == 1
    assert done.stdout.startswith(f"PONG from n1 at {address} in ")
    assert done.stderr.startswith("error: 127.0.0.1:1: UNAVAILABLE")


@pytest.mark.parametrize(
    ("typed", "word"), [("inv", "invalidate"), ("get --ra", "--raw"), ("serve --policy a", "adaptive")]
)
def test_the_shell_completes_a_partial_word(typed: str, word: str) -> None:
    variables = {
        "_CACHESERVICE_COMPLETE": "complete_bash",
        "COMP_WORDS": f"cacheservice {typed}",
        "COMP_CWORD": str(len(typed.split())),
    }
    assert CliRunner().invoke(app, env=variables, prog_name="cacheservice").stdout.split() == [word]


def test_q_ends_top_and_restores_the_terminal() -> None:
    program = "import os; os.login_tty(0); from cacheservice.__main__ import main; main()"
    variables = {**os.environ, **PATIENT_VARIABLES, "TERM": "xterm"}
    ours, theirs = os.openpty()
    before = termios.tcgetattr(ours)
    with (
        open(ours, "r+b", buffering=0) as terminal,
        subprocess.Popen(
            [sys.executable, "-c", program, "top", "--interval", "1h"], stdin=theirs, env=variables
        ) as top,
    ):
        os.close(theirs)
        try:
            screen = b""
            while b"1 node" not in screen:
                screen += terminal.read(65_536)
            terminal.write(b"q")
            with pytest.raises(OSError, match="Input/output error"):  # Once top has closed the terminal.
                list(terminal)
            assert top.wait(60) == 0
            assert termios.tcgetattr(ours) == before
        finally:
            top.kill()
