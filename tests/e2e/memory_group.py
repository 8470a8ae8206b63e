"""Skips tests that need control groups where there are none."""

import os
import re
from contextlib import suppress
from pathlib import Path

import pytest

from cacheservice.testing.memory_group import ROOT, VERSION_1, MemoryGroup


def require_memory_groups() -> None:
    """Skips the test where the memory of a process cannot be limited."""
    for folder in (folder for root in (VERSION_1, ROOT) for folder in root.glob("cs*p*")):
        owner = re.match(r"cs(\d+)", folder.name)
        if owner and not Path("/proc", owner[1]).exists():
            with suppress(OSError):
                folder.rmdir()
    try:
        if not VERSION_1.exists():
            (ROOT / "cgroup.subtree_control").write_text("+memory")
        MemoryGroup(f"cs{os.getpid()}p-probe", 1 << 30).close()
    except OSError as problem:
        pytest.skip(f"needs control groups that limit memory: {problem}")
