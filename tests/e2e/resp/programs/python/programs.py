"""Usage: python programs.py NAME PORT. See test_programs.py."""

import asyncio
import sys
import time
from multiprocessing import get_context

import redis

URL = f"redis://127.0.0.1:{sys.argv[2]}"
COLOCATED = f"{URL}/15"
MANY = {f"key{number}": number for number in range(20)}


def redis_py():
    client = redis.from_url(URL)
    assert client.set("a", "1", ex=3600)
    assert client.get("a") == b"1"
    assert client.incr("b", 2) == 2
    assert client.mget("a", "none", "b") == [b"1", None, b"2"]
    assert client.expire("b", 3600)
    assert client.delete("a", "none", "b") == 2
    assert client.get("a") is None


def redis_py_pipeline():
    client = redis.from_url(URL)
    pipeline = client.pipeline()
    for key, value in MANY.items():
        pipeline.set(key, value)
    assert pipeline.execute() == [True] * len(MANY)
    assert list(map(int, client.mget(MANY))) == list(MANY.values())


def redis_py_lock():
    first, second = (redis.from_url(URL).lock("lock", timeout=3600) for _ in range(2))
    with first:
        assert not second.acquire(blocking=False)
        assert first.extend(3600)
        assert first.redis.ttl("lock") > 3600
    assert second.acquire(blocking=False)


def redis_py_cache():
    from redis.cache import CacheConfig

    reader, writer = redis.from_url(URL, protocol=3, cache_config=CacheConfig()), redis.from_url(URL)
    for value in (b"1", b"2", b"3"):
        writer.set("a", value)
        while reader.get("a") != value or not reader.get_cache().size:
            time.sleep(0.01)


def django_cache(backend="django.core.cache.backends.redis.RedisCache"):
    from django.conf import settings
    from django.contrib.sessions.backends.cache import SessionStore
    from django.core.cache import cache

    settings.configure(CACHES={"default": {"BACKEND": backend, "LOCATION": f"{URL}/1"}}, SECRET_KEY="test")
    assert cache.get_or_set("a", [1]) == [1]
    assert not cache.add("a", [2])
    cache.set_many(MANY)
    assert cache.get_many([*MANY, "none"]) == MANY
    assert cache.incr("key1", 2) == 3
    assert cache.touch("a", 3600)
    assert cache.touch("a", None)
    cache.delete_many(MANY)
    assert cache.get_many(MANY) == {}

    session = SessionStore()
    session["user"] = "Ada"
    session.save()
    old_key = session.session_key
    session.cycle_key()
    assert SessionStore(session.session_key)["user"] == "Ada"
    assert not session.exists(old_key)

    redis.from_url(URL).set("in database 0", "1")
    cache.clear()
    assert not cache.has_key("a")
    assert redis.from_url(URL).get("in database 0") == b"1"
    return cache


def django_redis():
    cache = django_cache("django_redis.cache.RedisCache")
    cache.set_many({**MANY, "other": 1})
    assert 0 < cache.ttl("key1") <= 300
    assert sorted(cache.keys("key*")) == sorted(MANY)
    assert cache.delete_pattern("key*") == len(MANY)
    with cache.lock("lock"):
        assert not cache.lock("lock").acquire(blocking=False)
    assert list(cache.iter_keys("*")) == ["other"]


