"""Keeps one version of each large collection that is being read in pieces, while writes go on.

A pin is a reference to the immutable entry. It costs memory only where the collection has changed since, but
that may be all of it. So the caller's account is charged the whole size at once, and the store is charged for
the changed part as it grows. A partition that evicts bears that cost, if one is large enough.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Final

from cacheservice.errors import Overloaded
from cacheservice.node.budgets import UNRESTRICTED
from cacheservice.node.collections.large import Large, large_in
from cacheservice.node.collections.tree import unshared_memory
from cacheservice.node.shard.shard import Shard
from cacheservice.store import Store

MAX_PINS: Final = 64
"""Maximum number of pins of an account."""
PINNED_SHARE: Final = 4
"""Pins may take 1/PINNED_SHARE of the store's memory, shared by all applications.

An account's first pin is always granted.
"""
IDLE_MS: Final = 5_000
"""Time without a request after which a pin gives way to another one of its account."""
EXPIRY_MS: Final = 30_000
"""Time without a request after which a pin is dropped."""
REVIEW_SECONDS: Final = 0.05
EVICTED_PER_REVIEW: Final = 4 << 20
"""Maximum number of bytes that are evicted for a pin at once."""


class _Pin:
    def __init__(self, entry: bytes, large: Large, payer: Store, account: str) -> None:
        self.entry = entry
        self.large = large
        self.payer = payer
        self.account = account
        self.used_at = 0
        self.cost = 0
        """The memory that only the pin holds, when it was last measured."""
        self.paid = 0
        """The bytes that are set aside for it."""
        self._compared: Large | None = large
        self._steps: Iterator[None] = iter(())

    def measure(self, current: Large | None) -> None:
        """Does one step of bringing `cost` up to date with the key's present contents."""
        if current is None:
            self.cost, self._compared, self._steps = self.large.memory, None, iter(())
        elif next(self._steps, True) and current is not self._compared:
            self._compared, self._steps = current, self._compare(current)
            next(self._steps, None)

    def _compare(self, current: Large) -> Iterator[None]:
        cost = steps = 0
        for old, new in ((self.large.rows, current.rows), (self.large.order, current.order)):
            for memory in unshared_memory(old, new):
                cost += memory
                steps += 1
                if steps > 2:  # Each tree takes at least one.
                    yield
        self.cost = cost


class Pins:
    """Pinned entries by account, export id and key."""

    def __init__(self, shard: Shard) -> None:
        self._shard = shard
        self._budget = shard.budgets.add("pinned collections", shard.store.max_bytes // PINNED_SHARE)
        self._pins: dict[tuple[str, bytes, str], _Pin] = {}
        self._is_reviewing = False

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
            pin = self._pins[account, export_id, key] = _Pin(entry, large, self._payer(key, large), account)
            self._budget.charge(account, large.memory)
        pin.used_at = self._shard.clock.now_ms()
        self._review_later()

    def drop(self, account: str, export_id: bytes, key: str) -> None:
        pin = self._pins.pop((account, export_id, key), None)
        if pin is not None:
            self._budget.charge(account, -pin.large.memory)
            pin.cost = 0
            self._pay(pin)

    def _make_room(self, account: str, size: int) -> None:
        """Drops the account's idle pins until another one may join those left."""
        own = sorted([(pin.used_at, name) for name, pin in self._pins.items() if name[0] == account])
        quota = self._shard.quota_usage.limit_of(account)
        for number, (used_at, name) in enumerate(own):
            held = self._budget.held[account]
            if account == UNRESTRICTED:
                fits = held <= self._budget.limit
            else:
                fits = size <= self._budget.room(account) and not 0 < quota < held + size
            if fits and len(own) - number < MAX_PINS:
                return
            if self._shard.clock.now_ms() - used_at < IDLE_MS:
                raise Overloaded("other large collections are being exported", retry_after_ms="500")
            self.drop(account, name[1], name[2])

    def _payer(self, key: str, large: Large) -> Store:
        """Returns the key's partition, unless that never evicts and another one can evict enough."""
        payer, most = self._shard.part(key), large.memory
        for part in [] if payer.evicts else list(self._shard.store.parts.values()):
            if part.evicts and part.limit > most:
                payer, most = part, part.limit
        return payer

    def _review_later(self) -> None:
        if self._pins and not self._is_reviewing:
            self._is_reviewing = True
            asyncio.get_running_loop().call_later(REVIEW_SECONDS, self.review)

    def review(self) -> None:
        """Drops the pins that have expired, and charges the store what the others cost now."""
        self._is_reviewing = False
        now = self._shard.clock.now_ms()
        for (account, export_id, key), pin in list(self._pins.items()):
            if now - pin.used_at >= EXPIRY_MS:
                self.drop(account, export_id, key)
                continue
            packed = self._shard.store.peek(key, now)
            pin.measure(None if packed is None else large_in(packed))
            self._pay(pin)
        self._review_later()

    def _pay(self, pin: _Pin) -> None:
        """Sets aside store memory for a pin's `cost`, as far as the store's limit allows."""
        payer, due = pin.payer, pin.cost - pin.paid
        if not due:
            return
        if due > 0:
            free = payer.limit - payer.bytes
            may_evict = payer.evicts and free >= 0 and len(payer) > 0
            evictable = min(EVICTED_PER_REVIEW, payer.max_bytes // 16) if may_evict else 0
            due = min(due, max(0, free) + evictable)
        if payer.set_aside(due):
            pin.paid += due
            self._shard.quota_usage.charge(pin.account, due)
