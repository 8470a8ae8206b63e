"""The state of one load from the origin: its lease, its caching options, and the loads that enclose it."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from weakref import ref

from cacheservice.client.batching.batch import LeasedRead
from cacheservice.errors import LoadFailed
from cacheservice.limits import SHORT_LEASE_MS

MAX_RETRY_DELAY_MS = 250
"""Longest backoff after a failed load that callers wait out. It equals the backoff after one failure."""
FIRST_RENEWAL_SECONDS = SHORT_LEASE_MS / 4_000
"""Faster loads send no renewal. The pauses then double, so a short lease survives the loss of one."""
RENEWALS_PER_LEASE = 4


@dataclass(frozen=True, slots=True)
class CachingOptions:
    """Options for caching loaded values. Times are in milliseconds; 0 means the namespace's setting."""

    ttl_ms: int = 0
    stale_ms: int = 0
    stale_if_error_ms: int = 0
    absent_ttl_ms: int = 0
    tags: tuple[str, ...] = ()
    cache_if: Callable[[Any], bool] | None = None
    """Predicate that decides whether a loaded value is cached; None caches all values."""
    background: bool = False
    """Whether the loader may outlive its call."""


class LoadResult(NamedTuple):
    """Result of a load in this process that did not fail."""

    value: bytes | None
    """The loaded value; None if the origin has none."""
    as_of: float
    """When the value was last known to be current, in monotonic seconds. Later callers read again."""

    @property
    def is_outdated(self) -> bool:
        """Whether the key changed during the load, so that the value is current for no waiting caller."""
        return self.as_of == -math.inf


OnLost = Callable[[str, bytes, "asyncio.Future[LoadResult]"], None]


@dataclass(slots=True, eq=False, weakref_slot=True)
class Load:
    """One caller's obligation to load a key. It ends with `SingleFlight.finish` or `SingleFlight.fail`.

    Only the code that has to load refers to this object. If an exception ends that code's thread at a bad
    moment, the object is garbage collected, which gives the load up, so that nobody waits for it.
    """

    key: str
    token: bytes
    """The lease's token. Empty if the cache cannot be reached; the value is then not cached either."""
    current: LeasedRead | None
    """The cached entry that may still be served during the load (a refresh); None if there is none."""
    done: asyncio.Future[LoadResult]
    lost: OnLost
    """Called, in any thread, if this object is abandoned or garbage collected before the load ended."""
    lease_seconds: float = 0
    recently_changed: bool = False
    verify: bool = False
    """Whether the result is to be compared with `current`, and not stored."""
    began: float = field(default_factory=time.perf_counter)
    renew_after: float = field(init=False)
    """The duration of the load, in seconds, at which its lease is renewed next."""
    awaits: list[str] = field(default_factory=list)
    """Keys that this load's loader is waiting for, to detect deadlocks."""
    is_cached: bool = False
    """Whether a node had stored the value when the load ended."""
    as_of: float = 0
    """The `LoadResult.as_of` so far: the start of the load, until a node confirms its lease."""
    in_outage: bool = False
    """Whether neither the load's caller nor any that joined it has reached a node."""

    def __post_init__(self) -> None:
        self.renew_after = min(FIRST_RENEWAL_SECONDS, self.lease_seconds / RENEWALS_PER_LEASE)

    def seconds(self, clock: Callable[[], float] = time.perf_counter) -> float:
        """Returns the duration of the load so far, in seconds.

        The default argument binds the real clock, in case the application's tests patch it later.
        """
        return clock() - self.began

    def take_renewal(self) -> bool:
        """Returns whether the lease is due for renewal, and if so schedules the next one."""
        age, longest = self.seconds(), self.lease_seconds / RENEWALS_PER_LEASE
        if not self.token or age < self.renew_after:
            return False
        self.renew_after = age + min(self.renew_after, longest)
        return True

    def abandon(self) -> None:
        """Gives the load up unless it has ended. Thread-safe."""
        if not self.done.done():
            self.lost(self.key, self.token, self.done)

    def __del__(self) -> None:
        self.abandon()


@dataclass(slots=True)
class Acquired:
    """The result of reading keys with leases: values found, loads to run, keys to wait for, and failures."""

    found: dict[str, bytes | None] = field(default_factory=dict)
    loads: list[Load] = field(default_factory=list)
    awaited: list[str] = field(default_factory=list)
    """Keys that other callers are loading."""
    failed: list[LoadFailed] = field(default_factory=list)


ENCLOSING: ContextVar[tuple[ref[Load], ...]] = ContextVar("cacheservice_loads_around", default=())


def raisable(error: BaseException) -> BaseException:
    """Returns the error, or instead of StopIteration a RuntimeError, as Python does in coroutines.

    asyncio's futures refuse StopIteration, so their waiters would hang.
    """
    if not isinstance(error, StopIteration):
        return error
    raised = RuntimeError("the function raised StopIteration, perhaps from next() on an empty iterator")
    raised.__cause__ = error
    return raised


@contextmanager
def running_loads(loads: Iterable[Load]) -> Iterator[None]:
    """Marks the loads as the ones whose loader runs in this context."""
    before = ENCLOSING.set((*ENCLOSING.get(), *map(ref, loads)))
    try:
        yield
    finally:
        ENCLOSING.reset(before)


def enclosing_loads() -> list[Load]:
    """Returns the loads, of any client, whose loaders this code runs in."""
    return [load for reference in ENCLOSING.get() if (load := reference()) is not None]


def recently_changed(key: str | None = None) -> bool:
    """Tells a loader or cached function whether a database replica may still have the old value.

    True if a key that is being loaded may have been deleted or invalidated within its namespace's
    `settle_seconds`. A loader of many keys may ask about a single `key`. False outside a loader, and while
    the cache is unreachable.
    """
    return any(load.recently_changed and key in (None, load.key) for load in enclosing_loads())


def retry_delay(found: LeasedRead) -> float:
    """Returns how many seconds to wait after another caller's failed load, or 0 not to wait.

    Callers wait only if loading is blocked for a short time, as after a single failure. So one error of the
    origin reaches only the caller that loaded and those that waited for that load. Callers that come later,
    perhaps the same one again, get another attempt.
    """
    if found.is_servable or found.failure is None or found.is_pending:
        return 0
    if found.failure.retry_after_ms > MAX_RETRY_DELAY_MS:
        return 0
    return max(1, found.failure.retry_after_ms) / 1_000


def is_cancelled() -> bool:
    """Whether the CancelledError being handled was meant for the current task, not for one it waited for."""
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0


def consume_exception(task: asyncio.Task[Any]) -> None:
    """Marks the task's exception as retrieved, so that asyncio does not log it if no caller is left."""
    if not task.cancelled():
        task.exception()


def timeout_or_none(seconds: float) -> float | None:
    """Converts an infinite timeout to None, as asyncio expects."""
    return None if seconds == math.inf else seconds
