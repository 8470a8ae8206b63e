"""Awaits deferred results. Separate from deferred.py, because files with coroutines are not compiled."""

from __future__ import annotations

from collections.abc import Callable

from cacheservice.node.deferred import Deferred, MaybeDeferred, T, U


async def resolve(pending: MaybeDeferred[T]) -> T:
    """Returns the result, after waiting for it if it is deferred."""
    if isinstance(pending, Deferred):
        await pending.future
        return pending.result()
    return pending


async def chain(pending: Deferred[T], step: Callable[[T], MaybeDeferred[U]]) -> U:
    """Waits for a result, passes it to `step`, and waits for the result of `step`."""
    return await resolve(step(await resolve(pending)))
