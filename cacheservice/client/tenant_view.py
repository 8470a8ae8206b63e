"""The view that `with_tenants` returns. It translates names on the way in and out, for both clients.

Everything behind it, such as batches, loads and near caches, sees only stored keys. A method takes its tenant
when it is called, and passes on whatever the client returns: a coroutine, or the result.
"""

import asyncio
import builtins
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import Context, ContextVar
from dataclasses import replace
from itertools import filterfalse
from typing import Any, NoReturn

from cacheservice.client.collections.for_tenants import TenantCollection
from cacheservice.client.keys.spelling import throwaway_key
from cacheservice.client.keys.tenants import Scope, Tenants, caller_key, caller_tag, unmarked
from cacheservice.client.loading.load import CachingOptions
from cacheservice.client.loading.tenant_write_behind import TenantWriteBehind, batches
from cacheservice.client.loading.uncached import WITHOUT_TENANT, Reason, bypass
from cacheservice.client.values.arguments import check_iterable, check_mapping, checked_text, checked_texts
from cacheservice.client.values.functions import check_callable
from cacheservice.client.values.keys import checked_key, distinct
from cacheservice.client.values.results import Warmed
from cacheservice.client.values.values import Values
from cacheservice.driver.v1 import driver_pb2


def _with_functions(method: Callable[..., Any]) -> Callable[..., Any]:
    """Gives a method the caller's scope, and lets its loader or writer run for the same tenant."""

    def call(view: TenantView, /, *arguments: Any, **options: Any) -> Any:
        return view._as_called(lambda scope: method(view, scope, *arguments, **options))  # noqa: SLF001

    return call


