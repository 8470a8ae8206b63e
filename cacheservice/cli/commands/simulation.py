"""Replays an access log against a store, in the log's time, and keeps the statistics that a node would."""

from collections import Counter
from collections.abc import Iterable

from cacheservice.clock import Clock
from cacheservice.errors import EntryTooLarge, Overloaded
from cacheservice.keys import namespace_of
from cacheservice.node.misses.causes import MissCauses
from cacheservice.node.operations import GetOutcome
from cacheservice.node.shard.observer import Deleter
from cacheservice.node.shard.stats.traffic import CountersByName
from cacheservice.server.codecs.stats import fill_misses, store_part
from cacheservice.store import Entry, Packed, Store, expires_at, pack, value_of
from cacheservice.tools.traces.request import Request
from cacheservice.v1.admin_pb2 import StatsResponse

MS_PER_REQUEST = 1
MAINTENANCE_MS = 1_000


class Simulation(Clock):
    """A get that misses stores the entry. Values of unknown size have `value_size` bytes.

    It is its own clock: that of the log, or else one that gains MS_PER_REQUEST with each request.
    """

    def __init__(self, store: Store, value_size: int = 0) -> None:
        self._store = store
        self._value_size = value_size
        self._now = 0
        self._traffic = CountersByName()
        self._causes = store.observer = MissCauses(store, self)
        self._traffic.on_forget = self._causes.forget

    def now_ms(self) -> int:
        return self._now

    def wall_ms(self) -> int:
        return self._now

    def cpu_ns(self) -> int:
        return 0

    @property
    def requests(self) -> int:
        """Number of gets."""
        return self._store.stats.reads

    @property
    def hits(self) -> int:
        return self._store.stats.hits

    @property
    def miss_ratio(self) -> float:
        return 1 - self.hits / self.requests if self.requests else 0.0

    def run(self, requests: Iterable[Request]) -> None:
        started_at: float | None = None
        maintenance_at = MAINTENANCE_MS
        for version, (key, size, ttl, op, timestamp) in enumerate(requests, 1):
            if timestamp is None:
                self._now += MS_PER_REQUEST
            else:
                started_at = timestamp if started_at is None else started_at
                self._now = max(self._now, MS_PER_REQUEST + round((timestamp - started_at) * 1_000))
            if (now := self._now) >= maintenance_at:
                maintenance_at = now + MAINTENANCE_MS
                self._maintain()
            expires = now + max(1, round(ttl * 1_000)) if ttl else 0
            current = self._store.peek(key, now) if op in ("change", "expire") else None
            if op == "delete":
                self._causes.deleted(key, Deleter.CLIENT, self._store.delete(key), now)
            elif op == "expire":
                if current is not None:
                    self._set(key, pack(Entry(value_of(Packed(current)), version, now, expires)))
            elif op != "get" or not self._get(key):
                value = bytes(self._value_size if size is None else size)
                self._set(key, pack(Entry(value, version, now, expires_at(current) if current else expires)))

    def stats(self) -> StatsResponse:
        """Returns the part of a node's statistics from which advice is made."""
        sizes = Counter[str]()
        for usage in self._store.usage():
            sizes.update({name: round(size) for name, (_, size, _) in usage.items()})
        stats = StatsResponse(parts=[store_part("", self._store)])
        for name, traffic in self._traffic.counters.items():
            row = stats.namespaces.add(
                namespace=name, bytes=sizes[name], hits=traffic.hits, misses=traffic.misses
            )
            if counts := self._causes.by_namespace.get(name):
                fill_misses(row, counts)
        return stats

    def _get(self, key: str) -> bool:
        is_hit = self._store.get(key, self._now) is not None
        name = self._traffic.use(namespace_of(key))
        self._traffic.counters[name].count(1, GetOutcome.HIT if is_hit else GetOutcome.MISS, 0)
        if not is_hit:
            self._causes.missed(name, key, 1, self._now)
        return is_hit

    def _set(self, key: str, packed: bytes) -> None:
        try:
            self._store.set(key, packed)
        except EntryTooLarge:
            self._store.delete(key)
            self._causes.refused(key)
        except Overloaded:
            self._maintain()
            self._store.set(key, packed)

    def _maintain(self) -> None:
        while self._store.maintain(self._now):
            pass
