"""What dogpile.cache's own tests leave out (test_dogpile_suite.py): failures, forks, and other processes."""

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

pytest.importorskip("dogpile.cache")

from dogpile.cache import make_region
from dogpile.cache.api import NO_VALUE

from cacheservice import SyncClient
from tests.e2e.commands import run
from tests.unit.contrib.conftest import NOBODY
from tests.unit.contrib.dogpile_region import region_at


def test_one_thread_of_two_regions_makes_a_value(node: str) -> None:
    regions = [region_at(node, namespace="two"), region_at(node, namespace="two", timeout=9)]
    started, calls = threading.Barrier(10), []

    def make() -> str:
        calls.append(1)
        return "made"

    def ask(number: int) -> Any:
        started.wait()
        return regions[number % 2].get_or_create("report", make)

    with ThreadPoolExecutor(10) as pool:
        assert list(pool.map(ask, range(10))) == ["made"] * 10
    assert calls == [1]


def test_a_holder_that_lost_its_lock_does_not_release_the_next_one(node: str) -> None:
    backend = region_at(node, namespace="lost").backend
    mutex: Any = backend.get_mutex("a")
    elsewhere: Any = region_at(node, namespace="lost", timeout=9).backend.get_mutex("a")
    assert mutex.acquire()
    backend.delete("_dogpile_lock:a")
    assert not mutex.acquire(wait=False)
    assert elsewhere.acquire(wait=False)
    mutex.release()
    assert mutex.locked()
    elsewhere.release()
    assert not elsewhere.locked()


def test_a_key_of_the_application_is_not_taken_for_a_lock(node: str) -> None:
    region = region_at(node, namespace="taken")
    region.set("lock:a", "a value")
    assert region.get_or_create("a", lambda: "made") == "made"


@pytest.mark.slow
def test_the_application_goes_on_without_a_cache() -> None:
    region = region_at(NOBODY, timeout=0.2)
    for _ in range(10):
        assert region.get_or_create("a", lambda: "from the database") == "from the database"
    assert region.get("a") is NO_VALUE
    region.delete("a")


@pytest.mark.slow
def test_a_value_that_is_too_large_takes_the_old_one_away(node: str) -> None:
    region = region_at(node, namespace="large")
    large = bytes(9_000_000)
    region.set_multi({"a": "old", "b": "old", "c": "old"})
    region.set("a", large)
    region.set_multi({"b": large, "c": "new"})
    assert [region.get(key) for key in "abc"] == [NO_VALUE, NO_VALUE, "new"]


class Renamed:
    pass


def test_a_value_that_cannot_be_read_is_made_again(node: str, monkeypatch: pytest.MonkeyPatch) -> None:
    region = region_at(node)
    region.set("user", Renamed())
    monkeypatch.delattr(f"{__name__}.Renamed")
    assert region.get("user") is NO_VALUE
    assert region.get_or_create("user", lambda: "Ada") == region.get("user") == "Ada"


DIES = """
import os, sys
from dogpile.cache import make_region
from cacheservice.contrib import dogpile

dogpile.LOCK_TTL_SECONDS = 1
arguments = {"targets": sys.argv[1], "timeout": 10, "secret": "s", "namespace": "short"}
region = make_region().configure("cacheservice", arguments=arguments)
assert region.backend.get_mutex("dies").acquire()
print("done", flush=True)
os._exit(0)
"""


@pytest.mark.slow
def test_a_lock_ends_with_its_holder(node: str) -> None:
    assert run(DIES, node).stdout == "done\n"
    mutex = region_at(node, namespace="short").backend.get_mutex("dies")
    assert mutex is not None
    assert mutex.acquire()
    assert mutex.locked()
    mutex.release()
    assert not mutex.locked()


FORKS = """
import os, sys
from dogpile.cache import make_region

arguments = {"targets": sys.argv[1], "timeout": 10, "secret": "s"}
region = make_region().configure("cacheservice", arguments=arguments)
mutex = region.backend.get_mutex("forks")
assert mutex.acquire()
child = os.fork()
if not child:
    os._exit(region.backend.get_mutex("forks").acquire(wait=False))
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
mutex.release()
assert mutex.acquire(wait=False)
mutex.release()
print("done")
"""


@pytest.mark.slow
def test_a_lock_outlives_a_fork(node: str) -> None:
    done = run(FORKS, node)
    assert (done.stdout, done.returncode) == ("done\n", 0), done.stderr


@pytest.mark.parametrize(
    ("ttl", "expiration_time", "hours"),
    [(None, None, 21), (0, None, 0), (None, 600_000, 0), (7_300, None, 2)],
)
def test_values_get_a_day_unless_a_time_is_set(
    node: str, ttl: int | None, expiration_time: int | None, hours: int
) -> None:
    arguments = {"targets": node, "timeout": 10, "secret": "s", "namespace": "timed", "ttl": ttl}
    region = make_region().configure("cacheservice", expiration_time, arguments)
    region.set("a", 1)
    region.set_multi({"b": 2, "c": 3})
    assert region.get_multi(["a", "b", "c"]) == [1, 2, 3]
    with SyncClient(node, timeout=10) as cache:
        assert {min(21, (cache.lookup(f"timed:{key}").ttl or 0) // 3_600) for key in "abc"} == {hours}
