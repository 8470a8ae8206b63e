"""The cached functions and the invalidations of sessions."""

import functools
import inspect
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from enum import Enum
from typing import Any, ParamSpec, TypeVar, cast

from sqlalchemy import inspect as inspect_mapped
from sqlalchemy.orm import InstanceState, Session

from cacheservice import Client, SyncClient
from cacheservice.client.cached.call_keys import CallKeys
from cacheservice.client.client import ClientHost
from cacheservice.client.keys.closures import enclosed_values
from cacheservice.client.keys.spelling import SCALARS, original_key, throwaway_key
from cacheservice.client.loading.load import CachingOptions
from cacheservice.client.loading.uncached import Reason
from cacheservice.client.sync.client import SyncClientHost
from cacheservice.client.tenant_view import stored_load, without_tenants
from cacheservice.client.values.arguments import checked_texts
from cacheservice.client.values.keys import checked_keys
from cacheservice.contrib.sqlalchemy.removals import Outdated, Removals
from cacheservice.contrib.sqlalchemy.sessions import HAS_CHANGES, reading, state_of, unflushed_tables
from cacheservice.contrib.sqlalchemy.tables import ReadTables

Arguments = ParamSpec("Arguments")
T = TypeVar("T")


class _Private(BaseException):
    """Carries a result out of its load. Unlike after an Exception, the lease just goes to the next caller."""

    def __init__(self, result: Any) -> None:
        self.result = result


class SessionCache:
    """Invalidates after a session's transaction, and caches functions that use their caller's session.

    A SyncClient goes with Session, and a Client with AsyncSession.

    A process learns a function's tables from its queries, so a session with changes runs the function once
    even on a hit. Tables behind a view are not learned.
    """

    def __init__(self, cache: Client[Any] | SyncClient[Any]) -> None:
        self._cache = cache
        plain, self._tenants = without_tenants(cache)
        self._removals = Removals(plain)
        self._host = ClientHost(plain) if isinstance(plain, Client) else SyncClientHost(plain)

    def _stored(self, keys: Iterable[str], tags: Iterable[str]) -> tuple[list[str], tuple[str, ...]]:
        """Names entries now, since a removal may run when another tenant is the current one."""
        keys, tags = checked_keys(keys), checked_texts("tags", tags, "tag")
        if self._tenants is None:
            return keys, tags
        scope = self._tenants.scope()
        return checked_keys(map(scope.key, keys)), scope.tags(tags)

    def invalidate(self, session: Any, *keys: str, tags: Iterable[str] = ()) -> None:
        """Removes the keys, and the entries with the tags, when the session's transaction has ended.

        It does so after a rollback too, because a commit may have succeeded although its connection broke.
        Outside a transaction, it also removes them now, and begins one, as a statement would.
        A server or a job worker repeats a removal that fails. Any other process gets the error from its
        `commit`, although the database has committed.
        """
        own, named = _session(session), self._stored(keys, tags)
        if not own.in_transaction():  # The change may have been committed already, or may be still to come.
            own.begin()
            self._removals.run(Outdated().add(*named), may_await=False)
        state_of(own).outdated.setdefault(self._removals.run, Outdated()).add(*named)

    def cached(
        self, key: str, *, ignore: Iterable[str] = (), **options: Any
    ) -> Callable[[Callable[Arguments, T]], Callable[Arguments, T]]:
        """Like the client's `cached`, for a function with the parameter `session`, which the key leaves out.

        A session bypasses the cache if it has invalidated the result, or has changed objects of a table that
        the function reads. What it loads after a write is stored when it commits.
        """
        if options.get("background"):
            raise ValueError("background is not possible: the load would use the session after its caller")
        ignored = ["session", *checked_texts("ignore", ignore, "name")]
        tags = options["tags"] = checked_texts("tags", options.get("tags", ()), "tag")
        through_cache: Any = self._cache.cached(key, ignore=ignored, **options)

        def decorate(function: Callable[Arguments, T]) -> Callable[Arguments, T]:
            keys = CallKeys(function, key, tags, ignored)
            calls = _Calls(function, functools.partial(self._bypasses, keys))
            wrap = _wrap_async if isinstance(self._cache, Client) else _wrap
            guard = functools.partial(self._guard, keys, through_cache)
            return cast("Callable[Arguments, T]", wrap(function, calls, guard))

        return decorate

    def _bypasses(self, keys: CallKeys, call: _Call, may_see_changes: bool) -> bool:
        """Returns whether the call must run without the cache, and counts it then."""
        outdated = state_of(call.session).outdated.get(self._removals.run)
        if outdated is None and not may_see_changes:
            return False
        bound = keys.call(call.arguments, call.keywords)
        key, tags = self._stored_load(bound.key, keys.tags(bound))
        is_outdated = outdated is not None and outdated.covers(key, tags)
        if is_outdated or may_see_changes:
            cause = "the session had invalidated the key" if is_outdated else HAS_CHANGES
            self._host.count_uncached(original_key(key), Reason.TRANSACTION, cause)
        return is_outdated or may_see_changes

    def _guard(self, keys: CallKeys, through_cache: Callable[[Any], Any], load: Any) -> Callable[..., Any]:
        """Caches `load`, except for the entries whose removal has failed. Their loads still need a permit."""
        cached = through_cache(load)

        def call(*arguments: Any, **keywords: Any) -> Any:
            if failed := self._removals.failed:
                bound = keys.call(arguments, keywords)
                if failed.covers(*self._stored_load(bound.key, keys.tags(bound))):
                    own = functools.partial(keys.function, *bound.arguments, **bound.keywords)
                    loader = _keep_async if isinstance(self._cache, Client) else _keep
                    return self._cache.get_or_load(throwaway_key(bound.key), functools.partial(loader, own))
            return cached(*arguments, **keywords)

        return call

    def _stored_load(self, key: str, tags: tuple[str, ...]) -> tuple[str, tuple[str, ...]]:
        if self._tenants is not None:
            key, options = stored_load(self._tenants.scope(), key, CachingOptions(tags=tags))
            tags = options.tags
        return key, tags


