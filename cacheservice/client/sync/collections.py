"""Blocking sorted sets, hashes, lists and sets.

Each wraps its asyncio counterpart and runs it in the calling thread.
"""

from __future__ import annotations

import math
from collections import abc
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from typing import Any, Generic, Protocol, TypeVar, Unpack

from cacheservice.client.client import Client
from cacheservice.client.collections.collection import (
    CollectionWrite,
    Incremented,
    LoadOptions,
    Member,
    MembersWrite,
    Pop,
    Popped,
    WriteOptions,
)
from cacheservice.client.collections.hash import Hash
from cacheservice.client.collections.list import ValueList
from cacheservice.client.collections.set import UnsortedSet
from cacheservice.client.collections.sorted_set import OnlyIf, SortedSet
from cacheservice.client.loading.load import CachingOptions
from cacheservice.client.loading.read_through import LoadPlan, ReadThrough
from cacheservice.client.sync import read_through
from cacheservice.client.sync.commands import BlockingCommands
from cacheservice.client.sync.nodes import run_to_completion
from cacheservice.client.sync.session import Call
from cacheservice.client.values.arguments import Duration, call_sync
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


class SyncSortedSet(Generic[Member, Value]):
    """A blocking handle for a sorted set. SortedSet documents the methods."""

    __slots__ = ("_set", "key")

    def __init__(self, collection: SortedSet[Member, Value]) -> None:
        self._set = collection
        self.key = collection.key

    def add(
        self,
        scores: Mapping[Member, float],
        *,
        only_if: OnlyIf | None = None,
        keep_highest: int = 0,
        keep_lowest: int = 0,
        **options: Unpack[WriteOptions],
    ) -> MembersWrite:
        """Adds members with their scores, and updates the scores of existing members."""
        return run_to_completion(
            self._set.add(
                scores, only_if=only_if, keep_highest=keep_highest, keep_lowest=keep_lowest, **options
            )
        )

    def incr(
        self,
        member: Member,
        delta: float = 1,
        *,
        keep_highest: int = 0,
        keep_lowest: int = 0,
        **options: Unpack[WriteOptions],
    ) -> Incremented[float]:
        """Adds `delta` to the score of a member. A new member starts at 0."""
        return run_to_completion(
            self._set.incr(member, delta, keep_highest=keep_highest, keep_lowest=keep_lowest, **options)
        )

    def remove(self, *members: Member, **options: Unpack[WriteOptions]) -> MembersWrite:
        """Removes members."""
        return run_to_completion(self._set.remove(*members, **options))

    def remove_ranks(
        self, first: int, count: int, *, highest_first: bool = False, **options: Unpack[WriteOptions]
    ) -> MembersWrite:
        """Removes `count` members from the rank `first` on."""
        return run_to_completion(self._set.remove_ranks(first, count, highest_first=highest_first, **options))

    def remove_scores(
        self, low: float = -math.inf, high: float = math.inf, **options: Unpack[WriteOptions]
    ) -> MembersWrite:
        """Removes the members with scores from `low` to `high`, both included."""
        return run_to_completion(self._set.remove_scores(low, high, **options))

    def range(
        self, first: int = 0, count: int | None = None, *, highest_first: bool = False
    ) -> list[tuple[Member, float]]:
        """Returns the members with their scores from the rank `first` on: all, or up to `count`."""
        return run_to_completion(self._set.range(first, count, highest_first=highest_first))

    def range_by_score(
        self,
        low: float = -math.inf,
        high: float = math.inf,
        *,
        offset: int = 0,
        count: int | None = None,
        highest_first: bool = False,
    ) -> list[tuple[Member, float]]:
        """Returns the members with scores from `low` to `high`, both included."""
        return run_to_completion(
            self._set.range_by_score(low, high, offset=offset, count=count, highest_first=highest_first)
        )

    def count(self, low: float = -math.inf, high: float = math.inf) -> int:
        """Returns how many members have scores from `low` to `high`, both included."""
        return run_to_completion(self._set.count(low, high))

    def entries(
        self, prefix: str, first: int = 0, count: int = 20, *, highest_first: bool = True
    ) -> list[tuple[Member, Value | None]]:
        """Returns a range of members, each with the cached value at the key `prefix + member`."""
        return run_to_completion(self._set.entries(prefix, first, count, highest_first=highest_first))

    def get_or_load(
        self,
        loader: Callable[[str], Mapping[Member, float] | None],
        first: int = 0,
        count: int | None = None,
        *,
        highest_first: bool = False,
        **options: Unpack[LoadOptions],
    ) -> list[tuple[Member, float]]:
        """Reads the set like `range`. On a miss, calls `loader(key)` for all its members, and caches them."""
        load: Any = loader
        return run_to_completion(
            self._set.get_or_load(load, first, count, highest_first=highest_first, **options)
        )

    def scores(self, *members: Member) -> dict[Member, float]:
        """Returns the scores of the given members that are in the set."""
        return run_to_completion(self._set.scores(*members))

    def rank(self, member: Member, *, highest_first: bool = False) -> int | None:
        """Returns how many members are before this one; None if it is not in the set."""
        return run_to_completion(self._set.rank(member, highest_first=highest_first))

    def size(self) -> int:
        """Returns the number of members."""
        return run_to_completion(self._set.size())


