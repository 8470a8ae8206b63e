"""The shares of the causes of misses as a node counts them, beside those of an exact model.

`python -m benchmarks miss_causes [--limit REQUESTS]` replays the recorded logs (see workloads.py) with room
for a twentieth of their keys. It adds times to live, deletions and invalidations by tag. Three requests come
in each millisecond, so that the node samples its misses; and its table of removals has the least size.
"""

from __future__ import annotations

import heapq
import sys
from argparse import ArgumentParser
from collections import Counter, OrderedDict
from collections.abc import Sequence
from random import Random
from zlib import crc32

from benchmarks.harness.workloads import TRACES, load
from cacheservice.clock import ManualClock
from cacheservice.node.misses.causes import MissCauses
from cacheservice.node.misses.removals import MissCause
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.operations import Delete, Get, GetOutcome, Set
from cacheservice.node.shard import reading, writing
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone
from cacheservice.node.tombstones.unswept import Sweep
from cacheservice.store import Store, cost_of_one

CAUSES = ("expired", "evicted", "deleted", "invalidated_tag", "not_seen", "unknown")
TTLS_MS = (5_000, 20_000, 0)
TAGS = 50
DELETIONS = 0.03
INVALIDATIONS = 0.0005
REQUESTS_PER_MS = 3
TOLERANCE = 2.0


class Model:
    """An exact LRU cache that remembers the fate of every key.

    As in the store, an expired entry keeps its room until its second ends, or it is read.
    """

    def __init__(self, capacity: int) -> None:
        self.misses = Counter[str]()
        self._capacity = capacity
        self._entries: OrderedDict[str, int] = OrderedDict()
        self._expiries: list[tuple[int, str]] = []
        self._tagged: dict[str, set[str]] = {}
        self._fates: dict[str, str] = {}

    def get(self, key: str, ttl_ms: int, tag: str, now: int) -> None:
        while self._expiries and self._expiries[0][0] // 1_000 < now // 1_000:
            expires, due = heapq.heappop(self._expiries)
            if self._entries.get(due) == expires:
                self.remove(due, "expired", now)
        if 0 < self._entries.get(key, 0) <= now:
            self.remove(key, "expired", now)
        if key in self._entries:
            self._entries.move_to_end(key)
            return
        self.misses[self._fates.get(key, "not_seen")] += 1
        self._entries[key] = now + ttl_ms if ttl_ms else 0
        self._tagged.setdefault(tag, set()).add(key)
        if ttl_ms:
            heapq.heappush(self._expiries, (now + ttl_ms, key))
        if len(self._entries) > self._capacity:
            self.remove(next(iter(self._entries)), "evicted", now)

    def invalidate(self, tag: str, now: int) -> None:
        for key in self._tagged.pop(tag, ()):
            self.remove(key, "invalidated_tag", now)

    def remove(self, key: str, fate: str, now: int) -> None:
        if (expires := self._entries.pop(key, None)) is not None:
            self._fates[key] = "expired" if 0 < expires <= now else fate


def replay(keys: Sequence[str]) -> tuple[Counter[str], Counter[str]]:
    """Returns the misses by cause of the node, and of the model."""
    capacity, clock, random = len(set(keys)) // 20, ManualClock(), Random(1)
    shard, model = (
        Shard("n1", Store(capacity, cost=cost_of_one), clock, Namespaces(), Random(2)),
        Model(capacity),
    )
    causes = MissCauses(shard.store, clock)
    shard.observe(causes)

    def record(key: str, tombstone: RangeTombstone) -> bool:
        causes.invalidated(key, tombstone)
        return True

    for step, key in enumerate(keys):
        clock.advance(step % REQUESTS_PER_MS == 0)
        while step % (50 * REQUESTS_PER_MS) == 0 and shard.store.maintain(clock.now_ms()):
            pass
        number = crc32(key.encode())
        ttl_ms, tag = TTLS_MS[number % len(TTLS_MS)], f"t{number % TAGS}"
        model.get(key, ttl_ms, tag, clock.now_ms())
        if reading.get(shard, Get(key)).outcome is GetOutcome.MISS:
            writing.apply(shard, Set(key, b"", ttl_ms, tags=(tag,)))
        if random.random() < DELETIONS:
            model.remove(key, "deleted", clock.now_ms())
            writing.apply(shard, Delete(key))
        if random.random() < INVALIDATIONS:
            model.invalidate(tag, clock.now_ms())
            tombstone = RangeTombstone(RangeKind.TAG, tag, shard.next_version())
            sweep = Sweep([tombstone], record)
            shard.unswept.begin(sweep)
            list(shard.store.sweep_tags([tag]))
            shard.unswept.end(sweep)
    counts = causes.by_namespace[""]
    counted = Counter({cause.name.lower(): counts.by_cause[cause] for cause in MissCause})
    return counted + Counter(unknown=counts.unattributed), model.misses


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--limit", type=int, default=1_250_000, help="requests of each log")
    limit, worst = parser.parse_args().limit, 0.0
    print("Percent of the misses: counted (exact)\n")
    print(f"| log | {' | '.join(CAUSES)} |\n|---|{'---:|' * len(CAUSES)}")
    for name in TRACES:
        sides = replay(load(name, limit).keys)
        shares = [[100 * side[cause] / side.total() for side in sides] for cause in CAUSES]
        worst = max(worst, *(abs(counted - exact) for counted, exact in shares))
        print(
            f"| {name} | {' | '.join(f'{counted:.1f} ({exact:.1f})' for counted, exact in shares)} |",
            flush=True,
        )
    print(f"\nThe largest difference is {worst:.1f} points.")
    sys.exit(worst > TOLERANCE)


if __name__ == "__main__":
    main()
