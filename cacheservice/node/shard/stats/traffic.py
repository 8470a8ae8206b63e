"""Counts reads, writes, deletions and the load time saved by hits, per namespace and per caller."""

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextvars import ContextVar
from random import Random
from typing import Final

from cacheservice.keys import namespace_of
from cacheservice.node.operations import GetOutcome, UncachedReport
from cacheservice.node.shard.observer import ShardObserver
from cacheservice.node.shard.stats.busiest_names import BusiestNames
from cacheservice.node.shard.stats.hot_keys import HotKeyDetector
from cacheservice.node.shard.stats.hourly_reads import HourlyReads
from cacheservice.node.shard.stats.sampler import Sampler

CALLER: Final = ContextVar("cacheservice_caller", default="")
"""Name of the application whose request is executed."""
MAX_NAMESPACES: Final = 100
"""Maximum number of namespaces without settings, and of callers, that are counted separately."""
MAX_NAME_LENGTH: Final = 253
"""Namespaces and callers with longer names than this are counted under OTHERS."""
OTHERS: Final = "*"
"""Name under which all namespaces or callers without counters of their own are counted."""
WRITE: Final = -1
DELETE: Final = -2
LOCAL_HIT: Final = -3
LOCAL_MISS: Final = -4
"""Reads that a near cache has served."""
_MISS: Final = int(GetOutcome.MISS)
KEYS_PER_STEP: Final = 12
"""Number of sampled keys that are counted in one step."""
MIN_QUEUED_KEYS: Final = 6 * KEYS_PER_STEP
"""Number of sampled keys from which counting begins. Waking the scheduler costs more than one step."""
MAX_BUFFERED_KEYS: Final = 1_000
"""Number of sampled keys that may wait for the scheduler. Beyond it, a request has to count some."""

Sample = tuple[int, Sequence[str], Sequence[int], Sequence[int], str, int]
"""A buffered sample: its weight; the keys; for each key the GetOutcome, WRITE or DELETE; for each key the
milliseconds of loading saved; the caller; and the time."""


class TrafficCounters:
    """Counters of one namespace or caller since the node was created."""

    __slots__ = ("deletes", "local_hits", "local_misses", "reads", "saved_ms", "writes")

    def __init__(self) -> None:
        self.reads = [0] * (max(GetOutcome) + 1)
        """Number of reads that this node has served, by GetOutcome."""
        self.local_hits = self.local_misses = 0
        """Number of reads that near caches have served."""
        self.writes = 0
        self.deletes = 0
        self.saved_ms = 0
        """Total load time that hits have saved, in milliseconds."""

    def count(self, operations: int, kind: int, saved_ms: int) -> None:
        """Adds operations of one kind: the GetOutcome of a read, or one of the negative constants."""
        if kind == WRITE:
            self.writes += operations
        elif kind == DELETE:
            self.deletes += operations
        elif kind == LOCAL_MISS:
            self.local_misses += operations
        elif kind == LOCAL_HIT:
            self.local_hits += operations
            self.saved_ms += operations * saved_ms
        else:
            self.reads[kind] += operations
            self.saved_ms += operations * saved_ms

    @property
    def hits(self) -> int:
        """Number of reads that found a value or a negative entry, here or in a near cache."""
        return sum(self.reads) - self.reads[GetOutcome.MISS] + self.local_hits

    @property
    def misses(self) -> int:
        return self.reads[GetOutcome.MISS] + self.local_misses


class CountersByName:
    """Counters for the `fixed` names, and for the MAX_NAMESPACES busiest others. The rest share OTHERS."""

    def __init__(self, fixed: Iterable[str] = ()) -> None:
        self.counters = {name: TrafficCounters() for name in fixed}
        self.on_forget: Callable[[str], None] | None = None
        """Gets each name that has lost its counters to a busier one."""
        self._is_hidden: Callable[[str], bool] | None = None
        self._fixed = {*self.counters, OTHERS}
        self._busiest = BusiestNames(MAX_NAMESPACES, self._forget)

    def use(self, name: str) -> str:
        """Returns the name under which a use of `name` is counted, which then is in `counters`."""
        if name not in self._fixed and not (self._may_show(name) and self._busiest.use(name)):
            name = OTHERS
        if name not in self.counters:
            self.counters[name] = TrafficCounters()
        return name

    def hide(self, is_hidden: Callable[[str], bool]) -> None:
        """Counts these names under OTHERS from now on, unless they are fixed."""
        self._is_hidden = is_hidden
        for name in [name for name in self.counters if name not in self._fixed and is_hidden(name)]:
            self._forget(name)

    def _may_show(self, name: str) -> bool:
        if name in self.counters:
            return True
        return len(name) <= MAX_NAME_LENGTH and (self._is_hidden is None or not self._is_hidden(name))

    def name_of(self, name: str) -> str:
        """Like `use`, but a name that has counters does not get busier by it."""
        return name if name in self.counters else self.use(name)

    def _forget(self, name: str) -> None:
        if self.counters.pop(name, None) is not None and self.on_forget is not None:
            self.on_forget(name)


