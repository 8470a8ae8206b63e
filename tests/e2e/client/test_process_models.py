"""Clients in processes with several event loops, with gevent, and with forks at awkward moments."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from cacheservice import Client, SyncClient
from cacheservice.testing import ProcessCluster
from tests.e2e.commands import run
from tests.unit.client.application import Application, application_fixture  # noqa: F401

FORK_IN_A_LOADER = """
import os, sys, threading
from cacheservice import SyncClient

cache = SyncClient(sys.argv[1:], timeout=10)
cache.delete("fork:a")
others = [threading.Thread(target=lambda: found.append(cache.get_or_load("fork:a", never))) for _ in range(3)]
found = []
may_go_on = threading.Event()

def never(key):
    raise AssertionError("somebody else is loading")

def load(key):
    for other in others:
        other.start()
    while len(cache._read_through.loads.running(key)[0].wakers) < 3:
        pass
    child = os.fork()
    if not child:
        from cacheservice.client.loading.load import in_loader
        os._exit(0 if cache.get("fork:b", b"none") == b"none" and not in_loader() else 1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    return b"made by helpers"

assert cache.get_or_load("fork:a", load, ttl=60) == b"made by helpers"
for other in others:
    other.join()
assert found == [b"made by helpers"] * 3
print("done")
"""

RENEWALS_AFTER_A_FORK = """
import os, sys, threading
from concurrent.futures import ThreadPoolExecutor
from cacheservice import SyncClient
from cacheservice.client.loading import backend, load as loading
from cacheservice.client.locks import Claim

loading.RENEWALS_PER_LEASE = 500
Claim.renewal_pause = lambda _: 0.02

def is_renewed_after_a_fork(renewer):
    if not os.fork():
        os._exit(0)
    os.wait()
    renewed, renew = threading.Event(), renewer.renew

    async def observed(*arguments):
        await renew(*arguments)
        renewed.set()

    renewer.renew = observed
    return renewed.wait(30)

def load(key):
    with ThreadPoolExecutor() as other:
        assert other.submit(is_renewed_after_a_fork, backend.ValueBackend).result()
    return b"v"

cache = SyncClient(sys.argv[1:], timeout=30)
cache.delete("fork:lease")
assert cache.get_or_load("fork:lease", load, ttl=60) == b"v"
with cache.lock("fork:lock", ttl=600):
    assert is_renewed_after_a_fork(Claim)
print("done")
"""

FORK_AMID_A_READ = """
import os, signal, sys, time
from cacheservice import SyncClient

cache = SyncClient(sys.argv[1:], timeout=5)
cache.set("fork:read", b"v", ttl=60)
forks = 0

def fork(*_):
    global forks
    forks += 1
    child = os.fork()
    if not child:
        signal.setitimer(signal.ITIMER_REAL, 0)
        os._exit(0 if cache.get("fork:read") == b"v" else 1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    signal.setitimer(signal.ITIMER_REAL, 0.05)

signal.signal(signal.SIGALRM, fork)
signal.setitimer(signal.ITIMER_REAL, 0.05)
while forks < 10:
    assert cache.get("fork:read") == b"v"
signal.setitimer(signal.ITIMER_REAL, 0)
print("done")
"""

FORK_BEHIND_PYTHONS_BACK = """
import ctypes, os, signal, sys
from cacheservice import SyncClient

signal.alarm(180)
cache = SyncClient(sys.argv[1:], timeout=5)
cache.set("fork:behind", b"v", ttl=600)
assert cache.call(lambda client: client.get("fork:behind")) == b"v"
for _ in range(3):
    child = ctypes.PyDLL(None).fork()  # As uWSGI does: none of the hooks of os.fork is called.
    if not child:
        signal.alarm(10)
        ok = cache.get("fork:behind") == b"v" and bool(cache.set("fork:behind", b"v", ttl=600))
        cache.close()
        os._exit(0 if ok and cache.get("fork:behind") == b"v" else 1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert cache.get("fork:behind") == b"v"
print("done")
"""

FORK_AT_ANY_LINE = """
def interrupt():
    child = os.fork()
    if not child:
        signal.alarm(10)
        os._exit(0 if cache.get("any:line") == b"v" else 1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
"""

CALL_AT_ANY_LINE = """
def interrupt():
    cache.call(lambda client: client.set("any:line", b"v", ttl=600))
"""

LEAVE_AT_ANY_LINE = """
def interrupt():
    raise KeyboardInterrupt
"""

AT_ANY_LINE = """
import os, signal, sys
from contextlib import suppress
from cacheservice import SyncClient
from cacheservice.client.sync import background, client, forking

signal.alarm(180)
cache = SyncClient(sys.argv[1:], timeout=5)
cache.set("any:line", b"v", ttl=600)
FILES = {module.__file__ for module in (background, client, forking)}
line = left = 0

def trace(frame, event, _):
    # As a signal handler or a finalizer could, it interrupts the program before the given line.
    global left
    if frame.f_code.co_filename not in FILES:
        return None
    if event == "line":
        left -= 1
        if left == 0:
            sys.settrace(None)
            interrupt()
    return trace

while left <= 0:
    line += 1
    left = line
    sys.settrace(trace)
    with suppress(KeyboardInterrupt):
        cache.call(lambda client: client.set("any:line", b"v", ttl=600))
        cache.close()
    sys.settrace(None)
    assert cache.call(lambda client: client.get("any:line")) == b"v"
print("done")
"""

GEVENT = """
from gevent import monkey
monkey.patch_all()
import os, sys
import gevent
from cacheservice import SyncClient
from cacheservice.errors import Unavailable

cache = SyncClient(sys.argv[1:], timeout=10)
cache.delete("gevent:a")
calls = []

def load(key):
    calls.append(key)
    gevent.sleep(0.05)
    return b"v"

greenlets = [gevent.spawn(cache.get_or_load, "gevent:a", load, ttl=60) for _ in range(50)]
gevent.joinall(greenlets, raise_error=True)
assert {greenlet.value for greenlet in greenlets} == {b"v"} and calls == ["gevent:a"]
assert cache.lookup("gevent:a").found and cache.incr("gevent:n", ttl=60) > 0
child = os.fork()
if not child:
    os._exit(0 if cache.get("gevent:a") == b"v" else 1)
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
assert cache.get("gevent:a") == b"v"
try:
    SyncClient("127.0.0.1:1", timeout=10).incr("a")
except Unavailable:
    print("done")
"""

LONE_GREENLETS = """
from gevent import monkey
monkey.patch_all()
import sys
import gevent
from cacheservice import SyncClient
from tests.unit.client.lone import prepare_lone_call

def begin(call, *arguments):
    gevent.spawn(prepare_lone_call, cache).get()
    lone = gevent.spawn(call, *arguments)
    gevent.sleep(0)
    return lone

with SyncClient(sys.argv[1:], timeout=30) as cache:
    cache.delete("gevent:count")
    first = begin(cache.incr, "gevent:count")
    assert (gevent.spawn(cache.incr, "gevent:count").get(), first.get()) == (2, 1)
    begin(cache.get, "gevent:count").kill()
    assert gevent.spawn(cache.get, "gevent:missing").get() is None
    begin(cache.set, "gevent:count", b"abandoned").kill()
    gevent.spawn(cache.set, "gevent:count", b"later", ttl=60).get()
    assert cache.get("gevent:count") == b"later"
print("done")
"""

FORK_OF_A_LOOP = """
import asyncio, os, sys
from cacheservice import Client

async def read_alone():
    for _ in range(3):
        assert await cache.get("fork:parent") == b"parent"

cache = Client(sys.argv[1], timeout=30, routing="proxy")
with asyncio.Runner() as parent:
    parent.run(cache.set_many({"fork:parent": b"parent", "fork:child": b"child"}, ttl=600))
    parent.run(read_alone())
    if not os.fork():
        try:
            asyncio.run(cache.get("fork:child"))
        except RuntimeError:
            os._exit(0)
        os._exit(1)
    assert os.wait()[1] == 0
    parent.run(read_alone())
    parent.run(cache.close())
print("done")
"""

GEVENT_AND_ASYNCIO = """
from gevent import monkey
monkey.patch_all()
import asyncio, sys
from cacheservice import Client

async def main():
    async with Client(sys.argv[1:], timeout=10) as cache:
        await cache.set("gevent:b", b"v", ttl=60)
        print("done" if (await cache.lookup("gevent:b")).found else "")

asyncio.run(main())
"""


LOOPS = """
import asyncio, sys
from cacheservice import Client, NearCache

async def load(key):
    return b"v"

calls = [
    lambda cache: cache.get("loops:a"),
    lambda cache: cache.get_many(["loops:a"]),
    lambda cache: cache.set("loops:b", b"v", ttl=60),
    lambda cache: cache.lookup("loops:a"),
    lambda cache: cache.get_or_load("loops:c", load, ttl=60),
]

async def write(value):
    async with Client(sys.argv[1:], timeout=10) as other:
        await other.set("loops:a", value, ttl=60)

async def read(cache, call):
    await call(cache)
    return [await cache.get("loops:a") for _ in range(3)]

for options in ({}, {"near_cache": NearCache()}, {"routing": "proxy", "near_cache": NearCache()}):
    cache = Client(sys.argv[1:], timeout=10, **options)
    for number, call in enumerate(calls):
        asyncio.run(write(b"%d" % number))
        assert asyncio.run(read(cache, call)) == [b"%d" % number] * 3
print("done")
"""


@pytest.mark.parametrize(
    "script",
    [
        FORK_IN_A_LOADER,
        FORK_AMID_A_READ,
        FORK_BEHIND_PYTHONS_BACK,
        FORK_OF_A_LOOP,
        GEVENT,
        LONE_GREENLETS,
        GEVENT_AND_ASYNCIO,
        LOOPS,
    ],
    ids=[
        "fork",
        "fork amid a read",
        "fork behind Python's back",
        "fork of a loop",
        "gevent",
        "lone greenlets",
        "gevent and asyncio",
        "loops",
    ],
)
def test_in_a_process_of_its_own(shared_cluster: ProcessCluster, script: str) -> None:
    done = run(script, *shared_cluster.addresses)
    assert (done.stdout, done.returncode) == ("done\n", 0), done.stderr


@pytest.mark.parametrize(
    "interrupt", [FORK_AT_ANY_LINE, CALL_AT_ANY_LINE, LEAVE_AT_ANY_LINE], ids=["fork", "call", "leave"]
)
def test_a_call_may_be_interrupted_at_any_line(shared_cluster: ProcessCluster, interrupt: str) -> None:
    done = run(interrupt + AT_ANY_LINE, *shared_cluster.addresses)
    assert (done.stdout, done.returncode) == ("done\n", 0), done.stderr


async def load(_: str) -> bytes:
    return b"v"


CALLS: list[Callable[[Client], Awaitable[Any]]] = [
    lambda cache: cache.get("loop:a"),
    lambda cache: cache.get_many(["loop:a"]),
    lambda cache: cache.set("loop:a", b"v", ttl=60),
    lambda cache: cache.lookup("loop:a"),
    lambda cache: cache.incr("loop:n", ttl=60),
    lambda cache: cache.get_or_load("loop:b", load, ttl=60),
    lambda cache: cache.invalidate_tag("loop"),
]


async def all_calls(cache: Client) -> None:
    for call in CALLS:
        await call(cache)


@pytest.fixture(params=[False, True], ids=["unobserved", "observed"])
def process(request: pytest.FixtureRequest, application: Application) -> None:
    """A process with an OpenTelemetry SDK, or without one."""
    if request.param:
        application.set_up()


@pytest.mark.usefixtures("process")
def test_a_client_says_at_once_that_it_belongs_to_another_loop(shared_cluster: ProcessCluster) -> None:
    async def first(cache: Client) -> None:
        await all_calls(cache)
        await asyncio.to_thread(all_refuse, cache)
        await cache.close()

    def all_refuse(cache: Client) -> None:
        for call in [*CALLS, lambda cache: cache.close()]:

            async def refuses(call: Callable[[Client], Awaitable[Any]] = call) -> None:
                with pytest.raises(RuntimeError, match=r"used in another event loop.*async with.*SyncClient"):
                    await call(cache)

            asyncio.run(refuses())

    asyncio.run(first(Client(shared_cluster.addresses, timeout=10)))


@pytest.mark.usefixtures("process")
def test_a_client_begins_anew_after_its_loop_was_closed(shared_cluster: ProcessCluster) -> None:
    """As that of a module does that is tested with an event loop for each test."""
    cache = Client(shared_cluster.addresses, timeout=10)

    async def test() -> None:
        async with cache:
            await all_calls(cache)

    for _ in range(3):
        asyncio.run(test())


def test_each_loop_has_a_client_and_threads_share_one(shared_cluster: ProcessCluster) -> None:
    async def with_its_own() -> None:
        async with Client(shared_cluster.addresses, timeout=10) as cache:
            await all_calls(cache)

    for _ in range(2):
        asyncio.run(with_its_own())
    threads = [threading.Thread(target=asyncio.run, args=(with_its_own(),)) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    async def ask(cache: SyncClient) -> bytes | None:
        return await asyncio.to_thread(cache.get, "loop:b")

    with SyncClient(shared_cluster.addresses, timeout=10) as shared:
        assert [asyncio.run(ask(shared)) for _ in range(2)] == [b"v"] * 2


def test_the_parent_of_a_fork_keeps_renewing_leases_and_locks(shared_cluster: ProcessCluster) -> None:
    done = run(RENEWALS_AFTER_A_FORK, *shared_cluster.addresses)
    assert (done.stdout, done.returncode) == ("done\n", 0), done.stderr
