"""Read-through and write-through: one caller loads a missing value, and it is cached for all."""

from __future__ import annotations

import asyncio
import logging
import math
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from inspect import iscoroutinefunction
from typing import Any, Final

from cacheservice.client.batching.batch import LeasedRead
from cacheservice.client.host import Host
from cacheservice.client.loading.load import (
    Acquired,
    CachingOptions,
    Load,
    consume_exception,
    is_cancelled,
    running_loads,
)
from cacheservice.client.loading.single_flight import SingleFlight
from cacheservice.client.loading.verification import compare
from cacheservice.client.loading.write_behind import UnsavedValues, WriteBehind, merged
from cacheservice.client.values.arguments import Duration, check_iterable, checked_milliseconds, checked_texts
from cacheservice.client.values.functions import WrongFunction, call_async
from cacheservice.client.values.values import Values
from cacheservice.errors import (
    CacheServiceError,
    DeadlineExceeded,
    InvalidArgument,
    Unavailable,
    format_key,
)
from cacheservice.util.error_copies import copy_error
from cacheservice.util.futures import shield_quietly

_log = logging.getLogger(__name__)

MAX_REFRESHES = 1_000
"""Maximum number of refreshes in the background. Beyond it, callers wait for the refreshed value."""

OPTIONS_CACHE_SIZE = 1_000
"""Size of the cache of checked options. Most callers use the same ones again and again."""

_UNDECODABLE: Final = object()

ManyLoader = Callable[[list[str]], Awaitable[Mapping[str, Any]]]
_Waits = dict[asyncio.Task[Any], str]
"""The keys that other callers are loading, by the task that waits for each."""


def load_options(
    ttl: Duration,
    stale: Duration,
    stale_if_error: Duration,
    absent_ttl: Duration,
    tags: Iterable[str],
    cache_if: Callable[[Any], bool] | None = None,
    *,
    background: bool = False,
) -> CachingOptions:
    """Validates the options of a read-through call, and converts its durations to milliseconds."""
    if type(tags) is not tuple:
        check_iterable("tags", tags)
    options = _checked_options(ttl, stale, stale_if_error, absent_ttl, tuple(tags), background)
    if cache_if is None:
        return options
    if not callable(cache_if) or iscoroutinefunction(cache_if):
        raise TypeError(f"cache_if must be a function of the value, and not async, got {cache_if!r}")
    return replace(options, cache_if=cache_if)


@lru_cache(OPTIONS_CACHE_SIZE, typed=True)
def _checked_options(
    ttl: Duration,
    stale: Duration,
    stale_if_error: Duration,
    absent_ttl: Duration,
    tags: tuple[str, ...],
    background: bool,
) -> CachingOptions:
    if not isinstance(background, bool):
        raise TypeError(f"background must be True or False, not {type(background).__name__}")
    return CachingOptions(
        checked_milliseconds("ttl", ttl),
        checked_milliseconds("stale", stale),
        checked_milliseconds("stale_if_error", stale_if_error),
        checked_milliseconds("absent_ttl", absent_ttl),
        checked_texts("tags", tags, "tag"),
        background=background,
    )


@dataclass(slots=True)
class LoadPlan:
    """The state of one read-through call: values found so far, loads to run, and keys to wait for."""

    found: dict[str, Any]
    """Values by key, None for keys without one. Includes current values that are being refreshed."""
    due: list[Load]
    refreshes: list[Load]
    """Loads that refresh a value in `found`. If one fails, that value is returned."""
    awaited: list[str]
    """Keys that other callers are loading."""
    errors: list[BaseException]
    undecodable: list[str] = field(default_factory=list)
    """Keys whose cached values this client's codec cannot decode."""
    wait_errors: list[BaseException] = field(default_factory=list)
    """Errors of the waits for other callers' loads."""
    called: float | None = None
    """When the call began, in monotonic seconds. It may share any load that began later."""

    def batches(self) -> tuple[list[Load], list[Load]]:
        """Returns the loads for each call of the loader. Verifications come last, to fail alone."""
        needed = [load for load in self.refreshes if not load.verify]
        return self.due + needed, [load for load in self.refreshes if load.verify]

    def result(self) -> dict[str, Any]:
        """Returns the values. Raises the first error if there was any."""
        if self.errors:
            raise self.errors[0]
        if self.wait_errors:
            # An error that allows no copy is still shared. Its traceback has to be cleared at each raise.
            raise copy_error(self.wait_errors[0])
        return self.found


