"""Follows a container's memory limit that is changed in place, as by Kubernetes 1.35 or `docker update`.

Evictable entries give up what max_memory would be smaller by if the node had started with that limit. Shares
that never evict and the buffers keep their sizes, and a limit above the first counts only after a restart.
"""

import asyncio
import logging
from collections.abc import Callable

from cacheservice.server.config import MiB, Settings
from cacheservice.server.process.control_group import container_limit
from cacheservice.server.process.sizing import max_memory_for_limit
from cacheservice.store.account import MemoryAccount

_log = logging.getLogger(__name__)

READ_SECONDS = 1.0
STEP_SECONDS = 0.01


class LoweredLimit:
    """Sets `MemoryAccount.shortfall` for one of a pod's `workers`."""

    def __init__(
        self,
        worker: Settings,
        workers: int,
        account: MemoryAccount,
        read_limit: Callable[[], int | None] = container_limit,
    ) -> None:
        self.bytes = 0
        """By how much the worker's part of the limit is below its memory_limit."""
        self._worker = worker.model_copy(update={"max_buffer_memory": worker.buffer_bytes, "workers": 1})
        self._workers = workers
        self._account = account
        self._read_limit = read_limit
        self._limit: int | None = worker.memory_limit
        self._shortfall = 0

    async def follow(self) -> None:
        while True:
            self.measure()
            await asyncio.sleep(STEP_SECONDS if self.step() else READ_SECONDS)

    def measure(self) -> None:
        worker, whole = self._worker, self._read_limit()
        first = worker.memory_limit
        limit = first if whole is None else min(whole // self._workers, first or whole)
        if limit == self._limit:
            return
        self._limit, self.bytes = limit, first - limit if first and limit else 0
        self._shortfall = self._room_under(first) - self._room_under(limit)
        _log.warning(
            "the container's memory limit is now %s; entries give up %d MiB of max_memory",
            "lifted" if whole is None else f"{whole // MiB} MiB",
            self._shortfall // MiB,
        )

    def _room_under(self, limit: int | None) -> int:
        most = int(self._worker.max_memory)
        return most if limit is None else min(most, max_memory_for_limit(self._worker, limit))

    def step(self) -> bool:
        """Takes as much from the entries as gets no write refused. Returns whether more is to be taken."""
        account = self._account
        wanted = min(self._shortfall, account.evictable_bytes())
        account.set_shortfall(min(wanted, account.shortfall + account.next_loan()))
        return account.shortfall < wanted
