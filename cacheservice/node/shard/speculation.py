"""Runs a long transaction in slices on a snapshot, and validates the outcome at the commit.

Kung and Robinson, "On Optimistic Methods for Concurrency Control", TODS 1981.
"""

from __future__ import annotations

from collections.abc import Iterable

from cacheservice.clock import Clock
from cacheservice.errors import CacheServiceError
from cacheservice.node.operations import Steps, Transaction
from cacheservice.node.shard.keyspace import Item, Keyspace


def run_slice(steps: Steps, clock: Clock, slice_ms: int) -> list[bytes] | None:
    """Runs at least one step. Returns the response, or None if the time is up first."""
    until = clock.now_ms() + slice_ms
    for response in steps:
        if response is not None or clock.now_ms() >= until:
            return response
    raise AssertionError("the last step yields the response")


class Speculation:
    """A run that changes no entry, and so may be abandoned at any time."""

    def __init__(self, operation: Transaction, keyspace: Keyspace) -> None:
        self._operation = operation
        self._keyspace = keyspace
        self._snapshot: dict[str, tuple[int, Item]] = {}
        self._valid_ms = float("inf")
        """Time from the snapshot until a key or field expires that the run has read or written."""
        self._outcome: list[bytes] | CacheServiceError | None = None
        self._steps = self._run()

    def advance(self, clock: Clock, slice_ms: int) -> bool:
        """Runs a slice, and returns whether the transaction is ready to commit."""
        try:
            return run_slice(self._steps, clock, slice_ms) is not None
        except CacheServiceError as error:
            self._outcome = error.without_traceback()
            return True

    def close(self) -> None:
        """Frees the snapshot of an abandoned run without waiting for the garbage collector."""
        self._steps = iter(())

    def finish(self, present: Keyspace) -> list[bytes]:
        """Replaces `Transaction.run`. After a conflict it calls that, so that a busy key cannot starve it."""
        if isinstance(self._outcome, CacheServiceError):
            raise self._outcome
        if self._outcome is None or not self._is_valid(present):
            return self._operation.run(present)
        present.staged = self._keyspace.staged
        return self._outcome

    def _run(self) -> Steps:
        if self._operation.steps is not None and self._take_snapshot():
            for response in self._operation.steps(self._keyspace):
                self._outcome = response
                yield None
            self._note_expiries(self._keyspace.staged)
        yield []

    def _take_snapshot(self) -> bool:
        """Loads all keys. Returns False if they are more than the keyspace retains."""
        keyspace, size = self._keyspace, 0
        for key in self._operation.keys:
            item = keyspace.item(key)
            size += len(item.data)
            if size > keyspace.max_bytes:
                return False
            self._snapshot[key] = keyspace.version(key), item
        self._note_expiries(self._snapshot)
        return True

    def _note_expiries(self, keys: Iterable[str]) -> None:
        self._valid_ms = min([self._valid_ms, *filter(None, map(self._keyspace.next_expiry_ms, keys))])

    def _is_valid(self, present: Keyspace) -> bool:
        if present.invalidations != self._keyspace.invalidations:
            return False
        elapsed = max(present.now - self._keyspace.now, present.wall_ms - self._keyspace.wall_ms)
        return elapsed < self._valid_ms and all(
            present.version(key) == version and present.item(key).data == item.data
            for key, (version, item) in self._snapshot.items()
        )
