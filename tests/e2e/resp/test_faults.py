"""redis-py behind a TCP load balancer, while nodes are killed, frozen, restarted and added.

CI kills one node. With SOAK, each kind of fault happens repeatedly, to nodes with the default timeouts;
`pytest -s` prints the counts.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from itertools import count
from pathlib import Path
from threading import Event
from typing import Any

import pytest
import redis
from redis.cache import CacheConfig

from cacheservice.testing import NodeProcess, ProcessCluster, wait_until
from tests.e2e.processes import patient_cluster, settled, wait_settled
from tests.e2e.resp.balancer import balancer
from tests.effort import SOAK

pytestmark = pytest.mark.slow

FLAGS = ("--redis-listen", "127.0.0.1:0", "--redis-scripts", "true")
PAUSE_SECONDS = 0.03
"""Time between two steps of a client, which leaves the nodes some CPU."""
RESTING = {b"resting:%d" % number for number in range(400)}
ACCOUNTS = ("{bank}:from", "{bank}:to")


class Workload:
    """Each public method with a `name` is one step of a client. No two steps get the same name."""

    def __init__(self) -> None:
        self.expected: dict[str, bytes | None] = {}
        """The last acknowledged write of each key."""
        self.counts: list[int] = []
        self.appended: list[bytes] = []
        self.completed: list[tuple[str, int]] = []
        """The method and the client of each successful step."""
        self.failed: list[tuple[str, str]] = []
        """The method and the error of each step whose outcome is unknown."""

    def write(self, client: Any, name: str) -> None:
        client.set(name, name)
        self.expected[name] = name.encode()
        self.counts.append(client.incr("counter"))

    def pipeline(self, client: Any, name: str) -> None:
        keys, pipe = [f"{name}:{number}" for number in range(30)], client.pipeline(transaction=False)
        for command, *args in (("SET", 1), ("SET", 2), ("INCR",), ("GET",), ("APPEND", 0), ("INCR",)):
            for key in keys:
                pipe.execute_command(command, key, *args)
        *replies, deleted, _ = pipe.delete(*keys[1:]).rpush("log", name).execute()
        assert replies == [reply for reply in (True, True, 3, b"3", 2, 31) for _ in keys]
        assert deleted == len(keys) - 1
        self.expected.update({**dict.fromkeys(keys), keys[0]: b"31"})
        self.appended.append(name.encode())

    def transfer(self, client: Any, _name: str) -> None:
        connection = client.client()  # A Pipeline would report a lost connection as a WatchError.
        with connection:
            while True:
                connection.execute_command("WATCH", *ACCOUNTS)
                source, target = [int(each or 0) for each in connection.mget(ACCOUNTS)]
                assert source + target == 0
                connection.execute_command("MULTI")
                connection.set(ACCOUNTS[0], source - 1)
                connection.set(ACCOUNTS[1], target + 1)
                if connection.execute_command("EXEC"):
                    return

    def lock(self, client: Any, name: str) -> None:
        lock, rival = client.lock(name, blocking=False), client.lock(name, blocking=False)
        assert lock.acquire()
        assert not rival.acquire()
        try:
            lock.release()
        except redis.exceptions.LockError:
            pytest.fail("the lock was lost, or its release was executed twice")
        self.expected[name] = None

    def cache(self, client: Any, name: str) -> None:
        """A copy that is not invalidated stays outdated for ever."""
        client.get(name)
        with redis.Redis.from_url(f"redis://127.0.0.1:{client.get_connection_kwargs()['port']}") as other:
            other.set(name, "new")
        wait_until(lambda: client.get(name) == b"new", "the copy is invalidated")

    def scan(self, client: Any, _name: str) -> None:
        found, cursor = set(), None
        while cursor != 0:
            with suppress(redis.ConnectionError):  # Another node continues from the cursor.
                cursor, keys = client.scan(cursor or 0, "resting:*")
                found.update(keys)
            time.sleep(10 * PAUSE_SECONDS)
        assert found == RESTING

    def check(self, client: Any) -> None:
        keys = list(self.expected)
        for part in (keys[start : start + 1_000] for start in range(0, len(keys), 1_000)):
            assert dict(zip(part, client.mget(part), strict=True)) == {
                key: self.expected[key] for key in part
            }
        done, unknown = Counter(kind for kind, _ in self.completed), Counter(kind for kind, _ in self.failed)
        counter = int(client.get("counter"))
        assert len(set(self.counts)) == len(self.counts)
        assert 0 <= counter - done["write"] <= unknown["write"]
        assert 0 <= int(client.get(ACCOUNTS[1])) - done["transfer"] <= unknown["transfer"]
        log = client.lrange("log", 0, -1)
        assert len(set(log)) == len(log)
        assert set(log) >= set(self.appended)
        print(f"{len(keys)} keys, counter {counter}, steps {done}, failed {Counter(self.failed)}")

    @contextmanager
    def running(self, url: str) -> Iterator[Callable[[], None]]:
        """Runs the clients. Yields a function that waits until each of them has completed another step."""
        kinds = ["write"] * 3 + ["pipeline", "transfer"] * 2 + ["cache", "scan"]
        kinds += ["lock"] if find_spec("lupa") else []
        stop = Event()

        def has_progressed(since: int) -> bool:
            for client in clients:
                if client.done():
                    client.result()
            return len(set(self.completed[since:])) == len(kinds)

        def wait_for_progress() -> None:
            since = len(self.completed)
            wait_until(lambda: has_progressed(since), "every client makes progress")

        with ThreadPoolExecutor(len(kinds)) as pool:
            clients = [pool.submit(self._run, url, kind, number, stop) for number, kind in enumerate(kinds)]
            try:
                yield wait_for_progress
            finally:
                stop.set()
        for client in clients:
            client.result()

    def _run(self, url: str, kind: str, number: int, stop: Event) -> None:
        options: dict[str, Any] = {"protocol": 3, "cache_config": CacheConfig()} if kind == "cache" else {}
        steps = count()
        with redis.Redis.from_url(url, socket_timeout=60, **options) as client:  # It resends nothing.
            while not stop.wait(PAUSE_SECONDS * (5 if kind == "pipeline" else 1)):
                try:
                    getattr(self, kind)(client, f"{kind}:{number}:{next(steps)}")
                    self.completed.append((kind, number))
                except redis.RedisError as error:
                    is_reply = isinstance(error, redis.ResponseError)
                    self.failed.append((kind, str(error) if is_reply else type(error).__name__))
                    client.connection_pool.disconnect()


def kill(_: ProcessCluster, node: NodeProcess) -> None:
    node.kill()


def stop(_: ProcessCluster, node: NodeProcess) -> None:
    assert node.stop() == 0


def freeze(_: ProcessCluster, node: NodeProcess) -> None:
    node.pause()
    time.sleep(3)
    node.resume()


def join(cluster: ProcessCluster, _: NodeProcess) -> None:
    cluster.add(f"n{len(cluster.nodes) + 1}")


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("fault", "times", "interval_seconds"),
    [(kill, 5, 20), (freeze, 3, 0), (stop, 3, 0), (join, 2, 0)] if SOAK else [(kill, 1, 0)],
)
def test_nothing_acknowledged_is_lost_or_repeated(
    tmp_path: Path, fault: Callable[[ProcessCluster, NodeProcess], None], times: int, interval_seconds: int
) -> None:
    workload = Workload()
    with (
        settled(ProcessCluster(3, *FLAGS, folder=tmp_path)) if SOAK else patient_cluster(tmp_path, 3, *FLAGS)
    ) as cluster:
        backends = cluster.redis_urls
        with redis.Redis.from_url(backends[0], socket_timeout=60) as client:
            client.mset(dict.fromkeys(RESTING, ""))
        with balancer(backends) as url, workload.running(url) as wait_for_progress:
            wait_for_progress()
            for turn in range(times):
                node, next_at = cluster.nodes[turn % 3], time.monotonic() + interval_seconds
                fault(cluster, node)
                backends[:] = cluster.redis_urls  # Another test may get the free port.
                wait_for_progress()
                if not node.is_running:
                    node.restart()
                backends[:] = cluster.redis_urls
                wait_settled(cluster.nodes)
                wait_for_progress()
                time.sleep(max(0, next_at - time.monotonic()))
        with redis.Redis.from_url(backends[0], socket_timeout=60) as client:
            workload.check(client)
