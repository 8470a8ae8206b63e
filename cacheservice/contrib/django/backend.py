"""The methods of Django's cache, and those that django-redis adds."""

import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, Final, TypeVar
from weakref import WeakValueDictionary

from asgiref.sync import async_to_sync, sync_to_async
from django.core.cache.backends.base import (
    DEFAULT_TIMEOUT,
    MEMCACHE_MAX_KEY_LENGTH,
    BaseCache,
    default_key_func,
)
from django.utils.module_loading import import_string

from cacheservice.client.keys.spelling import shorten, throwaway_key
from cacheservice.client.keys.tenants import Scope, caller_key
from cacheservice.client.loading.load import enclosing_loads
from cacheservice.client.loading.uncached import Reason
from cacheservice.client.near_cache.option import NearCache
from cacheservice.client.transactions.django import has_rows
from cacheservice.client.values.arguments import checked_seconds
from cacheservice.contrib.django import checks, writes
from cacheservice.contrib.django.lock import CacheLock, is_lock
from cacheservice.contrib.django.options import check_options, with_stored_prefixes
from cacheservice.contrib.django.pending_changes import ADDED
from cacheservice.contrib.django.recent_reads import is_count
from cacheservice.contrib.django.tenants import SiteTenants
from cacheservice.contrib.django.transactions import Transactions
from cacheservice.contrib.django.values import PickleSerializer, StoredValues
from cacheservice.contrib.shared.client import SharedClient
from cacheservice.contrib.shared.key_patterns import KeyPattern, escape, is_shortened
from cacheservice.errors import InvalidArgument, format_key
from cacheservice.limits import MAX_KEY_BYTES, MAX_TTL_SECONDS
from cacheservice.rpc.channel import real_time
from cacheservice.util.futures import running_loop

T = TypeVar("T")

_MISSING: Final = object()
_AGAIN: Final = object()
_CONSTANTS: Final = (str, bytes, int, float, bool, type(None))
"""Defaults that need no lease and no permit. Any other may be, or contain, a lazy QuerySet."""
_LOAD_ATTEMPTS: Final = 5
"""How often `get_or_set` asks for a value that it can use, before it makes one only for itself."""


class _ThreadNeed:
    """While it exists, an `aget_or_set` needs a certain thread to finish."""


_needed_threads: Final[WeakValueDictionary[tuple[str, int], _ThreadNeed]] = WeakValueDictionary()
"""By key and thread id. A `get_or_set` of that key in that thread must not wait: it would block the load."""


