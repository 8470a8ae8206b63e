"""SyncClient works in the threads that call it: without a thread of its own, and despite signals."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from cacheservice import JsonCodec, SyncClient
from cacheservice.client.sync import forking
from cacheservice.client.sync.driver import Encoded
from cacheservice.client.sync.session import IDLE_SECONDS
from cacheservice.errors import WrongKind
from cacheservice.testing import ProcessCluster, wait_until
from cacheservice.testing.processes import DEADLINE_SECONDS
from tests.e2e.test_sync_client import run
from tests.unit.client.conftest import inner_client

KEYS = [f"lone:{number}" for number in range(50)]
TIMEOUT = 30


@pytest.fixture
def cache(shared_cluster: ProcessCluster) -> Iterator[SyncClient]:
    with SyncClient(shared_cluster.addresses, timeout=TIMEOUT) as client:
        client.set_many({key: key.encode() for key in KEYS}, ttl=600)
        yield client


def test_it_reads_what_others_read(cache: SyncClient) -> None:
    assert cache.get_many([*KEYS, "lone:missing"]) == {key: key.encode() for key in KEYS}
    assert cache.get("lone:missing") is None
    assert cache.get("lone:missing", b"default") == b"default"
    large = os.urandom(3_000_000)
    for value in (b"", b"new", large):
        cache.set("lone:changed", value)
        assert cache.get("lone:changed") == value
        assert cache.get_many(["lone:changed", KEYS[0]]) == {"lone:changed": value, KEYS[0]: KEYS[0].encode()}
    cache.delete("lone:changed")
    assert cache.get("lone:changed") is None


def test_inline_reads_leave_errors_to_the_general_path(cache: SyncClient) -> None:
    def is_inline() -> bool:
        found = cache._driver.run(lambda client: client.get_many(KEYS), keys=KEYS)
        assert (found.values if isinstance(found, Encoded) else found) == {key: key.encode() for key in KEYS}
        return isinstance(found, Encoded)

    cache.hash("lone:hash").set({"a": b"1"}, ttl=600)
    wait_until(is_inline, "a read on the fast path")
    with pytest.raises(WrongKind):
        cache.get("lone:hash")


def test_values_that_cannot_be_decoded_are_missing(cache: SyncClient) -> None:
    with SyncClient(cache.target, timeout=10, codec=JsonCodec()) as other:
        other.set("lone:json", {"a": 1})
        assert other.get("lone:json") == {"a": 1}
        assert other.get(KEYS[0], "default") == "default"
        assert other.get_many([KEYS[0], "lone:json"]) == {"lone:json": {"a": 1}}


@pytest.mark.parametrize(
    "options", [{}, {"read_preference": "nearest"}, {"hedged_reads": True}, {"routing": "proxy"}], ids=str
)
def test_no_operation_starts_a_thread(
    cache: SyncClient, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any]
) -> None:
    monkeypatch.delattr(threading.Thread, "start")
    with SyncClient(cache.target, timeout=TIMEOUT, **options) as other:
        assert other.set("lone:a", b"v")
        assert other.get_or_load("lone:a", str.encode) == b"v"
        assert len(other.get_many(KEYS)) == len(KEYS)
        assert other.incr("lone:n", ttl=60)
        other.list("lone:list").push(b"1")
        assert other.list("lone:list").pop().elements == [b"1"]
        assert other.publish("lone", b"") == 0


async def test_calls_inside_an_event_loop_and_inside_a_call(cache: SyncClient) -> None:
    async def nested(_: object) -> bytes | None:
        return cache.get(KEYS[0])

    task = asyncio.current_task()
    assert cache.get(KEYS[0]) == KEYS[0].encode()
    with pytest.raises(RuntimeError, match="within one of its own calls"):
        cache.call(nested)
    assert asyncio.current_task() is task


def test_a_call_amid_a_call_does_not_wait_for_a_fork_that_waits_for_it(cache: SyncClient) -> None:
    def tags() -> Iterator[str]:  # It runs inside the loop, as a finalizer may.
        assert cache.get(KEYS[0]) == KEYS[0].encode()
        yield "tag"

    assert cache._driver.session is not None
    cache._driver.session.reactor.polled_at += TIMEOUT  # Even on a slow machine, it does not count as idle.
    with ThreadPoolExecutor(1) as pool, forking.gate:
        assert pool.submit(cache.set, "lone:a", b"v", tags=tags()).result(TIMEOUT)


def test_an_idle_client_reconnects_although_its_target_is_gone(own_cluster: ProcessCluster) -> None:
    with SyncClient(own_cluster.addresses[0], timeout=TIMEOUT) as cache:
        wait_until(lambda: bool(cache.set("a", b"v") and inner_client(cache).placement), "the ring")
        own_cluster.nodes[0].kill()
        session = cache._driver.session
        assert session is not None
        session.reactor.polled_at -= IDLE_SECONDS
        assert cache.get("a") == b"v"
        assert session.has_ended


def test_threads_get_their_own_responses(cache: SyncClient) -> None:
    def read(number: int) -> None:
        for turn in range(200):
            key = KEYS[(number + turn) % len(KEYS)]
            assert cache.get(key) == key.encode()

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(read, range(16)))


def test_nodes_that_die_or_hang_fail_no_read(impatient_cluster: ProcessCluster) -> None:
    with SyncClient(impatient_cluster.addresses, timeout=6) as cache:
        cache.set_many({key: key.encode() for key in KEYS}, ttl=600)
        assert len(cache.get_many(KEYS)) == len(KEYS)
        impatient_cluster.nodes[1].pause()
        began = time.monotonic()
        assert len(cache.get_many(KEYS)) == len(KEYS)
        assert time.monotonic() - began < 6
        impatient_cluster.nodes[1].kill()
        for _ in range(30):
            assert len(cache.get_many(KEYS)) == len(KEYS)


class Alarm(Exception):
    pass


def test_an_exception_out_of_a_signal_handler_leaves_no_response_behind(cache: SyncClient) -> None:
    """The next read would take the answer to this one for its own."""

    def ring(*_: object) -> None:
        raise Alarm

    before = signal.signal(signal.SIGALRM, ring)
    interrupted = 0
    deadline = time.monotonic() + DEADLINE_SECONDS
    # Python drops exceptions in finalizers and callbacks of the collector.
    gc.disable()
    try:
        for turn in range(30):
            assert len(cache.get_many(KEYS)) == len(KEYS)
            key = KEYS[turn % len(KEYS)]
            try:
                signal.setitimer(signal.ITIMER_REAL, 0.000_1 + turn % 20 * 0.000_05)
                while time.monotonic() < deadline:
                    assert cache.get(key) == key.encode()
            except Alarm:
                interrupted += 1
            assert cache.get(KEYS[0]) == KEYS[0].encode()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
        gc.enable()
    assert interrupted == 30


AT_ANY_POINT = """
import gc, os, sys, warnings
from cacheservice import SyncClient

