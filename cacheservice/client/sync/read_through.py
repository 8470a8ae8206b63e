"""What read-through needs in threads. Its coroutines block instead of suspending."""

import threading
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

from cacheservice.client.batching.batch import LeasedRead
from cacheservice.client.loading.load import Completion
from cacheservice.client.loading.read_through import ReadThrough
from cacheservice.client.loading.single_flight import Stopped
from cacheservice.client.sync.nodes import run_to_completion
from cacheservice.client.values.functions import call_sync
from cacheservice.errors import CacheServiceError
from cacheservice.util.interruptions import raise_if_interrupted

T = TypeVar("T")


class BlockingReadThrough(ReadThrough):
    """Runs loaders and writers in the calling thread. Its coroutines need `run_loading`."""

    async def _call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return call_sync(function, *arguments)
        except StopIteration as error:
            raise Stopped(error) from None

    async def _lease_for_write(self, key: str) -> LeasedRead | None:
        """Sends a lone operation. Only a task needs a batch, which releases the lease if it is cancelled."""

        async def read() -> LeasedRead:
            [found] = await self._backend.poll({key: 0}, 0, exempt=frozenset([key]))
            if isinstance(found, CacheServiceError):
                raise found
            return found

        self.loads.refuse_recursion([key])
        return await self.loads.try_read(key, read) or None

    async def _end_write(self, key: str, last_step: Awaitable[None]) -> None:
        try:
            await last_step
        except CacheServiceError:
            raise
        except BaseException:
            await self._remove_after_failure(key)
            raise


def run_loading(call: Coroutine[Any, Any, T]) -> T:
    """Returns the result of one of BlockingReadThrough's coroutines."""
    try:
        return run_to_completion(call)
    except Stopped as stopped:
        raise stopped.args[0] from stopped.args[0].__cause__


def wait_in_thread(event: Completion, seconds: float) -> None:
    """Waits until the event is done, or the time has passed."""
    gate = threading.Lock()
    gate.acquire()

    def wake() -> None:
        try:
            gate.release()
        except RuntimeError as error:  # It has been woken already.
            raise_if_interrupted(error)

    event.wakers[wake] = None
    try:
        if not event.is_done:
            gate.acquire(timeout=seconds)
    finally:
        del event.wakers[wake]
