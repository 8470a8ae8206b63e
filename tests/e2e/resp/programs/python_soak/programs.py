"""Usage: python programs.py NAME PORT. See test_programs.py."""

import asyncio
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import redis

PORT = int(sys.argv[2])
URL = f"redis://127.0.0.1:{PORT}"
COLOCATED = f"{URL}/15"
MANY = {f"key{number}": number for number in range(1, 21)}


async def glide():
    from glide import GlideClient, GlideClientConfiguration, NodeAddress

    # The default of 250 ms is too short for a busy test machine.
    config = GlideClientConfiguration([NodeAddress("127.0.0.1", PORT)], request_timeout=30_000)
    client = await GlideClient.create(config)
    assert await client.set("a", "1") == "OK"
    assert await client.get("a") == b"1"
    assert await client.incr("b") == 1
    assert await client.mget(["a", "none", "b"]) == [b"1", None, b"1"]
    assert await client.expire("b", 3600)
    assert await client.delete(["a", "none", "b"]) == 2
    await client.close()


def dogpile():
    from dogpile.cache import make_region
    from dogpile.cache.api import NO_VALUE

    options = {"redis_expiration_time": 3600, "distributed_lock": True, "thread_local_lock": False}
    region = make_region().configure("dogpile.cache.redis", arguments={"url": URL, **options})
    assert region.get_or_create("a", lambda: 1) == region.get_or_create("a", lambda: 2) == 1
    region.set_multi(MANY)
    assert region.get_multi(list(MANY)) == list(MANY.values())
    region.delete_multi([*MANY, "a"])
    assert set(region.get_multi(list(MANY))) == {NO_VALUE}
    assert region.get_or_create("a", lambda: 3) == 3


async def aiocache():
    from aiocache import Cache

    async with Cache.from_url(URL) as cache:
        assert await cache.set("a", [1], ttl=3600)
        assert await cache.get("a") == [1]
        assert await cache.multi_set(list(MANY.items()), ttl=3600)
        assert await cache.multi_get(list(MANY)) == list(MANY.values())
        assert await cache.increment("key1", 2) == 3
        assert await cache.delete("a") == 1
        assert await cache.add("a", 2)


async def cashews():
    from cashews import cache

    cache.setup(URL)
    loads = iter(range(9))

    @cache(ttl="1h", key="user:{name}", tags=["users"], lock=True)
    async def load(name):
        return name, next(loads)

    assert [await load(name) for name in "aba"] == [("a", 0), ("b", 1), ("a", 0)]
    await cache.delete_tags("users")
    assert await load("a") == ("a", 2)
    await cache.delete_match("user:*")
    assert await load("a") == ("a", 3)
    assert await cache.incr("count", 2, expire=3600) == 2
    async with cache.lock("lock", expire=3600):
        assert await cache.is_locked("lock")
    assert not await cache.is_locked("lock")


async def litellm():
    os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"  # Otherwise the import downloads a price list.
    from litellm.caching.redis_cache import RedisCache

    cache = RedisCache(host="127.0.0.1", port=PORT)
    cache.set_cache("a", {"answer": 42}, ttl=3600)
    assert await cache.async_get_cache("a") == {"answer": 42}
    await cache.async_set_cache_pipeline(list(MANY.items()), ttl=3600)
    assert await cache.async_batch_get_cache(list(MANY)) == MANY
    assert [await cache.async_increment("spend", 0.25, ttl=3600) for _ in range(2)] == [0.25, 0.5]
    cache.delete_cache("a")
    assert cache.get_cache("a") is None


def langchain():
    from langchain_core.outputs import Generation
    from langchain_redis import RedisCache

    cache = RedisCache(redis_url=URL)
    cache.update("question", "model", [Generation(text="42")])
    assert cache.lookup("question", "model")[0].text == "42"


