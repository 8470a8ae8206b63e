"""The client behind the adapters: one for the whole process, whose failures do not reach the application."""

import asyncio
import logging
import time
import zlib
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import islice
from math import inf
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from cacheservice import Client, SyncClient
from cacheservice.client.batching.batch import is_too_large
from cacheservice.client.client import ClientHost
from cacheservice.client.cluster.placement import is_among
from cacheservice.client.commands import Commands, delete_unstored, set_loaded
from cacheservice.client.keys.spelling import throwaway_key
from cacheservice.client.loading.backend import Fill
from cacheservice.client.loading.circuit_breaker import CircuitBreaker
from cacheservice.client.loading.error_kinds import ErrorKind, IsOutage, error_kind
from cacheservice.client.loading.executor_calls import track_executor_calls
from cacheservice.client.loading.held_values import HeldValue, store_held
from cacheservice.client.loading.load import CachingOptions, Load, enclosing_loads, enter_loads
from cacheservice.client.loading.read_through import OPTIONS_CACHE_SIZE, load_options
from cacheservice.client.loading.uncached import STREAKS, CacheIf, Reason
from cacheservice.client.scan import PAGE_SIZE
from cacheservice.client.sync.client import SyncClientHost
from cacheservice.client.transactions.reads import Reads
from cacheservice.client.values.arguments import Duration, checked_seconds
from cacheservice.client.values.keys import checked_key
from cacheservice.client.values.results import EntryInfo
from cacheservice.client.values.values import STORED, decompress
from cacheservice.contrib.lifetime import is_long_lived
from cacheservice.contrib.shared.failed_writes import FailedWrites, Kind
from cacheservice.contrib.shared.key_patterns import KeyPattern
from cacheservice.contrib.shared.retention import Retention, retained_keys
from cacheservice.errors import (
    CacheServiceError,
    DeadlineExceeded,
    InvalidArgument,
    LoadFailed,
    RecursiveLoad,
    ResourceExhausted,
    Unavailable,
    WrongKind,
)
from cacheservice.util.address import split_list
from cacheservice.util.interruptions import raise_if_interrupted

T = TypeVar("T")
Work: TypeAlias = Callable[[Commands[bytes]], Coroutine[Any, Any, T]]
IsReadable: TypeAlias = Callable[[str, bytes], bool]
"""Whether an adapter has a use for a key's value. If not, the key counts as missing."""

_log = logging.getLogger(__name__)


REFUSED: Final = (InvalidArgument, ResourceExhausted)
"""Errors with which nodes reject a value, for instance as too large. The old value must then be deleted."""
_NO_RESPONSE: Final = (Unavailable, DeadlineExceeded)
_THROWAWAY_SECONDS: Final = 0.001
_UNLESS_EMPTY: Final = CacheIf(None, bool)
NO_LOAD_SECONDS: Final = 0.001
"""Nodes would otherwise take the whole transaction for the load, and refresh the value early."""

_clients: dict[str, SharedClient] = {}


class _Write(NamedTuple):
    """What a call changes, which decides whether its failure may be hidden."""

    key: str
    """One of its keys, or their prefix."""
    is_deletion: bool = False


_NO_WRITE: Final = _Write("")


class Claim(NamedTuple):
    """The result of a read with a lease: the cached value, or the obligation to load it."""

    value: bytes | None = None
    load: Load | None = None
    """The lease, which other callers wait on until `fill` or `abort` is called, or it is dropped.

    If both this and `value` are None, the caller computes a value without caching it.
    """
    has_waited: bool = False
    """Whether the value was missing, and another caller has made it."""
    is_outdated: bool = False
    """Whether the value was invalidated while it was made, so that it serves only this call."""


