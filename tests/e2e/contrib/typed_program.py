"""Uses every public method of the clients and of the adapters, for test_types.py. It is never run."""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import assert_type
from uuid import UUID

from dogpile.cache import make_region
from fastapi import Depends, FastAPI

from cacheservice import Client, JsonCodec, NearCache, PydanticCodec, SyncClient, Tenants, Tls
from cacheservice.client import (
    CollectionWrite,
    Incremented,
    Invalidated,
    Lookup,
    MembersWrite,
    Popped,
    SetResult,
    SortedSet,
    SyncSortedSet,
    TopicGap,
    TopicMessage,
    Warmed,
)
from cacheservice.contrib.django import CacheServiceCache
from cacheservice.contrib.dogpile import CacheServiceBackend
from cacheservice.contrib.fastapi import ResponseCache


async def load(key: str) -> bytes:
    return key.encode()


async def load_many(keys: list[str]) -> Mapping[str, bytes]:
    return {key: key.encode() for key in keys}


async def save(key: str, value: bytes) -> None:
    print(key, value)


async def save_many(values: Mapping[str, bytes]) -> None:
    print(values)


async def with_asyncio() -> None:
    tls = Tls("ca.pem")
    async with Client("cache:7700", timeout=timedelta(seconds=1), near_cache=NearCache(), tls=tls) as cache:
        assert_type(await cache.set("a", b"1", ttl=60, tags=["b"]), SetResult)
        assert_type(await cache.get("a"), bytes | None)
        assert_type(await cache.get("a", 0), bytes | int)
        assert_type(await cache.lookup("a"), Lookup[bytes])
        await cache.set_many({"a": b"1"}, ttl=timedelta(minutes=1))
        assert_type(await cache.get_many(["a"]), dict[str, bytes])
        assert_type(await cache.get_or_load("a", load, ttl=60, stale=30), bytes | None)
        assert_type(await cache.get_or_load_many(["a"], load_many, ttl=60), dict[str, bytes])
        assert_type(await cache.warm(["a"], load, rate=10, ttl=60), Warmed)
        await cache.write_through("a", b"1", save, ttl=60)
        async with cache.write_behind(save_many) as behind:
            await behind.set("a", b"1")
        assert_type(await cache.touch("a", 60), bool)
        assert_type(await cache.incr("n", 2, initial=1), int)
        assert_type((await cache.rate_limit("r", 10, 60)).allowed, bool)
        async with cache.lock("l", ttl=10) as lock:
            assert_type(lock.token, int)
        assert_type(await cache.delete("a"), bool)
        assert_type(await cache.delete_many(["a"]), int)
        assert_type(await cache.invalidate_tag("b"), Invalidated)
        assert_type(await cache.invalidate_prefix("a:"), Invalidated)
        async for batch in cache.export("a:", ["key"]):
            assert_type(batch.rows, int)
        async for entry in cache.scan("a:", values=True):
            assert_type(entry.value, bytes | None)
        assert_type(cache.undecodable_values, int)
        assert_type(cache.timeout, float)
        assert_type((await cache.sql("SELECT 1", tables={"a": cache.table("a:")})).columns, list[str])
        assert_type(await cache.publish("prices", b"17"), int)
        async with cache.subscribe("prices") as messages:
            assert_type(await anext(messages), TopicMessage[bytes] | TopicGap)

        @cache.cached("user:{user_id}", ttl=60)
        async def user(user_id: int) -> bytes:
            return b"%d" % user_id

        await user(1)
        assert_type(await user.invalidate(1), bool)
    await cache.close()


@dataclass
class User:
    name: str


async def with_types(cache: Client, blocking: SyncClient) -> None:
    """Each `type: ignore` marks a mistake that mypy must find: it reports unused ones."""
    assert_type(await cache.typed(User).get("a"), User | None)
    assert_type(await cache.typed(list[User]).get_many(["a"]), dict[str, list[User]])
    assert_type(cache.typed(User | None), Client[User | None])
    assert_type(cache.with_codec(PydanticCodec(User)), Client[User])
    assert_type(blocking.typed(User).list("a").range(), list[User])
    assert_type(blocking.with_codec(PydanticCodec(User)).get("a"), User | None)
    assert_type(cache.typed(User).with_tenants(Tenants(lambda: "acme")), Client[User])
    assert_type(blocking.typed(User).with_tenants(Tenants(lambda: "acme")), SyncClient[User])
    assert_type(await cache.invalidate_tenant("acme"), Invalidated)
    assert_type(cache.near_cache_stats.hits, int)
    await cache.typed(User).set("a", b"Ada")  # type: ignore[arg-type]
    blocking.typed(User).set("a", b"Ada")  # type: ignore[arg-type]

    @cache.cached("user:{name}")
    async def user(name: str) -> User | None:
        return User(name)

    @blocking.cached("team:{name}")
    def team(name: str) -> list[User]:
        return [User(name)]

    assert_type(await asyncio.create_task(user("Ada")), User | None)
    assert_type(team("Ada"), list[User])
    await user(1)  # type: ignore[arg-type]
    team.invalidate(1)  # type: ignore[arg-type]
    assert_type(await cache.flush_all(), Invalidated)
    assert_type(blocking.flush_all(), Invalidated)


