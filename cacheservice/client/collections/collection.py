"""What the objects for all kinds of collections have in common."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final, Generic, Protocol, TypedDict, cast

from typing_extensions import TypeVar

from cacheservice.client.loading.load import CachingOptions, enclosing_loads
from cacheservice.client.loading.single_flight import NESTED_WAIT_SECONDS
from cacheservice.client.values.arguments import (
    Duration,
    checked_int64,
    checked_milliseconds,
    checked_text,
    checked_texts,
    checked_uint64,
    checked_wait,
)
from cacheservice.client.values.codecs import Value
from cacheservice.client.values.keys import checked_key
from cacheservice.client.values.values import Values
from cacheservice.errors import InvalidArgument, UndecodableValue, Unimplemented, format_key
from cacheservice.limits import MAX_BATCH
from cacheservice.v1 import cache_pb2
from cacheservice.v1 import collections_pb2 as pb
from cacheservice.v1.cache_pb2 import KeyOperation

EXISTS: Final = b""
"""Stands for a collection that others have written in the meantime."""

_KINDS: Final[dict[type, str]] = {
    getattr(pb, f"{kind.name.title().replace('_', '')}Request"): kind.name
    for kind in pb.CollectionOperation.DESCRIPTOR.fields
}
"""Names of operations by those of their requests."""


@dataclass(slots=True)
class Pop:
    """A pop of a list, which can be undone until its elements have reached the caller."""

    request: pb.ListPopRequest
    response: asyncio.Task[Any] | None = None
    """None until the request is sent."""
    sequence: int = 0
    """Position among the pops that the client has sent."""
    is_undone: bool = False
    excluded: frozenset[int] = frozenset()
    """Positions of the elements that are not pushed back if the pop is undone."""


class CollectionCalls(Protocol[Value]):
    """A client, or what does the same for threads: there none of these coroutines ever waits."""

    _values: Values[Value]
    _cached_prefixes: tuple[str, ...]
    """What the keys start with of which the near cache keeps copies."""

    async def _operate(self, key: str, request: Any, *, is_write: bool) -> Any:
        """Sends a request of CollectionService. Returns the response."""

    async def _pop(self, pop: Pop) -> Any:
        """Like `_operate`, for a pop."""

    async def _undo_pop(self, pop: Pop, *, wait: bool = False) -> None:
        """Pushes the elements back; in the background, unless `wait` is true."""

    async def _find_collection(self, key: str, request: Any) -> Any:
        """Like `_operate`, for a read before a load. Returns None while no node answers."""

    async def _load_collection(
        self,
        key: str,
        loader: Callable[[str], Any],
        encode: Callable[[Any], bytes | None],
        options: CachingOptions,
        wait: float | None,
    ) -> bytes | None:
        """Lets one of all callers load the collection.

        Returns it as `encode` does, None if it is empty; or EXISTS, if it has to be read.
        """

    async def get_many(self, keys: Iterable[str]) -> dict[str, Value]: ...


def name_of(request: Any) -> str:
    """Returns the name of the operation, such as sorted_set_add."""
    return _KINDS[type(request)]


def operation_of(request: Any) -> cache_pb2.KeyOperation:
    """Returns the operation that does the same as a request of CollectionService."""
    operation = cache_pb2.KeyOperation()
    getattr(operation.collection, name_of(request)).CopyFrom(request)
    return operation


def request_in(operation: cache_pb2.KeyOperation) -> Any:
    """Reverses `operation_of`."""
    return getattr(operation.collection, str(operation.collection.WhichOneof("operation")))


Member = TypeVar("Member", default=str)


class Members(Generic[Member]):
    """The members of a key, of one type, whose constructor must read what its str() gives: str, int, UUID and
    others."""

    __slots__ = ("_key", "kind")

    def __init__(self, key: str, kind: type[Member]) -> None:
        if not isinstance(kind, type):
            raise TypeError(f"member must be a class, such as int, not {kind!r}")
        self._key = key
        self.kind = kind

    def text(self, member: Member) -> str:
        """Raises TypeError if the member is of another type. A bool is no int here: int("True") fails."""
        kind = self.kind
        if type(member) is not kind and (isinstance(member, bool) or not isinstance(member, kind)):
            hint = "" if kind is not str else "; with `member=int`, or another type, a set takes others"
            raise TypeError(f"a member must be {kind.__name__}, not {type(member).__name__}{hint}")
        return checked_text("member", member if isinstance(member, str) else str(member))

    def texts(self, members: Iterable[Member]) -> list[str]:
        return [self.text(member) for member in members]

    def read(self, texts: Iterable[str]) -> list[Member]:
        """Raises UndecodableValue if a member was written as another type."""
        kind: Any = self.kind
        if kind is str:
            return cast("list[Member]", list(texts))
        try:
            return list(map(kind, texts))
        except Exception as error:
            # Its message says which text it was.
            wrong = f"a member of {format_key(self._key)} is not {kind.__name__}: {error}"
            raise UndecodableValue(wrong, key=self._key) from error


Number = TypeVar("Number", int, float)

_DONE = (pb.COLLECTION_OUTCOME_DONE, pb.COLLECTION_OUTCOME_ALREADY_DONE)


@dataclass(frozen=True, slots=True)
class CollectionWrite:
    """The result of a write. It is true if the write took place."""

    done: bool
    """False only if `if_version` or `if_present` was not met."""
    version: int
    """The collection's version now; 0 if it does not exist, because it is empty."""
    size: int
    """Number of its members, fields or elements now."""
    replicas: int
    """Number of nodes that held it when the write was acknowledged, including its owner."""

    def __bool__(self) -> bool:
        return self.done


