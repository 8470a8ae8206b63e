"""Results that may have to wait for other nodes or the disk.

Most requests complete without waiting, and an asyncio task would cost more than their work. Functions on the
request path therefore return either the result itself or a `Deferred`.
"""

from asyncio import Future
from collections.abc import Callable
from functools import partial
from typing import Any, Generic, TypeAlias, TypeVar

from cacheservice.node.memory.budgets import Budget
from cacheservice.util.eager_future import EagerFuture

T = TypeVar("T")
U = TypeVar("U")
T_co = TypeVar("T_co", covariant=True)


class Deferred(Generic[T_co]):
    """A result that is available once `work` is done. `steps` convert that future's value, in order."""

    __slots__ = ("steps", "waits_apart", "work")

    def __init__(
        self, work: EagerFuture[Any] | Future[Any], steps: tuple[Callable[[Any], Any], ...] = ()
    ) -> None:
        self.work: EagerFuture[Any] = work if isinstance(work, EagerFuture) else EagerFuture(work)
        self.steps = steps
        self.waits_apart = False
        """Whether it may wait long for a reason of its own, so that no other request must wait for it."""

    @property
    def future(self) -> Future[Any]:
        return self.work.future

    def result(self) -> T_co:
        """Returns the result, or raises the future's error. Call it once, after `work` is done."""
        result: T_co = self.work.result()
        for step in self.steps:
            result = step(result)
        return result

    def release_at_end(self, quota: Budget, account: str) -> None:
        """Gives one unit back to the account when the work has ended or is cancelled."""
        self.work.when_done(partial(_release, quota, account))


def _release(quota: Budget, account: str, _: object) -> None:
    quota.charge(account, -1)


MaybeDeferred: TypeAlias = T | Deferred[T]
"""A result that is available now, or a `Deferred` for it."""


def then(pending: MaybeDeferred[T], step: Callable[[T], U]) -> MaybeDeferred[U]:
    """Applies `step` to a result: at once, or when the deferred result is read."""
    if isinstance(pending, Deferred):
        following: Deferred[U] = Deferred(pending.work, (*pending.steps, step))
        following.waits_apart = pending.waits_apart
        return following
    return step(pending)