class Traffic(Sampler):
    """Counts operations by namespace and caller, and feeds the hot-key statistics. Samples under high load.

    The namespaces in `names` are always counted separately; see `CountersByName`. Keys without a namespace
    are under "".

    Samples are buffered, and counted in steps, or all at once by `flush`.
    """

    def __init__(
        self, names: Iterable[str], random: Random, now: int, hot: HotKeyDetector, hourly: HourlyReads
    ) -> None:
        super().__init__(random, now)
        self._hot = hot
        self._hourly = hourly
        self._buffer: deque[Sample] = deque()
        self._buffered_keys = 0
        self.namespaces = CountersByName(names)
        self._callers = CountersByName()
        self.by_caller = self._callers.counters
        """Counters by caller, as of the last `flush`."""
        self.observer = ShardObserver()
        self.call_soon: Callable[[Callable[[], None]], object] | None = None
        """Gives a step of counting to the scheduler. If None, the request that records a sample counts."""
        self._is_queued = False
        self._recorded_at = now

    def sampled(self, size: int, now: int) -> Sequence[int]:
        """Returns the positions to record in a batch of `size` operations. Call it once per batch."""
        self.skip -= size
        if self.skip >= 0:
            return ()
        return range(size) if self.weight == 1 else self.places(size, now)

    def record(self, keys: Sequence[str], kinds: Sequence[int], saved_ms: Sequence[int], now: int) -> None:
        """Buffers sampled operations. `kinds` has the GetOutcome, WRITE or DELETE of each key."""
        if len(keys) > KEYS_PER_STEP:
            for start in range(0, len(keys), KEYS_PER_STEP):
                end = start + KEYS_PER_STEP
                self.record(keys[start:end], kinds[start:end], saved_ms[start:end], now)
            return
        self._add(self.weight, keys, kinds, saved_ms, now)

    def record_local(self, key: str, reads: int, is_missing: bool, saved_ms: int, now: int) -> None:
        """Buffers reads that a near cache has served. `saved_ms` is that of each."""
        self._add(reads, (key,), (LOCAL_MISS if is_missing else LOCAL_HIT,), (saved_ms,), now)

    def record_uncached(self, key: str, report: UncachedReport, now: int) -> None:
        """Passes a report on. It is a use of its namespace, which may have no other traffic."""
        self.observer.bypassed(self.namespaces.use(namespace_of(key)), key, report, now)

    def _add(
        self, weight: int, keys: Sequence[str], kinds: Sequence[int], saved_ms: Sequence[int], now: int
    ) -> None:
        self._buffer.append((weight, keys, kinds, saved_ms, CALLER.get(), now))
        self._recorded_at = now
        self._buffered_keys += len(keys)
        for row, kind in enumerate(kinds):
            if kind in (_MISS, LOCAL_MISS):
                self.observer.missed(self.name_of(keys[row]), keys[row], weight, now)
        if self._buffered_keys >= (KEYS_PER_STEP if self.call_soon is None else MAX_BUFFERED_KEYS):
            self._count(KEYS_PER_STEP, now)
        if self._buffered_keys >= MIN_QUEUED_KEYS:
            self._queue_step()

    def _queue_step(self) -> None:
        if self._buffered_keys >= KEYS_PER_STEP and not self._is_queued and self.call_soon is not None:
            self._is_queued = True
            self.call_soon(self._step)

    def _step(self) -> None:
        self._is_queued = False
        self._count(KEYS_PER_STEP, self._recorded_at)
        self._queue_step()

    def name_of(self, key: str) -> str:
        """Returns the name under which the key is counted: its namespace, or OTHERS."""
        return self.namespaces.name_of(namespace_of(key))

    def changed(self, keys: Sequence[str], kind: int, now: int) -> None:
        """Samples and records writes or deletions of the keys. `kind` is WRITE or DELETE."""
        if rows := self.sampled(len(keys), now):
            self.record([keys[row] for row in rows], [kind] * len(rows), [0] * len(rows), now)

    def flush(self, now: int) -> Mapping[str, TrafficCounters]:
        """Counts the buffered samples; returns all counters by namespace."""
        self._count(self._buffered_keys, now)
        return self.namespaces.counters

    def _count(self, wanted: int, now: int) -> None:
        """Counts the oldest samples, until they amount to `wanted` keys."""
        if self.skip < 0:
            # Every operation was recorded. Report their number, so that the sampler can adjust its rate.
            self.places(-self.skip, now)
        namespaces = self.namespaces
        while self._buffer and wanted > 0:
            weight, keys, kinds, saved_ms, caller, time = self._buffer.popleft()
            wanted -= len(keys)
            self._buffered_keys -= len(keys)
            self._hot.count(keys, weight, time)
            read = [key for row, key in enumerate(keys) if kinds[row] not in (WRITE, DELETE)]
            self._hourly.count(read, weight, time)
            own = self.by_caller[self._callers.use(caller)]
            for row, key in enumerate(keys):
                kind, saved = kinds[row], saved_ms[row]
                namespaces.counters[namespaces.use(namespace_of(key))].count(weight, kind, saved)
                own.count(weight, kind, saved)
