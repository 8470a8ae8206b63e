"""Limits the memory of a process as a container does: by a control group, of version 1 or 2."""

import os
import signal
from contextlib import suppress
from pathlib import Path

from cacheservice.testing import wait_until

ROOT = Path("/sys/fs/cgroup")
VERSION_1 = ROOT / "memory"


class MemoryGroup:
    """A control group whose processes are killed when they need more than `limit` bytes."""

    def __init__(self, name: str, limit: int) -> None:
        is_first = (VERSION_1 / "memory.limit_in_bytes").exists()
        self._folder = (VERSION_1 if is_first else ROOT) / name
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
