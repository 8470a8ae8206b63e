"""A sorted set of 100 MB under steady increments, during a join, a failover and a restart of all nodes.

    python -m tests.faults.checks.leaderboard_faults [--players 2000000] [--journal write]

Checks that every acknowledged increment is there, on each copy, and that no node was excluded for a stall.
Shows what the join adds to the latency of other keys.
"""

import argparse
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from statistics import quantiles
from tempfile import TemporaryDirectory

import redis

from cacheservice import SyncClient
from cacheservice.client.cluster.placement import ring_of
from cacheservice.errors import CacheServiceError
from cacheservice.testing import ProcessCluster
from cacheservice.testing.processes import NodeProcess, wait_until

KEY = "leaderboard"
ACTIVE_PLAYERS = 5_000
PAUSE_SECONDS = 0.002
BATCH = 1_000


def name(number: int) -> bytes:
    return b"p:%011d" % (number * 7_919_000_003 % 10**11)


@contextmanager
def repeating(call: Callable[[], object]) -> Iterator[list[float]]:
    """Calls in a thread meanwhile, and yields the durations in milliseconds."""
    durations: list[float] = []
    is_over = threading.Event()

    def run() -> None:
        while not is_over.wait(PAUSE_SECONDS):
            began = time.perf_counter()
            call()
            durations.append((time.perf_counter() - began) * 1_000)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield durations
    finally:
        is_over.set()
        thread.join()


class Increments:
    """Adds 1 to the scores of players all over the set, and counts the outcomes."""

    def __init__(self, client: SyncClient[bytes], players: int) -> None:
        self._board = client.sorted_set(KEY)
        self._random = Random(1)
        self._players = [
            name(number).decode() for number in self._random.sample(range(players), ACTIVE_PLAYERS)
        ]
        self._before = self._scores()
        self.acknowledged: Counter[str] = Counter()
        self.unknown: Counter[str] = Counter()

    def send(self) -> None:
        player = self._random.choice(self._players)
        try:
            self._board.incr(player)
        except CacheServiceError:
            self.unknown[player] += 1
        else:
            self.acknowledged[player] += 1

    def wrong(self) -> int:
        """Returns the number of players whose score the outcomes do not allow."""
        gains = {player: score - self._before[player] for player, score in self._scores().items()}
        return sum(
            not 0 <= gains.get(player, -1) - self.acknowledged[player] <= self.unknown[player]
            for player in self._players
        )

    def _scores(self) -> dict[str, float]:
        return dict(self._board.scores(*self._players))


def p99(durations: list[float]) -> str:
    return f"{quantiles(durations, n=100)[98]:.1f} ms (at most {max(durations):.0f})"


def primary_of(cluster: ProcessCluster) -> NodeProcess:
    """Returns the first owner of the set that is running."""
    owners = ring_of(cluster.running[0].topology()).owners(KEY, 3)
    return next(cluster[name] for name in owners if cluster[name].is_running)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--players", type=int, default=2_000_000)
    parser.add_argument("--journal", default="write")
    options = parser.parse_args()
    settings = {"journal": options.journal, "max_memory": "1GiB", "redis_listen": "127.0.0.1:0"}
    with TemporaryDirectory() as folder, ProcessCluster(1, data_dir=folder, **settings) as cluster:
        random = Random(1)
        with redis.from_url(cluster.nodes[0].redis_url) as loader:
            for start in range(0, options.players, BATCH):
                loader.zadd(KEY, {name(n): random.randrange(10**6) for n in range(start, start + BATCH)})
            print(f"{loader.zcard(KEY):,} players, {loader.memory_usage(KEY) / 1e6:.0f} MB")
        cluster.nodes[0].snapshot()
        run(cluster, options.players)


def run(cluster: ProcessCluster, players: int) -> None:
    with (
        SyncClient(cluster.addresses, timeout=5) as client,
        SyncClient(cluster.addresses, timeout=5) as other,
    ):
        increments, keys = Increments(client, players), Random(2)

        def use_other_key() -> None:
            other.set(f"other:{keys.randrange(1_000)}", b"value")

        with repeating(increments.send) as writes:
            with repeating(use_other_key) as durations:
                time.sleep(3)
            print(f"p99 of other writes, one node: {p99(durations)}")
            began, first = time.monotonic(), len(writes)
            cluster.add("n2", wait=False)
            wait_until(lambda: "n2" in cluster["n1"].in_ring(), "n2 is in the ring")
            with repeating(use_other_key) as durations:
                cluster["n2"].wait_ready()
            print(f"  while n2 joins, for {time.monotonic() - began:.1f} s: {p99(durations)}")
            print(f"  of the increments meanwhile: {p99(writes[first:])}")
            with repeating(use_other_key) as durations:
                time.sleep(3)
            print(f"  two nodes: {p99(durations)}")
            cluster.add("n3")
            exclusions = sum(node.log.read_text().count("keeping hints for") for node in cluster.nodes)
            print(f"exclusions before the first kill: {exclusions}")
            primary = primary_of(cluster)
            primary.kill()
            time.sleep(3)
            primary.restart()
            time.sleep(3)
            for node in cluster.nodes:
                node.kill()
            for node in cluster.nodes:
                node.restart(wait=False)
            for node in cluster.nodes:
                node.wait_ready()
            time.sleep(3)
        print(f"{increments.acknowledged.total():,} acknowledged, {increments.unknown.total():,} failed")
        for is_last in (False, True):
            holder, size = primary_of(cluster), client.sorted_set(KEY).size()
            print(f"{holder.node_id}: {size:,} players, {increments.wrong()} with a wrong score")
            if not is_last:
                holder.kill()
                time.sleep(3)


if __name__ == "__main__":
    main()
