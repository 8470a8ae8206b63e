"""Writing to the origin: write-through and write-behind, against real servers in this process."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from cacheservice.client import Client, SyncClient
from cacheservice.errors import DeadlineExceeded, Unavailable
from cacheservice.testing import LocalCluster
from tests.unit.client.conftest import DIRECT, PROXY, Way, in_ways
from tests.unit.client.origin import (
    Connect,
    Origin,
    address_fixture,  # noqa: F401
    all_wait,
    cache_fixture,  # noqa: F401
    connect_fixture,  # noqa: F401
)
from tests.waiting import until

pytest_generate_tests = in_ways(DIRECT[0], PROXY[1])


async def test_readers_see_the_value_of_a_write_through(connect: Connect) -> None:
    cache, other = await connect(), await connect()
    origin = Origin(a=b"old")
    await cache.get_or_load("a", origin.load)
    begun, may_go_on = asyncio.Event(), asyncio.Event()

    async def write(key: str, value: bytes) -> None:
        begun.set()
        await may_go_on.wait()
        origin.values[key] = value

    writing = asyncio.create_task(cache.write_through("a", b"new", write, ttl=60))
    await begun.wait()
    reads = [asyncio.create_task(reader.get_or_load("a", origin.load)) for reader in (cache, other)]
    await all_wait(writing, *reads)
    may_go_on.set()
    await writing
    assert await asyncio.gather(*reads) == [b"new", b"new"]
    assert await cache.get("a") == b"new"
    assert len(origin.calls) == 1


async def test_two_concurrent_write_throughs_cache_neither_value(connect: Connect) -> None:
    cache, other = await connect(), await connect()
    origin = Origin()
    begun, may_go_on = asyncio.Event(), asyncio.Event()

    async def slowly(key: str, value: bytes) -> None:
        begun.set()
        await may_go_on.wait()
        origin.values[key] = value

    async def at_once(key: str, value: bytes) -> None:
        origin.values[key] = value

    first = asyncio.create_task(cache.write_through("a", b"first", slowly))
    await begun.wait()
    await other.write_through("a", b"second", at_once)
    may_go_on.set()
    await first
    assert await other.get("a") in (None, origin.values["a"])
    assert await other.get_or_load("a", origin.load) == b"first"


@pytest.mark.slow
async def test_without_any_node_the_origin_is_not_written() -> None:
    """Readers would get the old value from the cache once it is back."""
    written: dict[str, bytes] = {}

    async def write(key: str, value: bytes) -> None:
        written[key] = value

    async def write_all(values: Mapping[str, bytes]) -> None:
        written.update(values)

    async with Client("127.0.0.1:1", timeout=60) as cache, cache.write_behind(write_all) as behind:
        with pytest.raises(Unavailable):
            await cache.write_through("a", b"new", write)
        with pytest.raises(Unavailable):
            await behind.set("b", b"new")
    with SyncClient("127.0.0.1:1", timeout=60) as threads, pytest.raises(Unavailable):
        await asyncio.to_thread(threads.write_through, "c", b"new", written.__setitem__)
    assert not written


async def test_a_writer_that_fails_leaves_nothing_cached_and_nothing_stuck(cache: Client) -> None:
    async def fails(_: str, __: bytes) -> None:
        raise OSError("down")

    await cache.set("a", b"old")
    with pytest.raises(OSError, match="down"):
        await cache.write_through("a", b"new", fails)
    assert await cache.get_or_load("a", Origin(a=b"loaded").load) == b"loaded"


async def test_write_behind_caches_at_once_and_writes_in_batches(cache: Client) -> None:
    written: list[Mapping[str, bytes]] = []
    may_go_on = asyncio.Event()

    async def write(values: Mapping[str, bytes]) -> None:
        await may_go_on.wait()
        written.append(values)
        if len(written) == 1:
            raise OSError("try again")

    async with cache.write_behind(write, ttl=60, max_pending=4, max_batch=2) as behind:
        for value in (b"1", b"2"):
            await behind.set("a", value)
            await behind.set("b", value)
        assert await cache.get_many([*"ab"]) == {"a": b"2", "b": b"2"}
        await behind.set("c", b"3")
        await behind.set("d", b"4")
        full = asyncio.create_task(behind.set("e", b"5"))
        await all_wait(full)
        assert behind.pending.keys() == set("abcd")
        may_go_on.set()
        await full
        await behind.flush()
        assert behind.pending == {}
        await behind.set("f", b"6")
    assert written[0] == written[1]
    merged: dict[str, bytes] = {}
    for batch in written:
        assert len(batch) <= 2
        merged |= batch
    assert merged == {"a": b"2", "b": b"2", "c": b"3", "d": b"4", "e": b"5", "f": b"6"}
    with pytest.raises(RuntimeError, match="closed"):
        await behind.set("g", b"7")


@pytest.mark.slow
async def test_sync_write_behind_writes_in_another_thread_and_flushes_on_close(
    address: str, way: Way
) -> None:
    written: dict[str, bytes] = {}
    threads: set[int] = set()
    attempts = 0

    def write(values: Mapping[str, bytes]) -> None:
        nonlocal attempts
        attempts += 1
        threads.add(threading.get_ident())
        if attempts == 1:
            raise OSError("try again")
        written.update(values)

    def work() -> None:
        with SyncClient(address, timeout=20, **way.options) as cache:
            with (
                cache.write_behind(write, max_pending=8, max_batch=4) as behind,
                ThreadPoolExecutor(8) as pool,
            ):
                list(pool.map(lambda number: behind.set(f"k{number}", b"v"), range(50)))
                behind.flush()
                assert len(written) == 50
                assert behind.pending == {}
                behind.set("last", b"v")
            assert written.keys() == {"last", *(f"k{number}" for number in range(50))}
            assert cache.get("last") == b"v"
            assert threading.get_ident() not in threads
            behind.close()
            with pytest.raises(RuntimeError, match="closed"):
                behind.set("k", b"v")

    await asyncio.to_thread(work)


async def test_write_behind_refuses_invalid_bounds(cache: Client) -> None:
    for pending, batch in ((0, 0), (5, 6), (5, 0)):
        with pytest.raises(ValueError, match="max_batch"):
            cache.write_behind(lambda _: asyncio.sleep(0), max_pending=pending, max_batch=batch)


async def test_no_call_waits_for_ever_for_a_writer_that_fails(cache: Client) -> None:
    written: dict[str, bytes] = {}
    failures = [OSError("the database is away")]

    async def write(values: Mapping[str, bytes]) -> None:
        if failures:
            raise failures[0]
        written.update(values)

    behind = cache.write_behind(write, max_pending=1, max_batch=1, wait=0.01)
    await behind.set("a", b"1")
    for call in (behind.set("b", b"2"), behind.flush(), behind.close()):
        with pytest.raises(DeadlineExceeded, match=r"0.01 s .* not written yet: 1 ") as raised:
            await call
        assert raised.value.__cause__ is failures[0]
    assert behind.pending == await cache.get_many(["a", "b"]) == {"a": b"1"}
    failures.clear()
    await until(lambda: not behind.pending)
    await behind.close()
    assert written == {"a": b"1"}


async def test_no_thread_waits_for_ever_for_a_writer_that_hangs(address: str, way: Way) -> None:
    may_return = threading.Event()
    cache = SyncClient(address, timeout=60, **way.options)
    behind = cache.write_behind(lambda _: may_return.wait(), wait=0.01)
    await asyncio.to_thread(behind.set, "a", b"1")
    with pytest.raises(DeadlineExceeded):
        behind.close()
    may_return.set()
    await until(lambda: not behind.pending)
    behind.close()
    await asyncio.to_thread(cache.close)


async def test_close_writes_what_was_set_before_it(cache: Client) -> None:
    written: dict[str, bytes] = {}

    async def write(values: Mapping[str, bytes]) -> None:
        written.update(values)

    behind = cache.write_behind(write)
    await asyncio.gather(*(behind.set(key, b"v") for key in "abcde"), behind.close())
    assert written.keys() == set("abcde")


async def test_calls_that_wait_together_share_a_call_of_a_fast_writer(cache):
    batches = []

    async def write(values):
        batches.append("".join(values))

    async with cache.write_behind(write) as behind:
        await asyncio.gather(*(behind.set(key, b"v") for key in "abcde"))
    assert batches == ["a", "bcde"]


async def test_flush_does_not_wait_for_later_values(cache: Client) -> None:
    may_write = asyncio.Semaphore(0)
    async with cache.write_behind(lambda _: may_write.acquire(), max_batch=1) as behind:
        await behind.set("before", b"v")
        flushing = asyncio.create_task(behind.flush())
        await all_wait(flushing)
        await behind.set("later", b"v")
        may_write.release()
        await flushing
        assert behind.pending.keys() == {"later"}
        may_write.release()


class Database(Origin):
    """An origin whose batch writer waits until it may save."""

    def __init__(self, **values: bytes) -> None:
        super().__init__(**values)
        self.may_save = asyncio.Event()

    async def save(self, values: Mapping[str, bytes]) -> None:
        await self.may_save.wait()
        self.values.update(values)


@pytest.mark.parametrize("error", [asyncio.CancelledError(), DeadlineExceeded("late"), Unavailable("reset")])
async def test_a_write_without_a_response_is_in_both_places_or_in_neither(
    cache: Client, monkeypatch: pytest.MonkeyPatch, error: BaseException
) -> None:
    database, real_set = Database(), cache.set
    database.may_save.set()

    async def lose_response(key: str, value: bytes, ttl: float) -> None:
        await real_set(key, value, ttl)
        raise error

    monkeypatch.setattr(cache, "set", lose_response)
    async with cache.write_behind(database.save) as behind:
        with pytest.raises(type(error)):
            await behind.set("a", b"new")
    assert database.values == ({} if isinstance(error, Unavailable) else {"a": b"new"})
    assert await cache.get("a") in (None, database.values.get("a"))


async def test_a_load_gets_the_unsaved_value_of_an_entry_that_is_gone(cache: Client) -> None:
    database = Database(a=b"old", b=b"other")
    async with cache.write_behind(database.save) as behind:
        await behind.set("a", b"new")
        await cache.delete("a")
        one = await cache.get_or_load("a", database.load)
        await cache.delete("a")
        many = await cache.get_or_load_many(["a", "b"], database.load_many)
        database.may_save.set()
    assert (one, many, database.calls) == (b"new", {"a": b"new", "b": b"other"}, [["b"]])


async def test_old_rows_that_others_have_loaded_do_not_outlive_the_write(connect: Connect) -> None:
    cache, other = await connect(), await connect()
    database = Database(loaded=b"old", loading=b"old")
    async with cache.write_behind(database.save) as behind:
        for key in ("loaded", "loading", "kept"):
            await behind.set(key, b"new")
        await other.delete_many(["loaded", "loading"])
        await other.get_or_load("loaded", database.load)
        database.may_go_on.clear()
        loading = asyncio.create_task(other.get_or_load("loading", database.load))
        await database.has_been_called(2)
        database.may_save.set()
    database.may_go_on.set()
    await loading
    assert await other.get_many(["loaded", "loading", "kept"]) == {"kept": b"new"}


async def test_a_discarded_value_is_not_written_afterwards(cache: Client) -> None:
    database = Database()
    async with cache.write_behind(database.save, max_batch=1) as behind:
        await behind.set("in flight", b"1")
        await behind.set("waiting", b"1")
        flushing = asyncio.create_task(behind.flush())
        await behind.discard("waiting")
        discarding = asyncio.create_task(behind.discard("in flight"))
        await all_wait(flushing, discarding)
        database.may_save.set()
        await asyncio.gather(flushing, discarding)
    assert database.values == {"in flight": b"1"}
    assert await cache.get_many(["in flight", "waiting"]) == {}


async def test_write_through_and_close_wait_for_pending_values(cache: Client) -> None:
    database = Database()

    async def save_one(key: str, value: bytes) -> None:
        database.values[key] = value

    behind = cache.write_behind(database.save)
    await behind.set("a", b"first")
    writing = asyncio.create_task(cache.write_through("a", b"second", save_one))
    await all_wait(writing)
    database.may_save.set()
    await writing
    database.may_save.clear()
    await behind.set("b", b"last")
    closing = asyncio.create_task(cache.close())
    await all_wait(closing)
    database.may_save.set()
    await closing
    assert database.values == {"a": b"second", "b": b"last"}


async def test_a_writer_whose_own_task_was_cancelled_is_called_again(cache: Client) -> None:
    errors = [asyncio.CancelledError()]

    async def save(_: Mapping[str, bytes]) -> None:
        if errors:
            raise errors.pop()

    async with cache.write_behind(save, wait=10) as behind:
        await behind.set("a", b"1")
    assert not behind.pending


async def test_threads_load_unsaved_values_and_leave_no_old_row(address: str, way: Way) -> None:
    database, may_save = {"a": b"old", "b": b"old"}, threading.Event()

    def save(values: Mapping[str, bytes]) -> None:
        may_save.wait()
        database.update(values)

    def work() -> None:
        with SyncClient(address, timeout=20, **way.options) as cache, cache.write_behind(save) as behind:
            for key in "abc":
                behind.set(key, b"new")
            cache.delete("a")
            loaded = cache.get_or_load("a", database.get)
            cache.set("b", b"old")
            may_save.set()
            behind.discard("c")
            cache.close()
            assert (loaded, database["b"], cache.get_many([*"bc"])) == (b"new", b"new", {})

    await asyncio.to_thread(work)


@pytest.mark.parametrize("is_cancelled_after", [False, True])
async def test_a_write_through_that_is_cut_short_leaves_no_old_row(
    connect: Connect, is_cancelled_after: bool
) -> None:
    cache, other = await connect(), await connect()
    origin = Origin(a=b"old")

    async def commit(key: str, value: bytes) -> None:
        await other.delete(key)
        await other.get_or_load(key, origin.load)
        origin.values[key] = value
        writing.cancel()
        if not is_cancelled_after:
            await asyncio.sleep(0)

    writing = asyncio.create_task(cache.write_through("a", b"new", commit))
    with pytest.raises(asyncio.CancelledError):
        await writing
    await cache.close()
    assert await other.get("a") is None


async def test_a_value_that_cannot_be_encoded_does_not_reach_the_origin(cache: Client) -> None:
    text: Any = "no bytes"
    with pytest.raises(TypeError, match="must be bytes"):
        await cache.write_through("a", text, lambda *_: pytest.fail("the writer was called"))


async def test_a_thread_caches_its_write_without_a_permit_unless_it_is_overtaken():
    def work(address):
        with SyncClient(address, timeout=20) as cache:
            cache.set("a", b"old")

            def load_another(_key, _value):
                assert cache.get("a") is None
                assert cache.get_or_load("b", lambda _: b"loaded", wait=0) == b"loaded"

            cache.write_through("a", b"new", load_another, ttl=60)
            cache.write_through("c", b"new", lambda key, _: cache.set(key, b"meanwhile"))
            return cache.get_many(["a", "c"])

    async with LocalCluster(1, max_concurrent_loads=1) as cluster:
        assert await asyncio.to_thread(work, cluster.addresses[0]) == {"a": b"new"}
