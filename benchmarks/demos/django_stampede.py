"""Database queries of an unchanged Django site whose popular key expires, with Redis and with three nodes.

    python -m benchmarks django_stampede [--processes 6] [--readers 600] [--expiries 3] [--query-seconds 0.2]

The site uses Django's own RedisCache on database 1, and only its LOCATION differs between the columns. Each
reader is a thread of the site that requests the page once a second, through Django's request handler.
"""

from __future__ import annotations

import argparse
import multiprocessing
import random
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle, islice

import django
import redis
from django.conf import settings
from django.core.cache import cache
from django.core.handlers.wsgi import WSGIHandler
from django.db import connection
from django.http import HttpRequest, HttpResponse
from django.test import RequestFactory
from django.urls import path

from benchmarks.harness import servers
from benchmarks.harness.steady_load import print_table
from cacheservice.testing import ProcessCluster

RAMP_UP_SECONDS = 6.0
ROUND_SECONDS = 2.0


def bestsellers() -> str:
    with connection.cursor() as cursor:
        cursor.execute("SELECT slow_report()")
        return str(cursor.fetchone()[0])


def home(_: HttpRequest) -> HttpResponse:
    return HttpResponse(cache.get_or_set("bestsellers", bestsellers, 300))


urlpatterns = [path("", home)]


class Run:
    """The site's processes for one cache, and the counters that they share."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._queries = multiprocessing.Value("i")
        self._pages = multiprocessing.Value("i")
        self._connected = multiprocessing.Semaphore(0)
        self._stop = multiprocessing.Event()

    def measure(self, addresses: list[str]) -> dict[str, str]:
        urls = [f"redis://{address}/1" for address in islice(cycle(addresses), self._options.processes)]
        processes = [multiprocessing.Process(target=self._serve, args=(url,), daemon=True) for url in urls]
        for process in processes:
            process.start()
        for _ in range(self._options.readers // len(urls) * len(urls)):
            if not self._connected.acquire(timeout=servers.START_SECONDS):
                raise TimeoutError("a reader did not get its first page")
        rows = {}
        self._pages.value = 0
        with redis.Redis.from_url(urls[0]) as client:
            for expiry in range(1, self._options.expiries + 1):
                self._queries.value = 0
                client.pexpire(":1:bestsellers", 500)
                time.sleep(ROUND_SECONDS)
                rows[f"queries at expiry {expiry}"] = str(self._queries.value)
        rows["pages a second"] = f"{self._pages.value / ROUND_SECONDS / self._options.expiries:.0f}"
        self._stop.set()
        for process in processes:
            process.join()
            if process.exitcode:
                raise RuntimeError("a page failed")
        return rows

    def _serve(self, url: str) -> None:
        settings.configure(
            ROOT_URLCONF=__name__,
            DEBUG_PROPAGATE_EXCEPTIONS=True,
            DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
            CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": url}},
        )
        django.setup()
        threads = self._options.readers // self._options.processes
        with ThreadPoolExecutor(threads) as pool:
            list(pool.map(self._read, [WSGIHandler()] * threads))

    def _read(self, site: WSGIHandler) -> None:
        connection.ensure_connection()
        connection.connection.create_function("slow_report", 0, self._slow_report)
        request = RequestFactory().get("/")
        time.sleep(random.uniform(0, RAMP_UP_SECONDS))
        try:
            site.get_response(request)
        finally:
            self._connected.release()
        while not self._stop.is_set():
            time.sleep(random.uniform(0, 2))
            if site.get_response(request).getvalue() != b"report":
                raise ValueError("the page is wrong")
            with self._pages.get_lock():
                self._pages.value += 1

    def _slow_report(self) -> str:
        with self._queries.get_lock():
            self._queries.value += 1
        time.sleep(self._options.query_seconds)
        return "report"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--processes", type=int, default=6)
    parser.add_argument("--readers", type=int, default=600, help="of all processes")
    parser.add_argument("--expiries", type=int, default=3)
    parser.add_argument("--query-seconds", type=float, default=0.2)
    options = parser.parse_args()
    with servers.redis() as address:
        columns = {"Redis": Run(options).measure([address])}
    addresses = [f"127.0.0.1:{port}" for port in servers.free_ports(3)]
    with ProcessCluster(0, redis_load_wait_seconds=0.5) as cluster:
        for number, address in enumerate(addresses):
            cluster.add(f"n{number}", "--redis-listen", address)
        cluster.wait_converged()
        columns["cacheservice"] = Run(options).measure(addresses)
    print_table(columns)


if __name__ == "__main__":
    main()
