"""Decides which results of tracked reads may be kept: those that no change can have overtaken."""

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from math import inf
from typing import NamedTuple

from cacheservice.client.batching.batch import Versioned
from cacheservice.client.near_cache.copies import ABSENT, Copies, Copy, Lease
from cacheservice.keys import namespace_of
from cacheservice.rpc.channel import real_time

MAX_REMEMBERED = 10_000
"""Maximum number of changes remembered, to recognise reads that were in flight when the change came."""


class Ticket(NamedTuple):
    """State of the near cache when a read began."""

    generation: int
    changes: int
    began: float


class TrackedStore:
    """The copies, and a log of recent invalidations. Times are in seconds of `now`.

    NearWatch sets `live_until` and `ring_epoch`. Copies are served until `live_until`, and kept only if the
    node that responded had the ring `ring_epoch`.
    """

    def __init__(self, max_bytes: int, now: Callable[[], float] = real_time) -> None:
        self.copies = Copies(max_bytes, now)
        self.ring_epoch = 0
        self._lease = Lease()
        self._strict: dict[str, bool] = {}
        self._generation = 0
        self._changes = 0
        self._recent_changes: OrderedDict[str, int] = OrderedDict()
        """By key, the lowest `Ticket.changes` with which a read may be cached; the latest last."""

    @property
    def live_until(self) -> float:
        return self._lease.terms[1]

    @live_until.setter
    def live_until(self, until: float) -> None:
        self._lease.terms = 0.0, until, inf

    def take_refresh(self, key: str) -> bool:
        """Whether the caller is to ask for the key's early refresh. Others get the copy meanwhile."""
        copy = self.copies.find(key)
        if copy is None or not copy.is_due:
            return False
        copy.is_due = False
        return True

    def begin(self) -> Ticket:
        """Returns the near cache's state before a read, for `offer`."""
        return Ticket(self._generation, self._changes, self.copies.now())

    def offer(self, key: str, found: Versioned, ticket: Ticket) -> None:
        """Caches the result of a read, unless the key may have changed since the ticket was issued."""
        if self._is_latest(key, found, ticket):
            copy = self._new_copy(key, found, ticket)
            copy.set_value(ABSENT if found.value is None else found.value)
            if found.ttl_ms and found.value is not None:
                copy.refresh = None if found.refresh_ms is None else found.refresh_ms / 1_000
            self.copies.add(copy)

    def offer_empty(self, key: str, request: bytes, response: bytes, ticket: Ticket) -> None:
        """Takes the response to a read that found no collection. It is kept as long as a cached absence."""
        copy = self.copies.find(key)
        if copy is not None and copy.value is ABSENT and self.copies.now() < copy.until:
            self.offer_response(
                key, request, Versioned(response, copy.version, 0, self.ring_epoch, True), ticket
            )
        else:  # Older responses would keep `get_or_load` from reloading the collection.
            self.copies.remove(key)

    def offer_response(self, key: str, request: bytes, found: Versioned, ticket: Ticket) -> None:
        """Caches the response to a collection read, unless the key may have changed since the ticket."""
        if found.value is None or not self._is_latest(key, found, ticket):
            return
        copy, new = self.copies.find(key), self._new_copy(key, found, ticket)
        if copy is not None and copy.version == found.version and self.copies.now() < copy.until:
            copy.until = min(copy.until, new.until)
            self.copies.add_response(copy, request, found.value)
        else:
            new.add_response(request, found.value, self.copies.max_bytes)
            self.copies.add(new)

    def changed(self, keys: Iterable[str]) -> None:
        """Drops the copies of the keys, and the results of their reads in flight, which may be untracked."""
        for key in keys:
            self._changes += 1
            self.copies.remove(key)
            self._recent_changes.pop(key, None)
            self._recent_changes[key] = self._changes
            if len(self._recent_changes) > MAX_REMEMBERED:
                self._recent_changes.popitem(last=False)

    def exclude(self, strict: dict[str, bool]) -> None:
        """Sets which namespaces are strict, and so never cached; "" stands for all that are not listed."""
        if strict != self._strict:
            self._strict = strict
            self.clear()

    def clear(self) -> None:
        """Drops all copies, and also the results of reads in flight."""
        self._generation += 1
        self.copies.remove_all()

    @contextmanager
    def writing(self, keys: Collection[str]) -> Iterator[None]:
        """Drops the copies of the keys before and after this client writes them."""
        self.changed(keys)
        try:
            yield
        finally:
            self.changed(keys)

    def _new_copy(self, key: str, found: Versioned, ticket: Ticket) -> Copy:
        copy = Copy(key, self._lease, ticket.began + found.ttl_ms / 1_000 if found.ttl_ms else inf)
        copy.version = found.version
        return copy

    def _is_latest(self, key: str, found: Versioned, ticket: Ticket) -> bool:
        """Whether no later version of the key is known, and none can have gone unnoticed."""
        if (
            not found.is_cacheable
            or (self._strict and self._strict.get(namespace_of(key), self._strict.get("")))
            or ticket.generation != self._generation
            or found.ring_epoch != self.ring_epoch
            or self._changes - ticket.changes >= MAX_REMEMBERED
            or ticket.changes < self._recent_changes.get(key, 0)
        ):
            return False
        copy = self.copies.find(key)
        return copy is None or copy.version <= found.version
