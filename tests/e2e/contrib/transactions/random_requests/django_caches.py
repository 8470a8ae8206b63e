"""The two ways to cache rows in a Django site: its backend, and the client's cached functions."""

from django.core.cache import cache

from cacheservice import JsonCodec, SyncClient
from tests.e2e.contrib.transactions.random_requests.caches import OPTIONS, QUERY, TEMPLATE, Cache, version_of


def connect(node):
    """Returns a function that makes the cache of a setup."""
    client = SyncClient(node, timeout=60, codec=JsonCodec())

    @client.cached(TEMPLATE, **OPTIONS)
    def version(run, row):  # noqa: ARG001
        return version_of(QUERY.get()())

    return lambda setup: Backend(cache) if setup.cache == "backend" else Functions(client, version)


class Backend(Cache):
    def load(self, _requests, row, query):
        return cache.get_or_set(self.key(row), query)

    def fill(self, _requests, row, query):
        if (item := cache.get(self.key(row))) is None:
            cache.set(self.key(row), item := query())
        return item

    def add(self, _requests, row, query):
        cache.add(self.key(row), item := query())
        return item

    def set(self, _requests, row, query):
        cache.set(self.key(row), item := query())
        return item

    def invalidate(self, _requests, row, how):
        key = self.key(row)
        getattr(cache, how)({"delete": key, "delete_many": [key], "delete_pattern": f"{key}*"}[how])


class Functions(Cache):
    def __init__(self, client, version):
        super().__init__(client)
        self._version = version

    def load(self, _requests, row, query):
        with QUERY.set(query):
            return self._version(self.run, row)

    def invalidate(self, _requests, row, how):
        if how == "invalidate":
            self._version.invalidate(self.run, row)
        else:
            getattr(self.store, how)([self.key(row)] if how == "delete_many" else self.key(row))
