"""An asyncio event loop whose time passes only when nothing is left to do."""

import asyncio
import selectors
from collections import deque
from collections.abc import Coroutine
from contextvars import Context, ContextVar
from functools import cached_property
from typing import Any, TypeVar

from cacheservice.clock import SIMULATED_STEP_NS, Clock

T = TypeVar("T")


WALL_START_MS = 1_700_000_000_000


class LoopClock(Clock):
    """The loop's time; the wall clock may be off by `skew_ms`, and the monotonic one by `uptime_ms`."""

    def __init__(self, skew_ms: int = 0, uptime_ms: int = 0) -> None:
        self._uptime_ms = uptime_ms
        self.skew_ms = skew_ms
        self._cpu_ns = 0

    @cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()

    def now_ms(self) -> int:
        return 1_000 + self._uptime_ms + int(self._loop.time() * 1_000)

    def wall_ms(self) -> int:
        return WALL_START_MS + self.now_ms() - self._uptime_ms + self.skew_ms

    def cpu_ns(self) -> int:
        self._cpu_ns += SIMULATED_STEP_NS
        return self._cpu_ns


def now() -> float:
    """Returns the virtual time in seconds."""
    return asyncio.get_running_loop().time()


class Process:
    """The tasks, timers and callbacks that descend from `context`. They can be suspended together."""

    def __init__(self) -> None:
        self.context = Context()
        self.context.run(PROCESS.set, self)
        self.is_suspended = False
        self.overdue: list[asyncio.Handle] = []

    def resume(self, *, timers_first: bool = False) -> None:
        """Runs the callbacks that became due meanwhile: the timers either before or after all others."""
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualTimeLoop)
        self.is_suspended = False
        self.overdue.sort(key=lambda handle: isinstance(handle, asyncio.TimerHandle) != timers_first)
        loop._ready.extend(self.overdue)
        self.overdue.clear()


PROCESS: ContextVar[Process] = ContextVar("process")


class _ReadyQueue(deque[asyncio.Handle]):
    """Replaces the loop's queue of due callbacks, and withholds those of suspended processes."""

    def popleft(self) -> asyncio.Handle:
        handle = super().popleft()
        process = handle._context.get(PROCESS)  # type: ignore[attr-defined]
        if process is None or not process.is_suspended:
            return handle
        process.overdue.append(handle)
        return asyncio.Handle(lambda: None, (), asyncio.get_running_loop())


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """Jumps over every wait. Nothing in it can do real I/O or wait for other threads."""

    def __init__(self) -> None:
        self._virtual_time = 0.0
        super().__init__(_JumpingSelector(self))
        self._ready = _ReadyQueue()

    def time(self) -> float:
        return self._virtual_time

    def jump(self, seconds: float) -> None:
        self._virtual_time += seconds


class _JumpingSelector(selectors.SelectSelector):
    def __init__(self, loop: VirtualTimeLoop) -> None:
        super().__init__()
        self._loop = loop

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None:
            raise RuntimeError("deadlock: every task waits, and nothing will wake any of them")
        if timeout > 0:
            # A little more, so that rounding never leaves the loop short of the moment it waits for.
            self._loop.jump(timeout + 1e-9)
        return []


def run(work: Coroutine[Any, Any, T]) -> T:
    """Runs the coroutine in virtual time."""
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        return runner.run(work)