@dataclass(frozen=True, slots=True)
class MembersWrite(CollectionWrite):
    """The result of adding or removing members or fields.

    The numbers are 0 if the answer to the write was lost and a second attempt found that it had taken place.
    """

    added: int = 0
    """Number of those that are new."""
    changed: int = 0
    """Number of members whose scores changed."""
    removed: int = 0
    """Number of those that are gone."""


@dataclass(frozen=True, slots=True)
class Incremented(CollectionWrite, Generic[Number]):
    """The result of an addition."""

    value: Number
    """The sum; or what there is, if the addition did not take place."""


@dataclass(frozen=True, slots=True)
class Popped(CollectionWrite, Generic[Value]):
    """What was taken from a list. It is true if that is anything."""

    elements: list[Value]
    """The elements, the one that stood outermost first."""

    def __bool__(self) -> bool:
        return bool(self.elements)


def state_of(response: Any) -> tuple[bool, int, int, int]:
    """Returns the fields of a CollectionWrite."""
    state = response.state
    return state.outcome in _DONE, state.version, state.size, state.replicas


def members_write(response: Any) -> MembersWrite:
    """Returns the result in a response that counts what was added, changed or removed."""
    counts = (getattr(response, name, 0) for name in ("added", "changed", "removed"))
    return MembersWrite(*state_of(response), *counts)


_REQUEST_ID_BYTES = 8
_LOADED = "a loader's result"


class WriteOptions(TypedDict, total=False):
    """What every write of a collection takes besides its content."""

    ttl: Duration
    """Seconds until the collection expires, if this write creates it or it has no time to live; 0: the
    namespace's default. Others keep theirs."""
    renew: bool
    """With True, the time to live begins anew with this write, also if the collection exists. It needs `ttl`,
    unless the namespace has a default."""
    tags: Iterable[str]
    """Tags of a collection that this write creates. Others keep theirs."""
    if_version: int
    """Write only if the collection has this version; with 0, only if it does not exist."""
    if_present: bool
    """With True, write only if the collection exists."""
    request_id: bytes | str
    """Names this write, 1 to 64 bytes, so that your own program may repeat it: the cluster remembers
    them for a minute, the last 1,000 of each key, and ignores writes with one of these."""


class LoadOptions(TypedDict, total=False):
    """How a collection that was loaded is cached, and how long others wait for it."""

    ttl: Duration
    """Seconds until it expires; 0: the namespace's default. That it is empty is cached as long."""
    tags: Iterable[str]
    wait: Duration
    """Seconds to wait while others load it, before DeadlineExceeded is raised; None: as long as it takes."""


