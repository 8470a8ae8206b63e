"""The result of `cache.lock` in Django, which behaves like the redis-py lock that django-redis returns."""

from __future__ import annotations

import math
import os
import re
import threading
import time
from types import SimpleNamespace, TracebackType
from typing import TYPE_CHECKING, Any, Final, Self

from cacheservice.client.locks import MIN_TTL_SECONDS, Claim
from cacheservice.client.sync.client import SyncClientHost
from cacheservice.client.sync.locks import release_claim
from cacheservice.contrib.shared.client import SharedClient
from cacheservice.limits import MAX_TTL_SECONDS

try:  # Programs that were written for django-redis catch these.
    from redis.exceptions import LockError, LockNotOwnedError
except ImportError:
    if not TYPE_CHECKING:

        class LockError(ValueError):
            """The lock could not be acquired, or has not been."""

        class LockNotOwnedError(LockError):
            """The lock has expired, or was deleted."""


__all__ = ["CacheLock", "LockError", "LockNotOwnedError"]

HOLDER_MARK: Final = b"\xfflock:"
"""Precedes a lock's token, to tell it from an unreadable value, which `get_or_set` and `add` replace."""
_BARE_TOKEN: Final = re.compile(rb"[0-9a-f]{32}")
"""The value of our clients' own locks, and of redis-py's."""


def is_lock(data: bytes) -> bool:
    return data.startswith(HOLDER_MARK) or _BARE_TOKEN.fullmatch(data) is not None


class CacheLock:
    """A lock that expires after `timeout` seconds, or never. Unlike a `SyncLock`, it is not renewed.

    If the cache is down, every method but `release` raises its error, whatever `raise_errors` says. A release
    is repeated in the background.
    """

    def __init__(
        self,
        shared: SharedClient,
        name: str,
        timeout: float | None,
        blocking_timeout: float | None,
        *,
        blocking: bool,
        thread_local: bool,
    ) -> None:
        self.name = name
        self.timeout = timeout
        self.blocking = blocking
        self.blocking_timeout = blocking_timeout
        self._shared = shared
        self._host = SyncClientHost(shared.client)
        self._is_thread_local = thread_local

    @property
    def _local(self) -> Any:
        """Has the `claim`. It is created at the first call, which may follow gevent's patching."""
        new = threading.local if self._is_thread_local else SimpleNamespace
        return vars(self).get("_state") or vars(self).setdefault("_state", new())

    def __enter__(self) -> Self:
        if not self.acquire():
            raise LockError("Unable to acquire lock within the time specified")
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.release()

    def acquire(
        self,
        sleep: float | None = None,  # noqa: ARG002
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
        token: str | bytes | None = None,
    ) -> bool:
        """Returns False if another caller still holds the lock after `blocking_timeout`. Ignores `sleep`."""
        wait = self.blocking_timeout if blocking_timeout is None else blocking_timeout
        if not (self.blocking if blocking is None else blocking):
            wait = 0
        label = HOLDER_MARK + (token.encode() if isinstance(token, str) else token or b"")
        claim = Claim(self.name, _ttl(self.timeout), math.inf if wait is None else wait, label)
        self._shared.failed_writes.settle([self.name])
        try:
            while pause := self._host.run(claim.attempt):
                time.sleep(pause)
        except BaseException:
            release_claim(self._host, claim)
            raise
        if claim.token:
            self._local.claim = claim
        return claim.token > 0

    def release(self) -> None:
        """Raises LockError unless the lock was acquired, and LockNotOwnedError if it has been lost since."""
        claim = self._claim("release")
        self._local.claim, claim.process = None, os.getpid()  # As in redis-py, a forked child may release it.
        release_claim(self._host, claim)
        if claim.is_lost:
            raise LockNotOwnedError("Cannot release a lock that's no longer owned")

    def locked(self) -> bool:
        """Whether anybody holds the lock."""
        return self._shared.client.lookup(self.name).value is not None

    def owned(self) -> bool:
        """Whether this caller holds the lock."""
        claim = getattr(self._local, "claim", None)
        return claim is not None and self._shared.client.lookup(self.name).value == claim.holder

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        """Adds seconds to the lock's time to live, or replaces it. Returns True, or raises like `release`."""
        claim = self._claim("extend")
        if self.timeout is None:
            raise LockError("Cannot extend a lock with no timeout")
        ttl = additional_time + (0 if replace_ttl else self._shared.client.lookup(self.name).ttl or 0)
        if not (self._host.run(lambda cache: claim.extend(cache, _ttl(ttl))) if ttl > 0 else self.owned()):
            raise LockNotOwnedError("Cannot extend a lock that's no longer owned")
        return True

    def reacquire(self) -> bool:
        """Resets the time to live to `timeout`, like `extend`."""
        return self.extend(self.timeout or 0, replace_ttl=True)

    def _claim(self, verb: str) -> Claim:
        claim: Claim | None = getattr(self._local, "claim", None)
        if claim is None:
            raise LockError(f"Cannot {verb} an unlocked lock")
        return claim


def _ttl(seconds: float | None) -> float:
    return min(max(seconds, MIN_TTL_SECONDS), MAX_TTL_SECONDS) if seconds else MAX_TTL_SECONDS
