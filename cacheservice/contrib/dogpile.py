"""Region backend for dogpile.cache. docs/guides/dogpile.md shows its settings beside those of Redis."""

import inspect
import logging
import math
import os
import pickle
import re
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from dogpile.cache import CacheRegion
from dogpile.cache.api import (
    NO_VALUE,
    BackendArguments,
    BytesBackend,
    CacheMutex,
    CantDeserializeException,
    KeyType,
    SerializedReturnType,
)
from dogpile.cache.exception import ValidationError

from cacheservice.client import SyncClient, SyncLock
from cacheservice.client.keys.spelling import shorten
from cacheservice.client.loading.load import Load, enter_loads
from cacheservice.client.locks import MAX_OUTAGE_SECONDS
from cacheservice.client.sync.client import SyncClientHost
from cacheservice.contrib.shared import pickles
from cacheservice.contrib.shared.client import SharedClient
from cacheservice.contrib.shared.pickles import Format
from cacheservice.errors import (
    TRANSIENT,
    CacheServiceError,
    LockBusy,
    format_key,
)
from cacheservice.util.backoff import Backoff
from cacheservice.util.frames import locals_of
from cacheservice.util.interruptions import raise_if_interrupted
from cacheservice.v1.cache_pb2 import LOCK_KIND_BEST_EFFORT

_log = logging.getLogger(__name__)

LOCK_TTL_SECONDS = 10.0
"""How long a dead holder blocks others. Requests wait meanwhile, so it is shorter than the default."""

_CLIENT_OPTIONS = inspect.signature(SyncClient).parameters.keys() - {"targets", "codec"}


_METADATA = re.compile(rb'\{"ct": [0-9]+(\.[0-9]+)?, "v": [1-9][0-9]*\}\|')
"""What a region puts before a serialized value."""


class _Payload(bytes):
    """A plain pickle, with the value that checking it has already produced."""

    value: Any


class _Checked(bytes):
    """An unsigned entry. A region splits it with `partition`, and so gets the `_Payload`."""

    parts: tuple[bytes, bytes, bytes]

    def partition(self, separator: Any, /) -> tuple[bytes, bytes, bytes]:
        return self.parts if separator == b"|" else super().partition(separator)


def unpickled(data: bytes) -> Any:
    """Unpickles a value that `get_serialized` has let through.

    Raises CantDeserializeException on failure, so that the region recreates it. That happens after a class
    was renamed, or if a newer version of Python wrote the value.
    """
    try:
        return data.value if type(data) is _Payload else pickle.loads(data)
    except Exception as error:
        raise_if_interrupted(error)
        _log.warning("treating an undecodable value as a miss: %r", error)
        raise CantDeserializeException from error


def _format_of_region() -> Format:
    """Returns the format of the region that is being configured, which tells its backend nothing."""
    region = locals_of(CacheRegion.configure).get("self")
    dumps = getattr(region, "_user_defined_serializer", None) or pickle.dumps
    loads = getattr(region, "_user_defined_deserializer", None)
    return pickles.format_of(dumps, loads) if loads else Format.PICKLE


def _checked_secrets(secret: Any) -> list[str | bytes]:
    secrets = list(secret) if isinstance(secret, list | tuple) else [secret]
    if not (secrets and all(each and isinstance(each, str | bytes) for each in secrets)):
        raise ValidationError(
            "this region uses pickle, so the backend cacheservice needs the argument 'secret': a random text"
            " that all processes of the application share, and with which they sign their pickles."
            " Or give make_region another serializer and deserializer, such as JSON's"
        )
    return secrets


