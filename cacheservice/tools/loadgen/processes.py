"""Starts the processes that generate a load, and collects their results."""

import multiprocessing
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from pathlib import Path
from types import FrameType
from typing import NamedTuple

from cacheservice.tools.loadgen.plan import Plan, Share
from cacheservice.tools.loadgen.report import Interval, Report
from cacheservice.tools.loadgen.worker import GO, STOP, Filling, Ready, work

_POLL_SECONDS = 0.1
_END_SECONDS = 5.0

_STAT = Path("/proc/stat")


class ProcessEnded(Exception):
    """Raised if a process of the load generator ends early."""


@dataclass(slots=True)
class LoadProgress:
    """Progress of a benchmark run: the initial fill, the current phase, and the machine's CPU use."""

    filled: int = 0
    not_filled: int = 0
    message: str = ""
    """Error of the first entry that could not be written."""
    is_loading: bool = False
    was_stopped: bool = False
    machine_share: float | None = None
    """Share of this machine's CPUs that was busy during the load; None if unknown."""


def generate(plan: Plan, show: Callable[[LoadProgress, Report], None]) -> tuple[LoadProgress, Report]:
    """Runs the workload in child processes, and calls `show` periodically with the results so far.

    Ctrl-C ends it early; the second time, it raises KeyboardInterrupt. Raises ProcessEnded if a process
    fails.
    """
    progress, report = LoadProgress(), Report(plan.processes)
    with _on_interrupt() as interrupted, _started(plan) as pipes:
        running = {pipe.results: index for index, pipe in enumerate(pipes)}
        getting_ready = set(running)
        machine = None
        while running:
            if interrupted() and not progress.was_stopped:
                progress.was_stopped = True
                _broadcast(pipes, STOP)
            readable = wait(list(running), _POLL_SECONDS)
            for connection in [each for each in running if each in readable]:
                message = _receive(connection)
                if isinstance(message, Filling):
                    progress.filled += message.entries
                elif isinstance(message, Ready):
                    progress.not_filled += message.not_filled
                    progress.message = progress.message or message.message
                    getting_ready.discard(connection)
                else:
                    report.add(running[connection], message)
                    if message.is_last:
                        del running[connection]
            if not getting_ready and not progress.is_loading:
                progress.is_loading = True
                machine = _CpuMeter()
                _broadcast(pipes, GO)
            show(progress, report)
        progress.machine_share = machine.share() if machine else None
    return progress, report


@dataclass(frozen=True, slots=True)
class _Pipes:
    """Pipes to and from a process."""

    commands: Connection
    results: Connection

    def close(self) -> None:
        self.commands.close()
        self.results.close()


class _CpuMeter:
    """Measures the machine's CPU utilisation since this object was created."""

    def __init__(self) -> None:
        self._before = read_cpu_times()

    def share(self) -> float | None:
        now = read_cpu_times()
        if self._before is None or now is None or now.total <= self._before.total:
            return None
        return (now.busy - self._before.busy) / (now.total - self._before.total)


@contextmanager
def _on_interrupt() -> Iterator[Callable[[], bool]]:
    """Yields a function that tells whether Ctrl-C was pressed."""
    count = 0

    def note(_number: int, _frame: FrameType | None) -> None:
        nonlocal count
        count += 1
        if count > 1:
            raise KeyboardInterrupt

    before = signal.signal(signal.SIGINT, note)
    try:
        yield lambda: count > 0
    finally:
        signal.signal(signal.SIGINT, before)


@contextmanager
def _started(plan: Plan) -> Iterator[list[_Pipes]]:
    """Starts the processes, yields the pipes to them, and ends them."""
    context = multiprocessing.get_context("spawn")
    pipes: list[_Pipes] = []
    processes = []
    try:
        # The children inherit SIG_IGN. Ctrl-C reaches the whole process group, but they must wait for STOP.
        previous_handler = signal.signal(signal.SIGINT, signal.SIG_IGN)
        try:
            for index in range(plan.processes):
                child_commands, commands = context.Pipe(duplex=False)
                results, child_results = context.Pipe(duplex=False)
                pipes.append(_Pipes(commands, results))
                with child_commands, child_results:
                    process = context.Process(
                        target=work, args=(Share(plan, index), child_commands, child_results), daemon=True
                    )
                    process.start()
                processes.append(process)
        finally:
            signal.signal(signal.SIGINT, previous_handler)
        yield pipes
    finally:
        for pipe in pipes:
            pipe.close()
        deadline = time.monotonic() + _END_SECONDS
        for process in processes:
            process.join(max(0.0, deadline - time.monotonic()))
            if process.is_alive():
                process.kill()
                process.join()
            process.close()


def _broadcast(pipes: list[_Pipes], command: str) -> None:
    for pipe in pipes:
        with suppress(OSError):
            pipe.commands.send(command)


def _receive(connection: Connection) -> Filling | Ready | Interval:
    try:
        message: Filling | Ready | Interval = connection.recv()
    except EOFError, OSError:
        raise ProcessEnded("a process of the load generator ended early") from None
    return message


class CpuTimes(NamedTuple):
    """Time since the machine started, summed over all CPUs, in clock ticks."""

    busy: int
    total: int


def read_cpu_times() -> CpuTimes | None:
    """Reads the CPU times from /proc/stat; returns None if they are not there in the format of Linux."""
    try:
        fields = _STAT.read_text().partition("\n")[0].split()
    except OSError:
        return None
    if len(fields) < 9 or fields[0] != "cpu":
        return None
    # user nice system idle iowait irq softirq steal; the time of guests is included in user.
    ticks = [int(field) for field in fields[1:9]]
    total = sum(ticks)
    return CpuTimes(total - ticks[3] - ticks[4], total)
