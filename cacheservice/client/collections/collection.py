"""What the objects for all kinds of collections have in common."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import Any, Generic, TypedDict

from cacheservice.client.collections.calls import THERE, CollectionCalls, operation_of, request_in
from cacheservice.client.loading.load import CachingOptions, loads_around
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
from cacheservice.errors import InvalidArgument, Unimplemented, format_key
from cacheservice.limits import MAX_BATCH
from cacheservice.v1 import collections_pb2 as pb
from cacheservice.v1.cache_pb2 import KeyOperation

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
        set_terms(request.terms, is_idempotent, **options)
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

        terms, wait = _load_terms(**options)
        loaded = await self._client._load_collection(self.key, loader, encode, terms, wait)
        if loaded == THERE:
            return await self._read(request)
        return write({}, _LOADED) if loaded is None else request_in(KeyOperation.FromString(loaded))


def checked_count(count: int, most: int = MAX_BATCH) -> int:
    """Returns how many members or elements are meant. Nodes would take 0 for as many as possible."""
    count = checked_int64("count", count)
    if not 1 <= count <= most:
        raise InvalidArgument.of("count", f"1 to {most}", str(count))
    return count


def check_complete(key: str, received: int, expected: int) -> None:
    """Raises Unimplemented if an unlimited read was cut. Nodes of earlier versions ignore `unlimited`."""
    if received < expected:
        raise Unimplemented(
            f"the node returned {received} of {expected} elements of {format_key(key)}:"
            " upgrade the nodes, or read in pages with `count`"
        )


def _load_terms(
    ttl: Duration = 0, tags: Iterable[str] = (), wait: Duration = None
) -> tuple[CachingOptions, float | None]:
    ttl_ms = checked_milliseconds("ttl", ttl)
    terms = CachingOptions(ttl_ms, absent_ttl_ms=ttl_ms, tags=checked_texts("tags", tags, "tag"))
    if wait is None and loads_around():
        # The caller is a loader, for which the collection's loader may be waiting in turn.
        return terms, NESTED_WAIT_SECONDS
    return terms, checked_wait(wait)


def set_terms(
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
