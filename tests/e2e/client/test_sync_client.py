"""The client for threads against real nodes."""

import asyncio
import gc
import pickle
import sys
import threading
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from types import SimpleNamespace
from typing import Any
from weakref import ref

import pytest

from cacheservice import Client, NearCache, SyncClient
from cacheservice.client import Outcome
from cacheservice.client.sync import forking
from cacheservice.errors import InvalidArgument, NotACounter, Unavailable
from cacheservice.testing import ProcessCluster, wait_until
from tests.e2e.commands import run


@pytest.fixture
def cache(shared_cluster: ProcessCluster) -> Iterator[SyncClient]:
    with SyncClient(shared_cluster.addresses, timeout=10) as client:
        yield client


def test_every_call_works_without_an_event_loop(cache: SyncClient) -> None:
    assert cache.get("sync:a") is None
    assert cache.get("sync:a", b"default") == b"default"
    assert cache.set("sync:a", b"1", ttl=60).replicas == 2
    assert not cache.set("sync:a", b"2", if_absent=True)
    assert cache.get("sync:a") == b"1"
    assert cache.lookup("sync:a").outcome is Outcome.HIT
    cache.set_many({"sync:b": b"2", "sync:c": b"3"}, ttl=60)
    assert cache.get_many(["sync:a", "sync:b", "sync:x"]) == {"sync:a": b"1", "sync:b": b"2"}
    assert cache.get("sync:a", read_preference="nearest") == b"1"
    assert cache.get_many(["sync:b", "sync:x"], read_preference="nearest") == {"sync:b": b"2"}
    assert cache.lookup("sync:a", read_preference="nearest").value == b"1"
    assert cache.touch("sync:a", 600)
    assert cache.incr("sync:n", 5, initial=10) == 15
    assert cache.delete("sync:a")
    assert cache.delete_many(["sync:a", "sync:b", "sync:c", "sync:n"]) == 3


def test_errors_reach_the_caller(cache: SyncClient) -> None:
    with pytest.raises(InvalidArgument, match="key must be"):
        cache.get("")
    wrong: Any = "text"
    with pytest.raises(TypeError, match="must be bytes"):
        cache.set("sync:a", wrong)
    cache.set("sync:text", b"text")
    with pytest.raises(NotACounter):
        cache.incr("sync:text")
    assert cache.delete("sync:text")
    with pytest.raises(ValueError, match="HOST:PORT"):
        SyncClient("localhost")
    with SyncClient("127.0.0.1:1", timeout=10) as nobody, pytest.raises(Unavailable):
        nobody.get("a")


def test_threads_each_get_their_own(cache: SyncClient) -> None:
    def work(number: int) -> None:
        for turn in range(50):
            key, value = f"sync:{number}:{turn}", f"{number} {turn}".encode()
            assert cache.set(key, value)
            assert cache.get(key) == value
            assert cache.delete(key)

    with ThreadPoolExecutor(32) as pool:
        list(pool.map(work, range(64)))


def client_threads() -> set[threading.Thread]:
    """Those of earlier tests in this process may be among them."""
    return {thread for thread in threading.enumerate() if thread.name == "cacheservice"}


def test_a_closed_client_connects_again(shared_cluster: ProcessCluster) -> None:
    before = client_threads()
    cache = SyncClient(shared_cluster.addresses, timeout=10)
    for _ in range(3):
        assert cache.set("sync:again", b"v")
        cache.close()
        cache.close()
    assert cache.delete("sync:again")
    cache.close()
    assert client_threads() <= before


def test_closing_waits_for_calls_in_flight(shared_cluster: ProcessCluster) -> None:
    cache = SyncClient(shared_cluster.addresses, timeout=10)
    with ThreadPoolExecutor(16) as pool:
        calls = [pool.submit(cache.set, f"sync:{number}", b"v") for number in range(500)]
        for _ in range(5):
            cache.close()
        assert all(call.result() for call in calls)
    assert cache.delete_many(f"sync:{number}" for number in range(500)) == 500
    cache.close()


def test_a_node_that_is_killed_fails_no_thread(own_cluster: ProcessCluster) -> None:
    with SyncClient(own_cluster.addresses, timeout=10) as cache:
        killed = threading.Event()

        def work(number: int) -> None:
            turns = 0
            while not killed.is_set() or turns < 20:
                key = f"k{number}-{turns}"
                assert cache.set(key, b"v")
                assert cache.get(key) == b"v"
                turns += 1

        with ThreadPoolExecutor(16) as pool:
            workers = [pool.submit(work, number) for number in range(16)]
            own_cluster.nodes[1].kill()
            killed.set()
            for worker in workers:
                worker.result()


FORKING = """
import os, sys, threading
from cacheservice import SyncClient

cache = SyncClient(sys.argv[1:], timeout=10)
cache.set("sync:fork", b"v", ttl=60)
stopped = threading.Event()

def work():
    while not stopped.is_set():
        assert cache.get("sync:fork") == b"v"

threads = [threading.Thread(target=work) for _ in range(4)]
for thread in threads:
    thread.start()
for turn in range(4):
    child = os.fork()
    if not child:
        ok = cache.get("sync:fork") == b"v" and bool(cache.set(f"sync:child{turn}", b"v", ttl=60))
        grandchild = os.fork()
        if not grandchild:
            os._exit(0 if cache.get(f"sync:child{turn}") == b"v" else 1)
        ok = ok and os.waitstatus_to_exitcode(os.waitpid(grandchild, 0)[1]) == 0
        os._exit(0 if ok else 1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert cache.get(f"sync:child{turn}") == b"v"
stopped.set()
for thread in threads:
    thread.join()
print("done")
"""

