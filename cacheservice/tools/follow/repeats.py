"""Invalidations that wait for their repetition, within a budget of memory. No I/O.

A loader whose snapshot is older than a commit can store the old row after the first invalidation.
"""

import marshal
from collections import Counter, defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

from cacheservice.tools.follow.mapping import Table
from cacheservice.tools.follow.transactions import MAX_BYTES, Transaction

_BATCH_BYTES: Final = 192
_TAKEN_BYTES: Final = 256 * 1024
"""Limits the names that are unpacked at once, and the wait of new commits."""


class _Batch(NamedTuple):
    due: float
    position: int
    names: bytes
    """Packed, which takes an eighth of the memory. Empty for a flush."""


@dataclass
class _GradualFlush:
    first_asked: float
    due: float
    position: int
    next_position: int | None = None
    """Set if a later change needs another flush after this one."""


class Repeats:
    """Queues invalidations by table. It merges a table's gradual flushes: a cluster has room for few."""

    def __init__(self, delay: float, max_bytes: int = MAX_BYTES) -> None:
        self._delay = delay
        self._max_bytes = max_bytes
        self._batches: defaultdict[Table, deque[_Batch]] = defaultdict(deque)
        self._bytes: Counter[Table] = Counter()
        self._gradual: dict[Table, _GradualFlush] = {}

    @property
    def next_due(self) -> float:
        times = [each[0].due for each in self._batches.values()]
        return min([inf, *times, *(each.due for each in self._gradual.values())])

    @property
    def flushing(self) -> set[Table]:
        """The tables whose next gradual flush will begin so soon that they need no other."""
        return {table for table in self._gradual if table.gradual_flush_seconds > self._delay}

    def position(self, group: Table, taken: int) -> int:
        """Returns the position, at most `taken`, before which the group's tables have nothing to repeat."""
        batches = (each[0].position for table, each in self._batches.items() if table.group is group)
        flushes = (each.position for table, each in self._gradual.items() if table.group is group)
        return min([taken, *batches, *flushes])

    def add(self, transactions: Iterable[Transaction], position: int, now: float) -> list[Table]:
        """Takes commits from after `position`. Returns the tables that get a flush for lack of memory."""
        if not self._delay:
            return []
        names, flushed, gradual = defaultdict(list), set[Table](), set[Table]()
        for transaction in transactions:
            flushed.update(transaction.flushes)
            gradual.update(transaction.gradual_flushes)
            for table, each in transaction.names.items():
                names[table].append((list(each.keys), list(each.tags), list(each.prefixes)))
        for table in flushed.union(names):
            packed = b"" if table in flushed else marshal.dumps(names[table])
            self._batches[table].append(_Batch(now + self._delay, position, packed))
            self._bytes[table] += _BATCH_BYTES + len(packed)
        for table in gradual - flushed:
            self._flush_gradually(table, position, now)
        overflowed = []
        while self._bytes.total() > self._max_bytes:
            [(table, _)] = self._bytes.most_common(1)
            self._flush_gradually(table, self._batches.pop(table)[0].position, now)
            del self._bytes[table]
            overflowed.append(table)
        return overflowed

    def take_due(self, now: float) -> Transaction:
        due, room = Transaction(), _TAKEN_BYTES
        for table, batches in sorted(self._batches.items(), key=lambda item: item[1][0].due):
            while batches and batches[0].due <= now and room > 0:
                packed = batches.popleft().names
                self._bytes[table] -= _BATCH_BYTES + len(packed)
                room -= len(packed)
                if not packed:
                    due.flushes[table] = ""
                    continue
                for keys, tags, prefixes in marshal.loads(packed):
                    due.names[table].keys.update(keys)
                    due.names[table].tags.update(tags)
                    due.names[table].prefixes.update(prefixes)
            if not batches:
                del self._batches[table], self._bytes[table]
        for table in [table for table, flush in self._gradual.items() if flush.due <= now]:
            due.gradual_flushes[table] = ""
            flush = self._gradual.pop(table)
            if flush.next_position is not None:
                pause = max(self._delay, min(table.gradual_flush_seconds, now - flush.first_asked))
                self._gradual[table] = _GradualFlush(flush.first_asked, now + pause, flush.next_position)
        return due

    def _flush_gradually(self, table: Table, position: int, now: float) -> None:
        flush = self._gradual.setdefault(table, _GradualFlush(now, now + self._delay, position))
        flush.position = min(flush.position, position)
        if flush.due < now + self._delay:
            flush.next_position = (
                position if flush.next_position is None else min(position, flush.next_position)
            )
