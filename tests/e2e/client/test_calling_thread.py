"""A SyncClient works in its callers' threads, where exceptions and nested calls can come at any line."""

import gc
import linecache
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

import cacheservice
from cacheservice import JsonCodec, SyncClient
from cacheservice.client.sync import driver, multiplexer
from cacheservice.errors import OutcomeUnknown
from cacheservice.testing import ProcessCluster
from cacheservice.testing.processes import DEADLINE_SECONDS
from tests.e2e.commands import run
from tests.unit.client.lone import prepare_lone_call

KEYS = [f"lone:{number}" for number in range(50)]
TIMEOUT = 30

pytestmark = pytest.mark.usefixtures("patient_connections")


@pytest.fixture
def cache(shared_cluster: ProcessCluster) -> Iterator[SyncClient]:
    with SyncClient(shared_cluster.addresses, timeout=TIMEOUT) as client:
        client.set_many({key: key.encode() for key in KEYS}, ttl=600)
        yield client


def test_a_lone_caller_reads_hits_misses_and_changes_correctly(cache: SyncClient) -> None:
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


def test_values_that_cannot_be_decoded_are_missing(cache: SyncClient) -> None:
    with SyncClient(cache.target, timeout=TIMEOUT, codec=JsonCodec()) as other:
        other.set("lone:json", {"a": 1})
        assert other.get("lone:json") == {"a": 1}
        assert other.get(KEYS[0], "default") == "default"
        assert other.get_many([KEYS[0], "lone:json"]) == {"lone:json": {"a": 1}}


@pytest.mark.parametrize(
    "options",
    [
        {"read_preference": "nearest"},
        {"routing": "proxy"},
    ],
    ids=lambda options: next(iter(options)),
)
def test_options_need_no_background_thread(shared_cluster: ProcessCluster, options: dict[str, Any]) -> None:
    with SyncClient(shared_cluster.addresses, timeout=TIMEOUT, **options) as cache:
        for _ in range(30):
            assert cache.get("lone:missing") is None
        assert cache._background is None


def test_threads_get_their_own_responses(cache: SyncClient) -> None:
    def read(number: int) -> None:
        for turn in range(200):
            key = KEYS[(number + turn) % len(KEYS)]
            assert cache.get(key) == key.encode()

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(read, range(16)))


def test_nodes_that_die_or_hang_fail_no_read(impatient_cluster: ProcessCluster) -> None:
    with SyncClient(impatient_cluster.addresses, timeout=12) as cache:
        cache.set_many({key: key.encode() for key in KEYS}, ttl=600)
        assert len(cache.get_many(KEYS)) == len(KEYS)
        impatient_cluster.nodes[1].pause()
        assert len(cache.get_many(KEYS)) == len(KEYS)
        impatient_cluster.nodes[1].kill()
        for _ in range(30):
            assert len(cache.get_many(KEYS)) == len(KEYS)


class Alarm(Exception):
    pass


# An exception can come between the creation of a socket or coroutine and its first use.
interrupts = pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore:coroutine .* was never awaited")


@interrupts
def test_an_exception_out_of_a_signal_handler_leaves_no_response_behind(cache: SyncClient) -> None:
    """The next read would take the answer to this one for its own."""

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
    gc.collect()
    assert interrupted == 30


PACKAGE = str(Path(cacheservice.__file__).parent)


def at_each_line(
    work: Callable[[], object],
    interrupt: Callable[[], object],
    step: int = 1,
    files: tuple[str, ...] = (PACKAGE,),
) -> Iterator[None]:
    """Repeats `work`, and calls `interrupt` before another of our lines each time. Yields after each run."""
    left = 0

    def trace(frame: FrameType, event: str, _: object) -> Callable[..., Any] | None:
        nonlocal left
        if not frame.f_code.co_filename.startswith(files) or frame.f_code.co_name == "<genexpr>":
            return None
        # Unlike a signal, a trace function can raise just before `__exit__`, which leaves a lock held.
        if linecache.getline(frame.f_code.co_filename, frame.f_lineno).lstrip().startswith("with "):
            return trace
        left -= event == "line"
        if left == 0:
            sys.settrace(None)
            interrupt()
        return trace

    gc.disable()
    try:
        for left in count(1, step):
            sys.settrace(trace)
            with suppress(Alarm):
                work()
            sys.settrace(None)
            yield
            if left > 0:
                return
    finally:
        sys.settrace(None)
        gc.enable()


