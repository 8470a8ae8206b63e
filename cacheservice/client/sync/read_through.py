"""Read-through for threads, which run their own loaders."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Protocol

from cacheservice.client.loading.load import LOAD_OWNER, CachingOptions, Load, running_loads
from cacheservice.client.loading.read_through import LoadPlan, ReadThrough
from cacheservice.error_copies import detached
from cacheservice.interruptions import is_interruption


class Run(Protocol):
    """Runs a step of ReadThrough on the event loop, and waits for it.

    With `is_wait`, the step only waits for others. It is then interrupted if connections are closed, and
    retried.
    """

    def __call__(
        self, step: Callable[[ReadThrough], Coroutine[Any, Any, Any]], /, *, is_wait: bool = False
    ) -> Any: ...


class OwnLoads:
    """Gives up the loads that were begun in its block if that raises, so that other callers load instead.

    An interruption can keep a Load from reaching its thread, while the traceback keeps it alive.
    """

    def __init__(self, run: Run) -> None:
        self._run = run

    def __enter__(self) -> None:
        self._owner = object()
        self._outer = LOAD_OWNER.set(self._owner)

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        LOAD_OWNER.reset(self._outer)
        if error is not None:
            self._run(lambda steps: steps.abort_owned(self._owner))


def get(
    run: Run,
    keys: list[str],
    loader: Callable[[list[str]], Mapping[str, Any]],
    options: CachingOptions,
    wait: float | None,
) -> dict[str, Any]:
    """Returns the keys' cached values, and loads missing ones with `loader` in the calling thread.

    If a value is due for a refresh, one caller refreshes it before it returns; the others return the current
    value.
    """
    with OwnLoads(run):
        return complete(run, run(lambda steps: steps.begin(keys)), loader, options, wait)


def complete(
    run: Run,
    plan: LoadPlan,
    loader: Callable[[list[str]], Mapping[str, Any]],
    options: CachingOptions,
    wait: float | None,
) -> dict[str, Any]:
    """Runs the plan's loads, waits for those of other callers, and returns all its values."""
    _load(run, plan, [*plan.due, *plan.refreshes], loader, options)
    until = math.inf if wait is None else time.monotonic() + wait
    while plan.awaited:
        inherited = run(lambda steps: steps.wait(plan, _seconds_until(until)), is_wait=True)
        _load(run, plan, inherited, loader, options)
    return plan.result()


def _seconds_until(until: float) -> float | None:
    return None if until == math.inf else max(0.0, until - time.monotonic())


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
        # With its traceback, the callers that share the error would seem to be interrupted themselves.
        failure = (detached(error) or error) if is_interruption(error) else error
        fallback = run(lambda steps: steps.abort(loads, failure))
        if fallback is None and any(load.current is None for load in loads):
            plan.errors.append(error)
        plan.found |= fallback or {}
    else:
        plan.found |= run(lambda steps: steps.settle(loads, values, options))
