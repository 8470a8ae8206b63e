"""Distributed locks for threads."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from types import TracebackType
from typing import Any, Self
from weakref import ref

from cacheservice.client.locks import BaseLock, Claim
from cacheservice.client.sync.forking import refuse_if_finalizing
from cacheservice.client.values.arguments import Duration

LOCK_THREAD = "cacheservice lock"


class SyncLock(BaseLock):
    """Blocking variant of Lock. A thread of its own renews it, and calls `on_lost`.

    Any thread may release it. After a fork, only the parent holds it.
    """

    def __init__(
        self,
        run: Callable[..., Any],
        run_in_background: Callable[..., Any],
        name: str,
        ttl: Duration,
        wait: Duration,
        on_lost: Callable[[], object] | None,
    ) -> None:
        """Both functions run a coroutine with a KeyHost. Renewals need the timers of an event loop."""
        super().__init__(name, ttl, wait, on_lost)
        self._run = run
        self._run_in_background = run_in_background
        self._released = threading.Event()
        self._renewing = threading.Lock()
        self._renewed: Claim | None = None
        """The claim to renew. A release clears it before any call, since signal handlers run in calls."""

    def __enter__(self) -> Self:
        # An interruption can skip all of `__exit__`. The renewals then end with this object.
        if not self._acquire(ref(self)):
            raise self._busy_error()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._renewed = None
        if not self.release() and error is None:
            raise self._lost_error()

    def acquire(self) -> bool:
        """Acquires the lock. Returns False if another caller still holds it after `wait` seconds."""
        return self._acquire(lambda: self)

    def _acquire(self, reference: Callable[[], SyncLock | None]) -> bool:
        """Acquires the lock. The renewing thread refers to this object only through `reference`."""
        refuse_if_finalizing()
        claim = self._new_claim()
        released = self._released = threading.Event()
        try:
            while pause := self._run(claim.attempt):
                time.sleep(pause)
            if claim.token:
                self._renewed = claim
                threading.Thread(
                    target=self._renew,
                    args=(reference, claim, released),
                    name=LOCK_THREAD,
                    daemon=True,
                ).start()
                return True
        except BaseException:
            released.set()
            self._claim = None
            self._run(claim.release)
            raise
        self._claim = None
        return False

    def release(self) -> bool:
        """Releases the lock. Returns False if it had been lost, and in a forked child."""
        self._renewed = None
        released = self._released
        claim = self._end_claim()
        if claim.process != os.getpid():
            return False
        released.set()
        with self._renewing:
            self._run(claim.release)
        return not claim.is_lost

    # ruff: disable[SLF001]
    @staticmethod
    def _renew(reference: Callable[[], SyncLock | None], claim: Claim, released: threading.Event) -> None:
        while not released.wait(claim.renewal_pause()):
            lock = reference()
            if lock is None or lock._renewed is not claim:
                return
            if not claim.remaining():
                lock._report_loss()
                return
            with lock._renewing:
                if not released.is_set():
                    lock._run_in_background(claim.renew)
            del lock

    # ruff: enable[SLF001]
