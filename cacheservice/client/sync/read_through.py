"""Read-through for threads, which run their own loaders."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Protocol

from cacheservice.client.batching.batch import LeasedRead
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


class OwnedLoads:
    """The loads that one call of a thread has to run. The coroutines wrap those of ReadThrough.

    An exception may end the call at any point. If its traceback is kept, the loads are not garbage collected,
    and their leases would be renewed for ever. So the call must `give_up`.
    """

    def __init__(self) -> None:
        self._loads: list[Load] = []
        self._is_given_up = False

    async def begin(
        self, steps: ReadThrough, keys: list[str], reads: dict[str, LeasedRead] | None = None
    ) -> LoadPlan:
        plan = await steps.begin(keys, reads)
        self._add([*plan.due, *plan.refreshes])
        return plan

    async def wait(self, steps: ReadThrough, plan: LoadPlan, seconds: float | None) -> list[Load]:
        inherited = await steps.wait(plan, seconds)
        self._add(inherited)
        return inherited

    async def begin_write(self, steps: ReadThrough, key: str, value: Any) -> Load | None:
        load = await steps.begin_write(key, value)
        self._add([] if load is None else [load])
        return load

    def give_up(self) -> None:
        """Abandons the loads that have not ended, and any that a step in flight still begins. Thread-safe."""
        self._is_given_up = True
        for load in self._loads:
            load.abandon()

    def _add(self, loads: list[Load]) -> None:
        self._loads += loads
        if self._is_given_up:
            self.give_up()


def get(
    run: Run,
    begin: Callable[[OwnedLoads], LoadPlan],
    loader: Callable[[list[str]], Mapping[str, Any]],
    options: CachingOptions,
    wait: float | None,
) -> dict[str, Any]:
    """Returns the values that `begin` finds, and loads missing ones with `loader` in the calling thread.

    If a value is due for a refresh, one caller refreshes it before it returns; the others return the current
    value.
    """
    owned = OwnedLoads()
    try:
        plan = begin(owned)
        for loads in plan.batches():
            _load(run, plan, loads, loader, options)
        if plan.awaited:
            until = math.inf if wait is None else time.monotonic() + wait

            def left() -> float | None:
                return None if wait is None else max(0.0, until - time.monotonic())

            while plan.awaited:
                inherited = run(lambda steps: owned.wait(steps, plan, left()), is_wait=True)
                _load(run, plan, inherited, loader, options)
    except BaseException:
        owned.give_up()
        raise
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
        try:
            plan.found |= run(lambda steps: steps.complete(loads, values, options))
        except Exception:
            if not loads[0].verify:  # A verification must not make a hit fail.
                raise
