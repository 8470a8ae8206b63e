"""warm: what is missing is loaded before anybody asks for it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from cacheservice.client import Client, SyncClient, Warmed
from cacheservice.errors import InvalidArgument, Unavailable
from tests.unit.client.origin import (
    Connect,
    Origin,
    address_fixture,  # noqa: F401
    cache_fixture,  # noqa: F401
    connect_fixture,  # noqa: F401
)


async def test_loads_what_is_missing_in_the_order_of_the_keys(cache: Client) -> None:
    origin = Origin(a=b"1", b=b"2", c=b"3")
    await cache.set("b", b"cached")
    done = await cache.warm(["c", "b", "a", "c", "none"], origin.load, concurrency=1, ttl=60, absent_ttl=60)
    assert done == Warmed(loaded=2, cached=1, absent=1, failed=0, errors={})
    assert origin.calls == [["c"], ["a"], ["none"]]
    assert await cache.get_many(["a", "b", "c"]) == {"a": b"1", "b": b"cached", "c": b"3"}
    assert 30 < ((await cache.lookup("a")).ttl or 0) <= 60
    assert await cache.get_or_load("none", origin.load) is None
    assert len(origin.calls) == 3


async def test_errors_do_not_end_it(cache: Client) -> None:
    async def load(key: str) -> bytes:
        if key == "a":
            raise OSError("the database is down")
        return b"1"

    done = await cache.warm(["a", "x" * 4_000, "b"], load)
    assert (done.loaded, done.failed) == (1, 2)
    assert str(done.errors["a"]) == "the database is down"
    assert isinstance(done.errors["x" * 4_000], InvalidArgument)
    assert await cache.get("b") == b"1"


@pytest.mark.slow
async def test_warming_bounds_its_concurrent_loads(cache: Client) -> None:
    keys = [f"k{number}" for number in range(500)]
    origin = Origin(**dict.fromkeys(keys, b"1"))
    origin.may_go_on.clear()
    taken: list[str] = []

    def named() -> Iterator[str]:
        for key in keys:
            taken.append(key)
            yield key

    warming = asyncio.create_task(cache.warm(named(), origin.load, concurrency=7))
    await origin.has_been_called(7)
    assert len(taken) == 100
    origin.may_go_on.set()
    assert (await warming).loaded == 500
    assert origin.most_at_once == 7
    assert len(await cache.get_many(keys)) == 500


async def test_progress_is_reported_meanwhile(cache: Client) -> None:
    told: list[Warmed] = []
    origin = Origin(a=b"1", b=b"2")
    await cache.set("b", b"cached")
    done = await cache.warm(["a", "b", "none"], origin.load, concurrency=1, on_progress=told.append)
    assert [sum(each[:4]) for each in told] == [1, 2, 3]
    assert told[-1] == done


async def test_a_cancelled_one_leaves_no_loads_behind(cache: Client) -> None:
    origin = Origin(a=b"1", b=b"2")
    origin.may_go_on.clear()
    warming = asyncio.create_task(cache.warm(["a"], origin.load))
    await origin.has_been_called(1)
    warming.cancel()
    with pytest.raises(asyncio.CancelledError):
        await warming
    origin.may_go_on.set()
    assert await cache.get_or_load("a", origin.load) == b"1"


async def test_nothing_is_loaded_that_could_not_be_cached() -> None:
    origin = Origin(a=b"1")
    async with Client("127.0.0.1:1", timeout=0.2) as cache:
        with pytest.raises(Unavailable):
            await cache.warm(["a", "b"], origin.load)
    assert origin.calls == []


async def test_a_sync_client_warms_keys_and_reports_errors(address: str, cache: Client) -> None:
    def load(key: str) -> bytes | None:
        if key == "b":
            raise LookupError(key)
        return None if key == "none" else key.encode()

    told: list[Warmed] = []

    def warm() -> Warmed:
        with SyncClient(address, timeout=20) as threads:
            return threads.warm(["a", "b", "c", "none"], load, ttl=60, on_progress=told.append)

    await cache.set("c", b"3")
    done = await asyncio.to_thread(warm)
    assert done[:4] == (1, 1, 1, 1)
    assert told[-1] == done
    assert isinstance(done.errors["b"], LookupError)
    assert await cache.get("a") == b"a"


async def test_several_that_warm_at_the_same_time_load_each_key_once(connect: Connect) -> None:
    keys = [f"k{number}" for number in range(50)]
    origin = Origin(**dict.fromkeys(keys, b"1"))
    clients = [await connect() for _ in range(3)]
    await asyncio.gather(*(client.warm(keys, origin.load, ttl=60) for client in clients))
    assert sorted(key for call in origin.calls for key in call) == sorted(keys)


async def test_options_out_of_bounds_are_refused(cache: Client) -> None:
    origin = Origin()
    with pytest.raises(ValueError, match="rate must be above 0"):
        await cache.warm(["a"], origin.load, rate=0)
    with pytest.raises(ValueError, match="concurrency must be at least 1"):
        await cache.warm(["a"], origin.load, concurrency=0)
    with pytest.raises(TypeError, match="keys must be a list"):
        await cache.warm("a", origin.load)