def ring(*_: object) -> None:
    raise Alarm


@interrupts
def test_an_interrupted_leader_neither_fails_nor_repeats_the_writes_of_others(cache: SyncClient) -> None:
    is_over = threading.Event()

    def follow(key: str) -> None:
        cache.delete(key)
        for expected in count(1):
            assert cache.incr(key) == expected
            if is_over.is_set():
                return

    def lead() -> None:
        for _ in range(5):
            for _ in at_each_line(lambda: cache.get("{lone}:missing"), ring, step=13):
                assert cache.get("{lone}:missing") is None

    with ThreadPoolExecutor(3) as pool:
        followers = [pool.submit(follow, f"{{lone}}:{number}") for number in range(2)]
        leader = pool.submit(lead)
        leader.add_done_callback(lambda _: is_over.set())
        for thread in (leader, *followers):
            thread.result()
    gc.collect()


@interrupts
def test_an_interrupted_write_does_not_follow_a_later_one(cache: SyncClient) -> None:
    for _ in at_each_line(lambda: cache.set("lone:order", b"abandoned"), ring, step=7):
        cache.set("lone:order", b"later")
        assert cache.get("lone:order") == b"later"
    gc.collect()


@interrupts
def test_an_interrupted_load_keeps_no_lease_although_its_traceback_lives_on(cache: SyncClient) -> None:
    kept: dict[str, Alarm] = {}

    def load() -> None:
        key = f"lone:load:{len(kept)}"
        try:
            cache.get_or_load(key, str.encode)
        except Alarm as alarm:
            kept[key] = alarm

    cache.invalidate_prefix("lone:load:")
    for _ in at_each_line(load, ring, step=3):
        pass
    assert len(kept) > 50
    assert not cache._upkeep.leased
    for key in kept:
        assert cache.get_or_load(key, str.encode, wait=30) == key.encode()
    kept.clear()
    gc.collect()


def fork() -> None:
    if not (child := os.fork()):
        os._exit(0)
    os.waitpid(child, 0)


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
@pytest.mark.parametrize("nested", ["get", "close", "fork"])
def test_a_signal_handler_may_use_the_client_amid_a_call(cache: SyncClient, nested: str) -> None:
    def get() -> None:
        assert cache.get(KEYS[0]) == KEYS[0].encode()

    interrupt = {"get": get, "close": cache.close, "fork": fork}[nested]
    totals: list[int] = []
    cache.delete("lone:count")
    for _ in at_each_line(lambda: totals.append(cache.incr("lone:count")), interrupt, step=7):
        get()
    assert totals == list(range(1, len(totals) + 1))


MULTIPLEXER = (multiplexer.__file__, driver.__file__)
each_end = pytest.mark.parametrize("is_handed_over", [False, True], ids=["answered", "handed over"])


@interrupts
@each_end
def test_an_interrupted_lone_write_is_applied_at_most_once_and_not_later(
    cache: SyncClient, is_handed_over: bool
) -> None:
    def begin() -> SyncClient:
        """An abandoned write keeps its client from the short way until the timeout."""
        client: SyncClient = SyncClient(cache.target, timeout=TIMEOUT, routing="proxy")
        prepare_lone_call(client, is_handed_over=is_handed_over)
        return client

    cache.delete("lone:once")
    lone = begin()

    def increment() -> None:
        lone.incr("lone:once")

    for _ in at_each_line(increment, ring, 1 + is_handed_over, MULTIPLEXER):
        with lone:
            assert [lone.incr("lone:once", 10) for _ in range(2)] in ([10, 20], [11, 21])
            assert lone.delete("lone:once")
        assert cache.get("lone:once") is None
        lone = begin()
    lone.close()
    gc.collect()


