"""The workers of one process. Their threads, and so their connections, serve one program after the other."""

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache

from tests.e2e.contrib.transactions.databases import vendor_of
from tests.e2e.contrib.transactions.random_requests.programs import WORKERS
from tests.e2e.contrib.transactions.random_requests.requests import part_of
from tests.e2e.contrib.transactions.random_requests.statements import Statements


class Application:
    def __init__(self, framework, node, url, log):
        self._module = part_of(framework, "requests")
        self._module.configure(url, node)
        self.threads = [ThreadPoolExecutor(1) for _ in WORKERS]
        self.statements = Statements(vendor_of(url), log)

    def requests(self, setup):
        return [self._module.Requests(setup) for _ in WORKERS]


_application = cache(Application)


def replay(arguments, setup, calls):
    """Returns the statements that calls of `Requests` cause in a process that has never seen a cache."""
    application = _application(*arguments)
    requests = application.requests(setup)

    def call(worker, method, *values):
        with suppress(Exception):  # The run that is repeated has reported it.
            getattr(requests[worker], method)(*values)

    with application.statements.recording() as statements:
        for each in calls:
            application.threads[each[0]].submit(call, *each).result()
    assert "cacheservice" not in sys.modules
    return statements
