"""Ties a client to the transactions of SQLAlchemy's sessions; see docs/guides/sqlalchemy.md."""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import Any, Final, ParamSpec, TypeVar, cast

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.util import await_only

from cacheservice import Client, SyncClient
from cacheservice.client.loading.call_keys import CallKeys
from cacheservice.client.loading.load import CachingOptions
from cacheservice.client.spelling import throwaway_key
from cacheservice.client.tenant_view import stored_load, without_tenants
from cacheservice.client.values.arguments import checked_texts
from cacheservice.client.values.keys import checked_keys
from cacheservice.contrib.isolation import Isolation, has_begun
from cacheservice.contrib.removals import Outdated, TaskRemovals, ThreadRemovals

__all__ = ["SessionCache"]

Arguments = ParamSpec("Arguments")
T = TypeVar("T")

_INFO: Final = "cacheservice"
"""Our key in the `info` of sessions and connections."""


class _Transaction:
    """What is known about a session's outermost transaction."""

    def __init__(self) -> None:
        self.connections: list[Connection] = []
        self.has_flushed = self.has_committed = False
        self.outdated: dict[SessionCache, Outdated] = {}
        """The keys and the tags to remove when it ends."""


class _Private(BaseException):
    """Carries a result out of its load. Unlike after an Exception, the lease just goes to the next caller."""

    def __init__(self, result: Any) -> None:
        self.result = result


class SessionCache:
    """Invalidates after a session's transaction, and caches functions that use their caller's session.

    A SyncClient goes with Session, and a Client with AsyncSession.
    """

    def __init__(self, cache: Client[Any] | SyncClient[Any]) -> None:
        self._cache = cache
        plain, self._tenants = without_tenants(cache)
        self._removals = TaskRemovals(plain) if isinstance(plain, Client) else ThreadRemovals(plain)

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
            self._remove(Outdated().add(*named), may_await=False)
        _transaction(own).outdated.setdefault(self, Outdated()).add(*named)

    def cached(
        self, key: str, *, ignore: Iterable[str] = (), **options: Any
    ) -> Callable[[Callable[Arguments, T]], Callable[Arguments, T]]:
        """Like the client's `cached`, for a function with the parameter `session`, which the key leaves out.

        A session with changes bypasses the cache. Any other gets hits, and what it loads is shared unless
        it may come from uncommitted rows, an old snapshot, or objects that the session had loaded before.
        """
        if options.get("background"):
            raise ValueError("background is not possible: the load would use the session after its caller")
        ignored = ["session", *checked_texts("ignore", ignore, "name")]
        tags = options["tags"] = checked_texts("tags", options.get("tags", ()), "tag")
        through_cache: Any = self._cache.cached(key, ignore=ignored, **options)

        def decorate(function: Callable[Arguments, T]) -> Callable[Arguments, T]:
            wrap = _wrap_async if isinstance(self._cache, Client) else _wrap
            find = _session_finder(function)
            guard = functools.partial(self._guard, CallKeys(function, key, tags, ignored), through_cache)
            return cast("Callable[Arguments, T]", wrap(function, find, guard))

        return decorate

    def _guard(self, keys: CallKeys, through_cache: Callable[[Any], Any], load: Any) -> Callable[..., Any]:
        """Caches `load`, except for the entries whose removal has failed. Their loads still need a permit."""
        cached = through_cache(load)

        def call(*arguments: Any, **keywords: Any) -> Any:
            if self._removals:
                bound = keys.call(arguments, keywords)
                if self._is_outdated(bound.key, keys.tags(bound)):
                    own = functools.partial(keys.function, *bound.arguments, **bound.keywords)
                    loader = _keep_async if isinstance(self._cache, Client) else _keep
                    return self._cache.get_or_load(throwaway_key(bound.key), functools.partial(loader, own))
            return cached(*arguments, **keywords)

        return call

    def _is_outdated(self, key: str, tags: tuple[str, ...]) -> bool:
        if self._tenants is not None:
            key, options = stored_load(self._tenants.scope(), key, CachingOptions(tags=tags))
            tags = options.tags
        return self._removals.covers(key, tags)

    def _remove(self, outdated: Outdated, *, may_await: bool = True, may_raise: bool = True) -> None:
        if isinstance(self._removals, TaskRemovals):
            task = self._removals.start(outdated, may_raise=may_raise and may_await)
            if may_await:  # The shield completes them even if the request is cancelled.
                await_only(asyncio.shield(task))
        else:
            self._removals.run(outdated, may_raise=may_raise)


