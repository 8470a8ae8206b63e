"""Read-through and write-through: one caller loads a missing value, and it is cached for all."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from inspect import iscoroutinefunction
from typing import Any, Final

from cacheservice.client.batching.batch import LeasedRead
from cacheservice.client.loading.load import Acquired, CachingOptions, Load, heard, is_cancelled, within
from cacheservice.client.loading.single_flight import SingleFlight
from cacheservice.client.loading.write_behind import UnsavedValues, WriteBehind, merged
from cacheservice.client.values.arguments import (
    Duration,
    WrongFunction,
    called,
    checked_milliseconds,
    checked_not_one,
    checked_texts,
)
from cacheservice.client.values.values import Values
from cacheservice.error_copies import copy_error
from cacheservice.errors import CacheServiceError, DeadlineExceeded, InvalidArgument, Unavailable, format_key
from cacheservice.futures import shield_quietly

_log = logging.getLogger(__name__)

MAX_REFRESHES = 1_000
"""Maximum number of refreshes in the background. Beyond it, callers wait for the refreshed value."""

TERMS_REMEMBERED = 1_000
"""Size of the cache of checked options. Most callers use the same ones again and again."""

_UNREADABLE: Final = object()

ManyLoader = Callable[[list[str]], Awaitable[Mapping[str, Any]]]
_Waits = dict[asyncio.Task[bytes | Load | None], str]
"""The keys that others are loading, by what waits for them."""


def loaded_on(
    ttl: Duration,
    stale: Duration,
    stale_if_error: Duration,
    absent_ttl: Duration,
    tags: Iterable[str],
    cache_if: Callable[[Any], bool] | None = None,
) -> CachingOptions:
    """Checks the options and returns them as Terms."""
    checked_not_one("tags", tags)
    terms = _durations(ttl, stale, stale_if_error, absent_ttl, tuple(tags))
    if cache_if is None:
        return terms
    if not callable(cache_if) or iscoroutinefunction(cache_if):
        raise TypeError(f"cache_if must be a function of the value, and not async, got {cache_if!r}")
    return replace(terms, cache_if=cache_if)


@lru_cache(TERMS_REMEMBERED, typed=True)
def _durations(
    ttl: Duration, stale: Duration, stale_if_error: Duration, absent_ttl: Duration, tags: tuple[str, ...]
) -> CachingOptions:
    return CachingOptions(
        checked_milliseconds("ttl", ttl),
        checked_milliseconds("stale", stale),
        checked_milliseconds("stale_if_error", stale_if_error),
        checked_milliseconds("absent_ttl", absent_ttl),
        checked_texts("tags", tags, "tag"),
    )


@dataclass(slots=True)
class LoadPlan:
    """The state of a read of several keys: the values found so far, and what to do about the others."""

    found: dict[str, Any]
    """Values by key, None for keys without one. Includes current values that are being refreshed."""
    due: list[Load]
    refreshes: list[Load]
    """Loads that refresh a value in `found`. Callers need not wait for them."""
    awaited: list[str]
    """Keys that other callers are loading."""
    errors: list[BaseException]
    unreadable: list[str] = field(default_factory=list)
    """Keys whose cached values this client's codec cannot decode."""
    wait_errors: list[BaseException] = field(default_factory=list)
    """Errors of the waits for other callers' loads."""

    def result(self) -> dict[str, Any]:
        """Returns the values. Raises the first error if there was any."""
        if self.errors:
            raise self.errors[0]
        if self.wait_errors:
            # An error that allows no copy is still shared. Its traceback has to be cleared at each raise.
            raise copy_error(self.wait_errors[0])
        return self.found