def _keep(load: Callable[[], Any], _key: str) -> Any:
    raise _Private(load())


async def _keep_async(load: Callable[[], Any], _key: str) -> Any:
    raise _Private(await load())


class _Call:
    """One call of a cached function, before it has gone to the cache."""

    def __init__(self, session: Session, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> None:
        self.session, self.arguments, self.keywords = session, arguments, keywords
        state = state_of(session)
        self.changed_tables = state.flushed_tables | unflushed_tables(session)
        self.runs = state.runs


class _Calls:
    """Decides for the calls of one function, blocking or async, whether they may use the cache."""

    def __init__(self, function: Callable[..., Any], bypasses: Callable[[_Call, bool], bool]) -> None:
        self._function = function
        self._find = _session_finder(function)
        self._bypasses = bypasses
        self._tables = ReadTables()

    def begin(self, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> _Call:
        return _Call(_session(self._find(arguments, keywords)), arguments, keywords)

    def may_ask(self, call: _Call) -> bool:
        return not self._bypasses(call, self._tables.may_include(call.changed_tables))

    def may_use_result(self, call: _Call) -> bool:
        """A hit may hide the session's changes while the function's tables are not known."""
        tables, has_run = self._tables, state_of(call.session).runs > call.runs
        tables.pass_on()
        if has_run or not call.changed_tables:
            return True
        return not self._bypasses(call, not tables.is_known or tables.may_include(call.changed_tables))

    def running(self, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> AbstractContextManager[None]:
        given = self._find(arguments, keywords)
        passed = [each for each in (*arguments, *keywords.values()) if each is not given]
        return reading(_session(given), self._tables, self._possible_objects(passed))

    def _possible_objects(self, passed: Iterable[object]) -> Iterator[object]:
        """Any argument may lead to a mapped object. Enclosed values are mostly clients and functions."""
        yield from (each for each in passed if not _is_plain(each))
        enclosed = enclosed_values(self._function)
        yield from (each for each in enclosed if isinstance(inspect_mapped(each, False), InstanceState))


def _is_plain(value: object) -> bool:
    if type(value) in (list, tuple, set, frozenset):
        return all(map(_is_plain, cast("Iterable[object]", value)))
    return value is None or isinstance(value, (*SCALARS, Enum))


def _wrap(function: Any, calls: _Calls, through_cache: Callable[[Any], Any]) -> Any:
    @functools.wraps(function)
    def run(*arguments: Any, **keywords: Any) -> Any:
        with calls.running(arguments, keywords):
            return function(*arguments, **keywords)

    load = through_cache(run)

    @functools.wraps(function)
    def call(*arguments: Any, **keywords: Any) -> Any:
        if calls.may_ask(begun := calls.begin(arguments, keywords)):
            try:
                result = load(*arguments, **keywords)
            except _Private as private:
                return private.result
            if calls.may_use_result(begun):
                return result
        return run(*arguments, **keywords)

    return call


def _wrap_async(function: Any, calls: _Calls, through_cache: Callable[[Any], Any]) -> Any:
    @functools.wraps(function)
    async def run(*arguments: Any, **keywords: Any) -> Any:
        with calls.running(arguments, keywords):
            return await function(*arguments, **keywords)

    load = through_cache(run)

    @functools.wraps(function)
    async def call(*arguments: Any, **keywords: Any) -> Any:
        if calls.may_ask(begun := calls.begin(arguments, keywords)):
            try:
                result = await load(*arguments, **keywords)
            except _Private as private:
                return private.result
            if calls.may_use_result(begun):
                return result
        return await run(*arguments, **keywords)

    return call


def _session_finder(function: Callable[..., Any]) -> Callable[[tuple[Any, ...], dict[str, Any]], Any]:
    signature = inspect.signature(function)
    if (parameter := signature.parameters.get("session")) is None:
        raise TypeError(f"{function.__qualname__} needs a parameter with the name `session`")
    position = list(signature.parameters).index("session")

    def find(arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
        is_positional = parameter.kind is not parameter.KEYWORD_ONLY and position < len(arguments)
        return arguments[position] if is_positional else keywords.get("session", parameter.default)

    return find


def _unscoped(session: Any) -> Any:
    return session() if hasattr(session, "session_factory") else session


def _session(given: Any) -> Session:
    if not isinstance(given, Session):
        given = _unscoped(given)
        given = getattr(given, "sync_session", given)
    if not isinstance(given, Session):
        raise TypeError(f"session must be a Session or an AsyncSession, not {type(given).__name__}")
    return given
