"""Time from a commit in a database to the invalidation, beside that of a delete by the application.

python -m benchmarks follow [--database mysql-9] [--rate 1000] [--seconds 10] [--rows 1000000] [--entries N]

Each row is updated in a transaction of its own. The time runs from before the UPDATE is sent until a watcher
of the node hears of the invalidation. Then one transaction updates all rows. The node holds `--entries` other
entries without tags, because the cost of a tag grows with their number.
"""

import argparse
import gc
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from statistics import quantiles
from tempfile import TemporaryDirectory
from threading import Thread

import grpc

from benchmarks.harness.servers import cpu_seconds, peak_mib
from cacheservice import SyncClient
from cacheservice.testing import NodeProcess, ProcessCluster, wait_until
from cacheservice.testing.follower import FollowerProcess
from cacheservice.testing.mysql import Mysql
from cacheservice.testing.postgres import Postgres
from cacheservice.v1.cache_pb2 import WatchRequest
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub

KEYS = 'gradual_flush_seconds = 0\n[tables.users]\nkeys = ["user:{id}"]'
TAGS = 'gradual_flush_seconds = 0\n[tables.users]\ntags = ["user:{id}"]\ntagged_prefixes = ["user:"]'


class Benchmark:
    def __init__(
        self, database: Postgres | Mysql, cache: SyncClient, node: NodeProcess, rate: int, seconds: int
    ) -> None:
        self._database = database
        self._cache = cache
        self._node = node
        self._rate = rate
        self._keys = [f"user:{number}" for number in range(rate * seconds)]

    def latency(self, name: str, after_commit: Callable[[str], object] = len) -> float:
        """Prints a row, and returns its 99th percentile in milliseconds."""
        for key in self._keys:
            self._cache.set(key, b"old", tags=[key])
        gc.freeze()  # A full collection in this process would count as latency.
        cpu_before = cpu_seconds([self._node.process.pid])
        heard: dict[str, float] = {}
        with grpc.insecure_channel(self._node.address) as channel:
            events = CacheServiceStub(channel).Watch(WatchRequest(prefixes=["user:"]))
            next(events)

            def listen() -> None:
                while len(heard) < len(self._keys):
                    event = next(events).invalidation
                    if changed := event.key or event.tag:
                        heard.setdefault(changed, time.monotonic())

            Thread(target=listen, daemon=True).start()
            sent = self._update(after_commit)
            wait_until(lambda: len(heard) == len(sent), "all invalidations", 60)
        cpu = (cpu_seconds([self._node.process.pid]) - cpu_before) * 1e6 / len(sent)
        assert not self._cache.get_many(self._keys)
        cuts = quantiles([(heard[key] - at) * 1_000 for key, at in zip(self._keys, sent, strict=True)], n=100)
        rate = len(sent) / (sent[-1] - sent[0])
        times = f"p50 {cuts[49]:6.1f} ms   p99 {cuts[98]:6.1f} ms"
        print(f"{name:24}{rate:6,.0f} rows/s   {times}   node's CPU {cpu:4.0f} µs a row", flush=True)
        return cuts[98]

    def large_transaction(self, follower: FollowerProcess, rows: int) -> None:
        last, before = f"user:{rows - 1}", peak_mib(follower.process.pid)
        self._cache.set(last, b"old")
        self._database.sql("UPDATE users SET visits = visits + 1")
        committed = time.monotonic()
        wait_until(lambda: self._cache.get(last) is None, "the large transaction", 120)
        print(f"{rows:,} rows at once: invalidated {time.monotonic() - committed:.1f} s after the commit")
        after = peak_mib(follower.process.pid)
        print(f"the follower's peak memory: {before:.0f} MiB before, {after:.0f} MiB after")

    def _update(self, after_commit: Callable[[str], object]) -> list[float]:
        sent = []
        with closing(self._database.connect()) as connection, connection.cursor() as cursor:
            began = time.monotonic()
            for number, key in enumerate(self._keys):
                time.sleep(max(0, began + number / self._rate - time.monotonic()))
                sent.append(time.monotonic())
                cursor.execute("UPDATE users SET visits = visits + 1 WHERE id = %s", [number])
                after_commit(key)
        return sent


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--database", default="postgres", choices=["postgres", "mysql-9", "mysql-8.4", "mariadb"]
    )
    parser.add_argument("--rate", type=int, default=1_000)
    parser.add_argument("--seconds", type=int, default=10)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--entries", type=int, default=1_000_000)
    given = parser.parse_args()
    if given.rows < given.rate * given.seconds:
        parser.error("--rows must be at least --rate times --seconds")
    with (
        TemporaryDirectory() as folder,
        Postgres(autovacuum="off") if given.database == "postgres" else Mysql(given.database) as database,
        ProcessCluster(1, folder=Path(folder), max_memory="1GiB") as cluster,
        SyncClient(cluster.addresses, timeout=20) as cache,
    ):
        database.sql("CREATE TABLE users (id int PRIMARY KEY, visits int DEFAULT 0)")
        for start in range(0, given.rows, 100_000):
            rows = ",".join(f"({row})" for row in range(start, min(given.rows, start + 100_000)))
            database.sql(f"INSERT INTO users (id) VALUES {rows}")
        if isinstance(database, Postgres):
            database.sql("CREATE PUBLICATION cacheservice FOR TABLE users")
        address, mapping = cluster.addresses[0], Path(folder, "follow.toml")
        for start in range(0, given.entries, 1_000):
            cache.set_many({f"other:{number}": b"" for number in range(start, start + 1_000)})
        benchmark = Benchmark(database, cache, cluster.running[0], given.rate, given.seconds)
        direct = benchmark.latency("delete after commit", cache.delete)
        mapping.write_text(TAGS)
        with FollowerProcess(database.url, mapping, address) as follower:
            follower.wait_ready()
            benchmark.latency("follow, a tag per row")
        mapping.write_text(KEYS)
        with FollowerProcess(database.url, mapping, address) as follower:
            follower.wait_ready()
            followed = benchmark.latency("follow, a key per row")
            print(f"p99 is {followed / direct:.1f} times that of delete after commit")
            benchmark.large_transaction(follower, given.rows)


if __name__ == "__main__":
    main()
