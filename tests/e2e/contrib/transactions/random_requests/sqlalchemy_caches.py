"""Caches rows through a SessionCache."""

from cacheservice import JsonCodec, SyncClient
from cacheservice.contrib.sqlalchemy import SessionCache
from tests.e2e.contrib.transactions.random_requests.caches import OPTIONS, QUERY, TEMPLATE, Cache


def connect(node):
    """Returns a function that makes the cache of a setup."""
    client = SyncClient(node, timeout=60, codec=JsonCodec())
    transactions = SessionCache(client)

    @transactions.cached(TEMPLATE, **OPTIONS)
    def version(session, run, row):  # noqa: ARG001
        return QUERY.get()()

    return lambda _setup: Sessions(client, transactions, version)


class Sessions(Cache):
    def __init__(self, client, transactions, version):
        super().__init__(client)
        self._transactions, self._version = transactions, version

    def load(self, requests, row, query):
        with QUERY.set(query):
            return self._version(requests.session, self.run, row)

    def invalidate(self, requests, row, how):
        if how == "key":
            self._transactions.invalidate(requests.session, self.key(row))
        else:
            self._transactions.invalidate(requests.session, tags=[self.key(row)])