async def load_scores(key: str) -> dict[int, float]:
    return {len(key): 1}


async def load_text(key: str) -> list[str]:
    return [key]


async def load_fields(key: str) -> dict[str, str]:
    return {key: key}


async def with_collections(cache: Client[str]) -> None:
    feed = cache.sorted_set("feed:1", member=int)
    assert_type(feed, SortedSet[int, str])
    assert_type(await feed.add({1: 2.5}, only_if="greater", keep_highest=800, ttl=60), MembersWrite)
    assert_type(await feed.incr(1, 0.5, renew=True), Incremented[float])
    assert_type(await feed.range(count=20, highest_first=True), list[tuple[int, float]])
    assert_type(await feed.range_by_score(1, 2), list[tuple[int, float]])
    assert_type(await feed.entries("post:"), list[tuple[int, str | None]])
    assert_type(await feed.get_or_load(load_scores, count=20, ttl=60), list[tuple[int, float]])
    assert_type(await feed.scores(1, 2), dict[int, float])
    assert_type(await feed.rank(1), int | None)
    assert_type(await feed.count(0, 1), int)
    await feed.remove(1, 2, if_version=7)
    await feed.remove_ranks(0, 1)
    await feed.remove_scores(high=1)
    assert_type(cache.sorted_set("feed:1"), SortedSet[str, str])
    session = cache.hash("session:1")
    assert_type(await session.set({"name": "Ada"}, field_ttl=timedelta(hours=1)), MembersWrite)
    assert_type(await session.get("name"), str | None)
    assert_type(await session.get_many(["name"]), dict[str, str])
    assert_type(await session.all(), dict[str, str])
    assert_type(await session.get_or_load(load_fields), dict[str, str])
    assert_type(await session.incr("visits"), Incremented[int])
    await session.remove("name")
    recent = cache.list("recent:1")
    assert_type(await recent.push("a", "b", keep_newest=100), CollectionWrite)
    assert_type((await recent.pop(2)).elements, list[str])
    assert_type(await recent.range(), list[str])
    assert_type(await recent.get_or_load(load_text), list[str])
    friends = cache.unsorted_set("friends:1", UUID)
    assert_type(await friends.add(UUID(int=1), tags=["a"]), MembersWrite)
    assert_type(await friends.contains(UUID(int=1)), bool)
    assert_type(await friends.contains_many([UUID(int=1)]), set[UUID])
    assert_type(await friends.members(), set[UUID])
    assert_type(await friends.random(2), list[UUID])
    assert_type(await friends.union("friends:2"), set[UUID])
    assert_type(await friends.intersection("friends:2"), set[UUID])
    assert_type(await friends.size(), int)
    await friends.remove(UUID(int=1))


def with_collections_in_threads(cache: SyncClient) -> None:
    feed = cache.sorted_set("feed:1", int)
    assert_type(feed, SyncSortedSet[int, bytes])
    assert_type(feed.range(), list[tuple[int, float]])
    assert_type(feed.entries("post:"), list[tuple[int, bytes | None]])
    assert_type(feed.get_or_load(lambda key: {len(key): 1.0}), list[tuple[int, float]])
    assert_type(cache.hash("session:1").get("name"), bytes | None)
    assert_type(cache.list("recent:1").pop(), Popped[bytes])
    assert_type(cache.unsorted_set("friends:1").members(), set[str])


