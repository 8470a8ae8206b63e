"""Logs of real servers: of Redis by MONITOR, of memcached by its watchers."""

import socket
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Thread

import pytest

from cacheservice.testing import wait_until
from cacheservice.tools.traces.formats import read_trace
from cacheservice.tools.traces.request import Request
from tests.e2e.importers.servers import MemcachedProcess, RedisProcess, ServerProcess

VALUE = b'he"llo" "\\ \x00\xff\r\n\t\x07\x08" '
LOCK = "\N{LOCK} 1"


@contextmanager
def running(server: ServerProcess) -> Iterator[str]:
    """Yields the server's address, and stops the server afterwards."""
    try:
        yield f"127.0.0.1:{server.port}"
    finally:
        server.stop()


def told(requests: Iterator[Request]) -> list[tuple[str, int | None, float, str]]:
    """The requests without their times, which are checked to grow."""
    found = list(requests)
    times = [request.time or 0 for request in found]
    assert times == sorted(times)
    assert times[0] > 1_700_000_000
    assert times[-1] - times[0] < 60
    return [request[:4] for request in found]


def monitored(log: Path, commands: list[list[bytes]]) -> None:
    """Lets a Redis execute the commands, and log them."""
    with running(RedisProcess(log.parent, "redis-server")) as address, log.open("wb") as output:
        port = address.rpartition(":")[2]
        monitor = subprocess.Popen(["redis-cli", "-p", port, "MONITOR"], stdout=output)
        wait_until(lambda: log.read_bytes() == b"OK\n", "MONITOR has begun")
        with socket.create_connection(("127.0.0.1", int(port))) as connection:
            for command in [*commands, [b"PING", b"the end"]]:
                parts = (b"$%d\r\n%s\r\n" % (len(part), part) for part in command)
                connection.sendall(b"*%d\r\n%s" % (len(command), b"".join(parts)))
            wait_until(lambda: b"the end" in log.read_bytes(), "all was logged")
        monitor.terminate()
        monitor.wait()


def test_a_log_recorded_from_redis_reads_as_a_trace(tmp_path: Path) -> None:
    log = tmp_path / "monitor.log"
    commands = [
        [b"GET", b"a"],
        [b"SET", b"a", VALUE, b"PX", b"1500"],
        [b"get", b"a"],
        [b"SETEX", LOCK.encode(), b"60", b"v"],
        [b"MSET", b"b", b"12", b"c", b""],
        [b"MGET", b"a", b"b", b"missing"],
        [b"HSET", b"h", b"field", b"value"],
        [b"HGETALL", b"h"],
        [b"EXPIRE", b"h", b"9"],
        [b"PING"],
        [b"EVAL", b"return redis.call('GET', KEYS[1])", b"1", b"b"],
        [b"DEL", b"a", b"b"],
        [b"GET", b"\xff"],
    ]
    monitored(log, commands)
    assert told(read_trace(log)) == [
        ("a", None, 0, "get"),
        ("a", len(VALUE), 1.5, "set"),
        ("a", len(VALUE), 0, "get"),
        (LOCK, 1, 60, "set"),
        ("b", 2, 0, "set"),
        ("c", 0, 0, "set"),
        ("a", len(VALUE), 0, "get"),
        ("b", 2, 0, "get"),
        ("missing", None, 0, "get"),
        ("h", None, 0, "set"),
        ("h", None, 0, "get"),
        ("b", 2, 0, "get"),
        ("a", None, 0, "delete"),
        ("b", None, 0, "delete"),
        ("\\xff", None, 0, "get"),
    ]


