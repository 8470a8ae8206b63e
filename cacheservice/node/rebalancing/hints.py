"""A bounded set of keys that other nodes must still hear about (hinted handoff).

DeCandia et al., "Dynamo: Amazon's Highly Available Key-value Store", SOSP 2007.
"""

from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain, islice
from typing import Final

from cacheservice.node.memory.budgets import UNRESTRICTED, Budget, Budgets, text_bytes
from cacheservice.util.scheduler import Scheduler

HINT_PART: Final = 8
"""A set of hints takes at most one part in so many of the memory."""
MIN_LIMIT_BYTES: Final = 8 << 20
"""What it may take on any node."""
HINT_BYTES: Final = 120
"""Approximate size of a hint without its key."""
FREED_PER_STEP: Final = 2_000
_BUCKETS: Final = 1_024
"""Number of tables for the keys. A single one of millions would hold up the node whenever it grows."""


def hint_budget(budgets: Budgets, resource: str) -> Budget:
    return budgets.add_held(resource, max(MIN_LIMIT_BYTES, budgets.memory.max_bytes // HINT_PART))


class Hints:
    """Keys in no order. The value is looked up when it is sent.

    Keys beyond the budget are counted in `dropped`, and set `has_gap` until `clear` is called.
    """

    def __init__(self, budget: Budget) -> None:
        self.dropped = 0
        self.has_gap = False
        self._buckets: dict[int, dict[str, None]] = {}
        self._count = 0
        self._budget = budget

    def add(self, key: str) -> None:
        if key in self:
            return
        size = HINT_BYTES + text_bytes(key)
        if size > self._budget.room(UNRESTRICTED):
            self.dropped += 1
            self.has_gap = True
            return
        self._budget.charge(UNRESTRICTED, size)
        self._buckets.setdefault(hash(key) % _BUCKETS, {})[key] = None
        self._count += 1

    def record_gap(self) -> None:
        """Records that another node has missed changes of unknown keys."""
        self.has_gap = True

    def remove(self, keys: Iterable[str]) -> None:
        for key in keys:
            if key in self:
                number = hash(key) % _BUCKETS
                del self._buckets[number][key]
                if not self._buckets[number]:
                    del self._buckets[number]
                self._count -= 1
                self._budget.charge(UNRESTRICTED, -HINT_BYTES - text_bytes(key))

    def clear(self) -> list[dict[str, None]]:
        """Returns the tables that had the keys, for a caller that wants to free them in steps."""
        buckets = list(self._buckets.values())
        self._buckets, self._count, self.has_gap = {}, 0, False
        self._budget.resize(0)
        return buckets

    def __contains__(self, key: str) -> bool:
        bucket = self._buckets.get(hash(key) % _BUCKETS)
        return bucket is not None and key in bucket

    def __iter__(self) -> Iterator[str]:
        """Yields once each key that is hinted throughout. Keys may be added and removed meanwhile.

        It yields no more keys than there are now, so that it ends however fast they are added.
        """
        buckets = list(self._buckets.values())
        return chain.from_iterable(map(_oldest, buckets, [len(each) for each in buckets]))

    def __len__(self) -> int:
        return self._count


def free_in_steps(scheduler: Scheduler, buckets: list[dict[str, None]]) -> None:
    """Frees what `Hints.clear` has returned."""
    freed = 0
    while buckets and freed < FREED_PER_STEP:
        freed += len(buckets.pop())
    if buckets:
        scheduler.call_soon("repair", partial(free_in_steps, scheduler, buckets))


def _oldest(bucket: dict[str, None], count: int) -> list[str]:
    return list(islice(bucket, count))
