"""Region backend for dogpile.cache. docs/guides/dogpile.md shows its settings beside those of Redis."""

from __future__ import annotations

import inspect
import logging
import math
import pickle
import time
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from dogpile.cache.api import (
    NO_VALUE,
    BackendArguments,
    BytesBackend,
    CacheMutex,
    CantDeserializeException,
    KeyType,
    SerializedReturnType,
)

from cacheservice import SyncClient
from cacheservice.client.loading.load import Load, enter_loads, next_tick
from cacheservice.client.loading.waiting import LoadCall
from cacheservice.client.spelling import shorten
from cacheservice.client.sync.client import SyncClientHost
from cacheservice.contrib.shared_client import SharedClient
from cacheservice.errors import CacheServiceError
from cacheservice.util.interruptions import raise_if_interrupted

_log = logging.getLogger(__name__)

_CLIENT_OPTIONS = inspect.signature(SyncClient).parameters.keys() - {"targets", "codec"}


def unpickled(data: bytes) -> Any:
    """Unpickles a value. Raises CantDeserializeException on failure, so that the region recreates it.

    That happens after a class was renamed, or if a newer version of Python wrote the value.
    """
    try:
        return pickle.loads(data)
    except Exception as error:
        raise_if_interrupted(error)
        _log.warning("treating an undecodable value as a miss: %r", error)
        raise CantDeserializeException from error


class CacheServiceBackend(BytesBackend):
    """dogpile.cache in a cluster of cacheservice. Regions with the same options share a client.

        region = make_region().configure(
            "cacheservice", expiration_time=60, arguments={"targets": "cache:7700", "ttl": 3_600}
        )

    Arguments are the options of `SyncClient`, and:

    - `targets`: HOST:PORT of one or several nodes, as a list or with commas ("localhost:7700").
    - `ttl`: how long nodes keep a value, in seconds; by default as its namespace says. It should exceed the
      region's expiration_time, because dogpile serves the old value while a new one is made.
    - `namespace`: the beginning of all keys ("dogpile"). Nodes can have settings for it.
    - `distributed_lock`: whether one caller in all processes makes a value (true), or one in each process.
    - `raise_errors`: lets errors of the cache reach the application. Otherwise a cache that is down has no
      values and stores none, and the log has a warning.

    Others are ignored, as in dogpile's own backends.
    """

    deserializer = staticmethod(unpickled)

    def __init__(self, arguments: BackendArguments) -> None:
        options = {name: value for name, value in arguments.items() if name in _CLIENT_OPTIONS}
        options["raise_errors"] = arguments.get("raise_errors", False)
        self._shared = SharedClient.of(arguments.get("targets", "localhost:7700"), options)
        self._ttl = arguments.get("ttl") or None
        self._namespace = arguments.get("namespace", "dogpile")
        self._has_mutex = arguments.get("distributed_lock", True)

    def get_mutex(self, key: KeyType) -> CacheMutex | None:
        return LeaseMutex(self._shared, self._cache_key(f"lock:{key}")) if self._has_mutex else None

    def get_serialized(self, key: KeyType) -> SerializedReturnType:
        stored = self._cache_key(key)
        found = self._shared.get(stored)
        return NO_VALUE if found is None else found

    def get_serialized_multi(self, keys: Iterable[KeyType]) -> Sequence[SerializedReturnType]:
        stored = list(map(self._cache_key, keys))
        found = self._shared.get_many(stored)
        return [found.get(key, NO_VALUE) for key in stored]

    def set_serialized(self, key: KeyType, value: bytes) -> None:
        self.set_serialized_multi({key: value})

    def set_serialized_multi(self, mapping: Mapping[KeyType, bytes]) -> None:
        values = {self._cache_key(key): value for key, value in mapping.items()}
        self._shared.set_many(values, self._ttl, self._cache_key(""))

    def delete(self, key: KeyType) -> None:
        self.delete_multi([key])

    def delete_multi(self, keys: Iterable[KeyType]) -> None:
        stored = list(map(self._cache_key, keys))
        self._shared.delete_many(stored, self._cache_key(""))

    def _cache_key(self, key: KeyType) -> str:
        return shorten(f"{self._namespace}:{key}")


class LeaseMutex(CacheMutex):
    """A distributed lock, built on the lease that a node grants for loading a key.

    It is renewed while its holder lives, and expires within seconds of the holder's death. Waiters use long
    polling. While the cache is unreachable, it locks only within this process.
    """

    def __init__(self, shared: SharedClient, key: str) -> None:
        self._shared = shared
        self._host = SyncClientHost(shared.client)
        self._key = key
        self._holds: deque[Load | None] = deque()
        """One element for each successful `acquire`; None for a caller that went on without the lease.

        The threads of a process share this object, and any of them may release it. The current lease is
        rightmost, so it is released last.
        """

    def acquire(self, wait: bool = True) -> bool:
        """Returns whether the caller may proceed: it holds the lock, or the cache has returned an error."""
        host, began = self._host, time.monotonic()
        call = LoadCall(host.loads, host.values, next_tick(), math.inf, is_mutex=True)
        try:
            host.load(call.try_lock(self._key))
            if call.awaited and not wait:
                return False
            host.load(call.wait())  # When the holder releases the lock or dies, one waiter inherits it.
            call.result()
            enter_loads(call.due)  # The region's creator is a loader.
        except CacheServiceError as error:
            self._shared.failed(error, began)
        except BaseException:
            host.loads.abandon(call.due)
            raise
        if call.due:
            self._holds.append(call.due.pop())
        else:
            self._holds.appendleft(None)
        return True

    def release(self) -> None:
        try:
            load = self._holds.popleft()
        except IndexError:
            return
        if load is not None:
            self._host.load(self._host.loads.release_load(load))

    def locked(self) -> bool:
        if not self._holds and self.acquire(wait=False):
            self.release()
            return False
        return True