NEVER_CLOSED = """
import sys
from cacheservice import SyncClient

cache = SyncClient(sys.argv[1:], timeout=10)
print("done" if cache.get("sync:nothing") is None else "")
"""

PREFORK = """
import multiprocessing, sys
from cacheservice import SyncClient

cache = SyncClient(sys.argv[1:], timeout=10)

def work(number):
    cache.set(f"sync:pool{number}", b"v", ttl=60)
    return cache.get(f"sync:pool{number}")

work(0)
with multiprocessing.get_context("fork").Pool(3) as pool:
    assert pool.map(work, range(30)) == [b"v"] * 30
assert len(cache.get_many(f"sync:pool{number}" for number in range(30))) == 30
print("done")
"""


@pytest.mark.parametrize("script", [FORKING, NEVER_CLOSED, PREFORK], ids=["fork", "exit", "pool"])
def test_in_a_process_of_its_own(shared_cluster: ProcessCluster, script: str) -> None:
    done = run(script, *shared_cluster.addresses)
    assert (done.stdout, done.returncode) == ("done\n", 0), done.stderr
    assert "Traceback" not in done.stderr


def test_iterables_are_read_in_the_callers_thread(cache: SyncClient) -> None:
    cache.set_many({"sync:a": b"sync:b", "sync:b": b"2"}, ttl=60)
    found = cache.get_many((cache.get(key) or b"").decode() for key in ["sync:a"])
    assert found == {"sync:b": b"2"}
    assert cache.delete_many(key for key in cache.get_many(["sync:a", "sync:b"])) == 2


def test_eventlet_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Where its monkey_patch() has replaced threads, the background thread would never run."""
    patcher = SimpleNamespace(is_monkey_patched=lambda module: module == "thread")
    monkeypatch.setitem(sys.modules, "eventlet.patcher", patcher)
    with SyncClient("127.0.0.1:1") as cache, pytest.raises(RuntimeError, match="eventlet"):
        cache.get("a")


def test_calls_with_no_keys_return_at_once(cache: SyncClient) -> None:
    def load(_: object) -> dict[str, bytes]:
        raise AssertionError("there is nothing to load")

    assert cache.get_many([]) == cache.get_or_load_many([], load) == {}


def test_next_of_nothing_hangs_nobody(cache: SyncClient) -> None:
    """No future takes StopIteration: whoever waits for one that should would wait for ever."""
    begun = threading.Event()

    def load(_: str) -> bytes:
        if not begun.is_set():
            [flight] = cache._read_through.loads.running("sync:stop")
            begun.set()
            wait_until(lambda: bool(flight.wakers), "another caller to wait")
        return next(iter([]))

    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(cache.get_or_load, "sync:stop", load)
        assert begun.wait(10)
        second = pool.submit(cache.get_or_load, "sync:stop", load)
        assert isinstance(first.exception(10), StopIteration)
        assert isinstance(second.exception(10), StopIteration)

    stored: list[object] = []

    def write(values: Mapping[str, bytes]) -> None:
        stored.append(values)
        if len(stored) == 1:
            next(iter([]))

    with cache.write_behind(write) as behind:
        behind.set("sync:stop", b"1")
    assert stored == [{"sync:stop": b"1"}] * 2


def test_a_call_that_cannot_begin_or_that_exits_ends_with_its_error(cache: SyncClient) -> None:
    wrong: Any = {"timeout": 1}
    with pytest.raises(TypeError, match="timeout"):
        cache.get_many(["sync:a"], **wrong)
    no_coroutine: Any = len
    with pytest.raises(TypeError):
        cache.call(no_coroutine)

    async def leave(_: object) -> None:
        sys.exit("enough")

    with pytest.raises(SystemExit, match="enough"):
        cache.call(leave)
    assert cache.get("sync:nothing") is None


def test_a_copy_connects_by_itself(cache: SyncClient, shared_cluster: ProcessCluster) -> None:
    """As when a client is given to a process that multiprocessing spawns."""
    cache.set("sync:copy", b"1", ttl=60)
    for copied in (pickle.loads(pickle.dumps(cache)), deepcopy(cache)):
        with copied as other:
            assert other.get("sync:copy") == b"1"
            assert other._commands.nodes is not cache._commands.nodes

    async def read(other: Client) -> bytes | None:
        async with other:
            return await other.get("sync:copy")

    client = Client(shared_cluster.addresses, timeout=10)
    assert asyncio.run(read(pickle.loads(pickle.dumps(client)))) == b"1"


class Squares:
    cache = SyncClient("127.0.0.1:1", timeout=0.1)

    @cache.cached("square:{number}", ignore=["self"])
    def of(self, number: int) -> bytes:
        return b"%d" % number**2


def test_a_cached_method_can_be_pickled_for_a_pool_of_processes() -> None:
    with Squares.cache:
        assert pickle.loads(pickle.dumps(Squares().of))(3) == b"9"


def test_nothing_is_left_of_a_client_that_is_opened_and_closed_again(cache: SyncClient) -> None:
    kept = []
    for _ in range(3):
        with cache:
            cache.call(lambda client: client.get("sync:a"))
            kept.append(ref(cache._background))
    gc.collect()
    assert [background() for background in kept[:2]] == [None, None]


def test_a_client_that_is_dropped_ends_its_thread(shared_cluster: ProcessCluster) -> None:
    before = client_threads()
    others = set(forking._connected)
    assert (
        SyncClient(shared_cluster.addresses, timeout=10, near_cache=NearCache()).get("sync:nothing") is None
    )
    gc.collect()
    wait_until(lambda: client_threads() <= before, "the thread to end")
    wait_until(lambda: forking._connected <= others, "it to be forgotten")
