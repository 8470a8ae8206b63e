"""What the commands ask of a near cache, and what both kinds have in common."""

from collections.abc import Awaitable, Callable, Collection
from contextlib import AbstractContextManager
from typing import Any, Final, Protocol

from cacheservice.client.batching.batch import Deadlines, LeasedRead, without_lease
from cacheservice.client.near_cache.copies import ABSENT, Absent, Copies
from cacheservice.driver.v1 import driver_pb2 as pb

SendRead = Callable[[str, Any], Awaitable[Any]]
"""Sends the request of a collection's read in the ordinary way, given its key."""


class NearReads(Protocol):
    """Reads outside loaders, from the copies or through the client's `router`."""

    copies: Copies

    def covers(self, key: str) -> bool: ...

    async def read(self, router: Any, key: str, nearest: bool) -> bytes | None:
        """Reads a covered key for which `copies` have just returned None."""

    async def read_many(
        self, router: Any, keys: list[str], deadlines: Deadlines, *, nearest: bool
    ) -> dict[str, bytes]:
        """Reads distinct keys. Returns the values of the hits."""

    def read_leased(self, router: Any, key: str) -> Awaitable[LeasedRead]:
        """Reads a key, and asks for its lease on a miss."""

    async def read_many_leased(self, router: Any, keys: list[str]) -> dict[str, LeasedRead]: ...

    async def read_collection(self, key: str, request: Any, send: SendRead) -> Any:
        """Returns the response to the read of a covered collection.

        Responses are kept serialized: their size is known, and callers cannot change them.
        """

    def writing(self, keys: Collection[str]) -> AbstractContextManager[None]:
        """Drops the copies of the keys before and after this client writes them."""

    def invalidated(self) -> None:
        """Makes the client see its own invalidation, which has just ended."""


def as_read(value: bytes | Absent) -> LeasedRead:
    read: LeasedRead = without_lease(None if value is ABSENT else value, True)  # type: ignore[arg-type]
    return read


_MARKS: Final[dict[type[Any], bytes]] = {
    pb.SortedSetRangeRequest: b"r",
    pb.SortedSetScoresRequest: b"s",
    pb.HashGetRequest: b"h",
    pb.ListRangeRequest: b"l",
    pb.SetContainsRequest: b"c",
    pb.SetMembersRequest: b"m",
}
"""A prefix for each request type, since different types may serialize to the same bytes."""


def name_of_read(request: Any) -> bytes:
    """Returns what the response to a collection's read is kept under; b"" if it must not be kept.

    It must be deterministic, and depend on no other key. The pages of an iteration are not kept either: those
    of one large collection would evict everything else.
    """
    if type(request) not in _MARKS or request.in_loader or not _is_whole(request):
        return b""
    serialized: bytes = request.SerializeToString()
    return _MARKS[type(request)] + serialized


def _is_whole(request: Any) -> bool:
    if isinstance(request, pb.SetMembersRequest):
        return not (request.at_random or request.after)
    if isinstance(request, pb.SortedSetRangeRequest):
        return not (request.HasField("values_under") or request.HasField("after"))
    if isinstance(request, pb.HashGetRequest):
        return not request.limit
    return request.unlimited if isinstance(request, pb.ListRangeRequest) else True
