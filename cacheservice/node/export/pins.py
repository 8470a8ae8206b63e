"""Keeps one version of a large collection in memory while an export reads it page by page.

Writes go on between the pages, which must nevertheless show one state. A pin is a reference to the immutable
entry. It shares its tree with the current version, and so needs memory only for the parts that have changed
since: almost none after one push to a list, but the list's whole size after its deletion.

That memory is limited in two ways. The caller's account is charged the whole size at once, which limits what
it can pin. The memory that is really used is measured periodically and reserved in the store, if possible in
a partition that can evict entries to make room.

The caller calls `put` for each page, and `drop` after the last. It must expect `get` to return None, because
an idle pin expires.
"""

import asyncio
from collections.abc import Iterator
from typing import Final

from cacheservice.clock import Clock
from cacheservice.errors import Overloaded
from cacheservice.node.collections.large import Large, large_in
from cacheservice.node.collections.tree import unshared_memory
from cacheservice.node.memory.budgets import UNRESTRICTED, Budgets
from cacheservice.node.memory.quotas import QuotaUsage
from cacheservice.store import PartitionedStore, Store

MAX_PINS: Final = 64
"""Maximum number of pins of an account."""
PINNED_SHARE: Final = 4
"""Pins may take 1/PINNED_SHARE of the store's memory, shared by all applications.

An account's first pin is always granted.
"""
IDLE_MS: Final = 5_000
"""Time without a request after which a pin may be dropped to make room for another of its account."""
EXPIRY_MS: Final = 30_000
"""Time without a request after which a pin is dropped."""
UPDATE_SECONDS: Final = 0.05
MAX_EVICTED_BYTES: Final = 4 << 20
"""Maximum number of bytes that are evicted for a pin at once."""


class _Pin:
    def __init__(self, entry: bytes, large: Large, partition: Store, account: str) -> None:
        self.entry = entry
        self.large = large
        self.partition = partition
        self.account = account
        self.used_at = 0
        self.unshared_bytes = 0
        """The memory that only the pin holds, when it was last measured."""
        self.reserved_bytes = 0
        """The memory that is reserved for it in the partition."""
        self._compared: Large | None = large
        self._comparison: Iterator[None] = iter(())

    def measure(self, current: Large | None) -> None:
        """Does one step of bringing `unshared_bytes` up to date with the key's present contents."""
        if current is None:
            self.unshared_bytes, self._compared, self._comparison = self.large.memory, None, iter(())
        elif next(self._comparison, True) and current is not self._compared:
            self._compared, self._comparison = current, self._compare(current)
            next(self._comparison, None)

    def _compare(self, current: Large) -> Iterator[None]:
        unshared_bytes = steps = 0
        for old, new in ((self.large.rows, current.rows), (self.large.order, current.order)):
            for memory in unshared_memory(old, new):
                unshared_bytes += memory
                steps += 1
                if steps > 2:  # Each tree takes at least one.
                    yield
        self.unshared_bytes = unshared_bytes


class Pins:
    """Pinned entries by account, export id and key."""

    def __init__(
        self, store: Store | PartitionedStore, clock: Clock, budgets: Budgets, quota_usage: QuotaUsage
    ) -> None:
        self._store = store
        self._clock = clock
        self._quota_usage = quota_usage
        self._budget = budgets.add("pinned collections", store.max_bytes // PINNED_SHARE)
        self._pins: dict[tuple[str, bytes, str], _Pin] = {}
        self._is_scheduled = False

    def get(self, account: str, export_id: bytes, key: str) -> bytes | None:
        pin = self._pins.get((account, export_id, key))
        return None if pin is None else pin.entry

    def put(self, account: str, export_id: bytes, key: str, entry: bytes) -> None:
        """Pins an entry with a large collection, or renews its pin. Raises Overloaded if there is no room."""
        pin = self._pins.get((account, export_id, key))
        if pin is None or pin.entry is not entry:
            self.drop(account, export_id, key)
            large = large_in(entry)
            assert large is not None
            self._make_room(account, large.memory)
            pin = self._pins[account, export_id, key] = _Pin(
                entry, large, self._partition_for(key, large), account
            )
            self._budget.charge(account, large.memory)
        pin.used_at = self._clock.now_ms()
        self._schedule_update()

    def drop(self, account: str, export_id: bytes, key: str) -> None:
        pin = self._pins.pop((account, export_id, key), None)
        if pin is not None:
            self._budget.charge(account, -pin.large.memory)
            pin.unshared_bytes = 0
            self._reserve(pin)

    def _make_room(self, account: str, size: int) -> None:
        """Drops the account's idle pins until one of `size` bytes fits, or raises Overloaded."""
        own = sorted([(pin.used_at, name) for name, pin in self._pins.items() if name[0] == account])
        quota = self._quota_usage.limit_of(account)
        for number, (used_at, name) in enumerate(own):
            held = self._budget.held[account]
            if account == UNRESTRICTED:
                fits = held <= self._budget.limit
            else:
                fits = size <= self._budget.room(account) and not 0 < quota < held + size
            if fits and len(own) - number < MAX_PINS:
                return
            if self._clock.now_ms() - used_at < IDLE_MS:
                raise Overloaded("other large collections are being exported", retry_after_ms="500")
            self.drop(account, name[1], name[2])

    def _partition_for(self, key: str, large: Large) -> Store:
        """Returns the key's partition, unless that never evicts and another one can evict enough."""
        partition, largest = self._store.parts[self._store.part_of(key)], large.memory
        for part in [] if partition.evicts else list(self._store.parts.values()):
            own = min(part.limit, part.max_bytes)  # A pin could not give lent memory back.
            if part.evicts and own > largest:
                partition, largest = part, own
        return partition

    def _schedule_update(self) -> None:
        if self._pins and not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_later(UPDATE_SECONDS, self.update)

    def update(self) -> None:
        """Drops the pins that have expired, and adjusts the memory that is reserved for the others."""
        self._is_scheduled = False
        now = self._clock.now_ms()
        for (account, export_id, key), pin in list(self._pins.items()):
            if now - pin.used_at >= EXPIRY_MS:
                self.drop(account, export_id, key)
                continue
            packed = self._store.peek(key, now)
            pin.measure(None if packed is None else large_in(packed))
            self._reserve(pin)
        self._schedule_update()

    def _reserve(self, pin: _Pin) -> None:
        """Reserves or frees memory to match the pin's `unshared_bytes`, within the partition's limit."""
        partition, missing = pin.partition, pin.unshared_bytes - pin.reserved_bytes
        if not missing:
            return
        if missing > 0:
            free = partition.limit - partition.bytes
            may_evict = partition.evicts and free >= 0 and len(partition) > 0
            evictable = min(MAX_EVICTED_BYTES, partition.max_bytes // 16) if may_evict else 0
            missing = min(missing, max(0, free) + evictable)
        if partition.set_aside(missing):
            pin.reserved_bytes += missing
            self._quota_usage.charge(pin.account, missing)
