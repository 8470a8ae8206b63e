"""Supervises child processes: restarts those that exit, and stops all of them together."""

import asyncio
import logging
import os
import signal
from asyncio.subprocess import PIPE, Process
from collections.abc import Awaitable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from cacheservice.util.backoff import Backoff

_log = logging.getLogger(__name__)

EXIT_NO_RESTART = os.EX_CONFIG
"""Exit code of a process that would fail in the same way again, so that restarting it is pointless."""

_FIRST_PAUSE_SECONDS = 0.1
_LONGEST_PAUSE_SECONDS = 10.0
_STABLE_SECONDS = 10.0
"""Uptime after which the restart backoff is reset."""


@dataclass(frozen=True, slots=True)
class Program:
    """A child process to run.

    It gets `stdin_data` on stdin, which is closed when the parent exits; the child must then
    exit too. It writes a single line to stdout to report that it has started.
    """

    name: str
    command: tuple[str, ...]
    environment: Mapping[str, str]
    stdin_data: bytes = b""


class Supervisor:
    """Runs child processes until `stop`, and restarts them with exponential backoff of up to 10 seconds.

    All are stopped if one exits with EXIT_NO_RESTART, or fails before its first successful start, which
    points to a wrong address, setting or installation.
    """

    def __init__(
        self,
        programs: Sequence[Program],
        stop_seconds: float,
        *,
        first_pause_seconds: float = _FIRST_PAUSE_SECONDS,
        stable_seconds: float = _STABLE_SECONDS,
    ) -> None:
        """Programs that are still running `stop_seconds` after SIGTERM are killed."""
        self._programs = programs
        self._stop_seconds = stop_seconds
        self._first_pause_seconds = first_pause_seconds
        self._stable_seconds = stable_seconds
        self._stopped = asyncio.Event()

    def stop(self) -> None:
        self._stopped.set()

    async def run(self) -> int:
        """Runs until all programs have exited. Returns 0 if all exited cleanly after `stop`, else 1."""
        clean_exits = await asyncio.gather(*map(self._supervise, self._programs))
        return 0 if all(clean_exits) else 1

    async def _supervise(self, program: Program) -> bool:
        """Keeps one program running. Returns whether it exited cleanly after `stop`."""
        pauses = Backoff(self._first_pause_seconds, _LONGEST_PAUSE_SECONDS)
        has_started = False
        while True:
            began_at = asyncio.get_running_loop().time()
            code, reported_start = await self._run(program)
            has_started |= reported_start
            if self._stopped.is_set():
                return code in (0, -signal.SIGTERM)
            if asyncio.get_running_loop().time() - began_at >= self._stable_seconds:
                pauses.reset()
            if code == EXIT_NO_RESTART or (code > 0 and not has_started):
                _log.error("%s ended %s; stopping", program.name, describe_exit(code))
                self.stop()
                return False
            pause = pauses.next()
            _log.warning("%s ended %s; restarting it in %.1f s", program.name, describe_exit(code), pause)
            if await self._wait_for_stop(pause):
                return True

    async def _run(self, program: Program) -> tuple[int, bool]:
        """Runs the program once. Returns its exit code, negative for a signal, and whether it had started."""
        try:
            process = await asyncio.create_subprocess_exec(
                *program.command,
                stdin=PIPE,
                stdout=PIPE,
                env=program.environment,
                # Ctrl-C must only reach the parent, which then stops the children.
                process_group=0,
            )
        except OSError as error:
            _log.error("%s cannot be started: %s", program.name, error)
            return 1, False
        _log.info("started %s, pid %d", program.name, process.pid)
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(program.stdin_data)
        ended = asyncio.create_task(process.wait())
        stop_requested = asyncio.create_task(self._stopped.wait())
        try:
            await asyncio.wait((ended, stop_requested), return_when=asyncio.FIRST_COMPLETED)
            if not ended.done():
                await self._terminate(process, program.name, ended)
            return await ended, bool(await process.stdout.read())
        finally:
            stop_requested.cancel()

    async def _terminate(self, process: Process, name: str, ended: Awaitable[int]) -> None:
        with suppress(ProcessLookupError):
            process.terminate()
        try:
            async with asyncio.timeout(self._stop_seconds):
                await asyncio.shield(ended)
        except TimeoutError:
            _log.error("%s did not exit within %g s; killing it", name, self._stop_seconds)
            with suppress(ProcessLookupError):
                process.kill()

    async def _wait_for_stop(self, seconds: float) -> bool:
        try:
            async with asyncio.timeout(seconds):
                return await self._stopped.wait()
        except TimeoutError:
            # `stop` may have been called just as the timeout expired.
            return self._stopped.is_set()


def describe_exit(code: int) -> str:
    """Describes an exit code, which is negative for a signal."""
    return f"with code {code}" if code >= 0 else f"by signal {-code} ({signal.strsignal(-code)})"