class CacheServiceBackend(BytesBackend):
    """dogpile.cache in a cluster of cacheservice. Regions with the same options share a client.

        region = make_region().configure(
            "cacheservice", expiration_time=60, arguments={"targets": "cache:7700", "secret": SECRET}
        )

    Arguments are the options of `SyncClient`, and:

    - `targets`: HOST:PORT of one or several nodes, as a list or with commas ("localhost:7700").
    - `secret`: signs pickles, so that nobody else can make the application run code. Of a list, the first
      signs, and all are accepted. It is required unless the region has a serializer without pickle.
    - `ttl`: how long nodes keep a value, in seconds; by default as its namespace says. It should exceed the
      region's expiration_time, because dogpile serves the old value while a new one is made. If none of the
      three is set, values get about a day; 0 prevents that.
    - `namespace`: the beginning of all keys ("dogpile"). Nodes can have settings for it.
    - `distributed_lock`: whether one caller in all processes makes a value (true), or one in each process.
    - `raise_errors`: lets errors of the cache reach the application. Otherwise a cache that is down has no
      values and stores none, and the log has a warning. In a journaled, strict or noeviction namespace, a
      write that fails always raises, and so does a deletion in a script.

    Others are ignored, as in dogpile's own backends.
    """

    deserializer = staticmethod(unpickled)

    def __init__(self, arguments: BackendArguments) -> None:
        if "tenants" in arguments:  # Ignoring it would mix their values.
            raise ValidationError(
                "a region shares the lock of each key among its callers, so it cannot have 'tenants': put the"
                " tenant into its keys, or use `cached` of a client's `with_tenants`"
            )
        self._format = _format_of_region()
        self._secrets = [] if self._format is Format.DATA else _checked_secrets(arguments.get("secret"))
        options = {name: value for name, value in arguments.items() if name in _CLIENT_OPTIONS}
        options["raise_errors"] = arguments.get("raise_errors", False)
        self._shared = SharedClient.of(arguments.get("targets", "localhost:7700"), options)
        self._ttl = arguments.get("ttl") or None
        expiration_time = locals_of(CacheRegion.configure).get("expiration_time")
        self._has_default_ttl = arguments.get("ttl") is None and expiration_time is None
        self._namespace = arguments.get("namespace", "dogpile")
        self._locks = _Locks(self._shared) if arguments.get("distributed_lock", True) else None

    def get_mutex(self, key: KeyType) -> CacheMutex | None:
        return _Mutex(self._locks, self._cache_key(f"_dogpile_lock:{key}")) if self._locks else None

    def get_serialized(self, key: KeyType) -> SerializedReturnType:
        stored = self._cache_key(key)
        return self._trusted(stored, self._shared.get(stored))

    def get_serialized_multi(self, keys: Iterable[KeyType]) -> Sequence[SerializedReturnType]:
        stored = list(map(self._cache_key, keys))
        found = self._shared.get_many(stored)
        return [self._trusted(key, found.get(key)) for key in stored]

    def set_serialized(self, key: KeyType, value: bytes) -> None:
        self.set_serialized_multi({key: value})

    def set_serialized_multi(self, mapping: Mapping[KeyType, bytes]) -> None:
        values = {self._cache_key(key): value for key, value in mapping.items()}
        signed = {key: self._signed(key, data) for key, data in values.items()}
        self._shared.set_many(signed, self._ttl, self._cache_key(""), is_loaded=self._has_default_ttl)

    def delete(self, key: KeyType) -> None:
        self.delete_multi([key])

    def delete_multi(self, keys: Iterable[KeyType]) -> None:
        stored = list(map(self._cache_key, keys))
        self._shared.delete_many(stored, self._cache_key(""))

    def _signed(self, key: str, data: bytes) -> bytes:
        if self._format is Format.DATA:
            return data
        head = _METADATA.match(data) if self._format is Format.PICKLE else None
        is_plain = head is not None and pickles.is_plain(data[head.end() :])
        return data if is_plain else pickles.sign(self._secrets[0], key, data)

    def _trusted(self, key: str, data: bytes | None) -> SerializedReturnType:
        """Returns an entry that the region may deserialize. Its proxies may change the bytes before."""
        if data is None or self._format is Format.DATA:
            return NO_VALUE if data is None else data
        try:
            if self._format is not Format.PICKLE or pickles.is_signed(data) or not _METADATA.match(data):
                return pickles.verified(self._secrets, key, data)
            head, bar, plain = data.partition(b"|")
            checked, payload = _Checked(data), _Payload(plain)
            checked.parts, payload.value = (head, bar, payload), pickles.load_plain(plain)
        except Exception as error:
            raise_if_interrupted(error)
            _log.warning("treating the undecodable value of %s as a miss: %r", format_key(key), error)
            return NO_VALUE
        return checked

    def _cache_key(self, key: KeyType) -> str:
        return shorten(f"{self._namespace}:{key}")