class SharedClient:
    """A process-wide SyncClient whose calls return a fallback value when the cache fails.

    The first failure is logged as a warning. After three consecutive calls without a response, a circuit
    breaker lets only one call per second through. With `raise_errors`, all errors reach the application.

    If an unconditional write fails, its keys are misses until `failed_writes` has removed their entries. The
    `scope` of such a write is the prefix of all keys of its adapter. A write of retained keys raises instead,
    as does a deletion in a process that may not live to repeat it, or for which there is no room.
    """

    def __init__(self, targets: Sequence[str], options: Mapping[str, Any]) -> None:
        others = dict(options)
        self._raises = bool(others.pop("raise_errors", False))
        wait = others.pop("wait", None)
        self._wait = None if wait is None else checked_seconds("wait", wait)
        self.client = SyncClient(targets, **others)
        self.is_outage: IsOutage | None = others.get("is_outage")
        self._host = SyncClientHost(self.client)
        self._host.leave_repeats_to_adapter()
        self.count_uncached = self._host.count_uncached
        self._circuit = CircuitBreaker()
        self._retention = Retention(self._host)
        self._last_refusal = "", 0
        """The reason and the second of the last refusal that was logged."""
        self.failed_writes = FailedWrites(self.client, self._circuit, self._retention)

    @classmethod
    def of(cls, targets: str | Sequence[str], options: Mapping[str, Any]) -> SharedClient:
        """Returns this process's client for these nodes and options.

        Frameworks create their backends for each thread, or even for each request. `targets` may be a single
        str with commas or semicolons between the addresses.
        """
        if isinstance(targets, str):
            targets = split_list(targets.replace(";", ","))
        name = repr((list(targets), sorted(options.items())))
        known = _clients.get(name)
        # Without a lock, which a fork could leave locked. A client that loses the race has not connected yet.
        return _clients.setdefault(name, cls(targets, options)) if known is None else known

    def get(self, key: str) -> bytes | None:
        return None if self.failed_writes.covers(key) else self._guarded(self.client.get, key, None)

    def get_many(self, keys: Sequence[str]) -> dict[str, bytes]:
        if self.failed_writes:
            keys = [key for key in keys if not self.failed_writes.covers(key)]
        return self._guarded(self.client.get_many, keys, {}) if keys else {}

    def ttl(self, key: str, is_readable: IsReadable) -> float | None:
        """Returns the remaining time to live in seconds, 0 if there is no limit; None for a miss."""
        found = None if self.failed_writes.covers(key) else self._guarded(self.client.lookup, key, None)
        if found is None or found.value is None or found.stale or not is_readable(key, found.value):
            return None
        return found.ttl or 0

    def keys(self, prefix: str) -> Iterator[str]:
        """Yields the keys with this prefix that have a value, some perhaps twice. Ends if the cache fails."""
        entries = self.client.scan(prefix)

        def take(count: int) -> list[EntryInfo[bytes]]:
            page = list(islice(entries, count))
            if entries.unreachable and not page:
                raise Unavailable(f"the keys of {', '.join(entries.unreachable)} could not be listed")
            return page

        while page := self._guarded(take, PAGE_SIZE, None):
            for entry in page:
                if not (entry.absent or entry.expired or self.failed_writes.covers(entry.key)):
                    yield entry.key

    def delete_matching(self, pattern: KeyPattern, scope: str) -> int:
        """Deletes the matching entries, and returns how many there were; 0 if that has to wait."""
        deleted = self._guarded(self._host.command, pattern.delete, None, _Write(scope, is_deletion=True))
        if deleted is None:
            self._delete_later("pattern", [pattern.text], scope)
        return deleted or 0

    def call(self, keys: Collection[str], work: Work[T], fallback: T, *, is_fill: bool = False) -> T:
        """Runs `work`, which writes keys of one namespace, in this thread. Returns `fallback` if that fails.

        With `is_fill`, it stores a loaded value, so that not even a retained key's error is raised.
        """
        return self._call(keys, work, fallback, _NO_WRITE if is_fill else _Write(next(iter(keys), "")))

    def _call(self, keys: Collection[str], work: Work[T], fallback: T, written: _Write) -> T:
        if self.failed_writes.settle(keys) or self._must_raise(written):
            return self._guarded(self._host.command, work, fallback, written)
        return fallback

    def set_many(
        self, values: Mapping[str, bytes], ttl: Duration, scope: str, *, is_loaded: bool = False
    ) -> bool:
        """Writes the values, or else removes the old ones. Returns whether all were written.

        With `is_loaded`, they get the default time to live of loaded values in place of `ttl`.
        """
        outdated, unstored = set(values), dict[str, CacheServiceError]()

        async def work(cache: Commands[bytes]) -> bool:
            errors = await (set_loaded(cache, values) if is_loaded else _write(cache, values, ttl))
            outdated.intersection_update(errors)
            if refused := {key: error for key, error in errors.items() if isinstance(error, REFUSED)}:
                outdated.difference_update(await _delete_refused(cache, refused))
                # The client has counted those of `set` that are too large.
                unstored.update(each for each in refused.items() if is_loaded or not is_too_large(each[1]))
            if errors:
                raise next(iter(errors.values()))
            return True

        is_written = self.call(values, work, False)
        for key, error in unstored.items():
            self.count_uncached(key, Reason.SET_BECAME_DELETION, error.message)
        if is_written and values:
            STREAKS.stored(next(iter(values)))
        if outdated:
            self.failed_writes.add("key", outdated, scope, is_deletion=False)
        return is_written

    def delete_many(self, keys: Sequence[str], scope: str) -> int | None:
        """Deletes the entries, and returns how many there were; None if that has to wait for the cache."""

        async def work(cache: Commands[bytes]) -> int | None:
            return await (cache.delete(keys[0]) if len(keys) == 1 else cache.delete_many(keys))

        if (deleted := self._call(keys, work, None, _Write(next(iter(keys), ""), is_deletion=True))) is None:
            self._delete_later("key", keys, scope)
        return deleted

    def clear(self, scope: str) -> None:
        """Removes all entries with this prefix, now or when the cache is back."""
        cleared = self._guarded(self.client.invalidate_prefix, scope, None, _Write(scope, is_deletion=True))
        if cleared is None:
            self._delete_later("prefix", [scope], scope)
        elif cleared.unreachable:
            _log.warning("clear() has not reached these nodes yet: %s", ", ".join(cleared.unreachable))

    async def invalidate_tag(self, tag: str, scope: str) -> bool:
        """Removes the entries with the tag, now or when the cache is back. Returns whether all nodes have."""
        invalidated = await self.acall(
            lambda cache: cache.invalidate_tag(tag), None, _Write(scope, bool(tag))
        )
        if invalidated is None and tag:  # No entry has the empty tag, and nodes would refuse its whole batch.
            self._delete_later("tag", [tag], scope)
        return invalidated is not None and not invalidated.unreachable

    def _delete_later(self, kind: Kind, names: Sequence[str], scope: str) -> None:
        if not self.failed_writes.add(kind, names, scope):
            raise Unavailable(
                "a deletion has failed, and too many others wait to be repeated; its old values stay"
            )

    def _guarded(
        self, call: Callable[[Any], T], argument: object, fallback: T, written: _Write = _NO_WRITE
    ) -> T:
        if not (self._circuit.may_call() or self._must_raise(written)):
            return fallback
        began = time.monotonic()
        try:
            result = call(argument)
        except CacheServiceError as error:
            if written.key and not isinstance(error, _NO_RESPONSE):
                self._retention.ask_if_unknown()
            self.failed(error, began, written)
            return fallback
        self._circuit.succeeded()
        return result

    async def acall(
        self, work: Callable[[Client], Coroutine[Any, Any, T]], fallback: T, written: _Write = _NO_WRITE
    ) -> T:
        """Runs `work` with the asyncio client, from any event loop. Returns `fallback` if the cache fails."""
        if not (self._circuit.may_call() or self._must_raise(written)):
            return fallback
        began = time.monotonic()
        try:
            result = await self.client.acall(work)
        except CacheServiceError as error:
            self.failed(error, began, written)
            return fallback
        except asyncio.CancelledError:
            self._circuit.cancelled(began)
            raise
        self._circuit.succeeded()
        return result

    def load(self, key: str, loader: Callable[[str], bytes], ttl: float) -> bytes | None:
        """Returns the value, which one caller in all processes loads (`SyncClient.get_or_load`).

        Returns None if the cache fails, and in the key's own loader: the caller must then compute the value
        itself. `loader` must not return an empty value. Raises like `claim` while the key is paused.
        After a failed write, `loader` is given a throwaway key. Its value may be old: do not store it.
        """
        began, has_loaded = time.monotonic(), False
        if self.failed_writes.covers(key):
            key, ttl = throwaway_key(key), _THROWAWAY_SECONDS

        def load(key: str) -> bytes:
            nonlocal has_loaded
            has_loaded = True
            # Adapters verify no hits. An empty value is not cached or compared.
            return b"" if enclosing_loads()[-1].verify else loader(key)

        try:
            host = self._host
            call = host.loading().get_one(
                checked_key(key), load, (key,), host.values, _options(ttl), self._wait
            )
            data: bytes | None = host.run_loading(call)
        except CacheServiceError as error:
            if has_loaded:
                raise  # The loader's own error.
            self._not_loaded(error, began)
            return None
        return data

    def load_uncached(self, key: str, loader: Callable[[], T]) -> T:
        """Returns the result of `loader` for this caller alone, within the limit on loads."""
        results: list[T] = []

        def load(_name: str) -> bytes:
            results.append(loader())
            return b""

        self.load(throwaway_key(key), load, _THROWAWAY_SECONDS)
        return results[0] if results else loader()

    def store_held(self, values: Iterable[tuple[str, bytes, float, float]]) -> None:
        """Stores keys with their values, times to live, and `HeldValue.since`, if they are unchanged."""
        host = self._host
        held = [
            HeldValue(Fill(key, b"", host.values.encode(key, data), _options(ttl), NO_LOAD_SECONDS), since)
            for key, data, ttl, since in values
            if not self.failed_writes.covers(key)
        ]
        if held and not self.is_failing:
            host.run_loading(store_held(host.loads, host.loads.backend.host, held, self.count_uncached))

    async def aload(self, key: str, loader: Callable[[str], Awaitable[bytes]], ttl: float) -> bytes | None:
        """Like `load`, with an async loader."""
        if self.failed_writes.covers(key):
            key, ttl = throwaway_key(key), _THROWAWAY_SECONDS
        value, load, *_ = await self.claim(key)
        if load is None:
            return value
        try:
            with Reads() as reads:
                data = await loader(key)
        except Exception as error:
            stale = await self.abort(load, error, error_kind(error, self.is_outage))
            raise_if_interrupted(error)
            if stale is None:
                raise
            return stale
        except BaseException:
            self.abandon(load)
            raise
        if cause := reads.withheld() or next((each.cause for each in reads.writers()), ""):
            self.abandon(load)
            self.count_uncached(key, Reason.TRANSACTION, cause)
        else:
            await self.fill(load, data, CachingOptions(ttl_ms=max(1, round(ttl * 1_000))))
        return data

    async def discard_unreadable(self, key: str, is_readable: IsReadable) -> None:
        """Removes such a value, so that the next `claim` gets the lease."""
        await self.acall(lambda cache: remove_unreadable(cache, key, is_readable), False)

    async def claim(self, key: str) -> Claim:
        """Returns the key's value or its lease. Waits while another caller holds the lease.

        The caller counts as a loader until its load ends. While the key is paused, raises LoadFailed, or the
        loader's exception if that ran in this process. The key's own loader gets an empty Claim.
        """
        if (kept := self._host.kept(key)) is not None:
            return Claim(kept)
        began = time.monotonic()
        try:
            call = await self.client.acall(
                lambda cache: ClientHost(cache).loading().claim(key, self._host.values, self._wait),
                is_repeatable=True,
            )
        except CacheServiceError as error:
            self._not_loaded(error, began)
            return Claim()
        if not call.due:
            return Claim(call.found[key], None, call.has_waited, call.is_outdated)
        track_executor_calls(self._host.loads.backend.host.known_topology())
        enter_loads(call.due)
        return Claim(load=call.due.pop())

    async def take_permit(self, key: str) -> Load | None:
        """Returns a load to end after uncached work for the key; None without a limit. See `claim`."""
        loads = self._host.loads
        origin = loads.origins.of(key, loads.backend.host.known_topology())
        return None if origin is None or origin.share == inf else (await self.claim(throwaway_key(key))).load

    async def fill(self, load: Load, data: bytes, options: CachingOptions) -> None:
        """Caches a loaded value, and passes it to the waiting callers."""
        encoded = self._host.values.encode(load.key, data)
        await self.client.acall(lambda cache: ClientHost(cache).loading().complete(load, encoded, options))

    async def abort(
        self, load: Load, error: Exception, kind: ErrorKind, tags: tuple[str, ...] = ()
    ) -> bytes | None:
        """Reports a failed load to the waiting callers. Returns a stale value if one may be served."""
        found = await self.client.acall(
            lambda cache: ClientHost(cache).loading().fail([load], error, kind, self._host.values, tags)
        )
        return None if found is None else found.get(load.key)

    def abandon(self, load: Load) -> None:
        """Gives a load up, so that a waiting caller is next."""
        self._host.loads.abandon([load])

    @property
    def is_failing(self) -> bool:
        """Whether the last calls have had no response."""
        return self._circuit.is_open

    def is_retained(self, key: str) -> bool:
        """Whether the key is in a journaled, strict or noeviction namespace, as far as a node has said."""
        if not self.is_failing:
            self._retention.ask_if_unknown()
        return self._retention.covers(key)

    def any_node_responds(self) -> bool:
        """Asks for the topology, which tells the failure of one node from that of the cache."""
        try:
            self._retention.ask()
        except CacheServiceError:
            return False
        self._circuit.succeeded()
        return True

    def _must_raise(self, written: _Write) -> bool:
        if self._raises or (written.key and self._retention.covers(written.key)):
            return True
        return written.is_deletion and not is_long_lived()

    def _not_loaded(self, error: CacheServiceError, began: float) -> None:
        if isinstance(error, RecursiveLoad):
            return  # The cache has not failed, and the application would work without it.
        if isinstance(error, LoadFailed):  # If everybody loaded now, the database would not recover.
            own = error.__cause__ or error
            raise own from own.__cause__
        self.failed(error, began)

    def failed(self, error: CacheServiceError, began: float, written: _Write = _NO_WRITE) -> None:
        """Records or raises the error of a call that started at `began`, a time of the monotonic clock."""
        if self._must_raise(written):
            raise error
        self._circuit.failed(began, error)
        # Django repeats the `add` of a new session 10,000 times.
        if not isinstance(error, _NO_RESPONSE) and self._last_refusal != (error.reason, int(began)):
            self._last_refusal = error.reason, int(began)
            _log.warning("the cache refused a call: %s", error)