warnings.simplefilter("ignore")  # About the coroutines and sockets that an interruption drops.
dropped = []  # Python itself drops exceptions in finalizers.
sys.unraisablehook = dropped.append
gc.disable()
cache = SyncClient(sys.argv[1], timeout=30, routing="proxy")
jobs = cache.list("point:jobs")
cache.delete("point:jobs")
jobs.push(b"1", b"2", ttl=600)

def trace(frame, event, _):
    # Signal handlers run where a function begins, and after a call of a built-in one.
    global left
    if event in ("call", "c_return"):
        left -= 1
        if left == 0:
            raise TimeoutError  # Both `except Exception` and `except OSError` would catch it.

def write():
    cache.set("point:a", b"interrupted")

def read():
    cache.get("point:a")

def check_write(value):
    cache.set("point:a", value, ttl=600)
    assert cache.get("point:a") == value

def pop():
    popped = jobs.pop().elements
    sys.setprofile(None)
    jobs.push(*popped)

def check_pop(value):
    assert jobs.range() == [b"1", b"2"], value

for operation, check in ((write, check_write), (read, check_write), (pop, check_pop)):
    point = left = 0
    while left <= 0:
        point += 1 if os.environ.get("SOAK") else 7
        check(b"")
        dropped.clear()
        left = point
        try:
            sys.setprofile(trace)
            operation()
            sys.setprofile(None)
        except TimeoutError:
            pass
        else:
            assert left > 0 or dropped, f"the exception at point {point} was swallowed"
        check(b"%d" % point)
print("done")
"""


def test_an_interruption_at_any_point_reaches_the_caller_and_loses_nothing(
    shared_cluster: ProcessCluster,
) -> None:
    done = run(AT_ANY_POINT, *shared_cluster.addresses)
    assert (done.stdout, done.returncode) == ("done\n", 0), done.stderr


def test_closing_waits_for_the_reader(cache: SyncClient) -> None:
    stop = threading.Event()

    def read() -> None:
        while not stop.is_set():
            assert cache.get(KEYS[0]) == KEYS[0].encode()

    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(read)
        for _ in range(20):
            wait_until(lambda: not inner_client(cache)._is_closed, "the client to connect again")
            cache.close()
        stop.set()
        reading.result()
