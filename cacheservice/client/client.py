"""The asyncio client of the cache cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar, overload

from cacheservice.client.batching.operations import LookupBatch, NonIdempotentBatch, OperationBatch
from cacheservice.client.collections.typed_keys import TypedKeys
from cacheservice.client.connection import MAX_ON_STREAM, OUTCOMES, ReadPreference
from cacheservice.client.loading.decorator import Arguments, Cached, cached
from cacheservice.client.loading.read_through import loaded_on
from cacheservice.client.loading.warming import Warming
from cacheservice.client.loading.write_behind import WAIT_SECONDS, CacheAccess, WriteBehind
from cacheservice.client.many import AT_A_TIME, parts
from cacheservice.client.scan import Scan
from cacheservice.client.topics import TopicMethods
from cacheservice.client.values.arguments import (
    Duration,
    called,
    checked_int64,
    checked_milliseconds,
    checked_text,
    checked_texts,
    checked_uint32,
    checked_uint64,
    checked_wait,
    is_nearest,
)
from cacheservice.client.values.codecs import Value
from cacheservice.client.values.keys import checked_key, checked_keys
from cacheservice.client.values.results import Invalidated, Lookup, SetResult, Warmed
from cacheservice.client.values.values import Values
from cacheservice.errors import InvalidArgument
from cacheservice.v1 import cache_pb2 as pb

Default = TypeVar("Default")
T = TypeVar("T")


class Client(TypedKeys[Value], TopicMethods[Value]):
    """Asyncio client of a cache cluster. It reaches the whole cluster through any node.

        async with Client("localhost:7700") as cache:
            await cache.set("user:1", b"Ada", ttl=60)

    Create one client per process and share it among all tasks of an event loop: operations that are requested
    at about the same time are sent as one batch.

    Keys are str of 1 to 1,024 bytes in UTF-8. Values are bytes, or whatever `codec` encodes. All methods
    raise the errors of cacheservice.errors, and TypeError for arguments of a wrong type. If a node does not
    answer, reads and unconditional writes are retried on other nodes.

    - `targets`: HOST:PORT of one or several nodes. The client learns the others from them.
    - `routing`: "direct" sends each key to its owner, so all nodes must be reachable from here; "proxy" uses
      only `targets`, which forward.
    - `timeout`: limit for each call in seconds, including all retries.
    - `zone`, `read_preference`: with "nearest", an owner in the client's own `zone` answers reads instead of
      the key's primary. It may lack the most recent writes. If the zone has no owner, or that owner lacks
      the entry, the primary is asked.
    - `compress_above`: values whose encoded size in bytes exceeds this are compressed if that makes them
      smaller. Clients that read them need this option too, with any number.
    - `expand_values`: gets the values that nodes hold compressed as they are, and expands them here, if
      zstandard is installed. With False, the nodes spend that time (see docs/compression.md).
    - `near_cache`: caches in this process what `get` and `get_many` read. `lookup` always asks a node.
    - `hedged_reads`: asks a second owner too if a read takes longer than 95 % of the fastest node's answers,
      and uses the first answer. It may lack the last write if replication is asynchronous or that owner was
      unreachable at the time.
    - `telemetry`: records OpenTelemetry spans and metrics if the application has set up an SDK (see
      docs/client.md).
    - `tls`: encrypts all connections. Nodes must present a certificate signed by its CA.
    """

    @overload
    async def get(self, key: str, *, read_preference: ReadPreference | None = None) -> Value | None: ...
    @overload
    async def get(
        self, key: str, default: Default, *, read_preference: ReadPreference | None = None
    ) -> Value | Default: ...
    async def get(
        self, key: str, default: Default | None = None, *, read_preference: ReadPreference | None = None
    ) -> Value | Default | None:
        """Returns the value, fresh or stale, or `default` if there is none."""
        near = self._near
        if near is not None:
            kept: Any = near.copies.get(key)
            if kept is not None:
                return kept if self._values.is_plain else self._values.read(key, kept, default)
        key = checked_key(key)
        nearest = self._nearest if read_preference is None else is_nearest(read_preference)
        value: Any  # Encoded bytes, which are the value itself without a codec.
        try:
            if near is not None and near.keeps(key):
                value = await near.read(self._router(), key)
            elif nearest is not self._nearest:
                router = self._router()
                value = (await router.read_many([key], router.times(), nearest=nearest)).get(key)
            elif nearest:
                value = await (self._opened or self._router()).nearest_stream(key).read(key)
            else:
                value = await (self._opened or self._router()).read(key)
        except RuntimeError:
            # Another event loop is the usual cause. `_router` checks it, but that would cost most reads 3 %.
            if not self._enter(asyncio.get_running_loop()):
                raise
            return await Client.get(self, key, default, read_preference=read_preference)
        if value is None:
            return default
        return value if self._values.is_plain else self._values.read(key, value, default)

    async def lookup(self, key: str, *, read_preference: ReadPreference | None = None) -> Lookup[Value]:
        """Returns the value with its metadata, such as its version, age and remaining time to live."""
        operation = pb.KeyOperation(get=pb.GetRequest(key=checked_key(key)))
        nearest = self._nearest if read_preference is None else is_nearest(read_preference)
        if nearest:
            operation.get.read_preference = pb.READ_PREFERENCE_NEAREST
        response = await self._execute(LookupBatch, key, operation, nearest=nearest)
        return _lookup(key, response, self._values)

    async def set(
        self,
        key: str,
        value: Value,
        ttl: Duration = 0,
        *,
        stale: Duration = 0,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: int | None = None,
        tags: Iterable[str] = (),
        min_replicas: int = 0,
    ) -> SetResult:
        """Writes the value. It expires after `ttl` seconds. With 0, the namespace's default applies.

        For `stale` more seconds it is still served as stale. At most one of the conditions `if_absent`,
        `if_present` and `if_version` may be given; the result tells whether the value was stored.

        With `min_replicas`, raises Unavailable unless that many nodes, including the owner, hold the value in
        time. The value may still have been written to some nodes.
        """
        key = checked_key(key)
        data = self._values.encode(key, value)
        ttl_ms = checked_milliseconds("ttl", ttl)
        stale_ms = checked_milliseconds("stale", stale)
        is_plain = not (if_absent or if_present or if_version is not None or tags or min_replicas)
        if is_plain and len(data) <= MAX_ON_STREAM:
            written: SetResult
            router = self._opened or self._router()
            try:
                if self._near is None:
                    written = await router.stream(key).write(key, data, ttl_ms, stale_ms)
                else:
                    with self._near.copies.writing((key,)):
                        written = await router.stream(key).write(key, data, ttl_ms, stale_ms)
            except RuntimeError:
                if not self._enter(asyncio.get_running_loop()):  # See `get`.
                    raise
                return await Client.set(self, key, value, ttl, stale=stale)
            return written
        if [if_absent, if_present, if_version is not None].count(True) > 1:
            raise ValueError("of if_absent, if_present and if_version only one may be given")
        request = pb.SetRequest(
            key=key,
            value=data,
            ttl_seconds=ttl_ms / 1_000,
            stale_seconds=stale_ms / 1_000,
            tags=checked_texts("tags", tags, "tag"),
            min_replicas=checked_uint32("min_replicas", min_replicas),
        )
        if if_absent:
            request.if_absent = True
        if if_present:
            request.if_present = True
        if if_version is not None:
            request.if_version = checked_uint64("if_version", if_version)
        return await self._set(request, len(data))

    async def delete(self, key: str, *, if_version: int | None = None) -> bool:
        """Deletes the entry. Returns whether one was deleted.

        With `if_version` (from `set` or `lookup`, at least 1), an entry of another version stays. Such a call
        is not retried: it raises OutcomeUnknown if a node may have executed it.
        """
        key = checked_key(key)
        with self._writing((key,)):
            if if_version is None:
                return await self._router().stream(key).remove(key)
            request = pb.DeleteRequest(key=key, if_version=checked_uint64("if_version", if_version))
            response = await self._execute(NonIdempotentBatch, key, pb.KeyOperation(delete=request))
        return bool(response.outcome == pb.DELETE_OUTCOME_DELETED)

    async def get_or_load(
        self,
        key: str,
        loader: Callable[[str], Awaitable[Value | None]],
        *,
        ttl: Duration = 0,
        stale: Duration = 0,
        stale_if_error: Duration = 0,
        absent_ttl: Duration = 0,
        tags: Iterable[str] = (),
        cache_if: Callable[[Any], bool] | None = None,
        wait: Duration = None,
    ) -> Value | None:
        """Returns the cached value, or calls `loader` on a miss and caches its result (read-through).

            user = await cache.get_or_load("user:1", load_user, ttl=60, stale=30)

        Loads are single-flight across the cluster: one caller loads a key, while all others, in any process,
        wait for its result. With `wait` they wait for at most that many seconds, then raise DeadlineExceeded.

        For `stale` seconds after its `ttl`, the old value is served while one caller refreshes it; for
        `stale_if_error` seconds, it is served if loading fails. Values that are slow to load are refreshed
        shortly before they expire. If the loader returns None, there is no such value, and that is cached for
        `absent_ttl` seconds. All durations default to the settings of the key's namespace (0).

        The result is not cached if the key was invalidated during the load, or if `cache_if` returns false
        for it. The loader's exceptions propagate to the caller in this process; waiting callers in other
        processes get LoadFailed. A loader that asks for its own key gets RecursiveLoad. If no node can be
        reached, each process calls the loader itself, still once at a time for each key.
        """
        terms = loaded_on(ttl, stale, stale_if_error, absent_ttl, tags, cache_if)
        found: Value | None
        load = partial(called, loader, key)
        found = await self._loading().get_one(checked_key(key), load, terms, checked_wait(wait))
        return found

    async def get_or_load_many(
        self,
        keys: Iterable[str],
        loader: Callable[[list[str]], Awaitable[Mapping[str, Value]]],
        *,
        ttl: Duration = 0,
        stale: Duration = 0,
        stale_if_error: Duration = 0,
        absent_ttl: Duration = 0,
        tags: Iterable[str] = (),
        cache_if: Callable[[Any], bool] | None = None,
        wait: Duration = None,
    ) -> dict[str, Value]:
        """Like `get_or_load` for several keys. Calls `loader` once, with all keys that it has to load.

        Keys for which the loader returns no value are missing from the result.
        """
        terms = loaded_on(ttl, stale, stale_if_error, absent_ttl, tags, cache_if)
        found: dict[str, Any] = {}
        for part in parts(checked_keys(keys), AT_A_TIME):
            found |= await self._loading().get(part, loader, terms, checked_wait(wait))
        return {key: value for key, value in found.items() if value is not None}

    async def warm(
        self,
        keys: Iterable[str],
        loader: Callable[[str], Awaitable[Value | None]],
        *,
        rate: float | None = None,
        concurrency: int = 10,
        ttl: Duration = 0,
        stale: Duration = 0,
        stale_if_error: Duration = 0,
        absent_ttl: Duration = 0,
        tags: Iterable[str] = (),
        cache_if: Callable[[Any], bool] | None = None,
        on_progress: Callable[[Warmed], object] | None = None,
    ) -> Warmed:
        """Loads the keys that are not cached, in their order, before anybody asks for them.

            done = await cache.warm(["user:1", "user:2"], load_user, rate=100, ttl=60)

        Calls `loader` at most `rate` times a second, and for at most `concurrency` keys at a time. The other
        options are those of `get_or_load`, with which it shares the loads. Errors of the loader do not end
        it: the result has them. Raises the cache's own error if no node answers at first. `on_progress` gets
        the result so far, whenever that has changed; it is all there is if this is cancelled.
        """
        terms = loaded_on(ttl, stale, stale_if_error, absent_ttl, tags, cache_if)
        if checked_int64("concurrency", concurrency) < 1:
            raise ValueError(f"concurrency must be at least 1, not {concurrency}")
        warming = Warming(rate, on_progress)
        slots = asyncio.Semaphore(concurrency)
        loads: set[asyncio.Task[None]] = set()

        async def load(key: str) -> None:
            try:
                value = await self._loading().get_one(key, partial(called, loader, key), terms, None)
            except Exception as error:
                warming.fail(key, error)
            else:
                warming.load(value)
            finally:
                slots.release()

        try:
            for part in warming.parts(keys):
                for key in warming.missing(part, await self.get_many(part, return_errors=True)):
                    await asyncio.sleep(warming.pause())
                    await slots.acquire()
                    loads.add(task := asyncio.create_task(load(key)))
                    task.add_done_callback(loads.discard)
            await asyncio.gather(*loads)
        finally:
            for task in loads:
                task.cancel()
        return warming.result

    def cached(
        self,
        key: str | Callable[..., str],
        *,
        ignore: Iterable[str] = (),
        ttl: Duration = 0,
        stale: Duration = 0,
        stale_if_error: Duration = 0,
        absent_ttl: Duration = None,
        tags: Iterable[str] = (),
        cache_if: Callable[[Any], bool] | None = None,
        wait: Duration = None,
    ) -> Callable[[Callable[Arguments, Awaitable[T]]], Cached[Arguments, Awaitable[T], Awaitable[bool]]]:
        """Decorator that caches the results of an async function under a key made from its arguments.

            @cache.cached("user:{org_id}:{user_id}", ttl=60, tags=("org:{org_id}",))
            async def user(org_id: int, user_id: int) -> bytes: ...

        Options are those of `get_or_load`, except that a result of None is cached for `ttl` unless
        `absent_ttl` is given. `await user.invalidate(1, 2)` removes the cached result for these arguments.

        Names in braces are parameters of the function. Different arguments always give different keys, and
        keys that would be too long end with a hash; `user.key(1, 2)` returns the key. `key` may also be a
        function that takes the arguments and returns the key. Tags contain the arguments as formatted by
        str().

        A template must contain every parameter, including `self`, `cls`, `*args` and `**kwargs`; otherwise
        decorating raises ValueError. `ignore` names the parameters that do not affect the result, such as
        a database session: `ignore=["self", "session"]`.
        """
        tags, ignore = checked_texts("tags", tags, "tag"), checked_texts("ignore", ignore, "name")
        if absent_ttl is None:
            absent_ttl = ttl
        terms = loaded_on(ttl, stale, stale_if_error, absent_ttl, (), cache_if)

        seconds = checked_wait(wait)

        async def read(key: str, tags: tuple[str, ...], call: Callable[[], Awaitable[Any]]) -> Any:
            tagged = replace(terms, tags=tags) if tags else terms
            return await self._loading().get_one(checked_key(key), partial(called, call), tagged, seconds)

        def decorate(
            function: Callable[Arguments, Awaitable[T]],
        ) -> Cached[Arguments, Awaitable[T], Awaitable[bool]]:
            return cached(function, key, tags, ignore, read, lambda key: self.delete(key))

        return decorate

    async def write_through(
        self,
        key: str,
        value: Value,
        writer: Callable[[str, Value], Awaitable[object]],
        *,
        ttl: Duration = 0,
        stale: Duration = 0,
        stale_if_error: Duration = 0,
        tags: Iterable[str] = (),
    ) -> None:
        """Calls `writer` to store the value in the origin, then caches it (write-through).

        Concurrent `get_or_load` calls for the key wait for it. If another caller writes or invalidates the
        key at the same time, the key is removed from the cache instead, because the order of the two writes
        is unknown. Raises the writer's exceptions. If the old value cannot be removed from the cache, raises
        that error without calling the writer.
        """
        terms = loaded_on(ttl, stale, stale_if_error, 0, tags)
        await self._loading().write(checked_key(key), value, writer, terms, self.delete)

    def write_behind(
        self,
        writer: Callable[[Mapping[str, Value]], Awaitable[object]],
        *,
        ttl: Duration = 0,
        max_pending: int = 10_000,
        max_batch: int = 100,
        wait: Duration = WAIT_SECONDS,
    ) -> WriteBehind:
        """Write-behind: caches values immediately, and lets `writer` store them in the origin in batches
        later.

            async with cache.write_behind(save_all) as behind:
                await behind.set("counter:1", b"17")
        """
        cache = CacheAccess(lambda key, value: self.set(key, value, ttl), self._changed, self.delete_many)
        return self._unsaved.add(WriteBehind(cache, writer, max_pending, max_batch, wait))

    async def touch(self, key: str, ttl: Duration) -> bool:
        """Lets the entry expire `ttl` seconds from now. Returns whether there was one.

        With None, the namespace's default applies; without one, the entry no longer expires. 0 raises
        InvalidArgument: use `delete` to end an entry now.
        """
        ttl_ms = checked_milliseconds("ttl", ttl)
        if not ttl_ms and ttl is not None:
            bound = "above 0, or None for the namespace's default, which may be no expiry"
            raise InvalidArgument.of("ttl", bound, "0")
        request = pb.TouchRequest(key=checked_key(key), ttl_seconds=ttl_ms / 1_000)
        with self._writing((key,)):
            response = await self._execute(OperationBatch, key, pb.KeyOperation(touch=request))
        return bool(response.outcome == pb.TOUCH_OUTCOME_TOUCHED)

    @overload
    async def incr(self, key: str, delta: int = 1, *, initial: int = 0, ttl: Duration = 0) -> int: ...
    @overload
    async def incr(self, key: str, delta: int = 1, *, if_present: bool) -> int | None: ...
    async def incr(
        self, key: str, delta: int = 1, *, initial: int = 0, ttl: Duration = 0, if_present: bool = False
    ) -> int | None:
        """Adds `delta` to a counter and returns the result.

        A missing counter starts at `initial`; with `if_present` it is not created, and the result is None.
        `ttl` applies to a counter that has no time to live yet.
        """
        request = pb.IncrementRequest(
            key=checked_key(key),
            delta=checked_int64("delta", delta),
            initial=checked_int64("initial", initial),
            ttl_seconds=checked_milliseconds("ttl", ttl) / 1_000,
        )
        if if_present:
            if initial or request.ttl_seconds:
                raise ValueError("if_present creates no counter, so it takes neither initial nor ttl")
            request.if_present = True
        with self._writing((key,)):
            response = await self._execute(NonIdempotentBatch, key, pb.KeyOperation(increment=request))
        return None if response.not_found else int(response.value)

    async def invalidate_tag(self, tag: str) -> Invalidated:
        """Removes all entries with the tag that were written before this call, on all nodes."""
        request = pb.InvalidateTagRequest(tag=checked_text("tag", tag))
        with self._sweeping():
            response = await self._call(
                lambda node, timeout: node.cache.InvalidateTag(request, timeout=timeout), repeatable=True
            )
        return Invalidated(response.removed, tuple(response.unreachable))

    async def invalidate_prefix(self, prefix: str) -> Invalidated:
        """Removes all entries whose key starts with `prefix` and that were written before, on all nodes."""
        request = pb.InvalidatePrefixRequest(prefix=checked_text("prefix", prefix))
        with self._sweeping():
            response = await self._call(
                lambda node, timeout: node.cache.InvalidatePrefix(request, timeout=timeout), repeatable=True
            )
        return Invalidated(response.removed, tuple(response.unreachable))

    def scan(self, prefix: str = "", *, values: bool = False) -> Scan[Value]:
        """Iterates over the entries whose key starts with `prefix`, in no particular order.

            async for entry in cache.scan("user:"):
                print(entry.key, entry.size)

        Entries contain their value only with `values`. They are fetched page by page, each page within
        `timeout`. An entry that exists during the whole scan is listed once. If nodes do not answer, some of
        their entries may be missing; the scan's `unreachable` names those nodes.
        """
        return Scan(self.scan_page, prefix, values, self._values)

    async def scan_page(self, request: pb.ScanRequest) -> pb.ScanResponse:
        """Requests a single page; `scan` calls this repeatedly."""
        return await self._call(
            lambda node, timeout: node.cache.Scan(request, timeout=timeout), repeatable=True
        )


def _lookup(key: str, response: pb.GetResponse, values: Values[Value]) -> Lookup[Value]:
    outcome, data = OUTCOMES[response.outcome], response.value
    return Lookup(
        outcome,
        values.decode(key, data) if outcome.has_value else None,
        response.version,
        response.ttl_seconds,
        response.age_seconds,
        response.served_by,
        response.hops,
        response.from_replica,
        len(data),
        response.held_bytes or len(data),
    )