class SyncHash(Generic[Value]):
    """A blocking handle for a hash. Hash documents the methods."""

    __slots__ = ("_hash", "key")

    def __init__(self, collection: Hash[Value]) -> None:
        self._hash = collection
        self.key = collection.key

    def set(
        self,
        fields: Mapping[str, Value],
        *,
        field_ttl: Duration = 0,
        if_absent: bool = False,
        **options: Unpack[WriteOptions],
    ) -> MembersWrite:
        """Writes fields; with `if_absent`, only fields that the hash lacks."""
        return run_to_completion(self._hash.set(fields, field_ttl=field_ttl, if_absent=if_absent, **options))

    def get(self, name: str) -> Value | None:
        """Returns the value of a field, or None."""
        return run_to_completion(self._hash.get(name))

    def get_many(self, names: Iterable[str]) -> dict[str, Value]:
        """Returns the values of the given fields that exist."""
        return run_to_completion(self._hash.get_many(names))

    def all(self) -> dict[str, Value]:
        """Returns all fields, in the order of their names."""
        return run_to_completion(self._hash.all())

    def get_or_load(
        self, loader: Callable[[str], Mapping[str, Value] | None], **options: Unpack[LoadOptions]
    ) -> dict[str, Value]:
        """Reads the hash like `all`. On a miss, calls `loader(key)` for all its fields, and caches them."""
        load: Any = loader
        return run_to_completion(self._hash.get_or_load(load, **options))

    def incr(
        self, name: str, delta: int = 1, *, initial: int = 0, **options: Unpack[WriteOptions]
    ) -> Incremented[int]:
        """Adds `delta` to a counter, which starts at `initial` if it is missing."""
        return run_to_completion(self._hash.incr(name, delta, initial=initial, **options))

    def remove(self, *names: str, **options: Unpack[WriteOptions]) -> MembersWrite:
        """Removes fields."""
        return run_to_completion(self._hash.remove(*names, **options))

    def size(self) -> int:
        """Returns the number of fields."""
        return run_to_completion(self._hash.size())


class SyncValueList(Generic[Value]):
    """A blocking handle for a list. ValueList documents the methods."""

    __slots__ = ("_list", "key")

    def __init__(self, collection: ValueList[Value]) -> None:
        self._list = collection
        self.key = collection.key

    def push(
        self,
        *elements: Value,
        at_front: bool = False,
        keep_newest: int = 0,
        **options: Unpack[WriteOptions],
    ) -> CollectionWrite:
        """Adds elements one by one at the end, or `at_front`."""
        return run_to_completion(
            self._list.push(*elements, at_front=at_front, keep_newest=keep_newest, **options)
        )

    def pop(
        self, count: int = 1, *, at_front: bool = False, **options: Unpack[WriteOptions]
    ) -> Popped[Value]:
        """Removes up to `count` elements from the end, or `at_front`, and returns them."""
        return run_to_completion(self._list.pop(count, at_front=at_front, **options))

    def range(self, first: int = 0, count: int | None = None) -> list[Value]:
        """Returns the elements from the position `first` on (-1: the last): all, or up to `count`."""
        return run_to_completion(self._list.range(first, count))

    def get_or_load(
        self,
        loader: Callable[[str], Sequence[Value] | None],
        first: int = 0,
        count: int | None = None,
        **options: Unpack[LoadOptions],
    ) -> list[Value]:
        """Reads the list like `range`.

        On a miss, calls `loader(key)` for all its elements, and caches them.
        """
        load: Any = loader
        return run_to_completion(self._list.get_or_load(load, first, count, **options))

    def size(self) -> int:
        """Returns the number of elements."""
        return run_to_completion(self._list.size())


class SyncUnsortedSet(Generic[Member, Value]):
    """A blocking handle for a set. UnsortedSet documents the methods."""

    __slots__ = ("_set", "key")

    def __init__(self, collection: UnsortedSet[Member, Value]) -> None:
        self._set = collection
        self.key = collection.key

    def add(self, *members: Member, **options: Unpack[WriteOptions]) -> MembersWrite:
        """Adds members."""
        return run_to_completion(self._set.add(*members, **options))

    def remove(self, *members: Member, **options: Unpack[WriteOptions]) -> MembersWrite:
        """Removes members."""
        return run_to_completion(self._set.remove(*members, **options))

    def contains(self, member: Member) -> bool:
        """Whether the member is in the set."""
        return run_to_completion(self._set.contains(member))

    def contains_many(self, members: Iterable[Member]) -> set[Member]:
        """Returns the given members that are in the set."""
        return run_to_completion(self._set.contains_many(members))

    def members(self) -> set[Member]:
        """Returns all members, in pages of 10,000."""
        return run_to_completion(self._set.members())

    def get_or_load(
        self, loader: Callable[[str], abc.Collection[Member] | None], **options: Unpack[LoadOptions]
    ) -> set[Member]:
        """Reads the set like `members`.

        On a miss, calls `loader(key)` for all its members, and caches them.
        """
        load: Any = loader
        return run_to_completion(self._set.get_or_load(load, **options))

    def random(self, count: int = 1) -> list[Member]:
        """Returns up to `count` different members, chosen at random."""
        return run_to_completion(self._set.random(count))

    def union(self, *keys: str) -> set[Member]:
        """Returns the members that are in this set or in any of the sets at `keys`."""
        return run_to_completion(self._set.union(*keys))

    def intersection(self, *keys: str) -> set[Member]:
        """Returns the members that are in this set and in all the sets at `keys`."""
        return run_to_completion(self._set.intersection(*keys))

    def size(self) -> int:
        """Returns the number of members."""
        return run_to_completion(self._set.size())
