"""The base class, options and results that all collection types share."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Generic, TypedDict, TypeVar

from cacheservice.client.batching.operations import RpcOperation
from cacheservice.client.collections.requests import EXISTS, apply_write_options, operation_of, request_in
from cacheservice.client.host import CollectionHost
from cacheservice.client.loading.load import CachingOptions, in_loader
from cacheservice.client.values.arguments import (
    Duration,
    are_ascii,
    checked_int64,
    checked_text,
    checked_texts,
    checked_ttl,
    checked_wait,
)
from cacheservice.client.values.codecs import Value
from cacheservice.client.values.keys import checked_key
from cacheservice.client.values.values import Values
from cacheservice.driver.v1.driver_pb2 import KeyOperation
from cacheservice.errors import InvalidArgument, UndecodableValue, format_key
from cacheservice.limits import MAX_BATCH
from cacheservice.util.interruptions import raise_if_interrupted
from cacheservice.v1 import collections_pb2 as pb

PAGE_SIZE: Final = 1_000
"""Number of elements that each call of an iteration reads, or of a long removal removes."""


Member = TypeVar("Member", default=str)


class Members(Generic[Member]):
    """Converts a set's members to and from text. The constructor of `kind` must accept a member's str()."""

    __slots__ = ("_key", "kind")

    def __init__(self, key: str, kind: type[Member]) -> None:
        if not isinstance(kind, type):
            raise TypeError(f"member must be a class, such as int, not {kind!r}")
        self._key = key
        self.kind = kind

    def text(self, member: Member) -> str:
        """Converts a member to text. Raises TypeError for another type, even a bool in place of an int."""
        kind = self.kind
        if type(member) is not kind and (isinstance(member, bool) or not isinstance(member, kind)):
            hint = (
                ""
                if kind is not str
                else "; with `member=int`, or another type, a set accepts members of that type"
            )
            raise TypeError(f"a member must be {kind.__name__}, not {type(member).__name__}{hint}")
        return checked_text("member", member if isinstance(member, str) else str(member))

    def texts(self, members: Iterable[Member]) -> list[str]:
        given: list[Any] = list(members)
        return given if self.kind is str and are_ascii(given) else list(map(self.text, given))

    def read(self, texts: Iterable[str]) -> list[Member]:
        """Converts texts to members. Raises UndecodableValue if a member was written as another type."""
        kind: Any = self.kind
        if kind is str:
            return list(texts)  # type: ignore[arg-type]
        try:
            return list(map(kind, texts))
        except Exception as error:
            raise_if_interrupted(error)
            # The error names the invalid member.
            wrong = f"a member of {format_key(self._key)} is not {kind.__name__}: {error}"
            raise UndecodableValue(wrong, key=self._key) from error


Number = TypeVar("Number", int, float)

_DONE = (pb.COLLECTION_OUTCOME_DONE, pb.COLLECTION_OUTCOME_ALREADY_DONE)


@dataclass(frozen=True, slots=True)
class CollectionWrite:
    """The result of a write to a collection. It is true if the write was applied."""

    done: bool
    """Whether the write was applied: False only if `if_version` or `if_present` was not met."""
    version: int
    """The collection's version now; 0 if it does not exist, because it is empty."""
    size: int
    """Number of members, fields or elements after the write."""
    replicas: int
    """Number of nodes that held the collection when the write was acknowledged, including its primary."""

    def __bool__(self) -> bool:
        return self.done


@dataclass(frozen=True, slots=True)
class MembersWrite(CollectionWrite):
    """The result of adding or removing members or fields.

    The numbers are 0 if the response to the write was lost and a second attempt found that it had taken
    place.
    """

    added: int = 0
    """Number of members or fields that were added."""
    changed: int = 0
    """Number of members whose scores changed."""
    removed: int = 0
    """Number of members or fields that were removed."""


@dataclass(frozen=True, slots=True)
class Incremented(CollectionWrite, Generic[Number]):
    """The result of incrementing a score or a hash field."""

    value: Number
    """The new value, or the unchanged one if the increment was not applied."""


@dataclass(frozen=True, slots=True)
class Popped(CollectionWrite, Generic[Value]):
    """The result of popping from a list. It is true if any element was removed."""

    elements: list[Value]
    """The removed elements, in the order in which they were popped."""

    def __bool__(self) -> bool:
        return bool(self.elements)


def state_of(response: Any) -> tuple[bool, int, int, int]:
    """Returns the fields of a CollectionWrite."""
    state = response.state
    return state.outcome in _DONE, state.version, state.size, state.replicas


def added_by(response: Any) -> MembersWrite:
    """Converts a response with the number of added members or fields."""
    return MembersWrite(*state_of(response), response.added)