@interrupts
@each_end
def test_an_interrupted_lone_pop_loses_nothing(cache: SyncClient, is_handed_over: bool) -> None:
    jobs, popped = cache.list("lone:jobs"), []
    cache.delete("lone:jobs")
    jobs.push(b"1", b"2")
    prepare_lone_call(cache, is_handed_over=is_handed_over)
    for _ in at_each_line(lambda: popped.extend(jobs.pop().elements), ring, 1, MULTIPLEXER):
        if popped:
            jobs.push(popped.pop())
        assert jobs.range() == [b"1", b"2"]
        prepare_lone_call(cache, is_handed_over=is_handed_over)
    gc.collect()


@each_end
def test_a_signal_handler_may_read_amid_a_lone_call(cache: SyncClient, is_handed_over: bool) -> None:
    def get() -> None:
        assert cache.get(KEYS[0]) == KEYS[0].encode()

    totals: list[int] = []
    cache.delete("lone:count")
    prepare_lone_call(cache, is_handed_over=is_handed_over)
    for _ in at_each_line(lambda: totals.append(cache.incr("lone:count")), get, 3, MULTIPLEXER):
        prepare_lone_call(cache, is_handed_over=is_handed_over)
    assert totals == list(range(1, len(totals) + 1))


@contextmanager
def on_entering(function: str, interrupt: Callable[[], object]) -> Iterator[None]:
    """Calls `interrupt` when a function of this name first begins, as Python does with a signal handler."""

    def trace(frame: FrameType, *_: object) -> None:
        if frame.f_code.co_name == function:
            sys.settrace(None)
            interrupt()

    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(None)


def test_close_waits_for_a_lone_call_that_is_handed_over(cache: SyncClient) -> None:
    closed = prepare_lone_call(cache, is_handed_over=True)
    with on_entering("is_only_one_ready", cache.close):
        assert cache.get(KEYS[0]) == KEYS[0].encode()
    assert not closed._wakeup, "the call has connected again"


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
@pytest.mark.parametrize("function", ["flat_message", "is_only_one_ready", "take_flat"])
def test_a_child_that_returns_into_a_lone_call_leaves_the_answer_to_its_parent(
    cache: SyncClient, function: str
) -> None:
    children: list[int] = []
    cache.delete("lone:count")
    for expected in count(1):  # On a busy machine, a call may be handed over before it gets there.
        prepare_lone_call(cache)
        outcome: object
        try:
            with on_entering(function, lambda: children.append(os.fork())):
                outcome = cache.incr("lone:count")
        except BaseException as error:
            outcome = error
        if children == [0]:
            os._exit(not isinstance(outcome, OutcomeUnknown))
        assert outcome == expected
        if children:
            break
    assert os.waitpid(children[0], 0)[1] == 0


def test_the_calls_that_interrupt_a_leader_share_a_multiplexer(cache: SyncClient) -> None:
    """A connection for each finalizer of a garbage collection would hold up the followers for long."""
    inspect = cache._commands._inspect
    outer, first, second = inspect(lambda router: [router, *(inspect(lambda each: each) for _ in range(2))])
    assert first is second is not outer


def test_close_does_not_fail_behind_a_stuck_leader(cache: SyncClient) -> None:
    stuck = cache._multiplexers.current()
    stuck.is_retired = True
    cache.close()
    stuck.retire()


CLIENT = """
import atexit, sys, threading
from cacheservice import SyncClient
from cacheservice.client.aio import reconnect
from cacheservice.client.sync import driver
from cacheservice.rpc.http2 import blocking_channel, channel

for module in (reconnect, driver, blocking_channel, channel):
    module.CONNECT_SECONDS = 30.0
cache = SyncClient(sys.argv[1].replace("127.0.0.1", "localhost"), timeout=30)
"""

each_loop = pytest.mark.parametrize(
    "loop", ["", "import sys; sys.modules['uvloop'] = None"], ids=["uvloop", "asyncio"]
)