@lru_cache(OPTIONS_CACHE_SIZE)
def _options(ttl: float) -> CachingOptions:
    """Those of `load`. Checking them in each call would take a twentieth of a hit."""
    return load_options(ttl, 0, 0, 0, (), _UNLESS_EMPTY)


async def remove_unreadable(cache: Commands[bytes] | Client, key: str, is_readable: IsReadable) -> bool:
    """Deletes the key's value if it cannot be read. Returns False if the key has something else."""
    try:
        found = await cache._view(STORED).lookup(key)  # noqa: SLF001
    except WrongKind:  # No adapter has written it.
        return False
    if found.value is not None:
        if is_stored_readable(key, found.value, is_readable):
            return False
        await cache.delete(key, if_version=found.version)
    return True


def is_stored_readable(key: str, stored: bytes, is_readable: IsReadable) -> bool:
    """Takes the bytes as the nodes store them, whose compression may be damaged."""
    try:
        data = decompress(stored)
    except ValueError, zlib.error:
        return False
    return is_readable(key, data)


async def _delete_refused(cache: Commands[bytes], refused: Mapping[str, CacheServiceError]) -> set[str]:
    """Deletes the old values of refused writes, unless they are retained. Returns the deleted keys."""
    try:
        retained = await retained_keys(cache)
    except CacheServiceError:
        return set()
    outdated = {key: error for key, error in refused.items() if not is_among(key, retained)}
    return outdated.keys() - (await delete_unstored(cache, outdated)).keys()


async def _write(
    cache: Commands[bytes], values: Mapping[str, bytes], ttl: Duration
) -> dict[str, CacheServiceError]:
    """Writes the values, a single one without the cost of a batch. Returns the errors by key."""
    if len(values) != 1:
        written = await cache.set_many(values, ttl, return_errors=True)
        return {key: error for key, error in written.items() if isinstance(error, CacheServiceError)}
    [(key, value)] = values.items()
    try:
        await cache.set(key, value, ttl)
    except CacheServiceError as error:
        return {key: error}
    return {}