def removed_by(response: Any) -> MembersWrite:
    """Converts a response with the number of removed members or fields."""
    return MembersWrite(*state_of(response), removed=response.removed)


_LOADED = "a loader's result"


class WriteOptions(TypedDict, total=False):
    """Keyword options of every write to a collection."""

    ttl: Duration
    """Time to live in seconds, if the collection is new or has none; None for the namespace's default."""
    renew: bool
    """With True, the time to live restarts with this write, also if the collection exists. It needs `ttl`,
    unless the namespace has a default."""
    tags: Iterable[str]
    """Tags for the collection if this write creates it. An existing collection keeps its tags."""
    if_version: int
    """Write only if the collection has this version; with 0, only if it does not exist."""
    if_present: bool
    """With True, write only if the collection exists."""
    idempotency_key: bytes | str
    """A name of 1 to 64 bytes for this write, which lets the application retry it.

    The cluster ignores duplicates. It remembers the last 1,000 names of each collection, for a minute.
    """


class LoadOptions(TypedDict, total=False):
    """Keyword options of a collection's `get_or_load`."""

    ttl: Duration
    """Time to live in seconds, also of an empty result; None for the namespace's default."""
    tags: Iterable[str]
    wait: Duration
    """Seconds to wait for another caller's load before raising DeadlineExceeded; by default 60."""


class _Contents(Values[Any]):
    """Encodes a loader's result as the serialized operation that writes it, and an empty one as None."""

    def __init__(self, write: Callable[[Any, str], Any]) -> None:
        super().__init__(None, None)
        self._write = write

    def encode(self, key: str, value: Any) -> Any:
        try:
            return operation_of(self._write(value, _LOADED)).SerializeToString() if value else None
        except TypeError as error:
            raise_if_interrupted(error)
            if isinstance(value, str | bytes) or not isinstance(value, Iterable):
                raise
            self._write({} if isinstance(value, Mapping) else [], _LOADED)  # Raises for a wrong container.
            raise InvalidArgument(f"an element of {format_key(key)} cannot be stored: {error}") from error


@dataclass(frozen=True, slots=True)
class Unencodable:
    """A loader's result that cannot be cached, and is returned all the same."""

    contents: Any


class Collection(Generic[Value]):
    """A handle for the collection at one key. It holds no data, and creating it calls no node."""

    __slots__ = ("_client", "key")
    __contains__ = None  # Otherwise `in` would iterate over the whole collection.

    def __init__(self, client: CollectionHost[Value], key: str) -> None:
        self._client = client
        self.key = checked_key(key)

    def _read(self, request: Any) -> Awaitable[Any]:
        if in_loader():
            request.in_loader = True
        return self._client.perform(RpcOperation(self.key, request))

    def _write(self, request: Any, options: WriteOptions) -> Awaitable[Any]:
        if options:
            apply_write_options(request.options, **options)
        return self._client.perform(RpcOperation(self.key, request))

    async def _read_or_load(
        self,
        request: Any,
        loader: Callable[[str], Any],
        write: Callable[[Any, str], Any],
        options: LoadOptions,
    ) -> Any:
        """Returns the response to the read `request`, or on a miss, the write request of the loaded contents.

        `write` builds that request from the loader's result and a description of it for error messages.
        If the contents cannot be encoded, the result is an Unencodable.
        """
        found = await self._find(request)
        while found is None or not found.size:
            caching, wait = _load_options(**options)
            loaded = await self._client.load_collection(
                self.key, loader, _Contents(write), caching, wait, in_outage=found is None
            )
            if not isinstance(loaded, bytes):
                return write({}, _LOADED) if loaded is None else Unencodable(loaded)
            if loaded != EXISTS:
                return request_in(KeyOperation.FromString(loaded))
            found = await self._find(request)  # It may have been deleted again.
        return found

    def _find(self, request: Any) -> Awaitable[Any]:
        """Reads for `_read_or_load`. The result is None in an outage."""
        request.in_loader = in_loader()
        return self._client.find_collection(RpcOperation(self.key, request))


def checked_count(count: int, limit: int = MAX_BATCH) -> int:
    """Raises InvalidArgument unless `count` is from 1 to `limit`. Nodes would take 0 for the maximum."""
    count = checked_int64("count", count)
    if not 1 <= count <= limit:
        raise InvalidArgument.of("count", f"1 to {limit}", str(count))
    return count


def _load_options(
    ttl: Duration = None, tags: Iterable[str] = (), wait: Duration = None
) -> tuple[CachingOptions, float | None]:
    ttl_ms = checked_ttl("ttl", ttl)
    caching = CachingOptions(ttl_ms, absent_ttl_ms=ttl_ms, tags=checked_texts("tags", tags, "tag"))
    return caching, checked_wait(wait)
