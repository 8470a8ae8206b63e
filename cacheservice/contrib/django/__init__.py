"""Cache backend for Django. docs/guides/django.md shows its settings beside those of Redis."""

from cacheservice.contrib.django.backend import CacheServiceCache
from cacheservice.contrib.django.middleware import OriginBusyMiddleware
from cacheservice.contrib.django.values import PickleSerializer, Serializer

__all__ = ["CacheServiceCache", "OriginBusyMiddleware", "PickleSerializer", "Serializer"]
