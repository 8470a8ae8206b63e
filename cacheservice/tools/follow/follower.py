"""Follows a database, in one session after another. Each session reads the log from its end.

1. A transaction is invalidated only once other sessions see it. Databases stream it earlier, and a load in
   between would cache the old row.
2. A session knows nothing of the commits before its start: each table begins with a *gap*. It is closed by
   another follower's checkpoint at or after that start. Without any checkpoint, the table is flushed.
3. A *checkpoint* is a short-lived entry in the cache: "all commits of this table before this position have
   been invalidated twice". Only a session without a gap writes it. Its key digests all that it depends on.
4. A table with a problem is flushed more often, and never holds up another one.
5. The lag is that of the stalest table. So it grows during a gap, a gradual flush, or a refusal by the cache.
6. A session that falls too far behind, for whatever reason, ends. That frees PostgreSQL's WAL.
   Half way there, it stops decoding the busiest table, and flushes that one alone.
7. Each invalidation is repeated, for loaders with an older snapshot. A gap's flush is delayed instead.
8. Open connections outlive a switchover, so a new one regularly confirms where the address leads.
9. The tables of all tenants' schemas are one *group*, with one checkpoint. A table that appears is flushed.
"""

import hashlib
import logging
import time
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import islice
from threading import Event
from typing import Final

from cacheservice.errors import CacheServiceError, PermissionDenied, Unauthenticated
from cacheservice.tools.follow.invalidator import CHECKPOINT_PREFIX, Invalidator
from cacheservice.tools.follow.mapping import Table
from cacheservice.tools.follow.problems import Problem, describe
from cacheservice.tools.follow.repeats import Repeats
from cacheservice.tools.follow.source import PATIENCE_SECONDS, CannotFollow, Feed, Source
from cacheservice.tools.follow.status import Status
from cacheservice.tools.follow.tenant_keys import KeyWatch
from cacheservice.tools.follow.transactions import Transaction

_ROUND_SECONDS: Final = 0.005
"""Length of a round of reading and invalidating. It limits the queries for visibility to 200 a second."""
_EXPLAINED_WAITS: Final = 5
_LOCATE_INTERVALS: Final = 5
_SAMPLE_INTERVALS: Final = 5
_BUSY_NAMES: Final = 200
"""A table with fewer keys and tags a second is not what makes a session lag."""
_OTHER_FOLLOWER: Final = Problem("waiting for another follower's checkpoint to pass this start, or to expire")

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Config:
    tables: Sequence[Table]
    max_lag: float = 60.0
    """Seconds of lag at which a session is given up."""
    interval: float = 1.0
    """Seconds between checkpoints, polls of the database, and attempts to connect."""
    checkpoint_ttl: float = 5.0
    """Seconds after which a silent follower is no longer waited for."""
    repeat_after: float = 5.0
    """Seconds after which each invalidation is repeated; 0 for never."""


class Follower:
    """Checks a database, and starts a new FeedSession after each failure."""

    def __init__(
        self, source: Source, config: Config, cache: Invalidator, status: Status, watch: KeyWatch
    ) -> None:
        self.failures: tuple[type[Exception], ...] = (*source.failures, CacheServiceError, CannotFollow)
        self._source = source
        self._config = config
        self._cache = cache
        self._status = status
        self._watch = watch

    def check(self) -> list[Problem]:
        """Returns what is missing. Raises one of `failures` if the database or the cache is unreachable."""
        problems = self._source.server_problems() + self._source.other_problems(self._config.tables)
        problems += self._source.locate()[1]
        if all(each.is_note for each in problems):
            problems += self._refusals(self._config.tables)
        return problems

    def run(self, stop: Event) -> list[Problem]:
        """Follows until `stop` is set. Returns early if, at the start, no table at all can be followed."""
        is_checked, logged = False, ""
        while not stop.is_set():
            self._status.active_at = time.monotonic()
            try:
                if not is_checked and (problems := self._source.server_problems() or self._refusals([])):
                    return problems
                is_checked = True
                self._follow(stop)
            except self.failures as error:
                if self._status.is_ready or describe(error) != logged:
                    logged = describe(error)
                    _log.error("cannot follow, and will keep trying: %s", logged)
            self._status.is_ready = False
            self._status.retained.set(0)
            stop.wait(self._config.interval)
        return []

    def _refusals(self, tables: Sequence[Table]) -> list[Problem]:
        try:
            self._cache.check_rights(tables)
        except (PermissionDenied, Unauthenticated) as error:
            return [Problem(f"the cache refuses the follower: {error}")]
        return []

    def _follow(self, stop: Event) -> None:
        cluster_id = self._cache.cluster_id()  # First, so that there is no slot while the cache is down.
        with self._source.open(self._config.tables) as feed:
            address = Address(self._source, feed.server, _LOCATE_INTERVALS * self._config.interval)
            session = FeedSession(
                self._config, feed, address, self._cache, self._status, self._watch, cluster_id
            )
            while not stop.is_set():
                session.step()


