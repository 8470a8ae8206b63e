"""Makes requests overlap in the same way on every machine, as they do when a query is slow."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from threading import Barrier, BrokenBarrierError, get_ident

from cacheservice.testing import wait_until
from cacheservice.testing.processes import DEADLINE_SECONDS
from tests.e2e.contrib.transactions.waiting import waits_for_a_load

USERS = 5
"""The largest wave. Each of its requests has a user of its own."""
WRITES = ("none", "before", "after")
"""Whether a request writes, before or after its cached call."""
PRICE = 3


class Wave:
    """Requests that all have their transaction open from before the first cached call until after the last.

    So none that writes can commit its value in time for another one.
    """

    current = None

    def __init__(self, size):
        self.size, self.queries = size, []
        self._before = Barrier(size + 1, timeout=DEADLINE_SECONDS)
        self._after = Barrier(size, timeout=DEADLINE_SECONDS)
        self._undecided = set()
        """The threads of which it is not known yet whether they make a query."""

    def send(self, request, meanwhile=lambda: None):
        """Calls `request` with each user, and returns the number of queries.

        `meanwhile` is called when all requests have read their user, and none has asked the cache.
        """
        Wave.current = self
        with ThreadPoolExecutor(self.size) as pool:
            prices = pool.map(request, range(self.size))
            with suppress(BrokenBarrierError):  # The failed request has the better error.
                self._before.wait()
                meanwhile()
                self._before.wait()
            assert list(prices) == [PRICE] * self.size
        return len(self.queries)

    @contextmanager
    def cached_call(self):
        self._undecided.add(get_ident())
        self._before.wait()
        self._before.wait()  # `meanwhile` runs between these.
        yield
        self._undecided.discard(get_ident())
        self._after.wait()

    def query(self):
        """Lasts until each other request has a hit, makes a query too, or waits for one."""
        self.queries.append(get_ident())
        self._undecided.discard(get_ident())
        wait_until(lambda: all(map(waits_for_a_load, self._undecided.copy())), "all have asked the cache")