class ReadThrough:
    """Reads through the cache. `get` does so with an async loader; SyncClient calls the individual steps.

    Loads continue if their callers are cancelled.
    """

    def __init__(
        self,
        loads: SingleFlight,
        values: Values[Any],
        remove_unreadable: Callable[[str], Awaitable[object]],
        unsaved: UnsavedValues[WriteBehind] | None = None,
    ) -> None:
        self._loads = loads
        self._telemetry = loads.telemetry
        self._remove_unreadable = remove_unreadable
        self._values = values
        self._refreshing: set[asyncio.Task[Any]] = set()
        self._loading: set[asyncio.Task[Any]] = set()
        self._ending_writes: set[asyncio.Task[Any]] = set()
        self._is_closed = False
        self._unsaved = unsaved or UnsavedValues()

    async def get(
        self, keys: list[str], loader: ManyLoader, terms: CachingOptions, wait: float | None
    ) -> dict[str, Any]:
        """Returns the values of the distinct keys, None where there is none. Raises the first error.

        Calls `loader` once with all keys that are to be loaded here, and waits up to `wait` seconds for those
        that others are loading. Calls it again only for keys that the others failed to load.
        """
        return await self._get(await self.begin(keys), partial(self._call_loader, loader), terms, wait)

    async def get_one(
        self, key: str, loader: Callable[[], Awaitable[Any]], terms: CachingOptions, wait: float | None
    ) -> Any:
        """Like `get`, for a single key."""
        with self._telemetry.load_span("get_or_load"):
            acquired = await self._loads.acquire_one(key)
            if isinstance(acquired, LeasedRead):
                value = (
                    None if acquired.value is None else self._values.read(key, acquired.value, _UNREADABLE)
                )
                if value is not _UNREADABLE:
                    return value
                begun = await self._replaced(LoadPlan({}, [], [], [], [], [key]))
            else:
                begun = await self._begun(acquired)

            async def load(_: list[str]) -> dict[str, Any]:
                return {key: await self._call_loader(loader)}

            return (await self._get(begun, load, terms, wait))[key]

    async def _call_loader(self, loader: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
        with self._telemetry.time_loader() as timer:
            value = await called(loader, *arguments)
            timer.is_absent = value is None
        return value

    async def _get(
        self, begun: LoadPlan, loader: ManyLoader, terms: CachingOptions, wait: float | None
    ) -> dict[str, Any]:
        if begun.refreshes and len(self._refreshing) < MAX_REFRESHES:
            self._keep(self._refreshing, self._refresh(begun.refreshes, loader, terms))
        else:
            begun.due += begun.refreshes
        if begun.awaited:
            await asyncio.gather(
                self._load(begun, begun.due, loader, terms), self._load_awaited(begun, loader, terms, wait)
            )
        else:
            await self._load(begun, begun.due, loader, terms)
        return begun.result()

    async def write(
        self,
        key: str,
        value: Any,
        writer: Callable[[str, Any], Awaitable[object]],
        terms: CachingOptions,
        remove: Callable[[str], Awaitable[object]],
    ) -> None:
        """Writes the value to the origin, then caches it (write-through).

        It takes the key's lease before. If anybody else writes or invalidates the key in the meantime, the
        lease becomes void.
        """
        for queue in self._unsaved.queues_with(key):
            await queue.flush()  # Its older value must not reach the origin after this one.
        load = await self.begin_write(key, value, remove)
        # The origin may have changed from here on, so the last step goes on if the caller is cancelled.
        try:
            await called(writer, key, value)
        except GeneratorExit:
            raise  # The event loop was closed, and nothing can be awaited.
        except BaseException:
            await shield_quietly(self._keep(self._ending_writes, self.abort_write(load, key, remove)))
            raise
        await shield_quietly(self._keep(self._ending_writes, self.end_write(load, key, value, terms, remove)))

    async def begin(self, keys: list[str]) -> LoadPlan:
        return await self._begun(await self._loads.acquire(keys))

    async def _begun(self, acquired: Acquired) -> LoadPlan:
        begun = LoadPlan({}, [], [], [], [])
        self._sort(acquired, begun)
        return await self._replaced(begun) if begun.unreadable else begun

    async def _replaced(self, begun: LoadPlan) -> LoadPlan:
        """Removes entries that cannot be decoded, and prepares to load their values."""
        keys, begun.unreadable = begun.unreadable, []
        await asyncio.gather(*map(self._remove, keys))
        self._sort(await self._loads.acquire(keys), begun)
        # If the values are undecodable again, their writer is still active, for instance the previous version
        # of a service during a rolling update. They are then loaded without being cached.
        self._sort(self._loads.unleased(begun.unreadable), begun)
        return begun

    def _sort(self, acquired: Acquired, begun: LoadPlan) -> None:
        begun.awaited += acquired.awaited
        begun.errors += acquired.failed
        for key, value in acquired.found.items():
            if not self._put(begun, key, value):
                begun.unreadable.append(key)
        for load in acquired.loads:
            if load.current is not None and self._put(begun, load.key, load.current.value):
                begun.refreshes.append(load)
            else:
                begun.due.append(load)

    async def _remove(self, key: str) -> None:
        try:
            await self._remove_unreadable(key)
        except CacheServiceError as error:
            _log.debug("could not remove the cached value of %s: %s", format_key(key), error)

    async def wait(self, begun: LoadPlan, seconds: float | None) -> list[Load]:
        """Waits for the values that others are loading, until there are loads that are left to this caller.

        Returns these. They must be done at once: others may be waiting for them, and this caller for others
        of theirs. `begun.awaited` has the keys to wait for after that.
        """
        waits = self._waits(begun, seconds)
        again: list[Load] = []
        try:
            while waits and not again:
                again = await self._next(begun, waits)
        finally:
            for wait in waits:
                wait.cancel()
        return again

    async def _load_awaited(
        self, begun: LoadPlan, loader: ManyLoader, terms: CachingOptions, seconds: float | None
    ) -> None:
        """Like `wait`, but does the loads, and goes on waiting meanwhile."""
        waits = self._waits(begun, seconds)
        loading: list[asyncio.Task[None]] = []
        try:
            while waits:
                if again := await self._next(begun, waits):
                    loading.append(asyncio.create_task(self._load(begun, again, loader, terms)))
            await asyncio.gather(*loading)
        finally:
            for task in (*waits, *loading):
                task.cancel()

    def _waits(self, begun: LoadPlan, seconds: float | None) -> _Waits:
        return {asyncio.create_task(self._loads.wait(key, seconds)): key for key in begun.awaited}

    async def _next(self, begun: LoadPlan, waits: _Waits) -> list[Load]:
        """Takes out the waits that end next. Returns the loads that are left to this caller."""
        done, _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        again: list[Load] = []
        for wait in [wait for wait in waits if wait in done]:
            key = waits.pop(wait)
            begun.awaited.remove(key)
            try:
                result = wait.result()
            except (Exception, asyncio.CancelledError) as error:
                begun.wait_errors.append(error)
                continue
            if isinstance(result, Load):
                again.append(result)
            elif not self._put(begun, key, result):
                again += self._loads.unleased((key,)).loads
        return again

    async def settle(
        self, loads: Sequence[Load], values: Mapping[str, Any], terms: CachingOptions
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
            cached = [terms.cache_if is None or terms.cache_if(value) for value in found.values()]
            read = {key: self._as_read(key, data) for key, data in zip(found, encoded, strict=True)}
        except Exception as error:
            await self.give_up(loads, error)
            raise
        await self._loads.finish(loads, encoded, terms, cached)
        return read

    def _as_read(self, key: str, data: bytes | None) -> Any:
        value = None if data is None else self._values.read(key, data, _UNREADABLE)
        if value is _UNREADABLE:
            bound = "what the codec can decode again"
            raise InvalidArgument.of("value", bound, f"what it cannot, for {format_key(key)}")
        return value

    async def give_up(self, loads: Sequence[Load], error: BaseException | None) -> dict[str, Any] | None:
        """Ends the loads because of an error, or because nobody wants them any more (None).

        Returns stale values to use instead, if there is one for each load.
        """
        fallbacks = await asyncio.gather(*(self._loads.fail(load, error) for load in loads))
        kept = LoadPlan({}, [], [], [], [])
        for load, fallback in zip(loads, fallbacks, strict=True):
            if error is None or fallback is None or not self._put(kept, load.key, fallback.value):
                return None
        _log.warning("serving stale values, because loading %s failed: %r", _named(loads), error)
        return kept.found

    async def begin_write(
        self, key: str, value: Any, remove: Callable[[str], Awaitable[object]]
    ) -> Load | None:
        """Removes the key and takes its lease. Returns None if somebody else holds the lease.

        Refuses a value that the codec cannot handle, before the origin gets it.
        """
        if value is not None:
            self._as_read(key, self._values.encode(key, value))
        await remove(key)
        return next(iter((await self._loads.acquire([key])).loads), None)

    async def end_write(
        self,
        load: Load | None,
        key: str,
        value: Any,
        terms: CachingOptions,
        remove: Callable[[str], Awaitable[object]],
    ) -> None:
        """Caches the value. Removes the key unless the nodes confirm that the lease was still valid."""
        try:
            if load is not None:
                await self.settle([load], {key: value}, terms)
        finally:
            if load is None or not load.is_cached:
                await remove(key)

    async def abort_write(
        self, load: Load | None, key: str, remove: Callable[[str], Awaitable[object]]
    ) -> None:
        """Removes the key after its writer has raised: the origin may have committed the value anyway."""
        try:
            await remove(key)
        except CacheServiceError as error:
            _log.warning("could not remove %s after its writer failed: %s", format_key(key), error)
        finally:
            if load is not None:
                await self.give_up([load], None)

    async def close(self) -> None:
        """Lets writes finish, and cancels the loads in progress."""
        for queue in self._unsaved.queues():
            try:
                await queue.close()
            except (DeadlineExceeded, WrongFunction, RuntimeError) as error:  # The last: of another loop.
                _log.error("closing a client with values that are not saved: %s", error)
        if self._ending_writes:
            await asyncio.wait(self._ending_writes)
        self._is_closed = True
        tasks = [*self._refreshing, *self._loading]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        await self._loads.close()

    def _put(self, begun: LoadPlan, key: str, data: bytes | None) -> bool:
        """Decodes the value and adds it to `begun.found`. Returns False if it cannot be decoded."""
        value = None if data is None else self._values.read(key, data, _UNREADABLE)
        if value is _UNREADABLE:
            return False
        begun.found[key] = value
        return True

    async def _load(
        self, begun: LoadPlan, loads: list[Load], loader: ManyLoader, terms: CachingOptions
    ) -> None:
        if not loads:
            return
        loading = self._keep(self._loading, self._loaded(loads, loader, terms))
        try:
            # The load continues if this caller is cancelled, because others may be waiting for it.
            begun.found |= await shield_quietly(loading)
        except asyncio.CancelledError:
            if is_cancelled():
                for load in loads:
                    load.is_orphaned = True
                raise
            if not self._is_closed:
                raise  # The loader has waited for something else that was cancelled.
            begun.errors.append(Unavailable("the client was closed"))
        except Exception as error:
            begun.errors.append(error)

    async def _loaded(
        self, loads: Sequence[Load], loader: ManyLoader, terms: CachingOptions
    ) -> dict[str, Any]:
        unsaved, keys = self._unsaved.split([load.key for load in loads])
        try:
            with within(loads):
                values = merged(await loader(keys) if keys else {}, unsaved)
        except Exception as error:
            fallback = await self.give_up(loads, error)
            if fallback is None:
                raise
            return fallback
        except GeneratorExit:
            raise  # The event loop was closed, and nothing can be awaited.
        except BaseException:
            await self.give_up(loads, None)
            raise
        return await self.settle(loads, values, terms)

    async def _refresh(self, loads: Sequence[Load], loader: ManyLoader, terms: CachingOptions) -> None:
        try:
            await self._loaded(loads, loader, terms)
        except Exception as error:
            _log.warning("could not refresh %s: %r", _named(loads), error)

    @staticmethod
    def _keep(tasks: set[asyncio.Task[Any]], work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.create_task(work)
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        task.add_done_callback(heard)
        return task


def _named(loads: Sequence[Load]) -> str:
    others = f" and {len(loads) - 1} other keys" if len(loads) > 1 else ""
    return f"{format_key(loads[0].key)}{others}"