class Collection(Generic[Value]):
    """A key of a client, whose value is a collection. It can be created at any time, and holds no data."""

    __slots__ = ("_client", "key")

    def __init__(self, client: CollectionCalls[Value], key: str) -> None:
        self._client = client
        self.key = checked_key(key)

    async def _read(self, request: Any) -> Any:
        return await self._client._operate(self.key, request, is_write=False)

    async def _write(self, request: Any, options: WriteOptions, *, is_idempotent: bool = True) -> Any:
        """A write that would not be idempotent gets a name, so that it can be repeated on another node."""
        apply_write_options(request.terms, is_idempotent, **options)
        return await self._client._operate(self.key, request, is_write=True)

    async def _read_or_load(
        self,
        request: Any,
        loader: Callable[[str], Any],
        write: Callable[[Any, str], Any],
        options: LoadOptions,
    ) -> Any:
        """Returns the response to the request; or, if there is no collection, a request that writes what was
        loaded. `write` makes it from what the loader gives, and a name for that in errors."""
        found = await self._client._find_collection(self.key, request)
        if found is not None and found.size:
            return found

        def encode(contents: Any) -> bytes | None:
            return operation_of(write(contents, _LOADED)).SerializeToString() if contents else None

        caching, wait = _load_options(**options)
        loaded = await self._client._load_collection(self.key, loader, encode, caching, wait)
        if loaded == EXISTS:
            return await self._read(request)
        return write({}, _LOADED) if loaded is None else request_in(KeyOperation.FromString(loaded))


def checked_count(count: int, limit: int = MAX_BATCH) -> int:
    """Returns how many members or elements are meant. Nodes would take 0 for as many as possible."""
    count = checked_int64("count", count)
    if not 1 <= count <= limit:
        raise InvalidArgument.of("count", f"1 to {limit}", str(count))
    return count


def check_complete(key: str, received: int, expected: int) -> None:
    """Raises Unimplemented if an unlimited read was cut. Nodes of earlier versions ignore `unlimited`."""
    if received < expected:
        raise Unimplemented(
            f"the node returned {received} of {expected} elements of {format_key(key)}:"
            " upgrade the nodes, or read in pages with `count`"
        )


def _load_options(
    ttl: Duration = 0, tags: Iterable[str] = (), wait: Duration = None
) -> tuple[CachingOptions, float | None]:
    ttl_ms = checked_milliseconds("ttl", ttl)
    caching = CachingOptions(ttl_ms, absent_ttl_ms=ttl_ms, tags=checked_texts("tags", tags, "tag"))
    if wait is None and enclosing_loads():
        # The caller is a loader, for which the collection's loader may be waiting in turn.
        return caching, NESTED_WAIT_SECONDS
    return caching, checked_wait(wait)


def apply_write_options(
    terms: pb.CollectionTerms,
    is_idempotent: bool,
    ttl: Duration = 0,
    renew: bool = False,
    tags: Iterable[str] = (),
    if_version: int | None = None,
    if_present: bool = False,
    request_id: bytes | str | None = None,
) -> None:
    if ttl_ms := checked_milliseconds("ttl", ttl):
        terms.ttl_seconds = ttl_ms / 1_000
    if renew:
        terms.renews = True
    if tags:
        terms.tags.extend(checked_texts("tags", tags, "tag"))
    if if_present:
        terms.if_present = True
    if if_version is not None:
        terms.if_version = checked_uint64("if_version", if_version)
    if request_id is not None:
        request_id = _checked_request_id(request_id)
    if request_id or not is_idempotent or if_version is not None:
        # Not from `random`, whose numbers would be the same on both sides of a fork.
        terms.request_id = request_id or os.urandom(_REQUEST_ID_BYTES)


def _checked_request_id(request_id: object) -> bytes:
    """Returns it as bytes. The nodes check the length."""
    if isinstance(request_id, str):
        return checked_text("request_id", request_id).encode()
    if not isinstance(request_id, bytes):
        raise TypeError(f"request_id must be bytes or str, not {type(request_id).__name__}")
    return request_id
