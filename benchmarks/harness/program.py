"""Runs a part of a benchmark in a process of its own."""

import asyncio
import json
import sys
from types import TracebackType
from typing import Any

from benchmarks.harness.unavailable import BenchmarkImpossible


class Program:
    """A module that runs in a process of its own, which ends with the block.

    It prints a line when it is ready, and its result as JSON once it was given its input.
    """

    def __init__(self, module: str, *arguments: str) -> None:
        self._command = (sys.executable, "-m", module, *arguments)

    async def __aenter__(self) -> Program:
        pipe = asyncio.subprocess.PIPE
        self._process = await asyncio.create_subprocess_exec(*self._command, stdin=pipe, stdout=pipe)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._process.returncode is None:
            self._process.kill()
            await self._process.wait()

    async def ready(self) -> None:
        assert self._process.stdout is not None
        if not await self._process.stdout.readline():
            raise BenchmarkImpossible(f"{self._command[2]} ended before it was ready")

    async def finish(self, given: str = "") -> Any:
        """Gives the program its input, and returns its result."""
        printed, _ = await self._process.communicate(given.encode())
        if self._process.returncode:
            raise BenchmarkImpossible(f"{self._command[2]} ended with code {self._process.returncode}")
        return json.loads(printed)
