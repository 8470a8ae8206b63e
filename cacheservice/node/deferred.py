"""Results that may have to wait for other nodes or the disk.

Most requests complete without waiting, and an asyncio task would cost more than their work. Functions on the
request path therefore return either the result itself or a `Deferred`.
"""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable
from functools import partial
from typing import Any, Generic, TypeAlias, TypeVar

from cacheservice.node.memory.budgets import Budget

T = TypeVar("T")
U = TypeVar("U")
T_co = TypeVar("T_co", covariant=True)


class Deferred(Generic[T_co]):
    """A result that is available once `future` is done. `steps` convert the future's value, in order."""

    __slots__ = ("future", "steps")

    def __init__(self, future: Future[Any], steps: tuple[Callable[[Any], Any], ...] = ()) -> None:
        self.future = future
        self.steps = steps

    def result(self) -> T_co:
        """Returns the result, or raises the future's error. Call it once, after `future` is done."""
        result: T_co = self.future.result()
        for step in self.steps:
            result = step(result)
        return result

    def release_at_end(self, quota: Budget, account: str) -> None:
        """Gives one unit back to the account when the work has ended or is cancelled."""
        self.future.add_done_callback(partial(_release, quota, account))


def _release(quota: Budget, account: str, _: object) -> None:
    quota.charge(account, -1)


MaybeDeferred: TypeAlias = T | Deferred[T]
"""A result that is available now, or a `Deferred` for it."""


def then(pending: MaybeDeferred[T], step: Callable[[T], U]) -> MaybeDeferred[U]:
    """Applies `step` to a result: at once, or when the deferred result is read."""
    if isinstance(pending, Deferred):
        return Deferred(pending.future, (*pending.steps, step))
    return step(pending)
