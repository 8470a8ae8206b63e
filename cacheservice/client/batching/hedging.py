"""Hedged requests: a second node is asked if the first one is slow to respond.

After Dean and Barroso, "The Tail at Scale" (CACM 2013).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from typing import Any

from cacheservice.client.batching.callers import Future, ResultReceiver
from cacheservice.errors import CacheServiceError

WINDOW = 128
"""Number of latency samples per node from which the hedging delay is computed."""
RECOMPUTE_INTERVAL = 16
"""Number of responses after which a node's hedging delay is recomputed."""
QUANTILE = 0.95
MIN_DELAY_SECONDS = 0.001
INITIAL_DELAY_SECONDS = 0.05
"""The hedging delay until enough latencies have been measured."""
MAX_HEDGE_RATIO = 0.05
"""Maximum share of all batches that are hedged. If everything is slow, more would make it slower."""
MAX_TOKENS = 10.0
"""Capacity of the token bucket that limits hedging. Each hedge takes one token."""


class Hedging:
    """Decides when and how often to hedge, for batches of similar size."""

    def __init__(self) -> None:
        self._latencies: dict[str, deque[float]] = {}
        self._delays: dict[str, float] = {}
        self._sample_counts: dict[str, int] = {}
        self._tokens = 0.0

    def delay(self) -> float:
        """Returns the seconds to wait before hedging: the 95th percentile of the fastest node.

        Must be called once for each batch that is sent, because each adds to the budget for hedges.
        """
        self._tokens = min(MAX_TOKENS, self._tokens + MAX_HEDGE_RATIO)
        return min(self._delays.values(), default=INITIAL_DELAY_SECONDS)

    def record(self, address: str, seconds: float) -> None:
        """Records how long the node took to respond."""
        latencies = self._latencies.get(address)
        if latencies is None:
            latencies = self._latencies[address] = deque(maxlen=WINDOW)
        latencies.append(seconds)
        samples = self._sample_counts[address] = self._sample_counts.get(address, 0) + 1
        if samples % RECOMPUTE_INTERVAL == 0:
            ordered = sorted(latencies)
            self._delays[address] = max(MIN_DELAY_SECONDS, ordered[int(len(ordered) * QUANTILE)])

    def retain(self, addresses: Collection[str]) -> None:
        """Drops the latency samples of all nodes that are not in `addresses`."""
        for gone in self._latencies.keys() - set(addresses):
            del self._latencies[gone], self._sample_counts[gone]
            self._delays.pop(gone, None)

    @property
    def may_hedge(self) -> bool:
        """Whether a batch may be hedged now. The caller then has to call `take`."""
        return self._tokens >= 1

    def take(self) -> None:
        self._tokens -= 1


class Race(ResultReceiver):
    """Callers of rows that were sent to two nodes.

    The first result of each row counts, and an error only if both nodes return one.
    """

    __slots__ = ("_completed", "_failed", "_receiver", "_rows")

    def __init__(
        self, receiver: ResultReceiver, rows: Sequence[int], completed: set[int], failed: set[int]
    ) -> None:
        self._receiver = receiver
        self._rows = rows
        """The positions of this part's rows in the original batch of `receiver`."""
        self._completed = completed
        self._failed = failed

    @classmethod
    def of(cls, receiver: ResultReceiver, rows: int, hedged_rows: Sequence[int]) -> Race:
        """Creates a race for all `rows`, of which only `hedged_rows` were sent to two nodes."""
        return cls(receiver, range(rows), set(), set(range(rows)).difference(hedged_rows))

    def done(self, keys: Sequence[str], results: Sequence[Any]) -> None:
        left = [position for position, row in enumerate(self._rows) if row not in self._completed]
        if left:
            rows = [self._rows[position] for position in left]
            self._completed.update(rows)
            self._receiver.select(rows).done(
                [keys[position] for position in left], [results[position] for position in left]
            )

    def failed(self, row: int, key: str, error: CacheServiceError) -> None:
        failed = self._rows[row]
        if failed in self._completed:
            return
        if failed in self._failed:
            self._completed.add(failed)
            self._receiver.select([failed]).failed(0, key, error)
        self._failed.add(failed)

    def select(self, rows: Sequence[int]) -> Race:
        return Race(self._receiver, [self._rows[row] for row in rows], self._completed, self._failed)

    def callers(self, row: int) -> int:
        return self._receiver.callers(self._rows[row])

    def awaited(self) -> Sequence[Future[Any]]:
        return self._receiver.select(self._rows).awaited()

    @property
    def is_done(self) -> bool:
        return self._receiver.is_done or all(row in self._completed for row in self._rows)

    @property
    def is_multi_key(self) -> bool:
        return self._receiver.is_multi_key