NO_THREAD_IS_LEFT = """
from cacheservice.client.loading import upkeep

upkeep.IDLE_SECONDS = 0
for call in (
    lambda: cache.set("alone:a", b"1", ttl=60),
    lambda: cache.set("alone:large", bytes(2_000_000), ttl=1),
    lambda: cache.incr("alone:a"),
    lambda: cache.hash("alone:hash").set({"a": b"1"}, ttl=60),
    lambda: cache.publish("alone", b"1"),
    lambda: list(cache.scan("alone:")),
    lambda: cache.invalidate_prefix("alone:"),
    lambda: (cache.get_or_load("alone:a", lambda _: b"miss", ttl=60), cache._background._threads[-1].join()),
    lambda: cache.get_or_load("alone:a", lambda _: b"hit", ttl=60),
):
    call()
    print(threading.active_count(), end="")

from cacheservice.util import uwsgi

upkeep.IDLE_SECONDS, uwsgi.forks_without_hooks = 3_600, lambda: True
cache.get_or_load("alone:b", lambda _: b"miss", ttl=60)
print(threading.active_count(), end="")
"""


@each_loop
def test_no_thread_is_left_after_a_call(shared_cluster: ProcessCluster, loop: str) -> None:
    ended = run(loop + CLIENT + NO_THREAD_IS_LEFT, *shared_cluster.addresses)
    assert (ended.stdout, ended.stderr) == ("1" * 10, "")


AT_EXIT = """
import asyncio

def refuse(_):
    raise RuntimeError("can't create new thread at interpreter shutdown")

@atexit.register
def leave():
    threading.Thread.start = refuse
    cache.delete_many(["exit:a", "exit:b"])
    cache.get_or_load("exit:a", lambda _: b"loaded", ttl=60)
    print(asyncio.run(cache.acall(lambda client: client.get("exit:a"))).decode())
    cache.close()
    threading.Thread.start = start

class Last:
    def __del__(self):
        for call in (lambda: cache.get_or_load("exit:b", str.encode), cache.lock("exit:lock").acquire):
            try:
                print(call().decode())
            except RuntimeError:
                print("refused")
        cache.close()

start, last = threading.Thread.start, Last()
"""


@each_loop
def test_calls_work_or_fail_at_once_when_the_program_ends(shared_cluster: ProcessCluster, loop: str) -> None:
    ended = run(loop + CLIENT + AT_EXIT, *shared_cluster.addresses)
    assert (ended.stdout.split(), ended.stderr) == (["loaded", "exit:b", "refused"], "")


THREAD_POOL = """
import gevent

def count():
    cache.invalidate_tag("pool")
    assert cache.get_or_load("pool:a", str.encode, ttl=60, tags=["pool"]) == cache.get("pool:a")
    return cache.incr("pool:count", ttl=60)

cache.delete("pool:count")
print([spawn(count).get() for spawn in [gevent.spawn, gevent.get_hub().threadpool.spawn] * 2])
assert not hasattr(getattr(cache._background._loop, "_selector", None), "hub")
"""


SLOW_HUB = """
from gevent import hub, monkey

def destroy(self, destroy=hub.Hub.destroy):
    monkey.get_original("time", "sleep")(0.05)
    destroy(self)
    print("destroyed")

hub.Hub.destroy = destroy
cache.get_or_load("hub:a", str.encode, ttl=60)
cache.invalidate_tag("hub")
cache.close()
print("closed")
"""


def test_closing_waits_for_the_hub_of_the_background_thread(shared_cluster: ProcessCluster) -> None:
    ended = run(
        "from gevent import monkey; monkey.patch_all()\n" + CLIENT + SLOW_HUB, *shared_cluster.addresses
    )
    assert ended.stdout.split()[-2:] == ["destroyed", "closed"]


@each_loop
def test_greenlets_and_gevents_thread_pool_take_turns(shared_cluster: ProcessCluster, loop: str) -> None:
    patch = "from gevent import monkey; monkey.patch_all()\n"
    ended = run(patch + loop + CLIENT + THREAD_POOL, *shared_cluster.addresses)
    assert (ended.stdout, ended.stderr) == ("[1, 2, 3, 4]\n", "")
