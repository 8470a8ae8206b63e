"""Builds the Django backend for a node."""

from typing import Any

from cacheservice.contrib.django import CacheServiceCache


def cache_at(address: str, prefix: str = "", **options: Any) -> CacheServiceCache:
    return CacheServiceCache(address, {"KEY_PREFIX": prefix, "OPTIONS": {"timeout": 10, **options}})
