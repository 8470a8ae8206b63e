"""What read-through needs in threads. Its coroutines block instead of suspending."""

from __future__ import annotations

import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from importlib import import_module
from typing import Any, TypeVar

from cacheservice.client.batching.batch import LeasedRead
from cacheservice.client.loading.load import Completion, Load
from cacheservice.client.loading.read_through import Loader, ReadThrough
from cacheservice.client.loading.single_flight import Stopped
from cacheservice.client.sync.nodes import run_to_completion
from cacheservice.client.values.functions import call_sync
from cacheservice.driver.v1.driver_pb2 import DELETE_CAUSE_UNSTORED_WRITE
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

    async def _produce(self, loads: Sequence[Load], loader: Loader) -> tuple[dict[str, Any], dict[str, str]]:
        if not (loader.options.follows_transactions and (django := django_transactions())):
            return await super()._produce(loads, loader)
        with django.watching_queries() as is_private:  # Encoding runs the queries of a lazy value.
            found, reasons = await super()._produce(loads, loader)
        return found, dict.fromkeys(
            found, "it was read in a database transaction"
        ) if is_private() else reasons

    async def _lease_for_write(self, key: str) -> LeasedRead | None:
        """Sends a lone operation. Only a task needs a batch, which releases the lease if it is cancelled."""

        async def read() -> LeasedRead:
            [found] = await self._backend.poll({key: 0}, 0, exempt=frozenset([key]))
            if isinstance(found, CacheServiceError):
                raise found
            return found

        self.loads.refuse_recursion([key])
        return await self.loads.try_read(key, read) or None

    async def _write_origin(self, key: str, value: Any, writer: Callable[..., Any]) -> bool:
        if not (django := django_transactions()):
            return await super()._write_origin(key, value, writer)
        with django.watching_queries() as is_private:
            await super()._write_origin(key, value, writer)
        if not is_private():
            return True
        django.after_commits(lambda: run_loading(self._remove(key, DELETE_CAUSE_UNSTORED_WRITE)))
        return False

    async def _end_write(self, key: str, last_step: Awaitable[None]) -> None:
        try:
            await last_step
        except CacheServiceError:
            raise
        except BaseException:
            await self._remove_after_failure(key)
            raise


def django_transactions() -> Any:
    """Returns the adapter for Django's transactions if the process uses its ORM, or else None.

    It is found by name, because a program that only uses the client imports no adapter.
    """
    if "django.db" not in sys.modules or sys.modules["django"].VERSION < (4, 2):
        return None
    return import_module("cacheservice.contrib.django_transactions")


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
