"""The calls that the collections of a SyncClient make."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from cacheservice.client.batching.batch import Operation
from cacheservice.client.client import Client
from cacheservice.client.collections.collection import Pop
from cacheservice.client.loading.load import CachingOptions
from cacheservice.client.loading.read_through import LoadPlan, ReadThrough
from cacheservice.client.sync import read_through
from cacheservice.client.sync.commands import BlockingCommands
from cacheservice.client.sync.generated import SyncCommands
from cacheservice.client.sync.nodes import run_to_completion
from cacheservice.client.sync.session import Call
from cacheservice.client.values.codecs import Value
from cacheservice.client.values.functions import call_sync

T = TypeVar("T")


class BlockingCollections(SyncCommands[Value]):
    """The base class of SyncClient that implements the blocking twin of CollectionCalls."""

    __slots__ = ()

    _commands: BlockingCommands[Value]

    @abstractmethod
    def _command(
        self, work: Callable[[Client[Value] | BlockingCommands[Value]], Coroutine[Any, Any, T]]
    ) -> T: ...

    @abstractmethod
    def _run(
        self, start: Callable[[Client[Value]], Coroutine[Any, Any, T]], *, is_wait: bool = False
    ) -> T: ...

    def _pop(self, pop: Pop) -> Any:
        return self._command(lambda cache: cache._pop(pop))

    def _undo_pop(self, pop: Pop, *, wait: bool = False) -> None:
        pop.is_undone = True
        if isinstance(pop.response, Call):
            run_to_completion(self._commands.undo_pop(pop))
        else:
            self._run(lambda cache: cache._undo_pop(pop, wait=wait))

    def _find_collection(self, read: Operation) -> Any:
        return self._command(lambda cache: cache._find_collection(read))

    def _load_collection(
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
            return self._collection_step(lambda steps: owned.begin(steps, [key]))

        loaded: bytes | None = read_through.get(self._collection_step, begin, load, options, wait)[key]
        return loaded

    def _collection_step(
        self, step: Callable[[ReadThrough], Coroutine[Any, Any, T]], *, is_wait: bool = False
    ) -> T:
        return self._run(lambda cache: step(cache._collection_loading()), is_wait=is_wait)
