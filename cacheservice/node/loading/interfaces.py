"""What waiting needs of the layers above loading, which it must not import."""

from collections.abc import Collection, Coroutine, Sequence
from typing import Any, Protocol, TypeVar

from cacheservice.node.deferred import Deferred, MaybeDeferred
from cacheservice.node.loading.messages import Loan, Report
from cacheservice.node.operations import Operation, Result

T = TypeVar("T")


class LoadingCalls(Protocol):
    """The calls of `Transport` that loading makes. Each raises PeerUnreachable."""

    async def borrow(
        self, node_id: str, origin: str, report: Report, *, term: int, timeout_ms: int
    ) -> Loan | None: ...

    async def lend(
        self, node_id: str, origin: str, loan: Loan, *, term: int, timeout_ms: int
    ) -> Report | None: ...

    async def notify_waiters(self, node_id: str, key_hashes: Sequence[int], *, timeout_ms: int) -> None: ...


class _HasMembers(Protocol):
    @property
    def members(self) -> Collection[str]: ...


class CurrentTerm(Protocol):
    """What lending reads of `Ownership`."""

    @property
    def term(self) -> int: ...

    @property
    def joined(self) -> int: ...

    @property
    def configuration(self) -> _HasMembers: ...

    def primary_of(self, key: str) -> str: ...


class RequestRunner(Protocol):
    """What a `LoadingRead` uses of `Coordinator`."""

    def execute(self, operations: Sequence[Operation], timeout_ms: int) -> MaybeDeferred[list[Result]]: ...

    def spawn(self, work: Coroutine[Any, Any, T]) -> Deferred[T]: ...