class _Locks:
    """Acquires the locks of a backend, and decides when callers go on without one."""

    def __init__(self, shared: SharedClient) -> None:
        self._shared = shared
        self.loads = SyncClientHost(shared.client).loads
        self._is_down = False
        self._failing_since = self._failed_at = math.inf

    def try_acquire(self, key: str) -> SyncLock | bool:
        """Returns the acquired lock, or else whether the caller may go on without it.

        During a failover it may not, because a replica may have another caller's lock.
        """
        shared, began = self._shared, time.monotonic()
        if shared.is_failing and (self._is_down or not shared.any_node_responds()):
            self._is_down = True
            return True
        result: SyncLock | bool
        try:
            lock = shared.client.lock(key, LOCK_TTL_SECONDS, wait=0)
            lock.kind = LOCK_KIND_BEST_EFFORT
            result = lock.__enter__()  # Unlike with `acquire`, the renewals end if the holder drops the lock.
        except LockBusy:
            result = False
        except CacheServiceError as error:
            if isinstance(error, TRANSIENT) and self._is_failover(began):
                return False
            shared.failed(error, began)
            return True
        except RuntimeError as error:  # No thread can renew the lock, as at exit.
            raise_if_interrupted(error)
            _log.warning("creating a value without the lock: %s", error)
            return True
        self._is_down, self._failing_since = False, math.inf
        return result

    def _is_failover(self, failed_at: float) -> bool:
        if failed_at > self._failed_at + MAX_OUTAGE_SECONDS:  # The last failure was another one.
            self._failing_since = failed_at
        self._failing_since, self._failed_at = min(self._failing_since, failed_at), time.monotonic()
        is_overdue = failed_at >= self._failing_since + MAX_OUTAGE_SECONDS
        self._is_down = is_overdue or not self._shared.any_node_responds()
        return not self._is_down


class _Mutex(CacheMutex):
    """A `SyncLock` that the threads of a process share. One at a time asks for it; any may release it.

    While the cache is down, it locks only within this process.
    """

    def __init__(self, locks: _Locks, key: str) -> None:
        self._locks = locks
        self._key = key
        self._turns: dict[int, threading.Lock] = {}
        """By process, since a fork may leave one locked."""
        self._held: tuple[threading.Lock, SyncLock | bool, list[Load]] | None = None

    def acquire(self, wait: bool = True) -> bool:
        """Returns whether the caller may proceed: it holds the lock, or the cache is down or refuses it."""
        turn, pauses = self._turns.setdefault(os.getpid(), threading.Lock()), Backoff(0.01, 0.1)
        loads: list[Load] = []
        held = None
        if not turn.acquire(wait):
            return False
        try:
            while not (lock := self._locks.try_acquire(self._key)):
                if not wait:
                    return False
                time.sleep(pauses.next())
            self._locks.loads.begin(self._key, loads)
            enter_loads(loads)  # The region's creator is a loader, whose reads must not get outdated values.
            self._held = held = turn, lock, loads
            return True
        finally:
            if held is None:
                turn.release()

    def release(self) -> None:
        if self._held is None:
            return
        (turn, lock, loads), self._held = self._held, None
        try:
            self._locks.loads.abandon(loads)
            if isinstance(lock, SyncLock):
                lock.release()
        finally:
            turn.release()

    def locked(self) -> bool:
        if self.acquire(wait=False):
            self.release()
            return False
        return True