@dataclass(slots=True)
class _Tasks:
    """The background work of a client and all its views."""

    refreshing: set[asyncio.Task[Any]] = field(default_factory=set)
    loading: set[asyncio.Task[Any]] = field(default_factory=set)
    loaders: dict[asyncio.Timeout, Sequence[Load]] = field(default_factory=dict)
    """The running loaders, by the scope through which `close` cancels each in its caller's task."""
    ending_writes: set[asyncio.Future[None]] = field(default_factory=set)
    is_closed: bool = False


class ReadThrough:
    """Reads through the cache. `get` does so with an async loader; SyncClient calls the individual steps.

    A loader runs in its caller's task, unless `CachingOptions.background` is set.
    """

    def __init__(
        self,
        loads: SingleFlight,
        values: Values[Any],
        host: Host[Any],
        unsaved: UnsavedValues[WriteBehind] | None = None,
        tasks: _Tasks | None = None,
    ) -> None:
        self._loads = loads
        self._telemetry = loads.telemetry
        self._host = host
        self._values = values
        self._tasks = tasks or _Tasks()
        self._unsaved = unsaved or UnsavedValues()

    def with_values(self, values: Values[Any]) -> ReadThrough:
        """Returns a ReadThrough for a view. Views share loads as bytes, and each caller decodes its own."""
        if values is self._values:
            return self
        return ReadThrough(self._loads, values, self._host, self._unsaved, self._tasks)

    async def get(
        self, keys: list[str], loader: ManyLoader, options: CachingOptions, wait: float | None
    ) -> dict[str, Any]:
        """Returns the values of the distinct keys, None where there is none. Raises the first error.

        Calls `loader` once with all keys that are to be loaded here, and waits up to `wait` seconds for those
        that others are loading. Calls it again only for keys that the others failed to load, or to verify.
        """
        return await self._get(await self.begin(keys), partial(self._call_loader, loader), options, wait)

    async def get_one(
        self, key: str, loader: Callable[[], Awaitable[Any]], options: CachingOptions, wait: float | None
    ) -> Any:
        """Returns the key's cached value, or loads it on a miss.

        Waits up to `wait` seconds for another loader.
        """
        with self._telemetry.load_span("get_or_load"):
            called = time.monotonic()
            acquired = await self._loads.acquire_one(key)
            if isinstance(acquired, LeasedRead):
                value = _decode(self._values, key, acquired.value)
                if value is not _UNDECODABLE:
                    return value
                plan = await self._replace_undecodable(LoadPlan({}, [], [], [], [], [key], called=called))
            else:
                plan = await self._plan(called, acquired)

            async def load(_: list[str]) -> dict[str, Any]:
                return {key: await self._call_loader(loader)}

            return (await self._get(plan, load, options, wait))[key]

    async def _call_loader(self, loader: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
        with self._telemetry.time_loader() as timer:
            value = await call_async(loader, *arguments)
            timer.is_absent = value is None
        return value

    async def _get(
        self, plan: LoadPlan, loader: ManyLoader, options: CachingOptions, wait: float | None
    ) -> dict[str, Any]:
        if plan.refreshes and options.background and len(self._tasks.refreshing) < MAX_REFRESHES:
            self._spawn(self._tasks.refreshing, self._refresh(plan.refreshes, loader, options))
            plan.refreshes = []
        for loads in plan.batches():
            await self._load(plan, loads, loader, options)
        now = asyncio.get_running_loop().time
        until = now() + (wait or 0)
        while plan.awaited:
            inherited = await self.wait(plan, None if wait is None else max(0.0, until - now()))
            await self._load(plan, inherited, loader, options)
        return plan.result()

    async def write(
        self,
        key: str,
        value: Any,
        writer: Callable[[str, Any], Awaitable[object]],
        options: CachingOptions,
    ) -> None:
        """Writes the value to the origin, then caches it (write-through).

        It takes the key's lease before. If anybody else writes or invalidates the key in the meantime, the
        lease becomes void.
        """
        for queue in self._unsaved.queues_with(key):
            await queue.flush()  # An older queued value must not reach the origin after this write.
        load = await self.begin_write(key, value)
        try:
            await call_async(writer, key, value)
        except GeneratorExit:
            raise  # The event loop was closed, and nothing can be awaited.
        except BaseException:
            await self.abort_write(load, key)
            raise
        await self.end_write(load, key, value, options)

    async def begin(self, keys: list[str], reads: dict[str, LeasedRead] | None = None) -> LoadPlan:
        return await self._plan(time.monotonic(), await self._loads.acquire(keys, reads))

    async def _plan(self, called: float, acquired: Acquired) -> LoadPlan:
        plan = LoadPlan({}, [], [], [], [], called=called)
        self._extend_plan(acquired, plan)
        return await self._replace_undecodable(plan) if plan.undecodable else plan

    async def _replace_undecodable(self, plan: LoadPlan) -> LoadPlan:
        """Removes entries that cannot be decoded, and prepares to load their values."""
        keys, plan.undecodable = plan.undecodable, []
        await asyncio.gather(*map(self._remove, keys))
        self._extend_plan(await self._loads.acquire(keys), plan)
        # If the values are undecodable again, their writer is still active, for instance the previous version
        # of a service during a rolling update. They are then loaded without being cached.
        self._extend_plan(self._loads.unleased(plan.undecodable), plan)
        return plan

    def _extend_plan(self, acquired: Acquired, plan: LoadPlan) -> None:
        plan.awaited += acquired.awaited
        plan.errors += acquired.failed
        for key, value in acquired.found.items():
            if not self._put(plan, key, value):
                plan.undecodable.append(key)
        for load in acquired.loads:
            if load.current is not None and self._put(plan, load.key, load.current.value):
                plan.refreshes.append(load)
            else:
                load.verify = False
                plan.due.append(load)

    async def _remove(self, key: str) -> None:
        try:
            await self._host.remove_undecodable(key, self._values)
        except CacheServiceError as error:
            _log.debug("could not remove the cached value of %s: %s", format_key(key), error)

    async def wait(self, plan: LoadPlan, seconds: float | None) -> list[Load]:
        """Waits for other callers' loads, until all have ended or this caller inherits some of them.

        Returns the inherited loads. Run them before waiting again, or two callers may deadlock.
        `plan.awaited` keeps the keys that are still pending.
        """
        waits = self._waits(plan, seconds)
        inherited: list[Load] = []
        try:
            while waits and not inherited:
                inherited = await self._next(plan, waits)
        finally:
            for wait in waits:
                wait.cancel()
        return inherited

    def _waits(self, plan: LoadPlan, seconds: float | None) -> _Waits:
        return {asyncio.create_task(self._wait_for(key, seconds, plan.called)): key for key in plan.awaited}

    async def _wait_for(self, key: str, seconds: float | None, called: float | None) -> Any:
        """Waits for another caller's load. Returns the decoded value, or a Load for this caller to run.

        If the value has another codec or schema, one caller loads again without caching, and the rest wait.
        """
        now = asyncio.get_running_loop().time
        deadline = None if seconds is None else now() + seconds
        while not isinstance(result := await self._loads.wait(key, seconds, called), Load):
            if (value := _decode(self._values, key, result)) is not _UNDECODABLE:
                return value
            if loads := self._loads.unleased((key,)).loads:
                return loads[0]
            seconds = None if deadline is None else max(0.0, deadline - now())
        return result

    async def _next(self, plan: LoadPlan, waits: _Waits) -> list[Load]:
        """Removes the next finished tasks from `waits`. Returns the loads that this caller inherits."""
        done, _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        inherited: list[Load] = []
        for wait in [wait for wait in waits if wait in done]:
            key = waits.pop(wait)
            plan.awaited.remove(key)
            try:
                result = wait.result()
            except (Exception, asyncio.CancelledError) as error:
                plan.wait_errors.append(error)
                continue
            if isinstance(result, Load):
                inherited.append(result)
            else:
                plan.found[key] = result
        return inherited

    async def complete(
        self, loads: Sequence[Load], values: Mapping[str, Any], options: CachingOptions
    ) -> dict[str, Any]:
        """Stores the loader's results. Returns the values as later readers get them; None if there is none.

        If a result cannot be used, for instance because the codec cannot encode it, marks all the loads as
        failed and raises the error.
        """
        try:
            if not isinstance(values, Mapping):
                kind = type(values).__name__
                raise TypeError(f"a loader of many keys must return a mapping of keys to values, not {kind}")
            found = {load.key: values.get(load.key) for load in loads}
            encoded = [
                None if value is None else self._values.encode(key, value) for key, value in found.items()
            ]
            cached = [options.cache_if is None or options.cache_if(value) for value in found.values()]
            read = {key: self._decode_loaded(key, data) for key, data in zip(found, encoded, strict=True)}
        except Exception as error:
            await self.abort(loads, error)
            raise
        results = list(zip(loads, encoded, cached, strict=True))
        verified = [result for result in results if result[0].verify]
        with self._loads.ending(loads):
            await self._loads.finish([result for result in results if not result[0].verify], options)
            if verified:
                are_stale = await asyncio.gather(*(self._verify(*result) for result in verified))
                for (load, _, _), is_stale in zip(verified, are_stale, strict=True):
                    if load.current is not None and not is_stale:
                        read[load.key] = _decode(self._values, load.key, load.current.value)
        return read

    async def _verify(self, load: Load, loaded: bytes | None, is_cacheable: bool) -> bool:
        """Reports whether the cached value differs. Returns whether it is stale, and deletes it then."""
        key, current = load.key, load.current
        found = compare(self._values, key, current.value, loaded) if current and is_cacheable else None
        response = await self._loads.report(load, found)
        if response.stale_version:
            _log.warning(
                "%s is stale; it was written %.1f s ago", format_key(key), response.stale_age_seconds
            )
            try:
                await self._host.delete(key, if_version=response.stale_version)
            except CacheServiceError as error:
                _log.warning("could not delete %s: %s", format_key(key), error)
        return response.stale_version > 0

    def _decode_loaded(self, key: str, data: bytes | None) -> Any:
        if data is None and not self._values.allows_absence:
            raise InvalidArgument.of("value", "of the function's return type", f"None for {format_key(key)}")
        value = _decode(self._values, key, data)
        if value is _UNDECODABLE:
            bound = "a value that the codec can decode again"
            raise InvalidArgument.of("value", bound, f"an undecodable one for {format_key(key)}")
        return value

    async def abort(self, loads: Sequence[Load], error: BaseException | None) -> dict[str, Any] | None:
        """Ends the loads because of an error, or because no caller wants them any more (None).

        Returns stale values to use instead, if there is one for each load.
        """
        with self._loads.ending(loads):
            fallbacks = await asyncio.gather(*(self._loads.fail(load, error) for load in loads))
        kept = LoadPlan({}, [], [], [], [])
        for load, fallback in zip(loads, fallbacks, strict=True):
            if error is None or fallback is None or not self._put(kept, load.key, fallback.value):
                return None
        _log.warning("serving stale values, because loading %s failed: %r", _format_keys(loads), error)
        return kept.found

    async def begin_write(self, key: str, value: Any) -> Load | None:
        """Removes the key and takes its lease. Returns None if somebody else holds the lease.

        Refuses a value that the codec cannot handle, before the origin gets it.
        """
        if value is not None:
            self._decode_loaded(key, self._values.encode(key, value))
        await self._host.delete(key)
        load = next(iter((await self._loads.acquire([key])).loads), None)
        if load is not None:
            load.verify = False
        return load

    async def end_write(self, load: Load | None, key: str, value: Any, options: CachingOptions) -> None:
        """Caches the value. Removes the key unless the nodes confirm that the lease was still valid."""
        with self._ending_write(load, key):
            try:
                if load is not None:
                    await self.complete([load], {key: value}, options)
            except Exception:
                await self._host.delete(key)
                raise
            if load is None or not load.is_cached:
                await self._host.delete(key)

    async def abort_write(self, load: Load | None, key: str) -> None:
        """Removes the key after its writer has raised: the origin may have committed the value anyway."""
        with self._ending_write(load, key):
            try:
                await self._host.delete(key)
            except CacheServiceError as error:
                _log.warning("could not remove %s after its writer failed: %s", format_key(key), error)
            if load is not None:
                await self.abort([load], None)

    @contextmanager
    def _ending_write(self, load: Load | None, key: str) -> Iterator[None]:
        """Makes `close` wait for the block. If that is cancelled, deletes the key ahead of later writes."""
        ended = asyncio.Future[None]()
        self._delay_close(ended)
        try:
            with self._loads.ending([] if load is None else [load]):
                yield
        except asyncio.CancelledError:
            self._delay_close(self._host.delete_ahead(key))
            raise
        finally:
            if not ended.get_loop().is_closed():
                ended.set_result(None)

    def _delay_close(self, until: asyncio.Future[None]) -> None:
        self._tasks.ending_writes.add(until)
        until.add_done_callback(self._tasks.ending_writes.discard)

    async def close(self) -> None:
        """Lets writes finish, and cancels the loads in flight."""
        for queue in self._unsaved.queues():
            try:
                await queue.close()
            except (DeadlineExceeded, WrongFunction, RuntimeError) as error:  # RuntimeError: wrong loop.
                _log.error("closing a client with values that are not saved: %s", error)
        while self._tasks.ending_writes:
            await asyncio.wait(self._tasks.ending_writes)
        self._tasks.is_closed = True
        tasks = [*self._tasks.refreshing, *self._tasks.loading]
        loads = [load for each in self._tasks.loaders.values() for load in each]
        for scope in self._tasks.loaders:
            if not scope.expired():
                scope.reschedule(-math.inf)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        if loads:
            await self.abort(loads, None)
        await self._loads.close()

    def _put(self, plan: LoadPlan, key: str, data: bytes | None) -> bool:
        """Decodes the value and adds it to `plan.found`. Returns False if it cannot be decoded."""
        value = _decode(self._values, key, data)
        if value is _UNDECODABLE:
            return False
        plan.found[key] = value
        return True

    async def _load(
        self, plan: LoadPlan, loads: list[Load], loader: ManyLoader, options: CachingOptions
    ) -> None:
        if not loads:
            return
        try:
            if options.background:
                loading = self._spawn(self._tasks.loading, self._run_loader(loads, loader, options))
                plan.found |= await shield_quietly(loading)
            else:
                plan.found |= await self._run_loader(loads, loader, options)
        except asyncio.CancelledError:
            if is_cancelled() or not (self._tasks.is_closed or loads[0].verify):
                raise  # Perhaps the loader has waited for something else that was cancelled.
            if not loads[0].verify:
                plan.errors.append(Unavailable("the client was closed"))
        except Exception as error:
            if all(load.current is not None and load.key in plan.found for load in loads):
                _log.warning("could not refresh %s: %r", _format_keys(loads), error)
            else:
                plan.errors.append(error)

    async def _run_loader(
        self, loads: Sequence[Load], loader: ManyLoader, options: CachingOptions
    ) -> dict[str, Any]:
        """What a cancelled loader returns or raises all the same may be incomplete, so it is not stored."""
        cancellations = _count_cancellations()
        try:
            unsaved, keys = self._unsaved.split([load.key for load in loads], self._values)
            async with asyncio.timeout(None) as scope:
                self._tasks.loaders[scope] = loads
                try:
                    with running_loads(loads):
                        values = merged(await loader(keys) if keys else {}, unsaved)
                finally:
                    del self._tasks.loaders[scope]
            if scope.expired():
                raise TimeoutError
        except Exception as error:
            if self._tasks.is_closed:
                raise Unavailable("the client was closed") from None
            if _count_cancellations() > cancellations and not _comes_from_group(error):
                _abandon(loads)
                raise asyncio.CancelledError from error
            fallback = await self.abort(loads, error)
            if fallback is None:
                raise
            return fallback
        except BaseException:
            _abandon(loads)
            raise
        if _count_cancellations() > cancellations:
            _abandon(loads)
            if sys.version_info >= (3, 13):
                raise asyncio.CancelledError
            return {load.key: values.get(load.key) for load in loads if not load.verify}
        return await self.complete(loads, values, options)

    async def _refresh(self, loads: Sequence[Load], loader: ManyLoader, options: CachingOptions) -> None:
        try:
            await self._run_loader(loads, loader, options)
        except Exception as error:
            _log.warning("could not refresh %s: %r", _format_keys(loads), error)

    @staticmethod
    def _spawn(tasks: set[asyncio.Task[Any]], work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.create_task(work)
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        task.add_done_callback(consume_exception)
        return task


def _count_cancellations() -> int:
    """Before Python 3.13, a TaskGroup whose child has failed also counts as a cancellation of its task."""
    task = asyncio.current_task()
    return task.cancelling() if task else 0


def _comes_from_group(error: BaseException | None) -> bool:
    """Whether the error is an exception group, or was raised while one was handled."""
    return error is not None and (isinstance(error, ExceptionGroup) or _comes_from_group(error.__context__))


def _abandon(loads: Iterable[Load]) -> None:
    for load in loads:
        load.abandon()  # It does not wait for the node, which may hang.


def _decode(values: Values[Any], key: str, data: bytes | None) -> Any:
    """Returns the value, None for an absence, or _UNDECODABLE."""
    if data is None:
        return None if values.allows_absence else _UNDECODABLE
    return values.read(key, data, _UNDECODABLE)


def _format_keys(loads: Sequence[Load]) -> str:
    others = f" and {len(loads) - 1} other keys" if len(loads) > 1 else ""
    return f"{format_key(loads[0].key)}{others}"