class TenantView:
    """Comes before a client's class among the bases of its view, which adds the first five methods."""

    __slots__ = ()
    plain: Any
    """The client without tenants."""
    tenants: Tenants | Scope

    def _then(self, result: Any, convert: Callable[[Any], Any]) -> Any:
        """Converts the result of one of the client's methods."""
        raise NotImplementedError

    def _without_tenant(self, keys: Iterable[str], read: Callable[[], Any] | None = None) -> Any:
        """Counts reads of the keys as uncached, and makes the client's call `read`, if there is one."""
        raise NotImplementedError

    def _as_called(self, call: Callable[[Scope], Any]) -> Any:
        """Makes a call that runs the application's functions, which may ask for the tenant themselves."""
        raise NotImplementedError

    def _host(self) -> Any:
        raise NotImplementedError

    def _write_batches(self, writer: Callable[..., Any], each: Iterator[Mapping[str, Any]]) -> Any:
        raise NotImplementedError

    def _view(self, values: Values[Any]) -> Any:
        return self.plain._view(values)._for_tenants(self.tenants)  # noqa: SLF001

    def _pinned(self, scope: Scope) -> Any:
        return self.plain._for_tenants(scope)  # noqa: SLF001

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self.plain)._for_tenants, (self.plain, self.tenants)  # noqa: SLF001

    def with_tenants(self, tenants: Tenants) -> Any:
        return self.plain.with_tenants(tenants)

    # Single keys

    def get(self, key: str, default: Any = None, **options: Any) -> Any:
        scope = self.tenants.scope()
        if not scope.has(key):
            return self._then(self._without_tenant([key]), lambda _: default)
        return self.plain.get(scope.key(key), default, **options)

    def lookup(self, key: str, **options: Any) -> Any:
        scope = self.tenants.scope()
        if not scope.has(key):
            return self._without_tenant([key], lambda: self.plain.lookup(throwaway_key(key), **options))
        return self.plain.lookup(scope.key(key), **options)

    def set(self, key: str, value: Any, ttl: Any = None, *, tags: Iterable[str] = (), **options: Any) -> Any:
        scope = self.tenants.scope()
        return self.plain.set(scope.key(key), value, ttl, tags=scope.tags(tags, key), **options)

    def delete(self, key: str, **options: Any) -> Any:
        return self.plain.delete(self.tenants.scope().key(key), **options)

    def touch(self, key: str, ttl: Any) -> Any:
        return self.plain.touch(self.tenants.scope().key(key), ttl)

    def incr(self, key: str, delta: int = 1, **options: Any) -> Any:
        return self.plain.incr(self.tenants.scope().key(key), delta, **options)

    def rate_limit(self, key: str, limit: int, period: Any, **options: Any) -> Any:
        return self.plain.rate_limit(self.tenants.scope().key(key), limit, period, **options)

    def lock(self, name: str, *arguments: Any, **options: Any) -> Any:
        return self.plain.lock(unmarked(checked_key(name)), *arguments, **options)

    # Many keys

    def get_many(self, keys: Iterable[str], **options: Any) -> Any:
        scope = self.tenants.scope()
        wanted = distinct(keys)
        stored = [scope.key(key) for key in wanted if scope.has(key)]

        def read() -> Any:
            return self._then(self.plain.get_many(stored, **options), _by_caller_key)

        return read() if scope.mark else self._without_tenant(filterfalse(scope.has, wanted), read)

    def set_many(self, values: Mapping[str, Any], ttl: Any = None, **options: Any) -> Any:
        check_mapping("values", values, "keys to values")
        scope = self.tenants.scope()
        stored = {scope.key(key): value for key, value in values.items()}
        return self._then(self.plain.set_many(stored, ttl, **options), _by_caller_key)

    def delete_many(self, keys: Iterable[str], **options: Any) -> Any:
        stored = [*map(self.tenants.scope().key, distinct(keys))]
        return self._then(self.plain.delete_many(stored, **options), _by_caller_key)

    # Invalidation and scans

    def invalidate_tag(self, tag: str, *more: str, **options: Any) -> Any:
        return self.plain.invalidate_tag(*map(self.tenants.scope().tag, (tag, *more)), **options)

    def invalidate_prefix(self, prefix: str, **options: Any) -> Any:
        return self.plain.invalidate_prefix(self.tenants.scope().pattern(prefix), **options)

    def invalidate_tenant(self, tenant: object, **options: Any) -> Any:
        return self.plain.invalidate_tenant(tenant, **options)

    def scan(self, prefix: str = "", **options: Any) -> Any:
        scope = self.tenants.scope()
        stored = scope.key(prefix)
        if checked_text("prefix", prefix).startswith(scope.shared):
            return self.plain.scan(stored, **options)
        scope.own(prefix)  # The empty prefix needs a tenant too.

        def keep_own(page: driver_pb2.ScanResponse) -> Iterator[driver_pb2.EntryInfo]:
            for entry in page.entries:
                if scope.owns(entry.key) and (key := caller_key(entry.key)).startswith(prefix):
                    entry.key, entry.tags[:] = key, [*map(caller_tag, entry.tags)]
                    yield entry

        scan = self.plain.scan(stored if ":" in prefix else prefix, **options)
        scan.entries_of = keep_own
        return scan

    def _refuse(self, *_arguments: Any, **_options: Any) -> NoReturn:
        raise TypeError("this call reaches all tenants: make it on the client from which `with_tenants` came")

    flush_all = export = export_page = scan_page = table = sql = _refuse

    # Loading

    @_with_functions
    def get_or_load(
        self, scope: Scope, key: str, loader: Any, *, tags: Iterable[str] = (), **options: Any
    ) -> Any:
        check_callable(loader)
        if scope.has(key):
            stored, options["tags"] = scope.key(key), scope.tags(tags, key)
        else:
            stored, options["cache_if"] = throwaway_key(key), WITHOUT_TENANT
        return self.plain.get_or_load(stored, lambda _: loader(key), **options)

    @_with_functions
    def get_or_load_many(
        self, scope: Scope, keys: Iterable[str], loader: Any, *, tags: Iterable[str] = (), **options: Any
    ) -> Any:
        check_callable(loader)
        wanted = distinct(keys)
        if all(map(scope.has, wanted)):
            spell, options["tags"] = scope.key, scope.tags(tags, *wanted)
        else:
            spell, options["cache_if"] = throwaway_key, WITHOUT_TENANT
        names = {spell(key): key for key in wanted}

        def load(stored: builtins.list[str]) -> Any:
            def by_stored_key(found: Any) -> Any:
                return (
                    {each: found.get(names[each]) for each in stored} if isinstance(found, Mapping) else found
                )

            return self._then(loader([names[each] for each in stored]), by_stored_key)

        found = self.plain.get_or_load_many(names, load, **options)
        return self._then(found, lambda values: {names[each]: value for each, value in values.items()})

    @_with_functions
    def warm(
        self, scope: Scope, keys: Iterable[str], loader: Any, *, tags: Iterable[str] = (), **options: Any
    ) -> Any:
        check_iterable("keys", keys)
        tags = checked_texts("tags", tags, "tag")

        def stored(key: str) -> str:
            scope.tags(tags, key)
            return scope.key(key)

        def own(warmed: Warmed) -> Warmed:
            return warmed._replace(errors=_by_caller_key(warmed.errors))

        if (report := options.get("on_progress")) is not None:
            options["on_progress"] = lambda warmed: report(own(warmed))
        options["tags"] = scope.tags(tags)
        return self._then(
            self.plain.warm(map(stored, keys), lambda key: loader(caller_key(key)), **options), own
        )

    def _cached_as(self, key: str, options: CachingOptions) -> tuple[str, CachingOptions]:
        return stored_load(self.tenants.scope(), checked_key(key), options)

    @_with_functions
    def write_through(
        self, scope: Scope, key: str, value: Any, writer: Any, *, tags: Iterable[str] = (), **options: Any
    ) -> Any:
        check_callable(writer)
        options["tags"] = scope.tags(tags, key)
        return self.plain.write_through(scope.key(key), value, lambda _, each: writer(key, each), **options)

    def write_behind(self, writer: Any, **options: Any) -> Any:
        tenants = self.tenants
        if not (isinstance(tenants, Tenants) and isinstance(current := tenants.current, ContextVar)):
            raise TypeError("write_behind sets the tenant for its writer, so it must come from a ContextVar")
        queue = self.plain.write_behind(
            lambda values: self._write_batches(writer, batches(values, current)), **options
        )
        return TenantWriteBehind(queue, tenants)

    # Collections

    def sorted_set(self, key: str, member: type[Any] = str) -> Any:
        return self._collection(self.plain.sorted_set(key, member), member)

    def hash(self, key: str) -> Any:
        return self._collection(self.plain.hash(key))

    def list(self, key: str) -> Any:
        return self._collection(self.plain.list(key))

    def unsorted_set(self, key: str, member: type[Any] = str) -> Any:
        return self._collection(self.plain.unsorted_set(key, member), member)

    def _collection(self, sample: Any, *arguments: Any) -> TenantCollection:
        def handle(scope: Scope, stored: str) -> Any:
            host = self._pinned(scope)._host()  # noqa: SLF001
            host.cached_prefixes = (
                "",
            )  # A sorted set's `entries` must use `get_many`: nodes know no tenants.
            return type(sample)(host, stored, *arguments)

        return TenantCollection(sample, self.tenants, handle, self._without_tenant, self._as_called)


async def awaited_as(
    tenants: Tenants | Scope, scope: Scope, context: Context, call: Callable[[Scope], Any]
) -> Any:
    """Awaits a call in its caller's context if the tenant has changed since, as when `gather` follows a loop.

    If that context does not bring the tenant back, the call has none.
    """
    if tenants.scope().mark == scope.mark:
        return await call(scope)
    is_known = context.run(tenants.scope).mark == scope.mark
    return await asyncio.create_task(call(scope if is_known else Scope(None, scope.shared)), context=context)


def stored_load(scope: Scope, key: str, options: CachingOptions) -> tuple[str, CachingOptions]:
    """Returns the key and options of a load. Without a tenant, it takes a permit and shares nothing."""
    if not scope.has(key):
        return bypass(key, options, Reason.NO_TENANT)
    return scope.key(key), replace(options, tags=scope.tags(options.tags, key)) if options.tags else options


def _by_caller_key(results: Any) -> Any:
    return {caller_key(key): each for key, each in results.items()} if isinstance(results, dict) else results


def without_tenants(client: Any) -> tuple[Any, Any]:
    """Returns a client that takes stored keys, and the `Tenants` of the given one, or None."""
    return (client.plain, client.tenants) if isinstance(client, TenantView) else (client, None)
