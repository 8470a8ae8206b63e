"""Keeps the values that a writing transaction has loaded, and stores them after its commit."""

from collections.abc import Sequence
from math import inf
from typing import Final, NamedTuple

from cacheservice.client.loading.backend import Fill, FillOutcome, LoadHost, age_ms
from cacheservice.client.loading.single_flight import SingleFlight
from cacheservice.client.loading.uncached import STREAKS, Count, Reason
from cacheservice.client.transactions.transaction import PendingWork, Transaction
from cacheservice.errors import TRANSIENT, CacheServiceError
from cacheservice.limits import MAX_BATCH
from cacheservice.rpc.channel import real_time

MAX_BYTES: Final = 64 * 1024 * 1024
"""Limit of the keys and values that wait for one commit. Further ones are not stored."""
_ROW_BYTES: Final = 400
DROPPED: Final = "it has rolled back, or written a table again, after the load"


class HeldValue(NamedTuple):
    fill: Fill
    """Without a token."""
    since: float
    """The earliest `real_time` whose rows it may contain."""


class HeldValues(PendingWork):
    """Those of one transaction and one client."""

    only_stores = True

    def __init__(self, transaction: Transaction, loads: SingleFlight, count: Count) -> None:
        self._transaction = transaction
        self._loads = loads
        self._count = count
        self._run = loads.backend.host.runner()
        self._values: dict[str, HeldValue] = {}
        self._bytes = 0

    def add(self, value: HeldValue) -> None:
        key, size = value.fill.key, _size(value)
        if key in self._values:
            self._bytes -= _size(self._values.pop(key))
        if value.since == -inf or self._bytes + size > MAX_BYTES:
            self._count(key, Reason.TRANSACTION, self._transaction.cause)
        else:
            self._values[key], self._bytes = value, self._bytes + size

    def drop_loads(self) -> None:
        dropped, self._values, self._bytes = self._values, {}, 0
        for key in dropped:
            self._count(key, Reason.TRANSACTION, f"{self._transaction.cause}, and {DROPPED}")

    def apply(self) -> None:
        if values := list(self._values.values()):
            loads, count = self._loads, self._count
            self._run(lambda host: store_held(loads, host, values, count), self._transaction.awaiter)


def _size(value: HeldValue) -> int:
    return _ROW_BYTES + len(value.fill.key) + len(value.fill.data or b"")


async def store_held(loads: SingleFlight, host: LoadHost, values: Sequence[HeldValue], count: Count) -> None:
    """Stores each value unless its key has an entry, or has changed since it was read. Raises no error."""
    backend = type(loads.backend)(host)
    for start in range(0, 0 if loads.circuit.is_open else len(values), MAX_BATCH):
        part = values[start : start + MAX_BATCH]
        reads = await backend.watch([each.fill.key for each in part])
        arrived, fills = real_time(), []
        for (fill, since), read in zip(part, reads, strict=True):
            if isinstance(read, TRANSIENT):
                return
            if not isinstance(read, CacheServiceError) and read.token:
                fills.append(fill._replace(token=read.token, age_ms=max(1, age_ms(arrived - since))))
        for fill, outcome in zip(fills, await backend.store(fills, 0), strict=True):
            if outcome is FillOutcome.STORED:
                STREAKS.stored(fill.key)
            elif outcome is FillOutcome.OUTDATED:
                count(fill.key, Reason.OLD_READS, "")
            elif isinstance(outcome, CacheServiceError) and not isinstance(outcome, TRANSIENT):
                count(fill.key, Reason.UNSTORABLE, outcome.message)