@pytest.mark.parametrize(
    "command",
    [
        b"SETEX k None v",
        b"SETEX k 0 v",
        b"SETEX k 1.5 v",
        b"PSETEX k -1 v",
        b"SET k v EX None",
        b"SET k v EX nan",
        b"SET k v PX 1_0",
        b"SET k v EXAT " + b"9" * 5_000,
        b"SET k v EX",
        b"SET k v EX 1 PX 1",
        b"SET k v EX 1 KEEPTTL",
        b"SET k v NX XX",
        b"SET k v 60",
        b"MSET k v other",
        b"MSETNX k v other",
    ],
    ids=lambda command: command[:24].decode(),
)
def test_a_command_that_redis_has_rejected_is_left_out(
    tmp_path: Path, command: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    log = tmp_path / "monitor.log"
    monitored(log, [b"SET a v nx get ex 5".split(), command.split(), [b"GET", b"k"]])
    assert told(read_trace(log)) == [("a", 1, 5, "set"), ("k", None, 0, "get")]
    assert "commands that the server has rejected: 1" in caplog.text


class Watched:
    """A memcached, and a connection whose commands it logs to a file."""

    def __init__(self, address: str, log: Path) -> None:
        host, port = address.split(":")
        self._address = (host, int(port))
        self._log = log
        self._watcher = socket.create_connection(self._address)
        self._watcher.sendall(b"watch fetchers mutations\r\n")
        self._recorder = Thread(target=self._record)
        self._recorder.start()
        wait_until(lambda: log.exists() and log.read_bytes().startswith(b"OK"), "memcached logs")

    def execute(self, commands: list[bytes]) -> None:
        """Each of the commands has one line as its answer."""
        with socket.create_connection(self._address) as connection, connection.makefile("rb") as answers:
            for command in commands:
                connection.sendall(command)
                assert answers.readline()[:5] not in (b"ERROR", b"CLIEN")

    def stop(self, last_key: bytes) -> None:
        wait_until(lambda: b"key=%s " % last_key in self._log.read_bytes(), "all was logged")
        self._watcher.shutdown(socket.SHUT_RDWR)
        self._recorder.join()
        self._watcher.close()

    def _record(self) -> None:
        with self._log.open("wb", buffering=0) as file:
            while received := self._watcher.recv(65_536):
                file.write(received)


def test_a_log_recorded_from_memcached_reads_as_a_trace(tmp_path: Path) -> None:
    log = tmp_path / "watch.log"
    with running(MemcachedProcess()) as address:
        watched = Watched(address, log)
        watched.execute(
            [
                b"get a\r\n",
                b"set a 0 60 5\r\nhello\r\n",
                b"mg a s\r\n",
                b"add a 0 0 1\r\nx\r\n",
                b"set 50%25/\xc3\xa9 0 0 1\r\nx\r\n",
                b"set b 0 -1 1\r\nx\r\n",
                b"delete a\r\n",
                b"get end\r\n",
            ]
        )
        watched.stop(b"end")
    assert told(read_trace(log)) == [
        ("a", None, 0, "get"),
        ("a", 5, 60, "set"),
        ("a", 5, 0, "get"),
        ("a", 5, 0, "get"),  # An `add` that finds a value.
        ("50%25/é", 1, 0, "set"),
        ("b", None, 0, "delete"),  # Expired at once.
        ("a", 5, 0, "get"),  # A deletion is logged as a read.
        ("end", None, 0, "get"),
    ]


def test_lookups_by_concurrent_stores_do_not_count_as_reads(tmp_path: Path) -> None:
    log = tmp_path / "watch.log"
    with running(MemcachedProcess()) as address:
        watched = Watched(address, log)
        # All lines must fit into memcached's log buffers, which drop lines if its logger falls behind.
        commands = [b"mg k%d s\r\n" % (number % 5) for number in range(30)]
        commands += [b"set k%d 0 0 1\r\nx\r\n" % (number % 5) for number in range(70)]
        callers = [Thread(target=watched.execute, args=(commands,)) for _ in range(4)]
        for caller in callers:
            caller.start()
        for caller in callers:
            caller.join()
        # The last line of one thread may overtake those of the others.
        wait_until(lambda: log.read_bytes().count(b"type=item_store") == 4 * 70, "all stores were logged")
        watched.execute([b"get end\r\n"])
        watched.stop(b"end")
    assert Counter(request.op for request in read_trace(log)) == {"get": 4 * 30 + 1, "set": 4 * 70}


def test_a_store_and_its_look_up_may_be_apart(tmp_path: Path) -> None:
    """Each thread of memcached writes its own lines. These have been cut and put together by hand."""
    line = "ts=9.{} gid={} type=item_get key={} status=found clsid=1 cfd=2 size=3\n".format
    store = "ts=9.{} gid={} type=item_store key={} status=stored cmd=set ttl=0 clsid=1 cfd=2 size=3\n".format
    others = [line(number, number, f"k{number}") for number in range(900)]
    log = tmp_path / "watch.log"
    log.write_text("".join([line(1, 1, "a"), line(2, 2, "a"), *others, store(3, 3, "a"), *others]))
    found = [(request.key, request.op) for request in read_trace(log)]
    assert len(found) == 1_802
    assert [(key, op) for key, op in found if key == "a"] == [("a", "get"), ("a", "set")]


def test_each_store_hides_the_look_up_of_its_own_connection(tmp_path: Path) -> None:
    line = "ts={0}.0 gid={0} type=item_get key=a status=found clsid=1 cfd={1} size=3\n".format
    store = "ts={0}.0 gid={0} type=item_store key=a status=stored cmd=set ttl=0 cfd={1} size=3\n".format
    log = tmp_path / "watch.log"
    log.write_text("".join([line(1, 21), line(2, 22), line(3, 23), store(4, 21), store(5, 22)]))
    assert [(request.op, request.time) for request in read_trace(log)] == [("get", 3), ("set", 4), ("set", 5)]


def test_newer_versions_can_tell_deletions(tmp_path: Path) -> None:
    """With `watch fetchers mutations deletions`."""
    log = tmp_path / "watch.log"
    log.write_text(
        "ts=9.1 gid=1 type=item_get key=a status=found clsid=1 cfd=2 size=3\n"
        "ts=9.2 gid=2 type=deleted key=a cmd=delete clsid=1 size=3\n"
    )
    assert list(read_trace(log)) == [Request("a", None, 0, "delete", 9.000002)]
