"""A Wagtail site with its pages on the native backend, and its sessions in database 2 of the Redis port."""

import os
from pathlib import Path

from redis.backoff import NoBackoff
from redis.retry import Retry
from tasks import HOST, REDIS_TLS, SECRET

from cacheservice import Tls

CACHES = {
    "default": {
        "BACKEND": "cacheservice.contrib.django.CacheServiceCache",
        "LOCATION": f"{HOST}:7700",
        "KEY_PREFIX": "site",
        "TIMEOUT": 3600,
        "OPTIONS": {
            "tls": Tls(SECRET / "ca.crt", SECRET / "tls.crt", SECRET / "tls.key", os.environ["SERVER_NAME"])
        },
    },
    "sessions": {
        "BACKEND": "django.core.cache.backends.redis.RedisCache",
        "LOCATION": f"rediss://{HOST}:6379/2",
        # The retry is that of the guide: a stopping node may close the connection as a command is sent.
        "OPTIONS": {
            **REDIS_TLS,
            "socket_timeout": 60,
            "socket_connect_timeout": 60,
            "retry": Retry(NoBackoff(), 1),
        },
    },
}
SESSION_ENGINE = "django.contrib.sessions.backends.cache"
SESSION_CACHE_ALIAS = "sessions"

INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "taggit",
    "wagtail",
    "wagtail.search",
    "wagtailcache",
]
MIDDLEWARE = [
    "wagtailcache.cache.UpdateCacheMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "wagtailcache.cache.FetchFromCacheMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "DIRS": [Path(__file__).with_name("templates")],
    }
]
DATABASES = {
    "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.sqlite3", "CONN_MAX_AGE": None}
}
# Tables are made from the models, which takes a tenth of the time of Wagtail's migrations.
MIGRATION_MODULES = dict.fromkeys(["auth", "contenttypes", "taggit", "wagtailcore", "wagtailsearch"])
WAGTAILSEARCH_BACKENDS = {
    "default": {"BACKEND": "wagtail.search.backends.database.fallback", "AUTO_UPDATE": False}
}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"timed": {"format": "%(asctime)s %(levelname)s %(name)s %(message)s"}},
    "handlers": {"stderr": {"class": "logging.StreamHandler", "formatter": "timed"}},
    "root": {"handlers": ["stderr"], "level": "WARNING"},
}
ALLOWED_HOSTS = ["*"]
LANGUAGE_CODE = "en"
ROOT_URLCONF = "urls"
SECRET_KEY = "only for this test"
STATIC_URL = "/static/"
TIME_ZONE = "UTC"
