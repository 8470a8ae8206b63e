"""Limits the memory of a process as a container does: by a control group, of version 1 or 2."""

from __future__ import annotations

import os
import re
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from cacheservice.testing import wait_until

_ROOT = Path("/sys/fs/cgroup")
_VERSION_1 = _ROOT / "memory"


class MemoryGroup:
    """A control group whose processes are killed when they need more than `limit` bytes."""

    def __init__(self, name: str, limit: int) -> None:
        is_first = (_VERSION_1 / "memory.limit_in_bytes").exists()
        self._folder = (_VERSION_1 if is_first else _ROOT) / name
        self._folder.mkdir(exist_ok=True)
        self.processes = self._folder / "cgroup.procs"
        """The file to which a process writes its id to join the group."""
        limit_file = "memory.limit_in_bytes" if is_first else "memory.max"
        self._peak_file = "memory.max_usage_in_bytes" if is_first else "memory.peak"
        (self._folder / limit_file).write_text(str(limit))

    @property
    def peak(self) -> int:
        """The most memory that the group has had, in bytes, with the kernel's buffers for its connections."""
        return int((self._folder / self._peak_file).read_text())

    def close(self) -> None:
        """Kills the processes that are left, such as a node's Lua interpreter, and removes the group."""

        def is_removed() -> bool:
            with suppress(OSError):
                for process in self.processes.read_text().split():
                    os.kill(int(process), signal.SIGKILL)
                self._folder.rmdir()
            return not self._folder.exists()

        wait_until(is_removed, f"{self._folder} is removed")


def require_memory_groups() -> None:
    """Skips the test where the memory of a process cannot be limited."""
    for folder in (folder for root in (_VERSION_1, _ROOT) for folder in root.glob("cs*p*")):
        owner = re.match(r"cs(\d+)", folder.name)
        if owner and not Path("/proc", owner[1]).exists():
            with suppress(OSError):
                folder.rmdir()
    try:
        if not _VERSION_1.exists():
            (_ROOT / "cgroup.subtree_control").write_text("+memory")
        MemoryGroup(f"cs{os.getpid()}p-probe", 1 << 30).close()
    except OSError as problem:
        pytest.skip(f"needs control groups that limit memory: {problem}")