class CacheServiceCache(BaseCache):
    """Django's cache in a cluster of cacheservice. All threads and event loops of a process share one client.

        CACHES = {
            "default": {"BACKEND": "cacheservice.contrib.django.CacheServiceCache", "LOCATION": "cache:7700"}
        }

    OPTIONS are those of `SyncClient`, and:

    - `namespace`: the beginning of all keys ("django"). Nodes can have settings for it.
    - `serializer`: an object with `dumps` and `loads`, or its class, or the path of either.
    - `is_outage`: as in `SyncClient`, or the path of that function.
    - `tenants`: `Tenants`, or the path of such an object. Its `shared` are prefixes of the site's own keys.
      Locks belong to no tenant. `clear` removes only the current tenant's entries.
    - `tenant_sessions`: "own" if each tenant has sessions of its own, "shared" if they belong to none. A
      cache with tenants that holds the sessions must have it.
    - `near_cache`: its `prefixes` are those of the site's own keys, in the cache's VERSION. A KEY_FUNCTION is
      applied to them once.
    - `wait`: seconds for which `get_or_set` waits for another caller's load or for a permit under
      max_concurrent_loads, instead of raising OriginBusy at once. It suits jobs, and not web servers.
    - `follow_transactions`: False stores and deletes at once, also in a database transaction.
    - `raise_errors`: lets errors of the cache reach the application. Otherwise a cache that is down has no
      values and stores none, and the log has a warning. In a journaled, strict or noeviction namespace, a
      write that fails always raises.

    Unlike with Redis, `incr` keeps the entry's time to live, and `timeout=None` stores a value for ten years.
    A value that cannot be deserialized, or lacks its signature, is missing, although `keys` lists it and
    deletions count it. One that exceeds max_value_bytes is not stored, and the old one is removed. Without a
    SECRET_KEY, a process reads only the signed values that it has stored itself.

    Of django-redis's additions, it lacks `set(nx=)`, `incr(ignore_key_check=)`, `pttl`, `pexpire`,
    `expire_at`, `pexpire_at`, `client`, `get_redis_connection`, and the methods for collections. A key of
    more than 3,000 bytes ends with a hash, and `keys` does not list it. The locks raise `LockError` of
    `cacheservice.contrib.django_lock`, which is redis-py's if that is installed.

    A failed `set`, `delete`, `delete_pattern` or `clear` is made up for by a deletion, but no failed `add`,
    `incr`, `touch` or `expire`. A process remembers up to 256 patterns, 4 MiB of deleted keys, and 4 MiB of
    written ones. The deletion also removes what others have written to those keys meanwhile.

    A `set` that waits for a commit also becomes a deletion if a statement fails without a savepoint, if its
    savepoint is rolled back, if transactions on two databases have written, or beyond 64 MiB in one
    transaction. In a journaled, strict or noeviction namespace, the commit stores it whatever the key has.
    Where a failed write raises, so can the end of `atomic`, although the database has committed.

    In a transaction that has written, a `set` fills the miss of an earlier `get` if no write came between,
    and the transaction has not deleted the key. The commit stores it, unless another request has stored or
    deleted the key meanwhile.

    An entry that cannot be read, as after a change of SECRET_KEY, is also missing for `in`, `touch`, `incr`
    and `ttl`, and `add` replaces it. Deletions count it because a process with the other key can still read
    it.

    With tenants, the cache middleware, `cache_page` and the template tag store their result for the tenant
    for which they have looked it up, and store nothing if there was none. Your own `set` is for the tenant
    that is current when you call it. `has_key`, `delete` and `delete_many` find locks with any tenant or
    none, but patterns and `clear` do not. A failed deletion therefore takes two places in the queue.
    """

    def __init__(self, location: str | Sequence[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        options = dict(params.get("OPTIONS", {}))
        check_options(options)
        self._values = StoredValues(options.pop("serializer", PickleSerializer), options)
        if isinstance(options.get("is_outage"), str):
            options["is_outage"] = import_string(options["is_outage"])
        self._tenants = SiteTenants.of(options.pop("tenants", None), options.pop("tenant_sessions", None))
        self._namespace = options.pop("namespace", "django")
        self._prefix = self._scope(self.key_prefix)
        """The prefix of all keys of this cache, which no other cache shares."""
        has_default_keys = self.key_func is default_key_func and type(self).make_key is BaseCache.make_key
        self._django_prefix = f"{self.key_prefix}:" if has_default_keys else ""
        self._key_prefix = self._prefix if has_default_keys else f"{self._prefix}:"
        reverse = params.get("REVERSE_KEY_FUNCTION") or (lambda key: key.split(":", 2)[-1])
        self._reverse_key = import_string(reverse) if isinstance(reverse, str) else reverse
        if isinstance(near_cache := options.get("near_cache"), NearCache):
            spelling: tuple[object, ...] = type(self), self.key_func, self._prefix, self.version
            options["near_cache"] = with_stored_prefixes(near_cache, spelling, self._stored_prefix)
        follows = bool(options.pop("follow_transactions", True))
        self._shared = SharedClient.of(location, options)
        self._transactions = Transactions(self._shared, self._prefix, is_enabled=follows)

    def get(self, key: Any, default: Any | None = None, version: int | None = None) -> Any:
        return self._get(self._read_key(key, version), default)

    async def aget(self, key: Any, default: Any | None = None, version: int | None = None) -> Any:
        return await _in_thread(self.get, key, default, version)

    def has_key(self, key: Any, version: int | None = None) -> bool:
        """Whether the key has a value that `get` can read, or a lock."""
        stored = self._read_key(key, version)
        if self._values.is_present(stored, self._transactions.get(stored)):
            return True
        plain = stored if self._tenants is None else self._key_in(None, key, version)
        return plain != stored and bool(self._locks([plain]))

    async def ahas_key(self, key: Any, version: int | None = None) -> bool:
        return await _in_thread(self.has_key, key, version)

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        names = {self._read_key(key, version): key for key in keys}
        found = self._transactions.get_many(list(names))
        values = {
            names[stored]: self._values.decode(stored, data, _MISSING) for stored, data in found.items()
        }
        return {key: value for key, value in values.items() if value is not _MISSING}

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        return await _in_thread(self.get_many, keys, version)

    def set(
        self, key: Any, value: Any, timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> None:
        if self._tenants is None or (scope := self._tenants.scope_of_rendering(key)) is None:
            self._set_many({self._cache_key(key, version): value}, timeout)
        elif scope.mark:
            self._set_many({self._key_in(scope, key, version): value}, timeout)
        else:
            self._shared.count_uncached(self._key_in(None, key, version), Reason.NO_TENANT)

    async def aset(
        self, key: Any, value: Any, timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> None:
        await _in_thread(self.set, key, value, timeout, version)

    def add(
        self, key: Any, value: Any, timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        stored = self._cache_key(key, version)
        data, ttl = self._values.encode(stored, value), self._ttl(timeout)
        if self._transactions.waiting(stored):
            return False
        is_copy = has_rows(value, 4)
        if ttl and is_copy and self._transactions.is_private():  # The rows may never be committed.
            if self._values.is_present(stored, found := self._transactions.get(stored)):
                return False
            if found is not None:  # The commit would not store a value in its place.
                self._remove_unreadable(stored, found)
            return self._transactions.hold(stored, data, ttl)
        work = writes.add(stored, data, ttl, self._values, () if is_copy else (ADDED,))
        is_added = self._shared.call([stored], work, False)
        if is_added and ttl:
            self._transactions.note_stored([stored])
            self._transactions.note_read(stored, data, real_time())  # A later `set` fills no miss.
        return is_added

    async def aadd(
        self, key: Any, value: Any, timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        return await _in_thread(self.add, key, value, timeout, version)

    def set_many(
        self, data: Mapping[Any, Any], timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Writes the values. Returns [] on success, and all keys if any write has failed."""
        values = {self._cache_key(key, version): value for key, value in data.items()}
        return [] if self._set_many(values, timeout) else list(data)

    async def aset_many(
        self, data: Mapping[Any, Any], timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Writes the values. Returns [] on success, and all keys if any write has failed."""
        return await _in_thread(self.set_many, data, timeout, version)

    def touch(self, key: Any, timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        stored = self._cache_key(key, version)
        if ttl := self._ttl(timeout):
            if write := self._transactions.waiting(stored):
                write.ttl = ttl
                return True
            return self._shared.call([stored], writes.touch(stored, ttl, self._values), False)
        return bool(self._transactions.delete_many([stored]))

    async def atouch(
        self, key: Any, timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        return await _in_thread(self.touch, key, timeout, version)

    def delete(self, key: Any, version: int | None = None) -> bool:
        return self._delete([key], version)

    async def adelete(self, key: Any, version: int | None = None) -> bool:
        return await _in_thread(self.delete, key, version)

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        self._delete(keys, version)

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        await _in_thread(self.delete_many, keys, version)

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Adds `delta` atomically. Raises ValueError if the key is missing or the cache is unreachable."""
        stored = self._cache_key(key, version)
        self._transactions.store_now(stored)
        asked_at = real_time()
        if (value := self._shared.call([stored], writes.incr(stored, delta, self._values), None)) is None:
            self._transactions.note_read(stored, None, asked_at)  # The usual `set` to 1 follows.
        return _require_found(key, value)

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Adds `delta` atomically. Raises ValueError if the key is missing or the cache is unreachable."""
        return await _in_thread(self.incr, key, delta, version)

    def incr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Moves the value to another version, with its remaining time to live. Returns that version.

        Raises ValueError if the key is missing or the cache is unreachable. Of concurrent calls for a key,
        one succeeds.
        """
        target = (self.version if version is None else version) + delta
        keys = self._cache_key(key, version), self._cache_key(key, target)
        if write := self._transactions.waiting(keys[0]):
            self._transactions.delete_many([keys[0]])
            self._transactions.set_many({keys[1]: self._values.moved(*keys, write.data)}, write.ttl)
            return target
        return _require_found(
            key, target if self._shared.call(keys, writes.move(*keys, self._values), False) else None
        )

    async def aincr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Moves the value to another version, like `incr_version`. Returns that version."""
        return await _in_thread(self.incr_version, key, delta, version)

    def clear(self) -> None:
        """Removes everything with this cache's KEY_PREFIX, in all versions, and nothing else."""
        prefix = self._for_tenant("", self._prefix)
        everything = KeyPattern(f"{escape(prefix)}*")
        self._transactions.delete_matching(everything, partial(self._shared.clear, prefix))

    async def aclear(self) -> None:
        """Removes all entries with this cache's KEY_PREFIX, in all versions."""
        await _in_thread(self.clear)

    def get_or_set(
        self,
        key: Any,
        default: Any | None,
        timeout: float | None = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> Any | None:
        """Returns the value. If there is none, one caller in all processes calls `default`.

        A value that is written while `default` runs stays, and is returned.
        """
        if self._lacks_tenant(key):
            stored = self._read_key(key, version)
            return self._shared.load_uncached(stored, default) if callable(default) else default
        stored, ttl = self._cache_key(key, version), self._ttl(timeout)
        made: dict[str, Any] = {}

        def load(name: str) -> bytes:
            made[name] = default() if callable(default) else default
            return self._values.encode(stored, made[name])

        is_constant = type(default) in _CONSTANTS
        is_load = ttl and not is_constant and (stored, threading.get_ident()) not in _needed_threads
        if is_load and self._shared.failed_writes:
            self._shared.failed_writes.settle([stored])
        for _ in range(_LOAD_ATTEMPTS):
            data = self._transactions.load(stored, load, ttl) if is_load else self._transactions.get(stored)
            if made:
                break
            if (value := self._found(stored, data, ttl)) is _MISSING:
                data = load(stored)
                if not is_load or _is_leased(stored):
                    self._fill(stored, data, ttl, is_constant=is_constant)
                break
            if value is not _AGAIN:
                return value
        else:
            load(stored)
        return self._get(stored, made.popitem()[1])

    async def aget_or_set(
        self,
        key: Any,
        default: Any | None,
        timeout: float | None = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> Any | None:
        """Returns the value. On a miss, one caller in all processes calls `default`, which may be async."""
        needs: list[_ThreadNeed] = []

        def need_this_thread(stored: str) -> str:
            needs.append(_needed_threads.setdefault((stored, threading.get_ident()), _ThreadNeed()))
            return stored

        def begin() -> str | None:
            if self._transactions.is_open or self._lacks_tenant(key):
                return None
            return need_this_thread(self._cache_key(key, version))

        try:
            # First the request's thread, then the event loop. Each marks itself, so neither is waiting yet.
            if (stored := await _in_thread(begin)) is None:  # As when a transaction calls `async_to_sync`.
                blocking = partial(async_to_sync(_made), default) if callable(default) else default
                return await _in_thread(self.get_or_set, key, blocking, timeout, version)
            return await self._aget_or_set(need_this_thread(stored), default, self._ttl(timeout))
        finally:
            needs.clear()  # The application may keep a traceback.

    async def _aget_or_set(self, stored: str, default: Any | None, ttl: float) -> Any | None:
        made: dict[str, Any] = {}

        async def load(name: str) -> bytes:
            made[name] = await _made(default)
            return await _in_thread(self._values.encode, stored, made[name])

        is_load = ttl and type(default) not in _CONSTANTS
        if is_load and self._shared.failed_writes:
            await _in_thread(self._shared.failed_writes.settle, [stored])
        for _ in range(_LOAD_ATTEMPTS):
            data = await (
                self._shared.aload(stored, load, ttl) if is_load else _in_thread(self._shared.get, stored)
            )
            if made:
                break
            if (value := await _in_thread(self._found, stored, data, ttl)) is _MISSING:
                data = await load(stored)
                if not is_load or _is_leased(stored):
                    await _in_thread(self._fill, stored, data, ttl)
                break
            if value is not _AGAIN:
                return value
        else:
            await load(stored)
        return await _in_thread(self._get, stored, made.popitem()[1])

    def _found(self, stored: str, data: bytes | None, ttl: float) -> Any:
        """Returns the value that a load or a read has found, _MISSING, or _AGAIN to try once more.

        An unreadable entry is removed, so that its callers share one load, within the limit on loads.
        """
        if data == b"" and (data := self._transactions.get(stored)) is None:
            return _AGAIN  # The awaited load belonged to a transaction.
        value = self._values.decode(stored, data, _MISSING)
        if value is not _MISSING or data is None or is_lock(data) or not ttl:
            return value
        return _AGAIN if self._remove_unreadable(stored, data) else _MISSING

    def _remove_unreadable(self, stored: str, data: bytes) -> bool:
        """Returns False if the cache fails."""
        return self._shared.call([stored], writes.remove({stored: data}), None, is_fill=True) is not None

    def _fill(self, stored: str, data: bytes, ttl: float, *, is_constant: bool = False) -> None:
        """Stores a value that was loaded without the key's lease, unless the key has an entry."""
        if ttl and not self._transactions.keeps_private(stored, data, ttl, is_constant=is_constant):
            self._shared.call([stored], writes.add(stored, data, ttl, self._values), False, is_fill=True)

    # django-redis's additions, with its signatures. `client`, `itersize` and `sleep` are ignored.
    # ruff: disable[ARG002]

    def keys(self, search: str, version: int | None = None, client: object = None) -> list[str]:
        """Returns the keys that match a glob pattern of Redis. It is no snapshot."""
        return list(dict.fromkeys(self.iter_keys(search, version=version)))

    def iter_keys(
        self, search: str, itersize: int | None = None, client: object = None, version: int | None = None
    ) -> Iterator[str]:
        """Yields the keys that match a glob pattern, some perhaps twice. Leaves out shortened keys."""
        return self._keys(self._pattern(search, version, self.key_prefix))

    def _keys(self, pattern: KeyPattern) -> Iterator[str]:
        for stored in self._transactions.keys(pattern.prefix):
            if not is_shortened(stored) and pattern.matches(stored):
                made = (caller_key(stored) if self._tenants else stored).removeprefix(self._key_prefix)
                yield self._reverse_key(f":{made}" if self._django_prefix else made)

    def delete_pattern(
        self,
        pattern: str,
        version: int | None = None,
        prefix: str | None = None,
        client: object = None,
        itersize: int | None = None,
    ) -> int:
        """Deletes the keys that match a glob pattern, and returns their number. `prefix` is a KEY_PREFIX."""
        prefix = self.key_prefix if prefix is None else prefix
        matching = self._pattern(pattern, version, prefix)
        delete = partial(self._shared.delete_matching, matching, self._scope(prefix))
        return self._transactions.delete_matching(matching, delete)

    def ttl(self, key: Any, version: int | None = None, client: object = None) -> int | None:
        """Returns the remaining seconds; 0 if the key is missing, and None if it does not expire."""
        seconds = self._transactions.ttl(self._read_key(key, version), self._values.is_present)
        return 0 if seconds is None else round(seconds) if _expires(seconds) else None

    def expire(
        self, key: Any, timeout: float | str | timedelta, version: int | None = None, client: object = None
    ) -> bool:
        """Sets the time to live, like `touch`. Returns whether the key exists."""
        seconds = int(timeout) if isinstance(timeout, str) else timeout
        return self.touch(
            key, seconds.total_seconds() if isinstance(seconds, timedelta) else seconds, version
        )

    def persist(self, key: Any, version: int | None = None, client: object = None) -> bool:
        """Removes the time to live. Returns whether the key had one."""
        seconds = self._transactions.ttl(self._cache_key(key, version), self._values.is_present)
        return seconds is not None and _expires(seconds) and self.touch(key, None, version)

    def lock(
        self,
        key: Any,
        version: int | None = None,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        client: object = None,
        thread_local: bool = True,
    ) -> CacheLock:
        """Returns a lock on the key, which expires `timeout` seconds after it was acquired."""
        name = self._key_in(None, key, version)
        return CacheLock(
            self._shared, name, timeout, blocking_timeout, blocking=blocking, thread_local=thread_local
        )

    # ruff: enable[ARG002]

    def validate_key(self, key: Any) -> None:
        """Warns about keys that memcached would reject. Skips Django's slow check for plainly valid keys."""
        if len(key) > MEMCACHE_MAX_KEY_LENGTH or " " in key or not key.isprintable():
            super().validate_key(key)

    def _set_many(self, objects: Mapping[str, Any], timeout: float | None) -> bool:
        values = {stored: self._values.encode(stored, value) for stored, value in objects.items()}
        if ttl := self._ttl(timeout):
            return self._transactions.set_many(
                values,
                ttl,
                lambda stored, old: is_count(self._values.decode(stored, old, None), objects[stored]),
            )
        return self._transactions.delete_many(list(values)) is not None

    def _delete(self, keys: Iterable[Any], version: int | None) -> bool:
        """Deletes the keys' entries and locks. Without a tenant, it refuses all other keys that need one."""
        if self._tenants is None:
            return bool(self._transactions.delete_many([self._cache_key(key, version) for key in keys]))
        scopes = [(key, self._tenants.scope(key), self._key_in(None, key, version)) for key in keys]
        names = [plain for _, scope, plain in scopes if scope is not None]
        locks = self._locks(names)
        own = [
            self._key_in(scope, key, version)
            for key, scope, plain in scopes
            if scope is None or scope.mark or plain not in locks
        ]
        deleted = self._transactions.delete_many(own) if own else 0
        freed = self._shared.call(locks, writes.remove(locks), None) if locks else 0
        if names and None in (deleted, freed):  # The cache fails, so any of them may be a lock.
            self._shared.delete_many(names, self._prefix)
        return bool(freed or deleted)

    def _locks(self, names: list[str]) -> dict[str, bytes]:
        """Returns the locks among keys without a tenant. Other entries there are not this cache's."""
        return {name: data for name, data in self._shared.get_many(names).items() if is_lock(data)}

    def _cache_key(self, key: Any, version: int | None) -> str:
        return self._key_in(self._scope_of(key), key, version)

    def _read_key(self, key: Any, version: int | None) -> str:
        """Like `_cache_key`, but without a tenant it returns a key that has no entry."""
        scope = None if self._tenants is None else self._tenants.scope_to_read(key)
        if scope is None or scope.mark:
            return self._key_in(scope, key, version)
        self._shared.count_uncached(plain := self._key_in(None, key, version), Reason.NO_TENANT)
        return throwaway_key(plain)

    def _key_in(self, scope: Scope | None, key: Any, version: int | None) -> str:
        """Returns what is stored for one of the site's keys; with None, for one that all tenants share."""
        made = self.make_and_validate_key(key, version=version)
        plain = self._key_prefix + made.removeprefix(self._django_prefix)
        _require_tenant(scope, key)
        return shorten(plain if scope is None else scope.own(plain), MAX_KEY_BYTES)

    def _for_tenant(self, pattern: str, prefix: str) -> str:
        """Puts the current tenant into the stored prefix of a pattern, unless that is shared."""
        _require_tenant(scope := self._scope_of(pattern), pattern)
        return prefix if scope is None else scope.own(prefix)

    def _lacks_tenant(self, key: Any) -> bool:
        scope = self._scope_of(key)
        return scope is not None and not scope.mark

    def _scope_of(self, key: Any) -> Scope | None:
        return None if self._tenants is None else self._tenants.scope(key)

    def _stored_prefix(self, prefix: str) -> str:
        return self._key_prefix + self.make_key(prefix).removeprefix(self._django_prefix)

    def _scope(self, key_prefix: str) -> str:
        return f"{self._namespace}:{key_prefix.replace('%', '%25').replace(':', '%3A')}:"

    def _pattern(self, pattern: str, version: int | None, key_prefix: str) -> KeyPattern:
        """Converts a pattern of Django's keys into one of the stored keys."""
        head = self._for_tenant(
            pattern, self._scope(key_prefix) + self._key_prefix.removeprefix(self._prefix)
        )
        literal = escape(key_prefix)
        if type(self).make_key is BaseCache.make_key:
            made = self.key_func(pattern, literal, self.version if version is None else version)
        else:
            made = self.make_key(pattern, version)
        return KeyPattern(escape(head) + (made.removeprefix(f"{literal}:") if self._django_prefix else made))

    def _ttl(self, timeout: float | None) -> float:
        """Returns the time to live in seconds; 0 if the value is not to be stored."""
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        if timeout is None:
            return MAX_TTL_SECONDS
        return min(max(0, checked_seconds("timeout", timeout)), MAX_TTL_SECONDS)

    def _get(self, stored: str, default: Any) -> Any:
        return self._values.decode(stored, self._transactions.get(stored), default)


checks.register(CacheServiceCache)


async def _made(default: Any) -> Any:
    value = default() if callable(default) else default
    # Not `isawaitable`, which would evaluate a lazy object in the event loop.
    return await value if issubclass(type(value), Awaitable) else value


async def _in_thread(function: Callable[..., T], *arguments: Any) -> T:
    """Makes a call in the request's thread, as Django's backends do: keys and pickles may run queries."""
    running_loop()
    return await sync_to_async(function)(*arguments)


def _expires(ttl: float) -> bool:
    """Whether an entry was given a timeout. Without one it has ten years, less its age and any jitter."""
    return 0 < ttl < MAX_TTL_SECONDS / 2


def _is_leased(stored: str) -> bool:
    """Whether an enclosing load has the key. A load without its lease would not notice a deletion."""
    return any(each.key == stored for each in enclosing_loads())


def _require_tenant(scope: Scope | None, key: Any) -> None:
    """Names the key as the site does, because that is what `shared` has to match."""
    if scope is not None and not scope.mark:
        bound = f"set, since {format_key(str(key))} begins with no prefix in `shared` of the option 'tenants'"
        raise InvalidArgument.of("tenant", bound if key else "set", "none")


def _require_found(key: Any, value: int | None) -> int:
    if value is None:
        raise ValueError(f"Key {key!r} not found")
    return value
