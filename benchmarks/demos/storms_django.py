"""The Django site of benchmarks.demos.storms. Each request opens a connection without timeouts."""

import functools

from django.conf import settings
from django.core.cache import cache
from django.core.handlers.wsgi import WSGIHandler
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpRequest, HttpResponse
from django.urls import path
from redis import RedisError

from benchmarks.demos.storms_applications import TIMEOUT_SECONDS, VALUE


def read(request: HttpRequest) -> HttpResponse:
    @functools.cache  # Valkey may also fail after the query.
    def query() -> bytes:
        with connection.cursor() as cursor:
            cursor.execute("SELECT work(%s)", [float(request.GET["work"])])
        return VALUE

    key = request.GET["key"]
    try:
        return HttpResponse(cache.get_or_set(key, query, float(request.GET["ttl"])) if key else query())
    except RedisError:
        return HttpResponse(query())


def write(request: HttpRequest) -> HttpResponse:
    cache.set(request.GET["key"], VALUE, float(request.GET["ttl"]))
    return HttpResponse()


urlpatterns = [path("read", read), path("write", write)]


def site(addresses: list[str], namespace: str, postgres_port: int) -> WSGIHandler:
    if addresses[0].startswith("redis://"):
        backend, options = "django.core.cache.backends.redis.RedisCache", {"socket_timeout": TIMEOUT_SECONDS}
    else:
        backend, options = "cacheservice.contrib.django.CacheServiceCache", {"namespace": namespace}
    database = {"NAME": "postgres", "USER": "postgres", "HOST": "127.0.0.1", "PORT": postgres_port}
    settings.configure(
        ALLOWED_HOSTS=["*"],
        ROOT_URLCONF=__name__,
        LOGGING_CONFIG=None,
        MIDDLEWARE=["cacheservice.contrib.django.OriginBusyMiddleware"],
        CACHES={"default": {"BACKEND": backend, "LOCATION": addresses, "OPTIONS": options}},
        DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}},
    )
    return get_wsgi_application()