def celery(**settings):
    from celery import Celery, chord
    from celery.contrib.testing.worker import start_worker

    app = Celery(broker="memory://", backend=URL)
    app.conf.update(settings)

    @app.task
    def total(numbers):
        return sum(numbers)

    with start_worker(app, perform_ping_check=False):
        result = total.delay([1, 2])
        assert result.get(timeout=30) == 3
        result.forget()
        assert app.AsyncResult(result.id).state == "PENDING"
        assert chord([total.s([1, 2]), total.s([3, 4])])(total.s()).get(timeout=30) == 10


def celery_with_hash_tag():
    celery(result_backend_transport_options={"global_keyprefix": "{celery}"})


def dramatiq():
    from dramatiq import Worker, actor
    from dramatiq.brokers.redis import RedisBroker
    from dramatiq.results import Results
    from dramatiq.results.backends import RedisBackend

    broker, results = RedisBroker(url=COLOCATED), RedisBackend(url=COLOCATED)
    broker.add_middleware(Results(backend=results))
    double = actor(lambda number: 2 * number, actor_name="double", broker=broker, store_results=True)
    Worker(broker).start()
    messages = [double.send_with_options(args=[number], delay=number or None) for number in range(20)]
    doubled = [message.get_result(backend=results, block=True, timeout=60_000) for message in messages]
    assert doubled == list(range(0, 40, 2))
    broker.join("default")


def huey():
    from huey import PriorityRedisHuey, RedisHuey

    for queue in (RedisHuey("list", url=COLOCATED), PriorityRedisHuey("sorted", url=COLOCATED)):
        double = queue.task(name="double")(lambda number: 2 * number)
        consumer = queue.create_consumer(workers=2)
        consumer.start()
        results = [*map(double, range(19)), double.schedule((19,), delay=1)]
        assert [result.get(blocking=True) for result in results] == list(range(0, 40, 2))
        consumer.stop(graceful=True)


def redbeat():
    from celery import Celery
    from celery.beat import Service
    from redbeat import RedBeatScheduler, RedBeatSchedulerEntry
    from redbeat.schedulers import acquire_distributed_beat_lock

    app, client = Celery(broker=COLOCATED), redis.from_url(COLOCATED)
    app.conf.beat_schedule = {"often": {"task": "report", "schedule": 0.1}}
    service = Service(app, scheduler_cls=RedBeatScheduler)
    acquire_distributed_beat_lock(service)
    while client.llen("celery") < 3:
        service.scheduler.tick()
        time.sleep(0.01)
    assert RedBeatSchedulerEntry.from_key("redbeat:often", app=app).total_run_count >= 2
    service.scheduler.close()
    assert not client.exists("redbeat::lock")


def redis_lock():
    from redis_lock import Lock, reset_all

    client = redis.from_url(COLOCATED, socket_timeout=None)

    def increment(_):
        with Lock(client, "lock", expire=60):
            client.set("count", int(client.get("count") or 0) + 1)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(increment, range(20)))
    assert client.get("count") == b"20"
    assert Lock(client, "lock").acquire()
    reset_all(client)
    assert not Lock(client, "lock").locked()


def throttled():
    from throttled import RateLimiterType, Throttled, per_week
    from throttled.store import RedisStore

    for kind in RateLimiterType:
        limiter = Throttled(using=kind.value, quota=per_week(2), store=RedisStore(server=COLOCATED))
        assert [limiter.limit("user").limited for _ in range(3)] == [False, False, True]


async def fastapi_cache():
    from fastapi_cache import FastAPICache
    from fastapi_cache.backends.redis import RedisBackend
    from fastapi_cache.decorator import cache

    FastAPICache.init(RedisBackend(redis.asyncio.from_url(COLOCATED)), prefix="site")
    loads = iter(range(9))

    @cache(expire=3600, namespace="pages")
    async def load():
        return next(loads)

    assert [await load(), await load()] == [0, 0]
    await FastAPICache.clear(namespace="pages")
    assert await load() == 1


if coroutine := globals()[sys.argv[1]]():
    asyncio.run(coroutine)
