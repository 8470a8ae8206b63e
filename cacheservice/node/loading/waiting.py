"""The interface of the half of loading that waits: for other callers' loads, and for borrowed permits.

Its methods return the coroutines of other files, so that this one is compiled.
"""

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any

from cacheservice.clock import Clock
from cacheservice.node.deferred import Deferred, MaybeDeferred
from cacheservice.node.loading.interfaces import CurrentTerm, LoadingCalls, RequestRunner
from cacheservice.node.loading.lease_waits import LeaseWaits
from cacheservice.node.loading.lending import Lending
from cacheservice.node.loading.loading import Loading
from cacheservice.node.loading.loading_read import LoadingRead, is_final
from cacheservice.node.loading.messages import Loan, Report, WaitingCall
from cacheservice.node.memory.budgets import Budgets
from cacheservice.node.operations import Get, Operation, Result


class Waiting:
    """Lets this node's callers wait, and exchanges permits and notices with the other nodes."""

    def __init__(
        self,
        node_id: str,
        loading: Loading,
        clock: Clock,
        budgets: Budgets,
        transport: LoadingCalls,
        ownership: CurrentTerm,
        *,
        commit: Callable[[int], None],
        execute: Callable[[list[Get], int], Awaitable[list[Result]]],
        misses_of: Callable[[Sequence[Operation]], list[tuple[Get, bool]]],
        lender_timeout_ms: int,
        max_awaited_keys: int,
        max_response_bytes: int,
    ) -> None:
        """`commit` adopts a term that another node is in, and `execute` sends reads to their primaries.

        `misses_of` returns the argument of `Loading.must_borrow`.
        """
        leases = loading._leases  # The two halves share them, and nobody outside this package does.
        self._clock = clock
        self._waits = LeaseWaits(
            node_id, leases, clock, budgets, transport, execute, max_awaited_keys, max_response_bytes
        )
        self._lending = Lending(
            node_id, leases, clock, transport, ownership, commit, misses_of, lender_timeout_ms
        )

    # For requests

    def wait_for_loads(
        self, reads: Sequence[Operation], pending: MaybeDeferred[list[Result]], wait_ms: int, timeout_ms: int
    ) -> Coroutine[Any, Any, list[Result]]:
        """Returns the `pending` results, after the misses without a lease have waited up to `wait_ms`."""
        return self._waits.wait_for_loads(reads, pending, wait_ms, timeout_ms)

    def get_or_lease(
        self,
        requests: RequestRunner,
        read: Get,
        first: MaybeDeferred[list[Result]],
        timeout_ms: int,
        call: WaitingCall | None = None,
    ) -> MaybeDeferred[list[Result]]:
        """Continues after a read's `first` attempt until its result is a value, a lease or an error."""
        if not isinstance(first, Deferred) and is_final(first[0]):
            return first
        return Deferred(LoadingRead(requests, self._waits, self._clock, read, first, timeout_ms, call).future)

    def borrow_for(self, operations: Sequence[Operation], until: int) -> Coroutine[Any, Any, None]:
        """Waits until this node has the permits that the operations need, or knows that it will get none.

        Apply them at once afterwards, or the permits go to others. `until` is a time of the node's clock.
        """
        return self._lending.borrow_for(operations, until)

    # For the calls of other nodes

    def lend(self, node_id: str, origin: str, report: Report, term: int) -> Loan | None:
        """Handles `Transport.borrow`. Raises InvalidArgument if the origin has no limit here."""
        return self._lending.lend(node_id, origin, report, term)

    def accept(self, origin: str, loan: Loan, term: int) -> Report | None:
        """Handles `Transport.lend`. Raises InvalidArgument if the origin has no limit here."""
        return self._lending.accept(origin, loan, term)

    def wake(self, key_hashes: Sequence[int]) -> None:
        """Handles `Transport.notify_waiters`."""
        for name in key_hashes:
            self._waits.wake(name)

    # For the server

    def run(self) -> Coroutine[Any, Any, None]:
        """Reports to the lenders; never returns."""
        return self._lending.run()

    @property
    def callers(self) -> int:
        """Number of callers that wait for a load."""
        return self._waits.waiting
