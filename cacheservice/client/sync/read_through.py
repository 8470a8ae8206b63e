"""Read-through for threads, which run their own loaders."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Protocol

from cacheservice.client.loading.load import CachingOptions, Load, running_loads
from cacheservice.client.loading.read_through import LoadPlan, ReadThrough


class Run(Protocol):
    """Runs a step of ReadThrough on the event loop, and waits for it.

    With `is_wait`, the step only waits for others. It is then interrupted if connections are closed, and
    retried.
    """

    def __call__(
        self, step: Callable[[ReadThrough], Coroutine[Any, Any, Any]], /, *, is_wait: bool = False
    ) -> Any: ...


def get(
    run: Run,
    plan: LoadPlan,
    loader: Callable[[list[str]], Mapping[str, Any]],
    options: CachingOptions,
    wait: float | None,
) -> dict[str, Any]:
    """Returns the plan's cached values, and loads missing ones with `loader` in the calling thread.

    If a value is due for a refresh, one caller refreshes it before it returns; the others return the current
    value.
    """
    _load(run, plan, [*plan.due, *plan.refreshes], loader, options)
    if plan.awaited:
        until = math.inf if wait is None else time.monotonic() + wait

        def left() -> float | None:
            return None if wait is None else max(0.0, until - time.monotonic())

        while plan.awaited:
            inherited = run(lambda steps: steps.wait(plan, left()), is_wait=True)
            _load(run, plan, inherited, loader, options)
    return plan.result()


def _load(
    run: Run,
    plan: LoadPlan,
    loads: list[Load],
    loader: Callable[[list[str]], Mapping[str, Any]],
    options: CachingOptions,
) -> None:
    if not loads:
        return
    try:
        with running_loads(loads):
            values = loader([load.key for load in loads])
    except Exception as error:
        failure = error
        fallback = run(lambda steps: steps.abort(loads, failure))
        if fallback is None and any(load.current is None for load in loads):
            plan.errors.append(error)
        plan.found |= fallback or {}
    except BaseException:
        run(lambda steps: steps.abort(loads, None))
        raise
    else:
        plan.found |= run(lambda steps: steps.settle(loads, values, options))
