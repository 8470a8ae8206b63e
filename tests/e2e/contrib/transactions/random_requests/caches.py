"""What the caches of both frameworks have in common. Each run of a program gets keys of its own."""

from contextvars import ContextVar
from uuid import uuid4

from tests.e2e.contrib.transactions.random_requests.programs import ROWS

TEMPLATE = "random:{run}:{row}"
OPTIONS = {"ttl": 600, "tags": [TEMPLATE]}
QUERY = ContextVar("QUERY")
"""What a cached function runs. It is no argument, because ordinary functions have only plain ones."""


def version_of(value):
    return getattr(value, "version", value)


class Cache:
    """A subclass adds `load` and `invalidate`, which take the `Requests` of their worker."""

    def __init__(self, store):
        self.store, self.run = store, uuid4().hex

    def key(self, row):
        return TEMPLATE.format(run=self.run, row=row)

    def stored(self):
        """The versions by row that any other request would get now."""
        found = self.store.get_many(map(self.key, ROWS))
        return {row: version_of(found[self.key(row)]) for row in ROWS if self.key(row) in found}
