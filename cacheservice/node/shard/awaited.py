"""The completion records of pops whose results may not have reached their callers; see wire/pop_ids.py."""

from collections import OrderedDict
from typing import Generic, TypeVar

from cacheservice.wire.pop_ids import LARGE_RESULT_BYTES, SLOT_MASK

Record = TypeVar("Record")


class _Pop(Generic[Record]):
    """The records of one pop. A transaction has one for each of its keys."""

    def __init__(self, request_id: int, time: int) -> None:
        self.request_id = request_id
        self.time = time
        self.records: list[Record] = []
        self.size = 0
        self.large_size = 0


class Awaited(Generic[Record]):
    """One application's latest pop in each slot. Sizes are in bytes, and times in monotonic milliseconds."""

    def __init__(self) -> None:
        self.size = 0
        self.large_size = 0
        """The size of the large results, apart from those that `large_size_since` has found to be older."""
        self._pops: OrderedDict[int, _Pop[Record]] = OrderedDict()
        self._large: OrderedDict[int, _Pop[Record]] = OrderedDict()
        """The pops that count in `large_size`. Both tables are by slot, and have the oldest first."""

    def acknowledge(self, request_id: int) -> list[Record]:
        """Removes and returns the records of an earlier pop in this id's slot."""
        pop = self._pops.get(request_id & SLOT_MASK)
        return self._remove(pop) if pop is not None and pop.request_id < request_id else []

    def add(self, record: Record, request_id: int, result_size: int, size: int, now: int) -> bool:
        """Keeps a record that takes `size`, after `acknowledge`. False if its slot has a later pop."""
        slot = request_id & SLOT_MASK
        pop = self._pops.get(slot)
        if pop is None:
            pop = self._pops[slot] = _Pop(request_id, now)
        elif pop.request_id != request_id:
            return False
        pop.records.append(record)
        pop.size += size
        self.size += size
        if result_size >= LARGE_RESULT_BYTES:
            self._large[slot] = pop
            pop.large_size += result_size
            self.large_size += result_size
        return True

    def large_size_since(self, time: int) -> int:
        """Returns the size of the large results after `time`, which must not decrease between calls."""
        while self._large and (oldest := next(iter(self._large.values()))).time <= time:
            self._uncount(oldest)
        return self.large_size

    def remove_oldest(self, until: int) -> list[Record]:
        """Removes and returns the records of the oldest pop, unless that is later than `until`."""
        pop = next(iter(self._pops.values()), None)
        return self._remove(pop) if pop is not None and pop.time <= until else []

    def _remove(self, pop: _Pop[Record]) -> list[Record]:
        del self._pops[pop.request_id & SLOT_MASK]
        self.size -= pop.size
        if pop.large_size:
            self._uncount(pop)
        return pop.records

    def _uncount(self, pop: _Pop[Record]) -> None:
        del self._large[pop.request_id & SLOT_MASK]
        self.large_size -= pop.large_size
        pop.large_size = 0