def _keep(load: Callable[[], Any], _key: str) -> Any:
    raise _Private(load())


async def _keep_async(load: Callable[[], Any], _key: str) -> Any:
    raise _Private(await load())


def _wrap(function: Any, find: Callable[..., Any], through_cache: Callable[[Any], Any]) -> Any:
    @through_cache
    @functools.wraps(function)
    def load(*arguments: Any, **keywords: Any) -> Any:
        session = _session(find(arguments, keywords))
        is_private = _watch(session)
        result = function(*arguments, **keywords)
        if is_private(session):
            raise _Private(result)
        return result

    @functools.wraps(function)
    def call(*arguments: Any, **keywords: Any) -> Any:
        try:
            return (function if _has_changes(find(arguments, keywords)) else load)(*arguments, **keywords)
        except _Private as private:
            return private.result

    return call


def _wrap_async(function: Any, find: Callable[..., Any], through_cache: Callable[[Any], Any]) -> Any:
    @through_cache
    @functools.wraps(function)
    async def load(*arguments: Any, **keywords: Any) -> Any:
        session = _unscoped(find(arguments, keywords))
        is_private = _watch(session.sync_session)
        result = await function(*arguments, **keywords)
        if await session.run_sync(is_private):
            raise _Private(result)
        return result

    @functools.wraps(function)
    async def call(*arguments: Any, **keywords: Any) -> Any:
        try:
            return await (function if _has_changes(find(arguments, keywords)) else load)(
                *arguments, **keywords
            )
        except _Private as private:
            return private.result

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


def _has_changes(given: Any) -> bool:
    session = _session(given)
    known = session.info.get(_INFO)
    return bool(
        (known and (known.has_flushed or known.outdated)) or session.dirty or session.new or session.deleted
    )


def _watch(session: Session) -> Callable[[Session], bool]:
    """Call it before a load. Its result tells afterwards whether the loaded value must not be shared."""
    # A session does not read the rows again whose objects it has.
    has_objects = any(not state.expired for state in session.identity_map.all_states())
    begun = [*_transaction(session).connections, session.bind]

    def is_private(session: Session) -> bool:
        if has_objects or _has_changes(session):
            return True
        return any(
            _reads_privately(each, is_new=each not in begun) for each in _transaction(session).connections
        )

    return is_private


def _reads_privately(connection: Connection, *, is_new: bool) -> bool:
    if connection.closed or connection.invalidated:
        return True
    pooled = connection.connection
    if not has_begun(pooled.driver_connection):
        return False
    if _INFO not in pooled.info:
        pooled.info[_INFO] = Isolation(connection.dialect.name, pooled.dbapi_connection)
    isolation: Isolation = pooled.info[_INFO]
    return isolation.reads(connection.get_transaction(), is_new=is_new).are_private


def _unscoped(session: Any) -> Any:
    return session() if hasattr(session, "session_factory") else session


def _session(given: Any) -> Session:
    if not isinstance(given, Session):
        given = _unscoped(given)
        given = getattr(given, "sync_session", given)
    if not isinstance(given, Session):
        raise TypeError(f"session must be a Session or an AsyncSession, not {type(given).__name__}")
    return given


def _transaction(session: Session) -> _Transaction:
    known: _Transaction = session.info.get(_INFO) or session.info.setdefault(_INFO, _Transaction())
    return known


@event.listens_for(Session, "after_begin")
def _note_connection(
    session: Session, _transaction_begun: SessionTransaction, connection: Connection
) -> None:
    if connection not in (connections := _transaction(session).connections):
        connections.append(connection)


@event.listens_for(Session, "after_flush")
def _note_flush(session: Session, _context: object) -> None:
    _transaction(session).has_flushed = True


@event.listens_for(Session, "after_commit")
def _note_commit(session: Session) -> None:
    _transaction(session).has_committed = not session.in_nested_transaction()


@event.listens_for(Session, "after_transaction_end")
def _invalidate(session: Session, transaction: SessionTransaction) -> None:
    """Not `after_commit`, which also fires when a savepoint is released."""
    if transaction.parent is None and (ended := session.info.pop(_INFO, None)):
        with ExitStack() as each_despite_errors:
            for cache, outdated in ended.outdated.items():  # An error would hide the cause of a rollback.
                each_despite_errors.callback(cache._remove, outdated, may_raise=ended.has_committed)  # noqa: SLF001