def with_threads() -> None:
    with SyncClient("cache:7700", codec=JsonCodec()) as objects:
        objects.set("a", {"b": [1]}, ttl=60)
    with SyncClient(["cache-0:7700", "cache-1:7700"]) as cache:
        assert_type(cache.set("a", b"1", ttl=60), SetResult)
        assert_type(cache.get("a"), bytes | None)
        assert_type(cache.lookup("a"), Lookup[bytes])
        cache.set_many({"a": b"1"})
        assert_type(cache.get_many(["a"]), dict[str, bytes])
        assert_type(cache.get_or_load("a", str.encode, ttl=60), bytes | None)
        assert_type(cache.get_or_load_many(["a"], lambda keys: dict.fromkeys(keys, b"")), dict[str, bytes])
        assert_type(cache.warm(["a"], str.encode, ttl=60), Warmed)
        cache.write_through("a", b"1", print, ttl=60)
        with cache.write_behind(print) as behind:
            behind.set("a", b"1")
        assert_type(cache.touch("a", 60), bool)
        assert_type(cache.incr("n"), int)
        assert_type(cache.rate_limit("r", 10, 60).allowed, bool)
        with cache.lock("l", ttl=10) as lock:
            assert_type(lock.token, int)
        assert_type(cache.delete("a"), bool)
        assert_type(cache.delete_many(["a"]), int)
        assert_type(cache.invalidate_tag("b"), Invalidated)
        assert_type(cache.invalidate_prefix("a:"), Invalidated)
        for batch in cache.export("a:", ["key"]):
            assert_type(batch.rows, int)
        for entry in cache.scan("a:"):
            assert_type(entry.key, str)
        assert_type(cache.publish("prices", b"17"), int)
        with cache.subscribe("prices") as messages:
            assert_type(next(messages), TopicMessage[bytes] | TopicGap)
        assert_type(cache.sql("SELECT 1", tables={"a": cache.table("a:")}).columns, list[str])
        assert_type(cache.call(lambda client: client.get("a")), bytes | None)

        @cache.cached("user:{user_id}", ttl=60)
        def user(user_id: int) -> bytes:
            return b"%d" % user_id

        user(1)
        assert_type(user.invalidate(1), bool)
    cache.close()


async def with_threads_and_asyncio(cache: SyncClient) -> None:
    assert_type(await cache.acall(lambda client: client.incr("n")), int)


async def with_django(cache: CacheServiceCache) -> None:
    cache.set("a", 1, timeout=60, version=2)
    cache.set_many({"a": 1})
    assert_type(cache.add("a", 1), bool)
    assert_type(cache.touch("a"), bool)
    assert_type(cache.incr("a"), int)
    assert_type(cache.incr_version("a"), int)
    assert_type(cache.delete("a"), bool)
    print(cache.get("a"), cache.get_many(["a"]), cache.get_or_set("a", lambda: 1))
    cache.delete_many(["a"])
    assert_type(cache.keys("a*") + list(cache.iter_keys("b*")), list[str])
    assert_type(cache.ttl("a"), int | None)
    assert_type(cache.expire("a", 60) and cache.persist("a"), bool)
    assert_type(cache.has_key("a"), bool)
    assert_type(cache.delete_pattern("a*"), int)
    cache.clear()
    await cache.aset("a", 1, timeout=60, version=2)
    await cache.aset_many({"a": 1})
    assert_type(await cache.aadd("a", 1), bool)
    assert_type(await cache.atouch("a"), bool)
    assert_type(await cache.aincr("a"), int)
    assert_type(await cache.aincr_version("a"), int)
    assert_type(await cache.adelete("a"), bool)
    print(await cache.aget("a"), await cache.aget_many(["a"]), await cache.aget_or_set("a", lambda: 1))
    assert_type(await cache.ahas_key("a"), bool)
    await cache.adelete_many(["a"])
    await cache.aclear()


def with_dogpile(backend: CacheServiceBackend) -> None:
    region = make_region().configure("cacheservice", arguments={"targets": "cache:7700", "secret": "s"})
    region.get_or_create("a", lambda: 1)
    backend.set_serialized("a", b"1")
    backend.set_serialized_multi({"a": b"1"})
    print(backend.get_serialized("a"), backend.get_serialized_multi(["a"]))
    backend.delete("a")
    backend.delete_multi(["a"])
    if mutex := backend.get_mutex("a"):
        assert_type(mutex.acquire(), bool)
        mutex.release()


responses = ResponseCache("cache:7700")
app = FastAPI(dependencies=[Depends(responses.dependency(ttl=60))])
app.add_middleware(responses.middleware)


@app.get("/products/{product_id}")
@responses.cached(ttl=60, tags=["product:{product_id}"], vary=["Accept-Language"])
async def product(product_id: int) -> dict[str, int]:
    await responses.invalidate("/products/7")
    await responses.invalidate_tag("product:7")
    return {"id": product_id}
