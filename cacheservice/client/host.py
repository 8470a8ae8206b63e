"""What the parts of a client may ask of it. Collections, locks, subscriptions and loads get a `Host`.

It is an object of its own, because these methods are not for applications.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from dataclasses import dataclass
from typing import Any, Protocol
from weakref import WeakSet

from cacheservice.client.batching.batch import Operation
from cacheservice.client.cluster.nodes import Nodes
from cacheservice.client.values.codecs import Value
from cacheservice.client.values.values import Values
from cacheservice.driver.v1 import driver_pb2


@dataclass(slots=True)
class Pop:
    """A pop of a list, which can be undone until its elements have reached the caller."""

    request: driver_pb2.ListPopRequest
    operation: Operation
    """The request as an operation, which has its request id once it is sent."""
    response: Any = None
    """The future of the response, or the Call of a blocking client; None until the request is sent."""
    sequence: int = 0
    """Position among the pops that the client has sent."""
    is_undone: bool = False
    excluded: frozenset[int] = frozenset()
    """Positions of the elements that are not pushed back if the pop is undone."""


class KeyHost(Protocol):
    """The operations on one key. A SyncClient runs them without an event loop."""

    def execute(self, operation: Operation) -> Awaitable[Any]:
        """Sends an operation and returns its result, without a span and past the near cache."""

    def change(self, operation: Operation) -> Awaitable[Any]:
        """Like `execute`, for an operation that outdates the near cache's copy of its key."""

    async def delete(self, key: str, *, if_version: int | None = None) -> bool:
        """Is the client's `delete`."""


class CollectionHost(Protocol[Value]):
    """What collections may ask. `make sync-client` derives the blocking twin."""

    values: Values[Value]
    """Encodes and decodes with the codec of the client or view."""
    cached_prefixes: tuple[str, ...]
    """The key prefixes that the near cache covers."""
    perform: Callable[[Operation], Awaitable[Any]]
    """Returns the result of an application's operation on a key, with its span and the near cache."""

    async def get_many(self, keys: Iterable[str]) -> dict[str, Value]:
        """Is the client's `get_many`."""

    async def pop(self, pop: Pop) -> Any:
        """Sends the request of a list pop, so that it can be undone. Returns the response."""

    async def wait_for_turn(self, key: str, began: float, until: float) -> bool:
        """Waits until it is this caller's turn to pop from a list; returns False if `until` comes first.

        The times are those of `time.monotonic`. `began` decides the caller's place among the waiters.
        """

    async def recover_pop(self, pop: Pop, request_id: int, began: float, until: float) -> Any:
        """Fetches the response to a pop whose outcome is unknown. Returns None unless it comes by `until`.

        The elements of a later response are pushed back. `began` is from before the pop was first sent.
        """

    async def undo_pop(self, pop: Pop, *, wait: bool = False) -> None:
        """Pushes popped elements back onto their list; in the background, unless `wait` is true."""

    async def find_collection(self, read: Operation) -> Any:
        """Reads a collection before a possible load. Returns None if the cache is unreachable."""

    async def load_collection(
        self,
        key: str,
        loader: Callable[[str], Any],
        contents: Values[Any],
        options: Any,
        wait: float | None,
        in_outage: bool,
    ) -> Any:
        """Loads a missing collection once across all processes, and caches it with these CachingOptions.

        Returns it as encoded by `contents`, None if it is empty, or EXISTS if another process has stored it.
        If it cannot be encoded, returns the loader's result. `in_outage` says that a read has just failed.
        """


class Host(KeyHost, CollectionHost[Value], Protocol[Value]):
    """All that a part may ask of a Client, in its event loop."""

    @property
    def timeout(self) -> float:
        """Time that each call may take, in seconds."""

    @property
    def nodes(self) -> Nodes:
        """The connections. A client gets new ones when it moves to another event loop."""

    @property
    def subscriptions(self) -> WeakSet[Any]:
        """The open subscriptions. They have no task, but need the event loop to answer the nodes' PINGs."""

    def node_addresses(self) -> list[str]:
        """Returns the addresses of the nodes. Raises Unavailable if the client is closed."""

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Runs the coroutine in a task that ends with the client at the latest."""