def django_cacheops(**options):
    import django
    from django.conf import settings
    from django.db import connection

    settings.configure(
        INSTALLED_APPS=["cacheops", "django.contrib.contenttypes", "django.contrib.auth"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        CACHEOPS={"auth.*": {"ops": "all", "timeout": 3600, "lock": True}},
        CACHEOPS_REDIS=f"{URL}/15",
        **options,
    )
    django.setup()
    from cacheops import invalidate_model
    from django.contrib.auth.models import Group

    def names():
        return [Group.objects.get(id=group.id).name, *(each.name for each in Group.objects.all())]

    with connection.schema_editor() as editor:
        editor.create_model(Group)
    group = Group.objects.create(name="first")
    assert names() == ["first", "first"]
    Group.objects.update(name="unnoticed")
    assert names() == ["first", "first"]
    invalidate_model(Group)
    assert names() == ["unnoticed", "unnoticed"]
    group.name = "saved"
    group.save()
    assert names() == ["saved", "saved"]


def django_cacheops_inside_out():
    django_cacheops(CACHEOPS_INSIDEOUT=True)


def flask_caching():
    from flask import Flask
    from flask_caching import Cache

    cache = Cache(Flask(__name__), config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": URL})
    loads = iter(range(9))
    load = cache.memoize()(lambda: next(loads))
    assert [load(), load()] == [0, 0]
    cache.delete_memoized(load)
    assert load() == 1
    assert [cache.add("a", 1), cache.add("a", 2), cache.has("a")] == [True, False, True]
    assert cache.delete("a")
    assert cache.cache.inc("count", 2) == 2
    cache.set_many(MANY)
    assert cache.get_dict(*MANY) == MANY
    assert cache.clear()
    assert cache.get_dict(*MANY) == dict.fromkeys(MANY)


def flask_session():
    from flask import Flask, session
    from flask_session import Session

    app, client = Flask(__name__), redis.from_url(URL)
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=client)
    Session(app)
    app.add_url_rule("/login/<user>", "login", lambda user: session.setdefault("user", user))
    app.add_url_rule("/logout", "logout", lambda: session.clear() or "")
    browser = app.test_client()
    assert [browser.get(f"/login/{user}").text for user in ("Ada", "Bob")] == ["Ada", "Ada"]
    assert client.dbsize() == 1
    browser.get("/logout")
    assert client.dbsize() == 0


def flask_limiter():
    from flask import Flask
    from flask_limiter import Limiter

    app = Flask(__name__)
    limiter = Limiter(lambda: "user", app=app, storage_uri=URL, default_limits=["2/hour"])
    app.add_url_rule("/", "index", lambda: str(limiter.current_limit.remaining))
    first, second, third = (app.test_client().get("/") for _ in range(3))
    assert (first.text, second.text, third.status_code) == ("1", "0", 429)


def limits():
    from limits import parse, storage, strategies

    limit = parse("2/hour")
    for strategy in (strategies.MovingWindowRateLimiter, strategies.SlidingWindowCounterRateLimiter):
        limiter = strategy(storage.storage_from_string(URL))
        assert [limiter.hit(limit, "user") for _ in range(3)] == [True, True, False]
        assert limiter.get_window_stats(limit, "user").remaining == 0
        limiter.clear(limit, "user")
        assert limiter.get_window_stats(limit, "user").remaining == 2


def celery_worker():
    from celery import Celery, chord

    app = Celery(broker=COLOCATED, backend=COLOCATED)
    app.conf.task_acks_late = True

    @app.task
    def total(numbers):
        return sum(numbers)

    def outcome(result):
        """Polls first, because Celery does not wait for its subscription to the result."""
        while not result.ready():
            time.sleep(0.01)
        return result.get(propagate=False)

    worker = get_context("fork").Process(target=app.worker_main, args=(["worker", "--concurrency=2"],))
    worker.start()
    try:
        delayed = total.apply_async([[1, 2]], countdown=1)
        assert outcome(total.apply_async([[3, 4]], priority=9)) == 7
        assert outcome(chord(total.s([number, 1]) for number in range(20))(total.s())) == 210
        assert isinstance(outcome(total.delay(None)), TypeError)
        assert outcome(delayed) == 3
        delayed.forget()
        assert app.AsyncResult(delayed.id).state == "PENDING"
        while not app.control.ping(limit=1):
            pass
        while app.backend.client.exists("celery", "unacked", "unacked_index"):
            time.sleep(0.01)
    finally:
        worker.terminate()
        worker.join()
    assert worker.exitcode == 0


def channels_redis():
    from channels_redis.core import RedisChannelLayer

    asyncio.run(channel_layers(RedisChannelLayer))
    assert redis.from_url(COLOCATED).dbsize() == 0


def channels_redis_pubsub():
    from channels_redis.pubsub import RedisPubSubChannelLayer

    asyncio.run(channel_layers(RedisPubSubChannelLayer))


async def channel_layers(layer_class):
    sender, *layers = (layer_class(hosts=[f"{COLOCATED}?socket_timeout=60"]) for _ in range(3))
    members = [(layer, await layer.new_channel()) for layer in layers]

    async def receive(layer, channel):
        while (message := await layer.receive(channel))["type"] == "hello":
            pass
        return message["number"]

    for layer, channel in members:
        await layer.group_add("room", channel)
        greeted = asyncio.create_task(layer.receive(channel))
        while not greeted.done():  # The pub/sub layer does not wait for its subscriptions.
            await sender.group_send("room", {"type": "hello"})
            await asyncio.wait([greeted], timeout=1)
    for number in range(10):
        await sender.group_send("room", {"type": "chat", "number": number})
    for layer, channel in members:
        await sender.send(channel, {"type": "chat", "number": 10})
        assert [await receive(layer, channel) for _ in range(11)] == list(range(11))
    for layer in (*layers, sender):
        await layer.flush()


globals()[sys.argv[1]]()
