"""A write-behind queue that threads share, and whose calls signal handlers interrupt."""

import asyncio
import itertools
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from cacheservice import SyncClient
from cacheservice.client.loading import turns, write_behind
from cacheservice.client.loading.write_behind import CALLS_BEFORE_VERIFYING, CacheAccess, WriteBehind
from cacheservice.client.values.results import SetResult
from cacheservice.testing import LocalCluster


class TimeLimit(Exception):
    pass


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster() as running:
        yield running


@pytest.fixture
def cache(cluster):
    with SyncClient(cluster.addresses, timeout=60) as client:
        yield client


@pytest.fixture
def after_next_write(cache, monkeypatch):
    """Has a signal handler run when the cache has a value that its queue does not have yet."""
    previous, write = signal.getsignal(signal.SIGUSR1), cache.set

    def write_and_signal(*arguments):
        written = write(*arguments)
        monkeypatch.undo()
        signal.raise_signal(signal.SIGUSR1)
        return written

    def arm(handler):
        signal.signal(signal.SIGUSR1, handler)
        monkeypatch.setattr(cache, "set", write_and_signal)

    yield arm
    signal.signal(signal.SIGUSR1, previous)


def test_callers_write_to_the_cache_themselves(cache):
    class Codec:
        def encode(self, value):
            threads.add(threading.current_thread())
            return value

        decode = bytes

    threads, database = set(), {}
    with cache.with_codec(Codec()).write_behind(database.update) as behind:
        behind.set("own:a", b"1")
    assert (threads, database) == ({threading.current_thread()}, {"own:a": b"1"})


def test_cache_and_origin_agree_after_threads_have_raced(cache):
    database, batches, keys = {}, [], [f"race:{number}" for number in range(6)]

    def save(values):
        batches.append(len(values))
        database.update(values)

    def work(thread):
        for step in range(60):
            behind.set(keys[(thread + step) % 6], b"%d:%d" % (thread, step))
            behind.set(own := f"race:own:{thread}", b"v")
            behind.discard(own)
            database.pop(own, None)
            if step % 20 == 0:
                behind.flush()
        behind.set(own + ":last", b"v")

    with cache.write_behind(save, max_pending=4, max_batch=2) as behind, ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(4)))
    assert database.keys() == {*keys, *(f"race:own:{thread}:last" for thread in range(4))}
    assert cache.get_many(database).items() <= database.items()
    assert max(batches) <= 2


def test_a_value_that_was_cached_before_a_time_limit_is_saved(cache, after_next_write):
    def time_limit(*_):
        raise TimeLimit

    database = {}
    with cache.write_behind(database.update) as behind:
        after_next_write(time_limit)
        with pytest.raises(TimeLimit):
            behind.set("limit:a", b"1")
        behind.set("limit:b", b"2")
    assert database == {"limit:a": b"1", "limit:b": b"2"}


def test_a_signal_handler_closes_the_queue_during_a_call(cache, after_next_write):
    def close(*_):
        behind.set("handler:b", b"2")
        behind.close()
        saved.update(database)

    database, saved = {}, {}
    with cache.write_behind(database.update) as behind:
        after_next_write(close)
        behind.set("handler:a", b"1")
    assert saved == database == {"handler:a": b"1", "handler:b": b"2"}
    assert not behind.is_running


def test_the_value_of_a_signal_handler_follows_that_of_the_interrupted_call(cache, after_next_write):
    database = {}
    with cache.write_behind(database.update) as behind:
        after_next_write(lambda *_: behind.set("follows:a", b"2"))
        behind.set("follows:a", b"1")
    assert database == {"follows:a": b"2"}
    assert cache.get("follows:a") in (None, b"2")


def interrupt_at(line, call, handler):
    """Runs `handler` before that many lines of the queue's coroutines. Returns whether the call had them."""
    lines = itertools.count()

    def trace(frame, event, _):
        if event == "line" and next(lines) == line:
            handler()
        return trace if frame.f_code.co_filename in (write_behind.__file__, turns.__file__) else None

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        call()
    except KeyboardInterrupt:
        pass
    except RuntimeError as error:
        if "is closed" not in str(error):
            raise
    finally:
        sys.settrace(previous)
    return next(lines) > line


@pytest.mark.slow
@pytest.mark.parametrize("method", ["set", "discard", "flush"])
@pytest.mark.parametrize("reaction", ["raise", "write", "close"])
def test_a_call_may_be_interrupted_at_any_line(cache, method, reaction):
    def handler():
        if reaction == "raise":
            raise KeyboardInterrupt
        behind.set(key, b"handler")
        behind.flush()
        if reaction == "close":
            behind.close()

    for line in itertools.count():
        database, key = {}, f"sweep:{method}:{reaction}:{line}"
        with cache.write_behind(database.update, max_pending=2, max_batch=1) as behind:
            behind.set(key, b"first")
            call = partial(
                getattr(behind, method), *{"set": (key, b"call"), "discard": (key,)}.get(method, ())
            )
            was_interrupted = interrupt_at(line, call, handler)
        assert not behind.pending
        assert cache.get(key) in (None, database.get(key))
        if not was_interrupted:
            break
    assert line > 20


async def test_calls_without_a_gap_delay_a_verification_by_a_bounded_number():
    async def store(*_):
        await asyncio.sleep(0)
        return SetResult(True, 1, 1)

    async def changed(versions):
        verified.append(list(versions))
        return []

    async def nothing(_):
        pass

    verified = []
    async with WriteBehind(CacheAccess(store, changed, nothing), nothing, 10, 10, None) as queue:
        await queue.set("once", b"v")
        for _ in range(CALLS_BEFORE_VERIFYING + 4):
            await queue.set("often", b"v")
        assert verified == [["once", "often"]]
