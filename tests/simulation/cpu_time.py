"""A loop in virtual time in which each process has a core, and work takes as long as it really did."""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from time import thread_time

from tests.simulation.virtual_time import PROCESS, Process, VirtualTimeLoop, _ReadyQueue

SLACK_SECONDS = 0.001
"""A process may run this far ahead of the others, which saves a timer for most callbacks."""
LONG_TURN_SECONDS = 0.05


class Core:
    def __init__(self) -> None:
        self.free_at = 0.0
        self.waiting: list[asyncio.Handle] = []
        self.seconds = 0.0
        self.long_turns = 0
        self.longest_step = 0.0
        """The longest callback, in seconds."""
        self.longest_turn = 0.0
        """The longest turn of the process's own event loop: all the callbacks that were due together."""


class _ChargingQueue(_ReadyQueue):
    def __init__(self, loop: ChargingLoop) -> None:
        super().__init__()
        self._loop = loop
        self._nothing = asyncio.Handle(lambda: None, (), loop)
        self._nothing.cancel()

    def popleft(self) -> asyncio.Handle:
        handle = super().popleft()
        process = handle._context.get(PROCESS)  # type: ignore[attr-defined]
        if process is None or not self._loop.is_charging:
            return handle
        self._loop.submit(process, handle)
        return self._nothing


class ChargingLoop(VirtualTimeLoop):
    """While `is_charging`, a callback keeps its process busy, and runs cannot be repeated exactly."""

    def __init__(self) -> None:
        self.is_charging = False
        self.cores: dict[Process, Core] = defaultdict(Core)
        self.on_switch: Callable[[Process], None] = lambda _: None
        """Called before each turn that is charged."""
        self._offset: float | None = None
        super().__init__()
        self._ready = _ChargingQueue(self)

    def time(self) -> float:
        return self._virtual_time if self._offset is None else self._offset + thread_time()

    def charge(self, seconds: float) -> None:
        """Makes the running callback take longer, for work that is measured once and not repeated."""
        if self._offset is not None:
            self._offset += seconds

    def submit(self, process: Process, handle: asyncio.Handle) -> None:
        core = self.cores[process]
        core.waiting.append(handle)
        if len(core.waiting) > 1:
            return
        if core.free_at <= self._virtual_time + SLACK_SECONDS:
            self._turn(process)
        else:
            self.call_at(core.free_at, self._turn, process)

    def _turn(self, process: Process) -> None:
        core = self.cores[process]
        handles, core.waiting = core.waiting, []
        if process.is_suspended:
            process.overdue += handles
            return
        self.on_switch(process)
        began = core.free_at = max(core.free_at, self._virtual_time)
        self._offset = began - thread_time()
        for handle in handles:
            if not handle.cancelled():
                handle._run()
                before, core.free_at = core.free_at, self.time()
                core.longest_step = max(core.longest_step, core.free_at - before)
        self._offset = None
        core.long_turns += core.free_at - began > LONG_TURN_SECONDS
        core.seconds += core.free_at - began
        core.longest_turn = max(core.longest_turn, core.free_at - began)
