"""The calls through which a SyncClient runs the async methods of collections in the calling thread."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Generic, Protocol, TypeVar

from cacheservice.client.client import Client
from cacheservice.client.collections.collection import (
    Pop,
)
from cacheservice.client.loading.load import CachingOptions
from cacheservice.client.loading.read_through import LoadPlan, ReadThrough
from cacheservice.client.sync import read_through
from cacheservice.client.sync.commands import BlockingCommands
from cacheservice.client.sync.session import Call
from cacheservice.client.values.arguments import call_sync
from cacheservice.client.values.codecs import Value
from cacheservice.client.values.values import Values

T = TypeVar("T")


class BlockingClient(Protocol[Value]):
    """The part of SyncClient that its collections use."""

    _values: Values[Value]
    _cached_prefixes: tuple[str, ...]

    _commands: BlockingCommands[Value]

    def get_many(self, keys: Iterable[str]) -> dict[str, Value]: ...

    def _command(
        self, work: Callable[[Client[Value] | BlockingCommands[Value]], Coroutine[Any, Any, T]]
    ) -> T: ...

    def _run(
        self, start: Callable[[Client[Value]], Coroutine[Any, Any, T]], *, is_wait: bool = False
    ) -> T: ...


class BlockingCalls(Generic[Value]):
    """The CollectionCalls of a SyncClient. Its coroutines block the thread instead of waiting."""

    def __init__(self, client: BlockingClient[Value]) -> None:
        self._client = client
        self._values = client._values
        self._cached_prefixes = client._cached_prefixes

    async def _operate(self, key: str, request: Any, *, is_write: bool) -> Any:
        return self._client._command(lambda cache: cache._operate(key, request, is_write=is_write))

    async def _pop(self, pop: Pop) -> Any:
        return self._client._command(lambda cache: cache._pop(pop))

    async def _undo_pop(self, pop: Pop, *, wait: bool = False) -> None:
        pop.is_undone = True
        if isinstance(pop.response, Call):
            await self._client._commands.undo_pop(pop)
        else:
            self._client._run(lambda cache: cache._undo_pop(pop, wait=wait))

    async def _find_collection(self, key: str, request: Any) -> Any:
        return self._client._command(lambda cache: cache._find_collection(key, request))

    async def _load_collection(
        self,
        key: str,
        loader: Callable[[str], Any],
        encode: Callable[[Any], bytes | None],
        options: CachingOptions,
        wait: float | None,
    ) -> bytes | None:
        def load(_: object) -> dict[str, bytes | None]:
            return {key: encode(call_sync(loader, key))}

        def begin(owned: read_through.OwnedLoads) -> LoadPlan:
            return self._step(lambda steps: owned.begin(steps, [key]))

        loaded: bytes | None = read_through.get(self._step, begin, load, options, wait)[key]
        return loaded

    async def get_many(self, keys: Iterable[str]) -> dict[str, Value]:
        return self._client.get_many(keys)

    def _step(self, step: Callable[[ReadThrough], Coroutine[Any, Any, T]], *, is_wait: bool = False) -> T:
        return self._client._run(lambda cache: step(cache._collection_loading()), is_wait=is_wait)