class Address:
    """Checks that the followed server takes the writes. It connects in a thread, which holds up no commit."""

    def __init__(self, source: Source, server: str, interval: float) -> None:
        self.doubts: list[Problem] = []
        self._source = source
        self._server = server
        self._interval = interval
        self._check()
        self._running: Future[None] | None = None

    def poll(self) -> None:
        """Raises CannotFollow if the address has moved."""
        if self._running and self._running.done():
            self._running.result()
            self._running = None
        if not self._running and time.monotonic() >= self._due:
            thread = ThreadPoolExecutor(1)
            self._running = thread.submit(self._check)
            thread.shutdown(wait=False)

    def _check(self) -> None:
        self._due: float = time.monotonic() + self._interval
        try:
            server, doubts = self._source.locate()
        except self._source.failures as error:  # The stream may still be the right one, so it is kept.
            self.doubts = [Problem(f"cannot tell where the address leads: {describe(error)}")]
            return
        if server != self._server:
            raise CannotFollow("the address now leads to another server")
        self.doubts = doubts


class FeedSession:
    """Follows a feed until the first failure."""

    def __init__(
        self,
        config: Config,
        feed: Feed,
        address: Address,
        cache: Invalidator,
        status: Status,
        watch: KeyWatch,
        cluster_id: str,
    ) -> None:
        self._config = config
        self._feed = feed
        self._address = address
        self._cache = cache
        self._status = status
        self._watch = watch
        self._cluster_id = cluster_id
        self._groups = {table.group for table in config.tables}
        self._gaps = set(config.tables)
        self._gaps_due = float("inf")
        """When no loader has a snapshot from before the start any more."""
        self._repeats = Repeats(config.repeat_after)
        self._passed = feed.start
        """The final position at the last tick. It precedes all that is taken or polled since."""
        self._work: Counter[Table] = Counter()
        """Keys and tags since the last tick."""
        self._skipped: set[Table] = set()
        self._refused: dict[Table, Problem] = {}
        """Groups whose entries the cache's access file does not let the follower invalidate."""
        self._problems: set[Problem] = set()
        self._waits: dict[object, float] = {}
        """When each wait will be explained; infinity once it has been."""
        self._log_ends: deque[tuple[float, int]] = deque()
        """Times at which the log ended at a position that is not reached yet, for a lag by one clock."""
        self._next_tick = time.monotonic()
        cache.deadline = time.monotonic() + config.max_lag

    @property
    def _is_complete(self) -> bool:
        return not (self._gaps or self._refused or self._address.doubts)

    def step(self) -> None:
        """Reads from the feed once, and invalidates what is visible."""
        if time.monotonic() >= self._next_tick:
            self._tick()
            self._next_tick = time.monotonic() + self._config.interval
        round_end = time.monotonic() + _ROUND_SECONDS
        is_drained = self._feed.receive(round_end, self._skipped)
        if self._feed.has_commits:
            self._apply(self._feed.take_visible())
        if self._repeats.next_due <= time.monotonic():
            self._invalidate([self._repeats.take_due(time.monotonic())], is_repeat=True)
        self._measure_lag()
        time.sleep(max(0, round_end - time.monotonic()))
        if is_drained and not self._feed.has_commits:
            self._feed.wait(max(0, min(self._next_tick, self._repeats.next_due) - time.monotonic()))

    def _apply(self, transactions: list[Transaction]) -> None:
        self._invalidate(transactions, flushing=self._repeats.flushing)
        for table in self._repeats.add(transactions, self._passed, time.monotonic()):
            self._cache.report(f"will invalidate all entries of {table}", "overload")
        for each in transactions:
            for table, names in each.names.items():
                self._work[table] += len(names.keys) + len(names.tags)

    def _invalidate(
        self, transactions: list[Transaction], *, flushing: Collection[Table] = (), is_repeat: bool = False
    ) -> None:
        self._cache.coverage.learn(self._feed.column_kinds)
        apply = partial(self._cache.apply, transactions, flushing=flushing, is_repeat=is_repeat)
        tables = self._groups.difference(self._refused)
        try:
            apply(tables)
        except PermissionDenied:
            for table in tables:
                try:
                    apply({table})
                except PermissionDenied as error:
                    self._refused[table] = Problem(f"the cache refuses to invalidate {table}: {error}")
                    self._status.is_ready = False

    def _measure_lag(self) -> None:
        while self._log_ends and self._log_ends[0][1] <= self._feed.position:
            reached = self._log_ends.popleft()[0]
            self._cache.deadline = reached + self._config.max_lag
            if self._is_complete and reached >= self._cache.last_flush_end:
                self._status.fresh_at = reached
        if time.monotonic() > self._cache.deadline:
            raise CannotFollow(f"gave up the stream at {self._config.max_lag:g} s of lag (--max-lag)")

    def _tick(self) -> None:
        self._status.active_at = now = time.monotonic()
        self._log_ends.append((now, self._feed.end()))
        self._status.retained.set(self._feed.retained_bytes)
        self._apply([self._feed.poll()])
        self._passed = self._feed.final_position
        self._address.poll()
        self._watch.poll(self._feed.column_kinds, _SAMPLE_INTERVALS * self._config.interval)
        self._shed_load(now - self._log_ends[0][0])
        self._retry_refused()
        is_past_visible = not self._gaps or self._feed.sees_past()
        keys = self._checkpoint_keys()
        if self._gaps and is_past_visible:
            self._gaps_due = min(self._gaps_due, time.monotonic() + self._config.repeat_after)
            self._close_gaps(keys)
        self._report_problems()
        self._report_waits([_OTHER_FOLLOWER] if self._gaps and now >= self._gaps_due else [])
        incomplete = {table.group for table in self._gaps}.union(self._refused)
        complete = {table: key for table, key in keys.items() if table not in incomplete}
        position_of = partial(self._repeats.position, taken=self._passed)
        self._cache.write_checkpoints(complete, position_of, self._config.checkpoint_ttl)
        was_ready, self._status.is_ready = self._status.is_ready, self._is_complete
        if self._status.is_ready and not was_ready:
            _log.info("following with %s", self._feed.name)

    def _shed_load(self, lag: float) -> None:
        if lag <= self._config.max_lag / 10:
            self._skipped.clear()
        elif lag > self._config.max_lag / 2:
            for table, names in self._work.most_common(1):
                if names >= _BUSY_NAMES * self._config.interval:
                    self._skipped.add(table)
        self._work.clear()

    def _checkpoint_keys(self) -> dict[Table, str]:
        """Returns them by group."""
        versions: defaultdict[Table, dict[str, str | None]] = defaultdict(dict)
        for table in self._feed.tables:
            versions[table.group][table.schema] = self._feed.version(table)
        keys = {}
        for group in self._groups:
            if None not in (each := versions[group]).values():
                version = (group.schemas, sorted(each.items())) if group.schemas else each[group.schema]
                subject = repr((self._cluster_id, self._feed.history, group, version))
                keys[group] = CHECKPOINT_PREFIX + hashlib.sha256(subject.encode()).hexdigest()
        return keys

    def _close_gaps(self, keys: dict[Table, str]) -> None:
        groups = {table.group for table in self._gaps}
        positions = self._cache.read_checkpoints({group: keys[group] for group in groups & keys.keys()})
        end = self._feed.end()  # A checkpoint beyond it stems from a log that has been reset.
        found = {t: positions[t.group] for t in self._gaps if positions.get(t.group, end + 1) <= end}
        if time.monotonic() >= self._gaps_due:
            self._invalidate([_gap(self._gaps.difference(found))])
            self._gaps.intersection_update(found)
        self._gaps -= {table for table, position in found.items() if position >= self._feed.start}

    def _retry_refused(self) -> None:
        for table in list(self._refused):
            try:
                self._cache.check_rights([table])
            except PermissionDenied:
                continue
            del self._refused[table]
            self._apply([_gap({each for each in self._config.tables if each.group is table})])

    def _report_problems(self) -> None:
        problems = [*self._feed.problems, *self._refused.values(), *self._address.doubts]
        problems += self._watch.problems
        for problem in problems:
            if problem not in self._problems:
                _log.log(logging.WARNING if problem.is_note else logging.ERROR, "%s", problem)
        self._problems = set(problems)
        self._status.problems.set(sum(not each.is_note for each in problems))

    def _report_waits(self, own: list[Problem]) -> None:
        now = time.monotonic()
        awaited = [*own, *islice(self._feed.awaited(), _EXPLAINED_WAITS)]
        self._waits = {each: self._waits.get(each, now + PATIENCE_SECONDS) for each in awaited}
        for each, due in self._waits.items():
            if due <= now:
                _log.warning("%s", each if each in own else self._feed.explain(each))
                self._waits[each] = float("inf")


def _gap(tables: set[Table]) -> Transaction:
    gap = Transaction()
    gap.gradual_flushes = dict.fromkeys(tables, "gap")
    return gap
