"""Compares max_memory with the memory that there is: the limit of the container, or the machine's memory."""

from __future__ import annotations

import os
from pathlib import Path, PurePosixPath

from pydantic import ByteSize

from cacheservice.server.config import LEAST_BUFFERS, LEAST_MEMORY, MiB, Settings
from cacheservice.server.process.memory import SLACK_BYTES

ENTRIES_FACTOR = 1.15
"""Resident memory for entries, relative to max_memory, at most (docs/memory.md)."""
KERNEL_FACTOR = 1.1
"""What a container is charged, relative to the process's memory: connections have buffers in the kernel."""
_DEFAULT_BUFFERS = 1 / 8
_UNLIMITED = 1 << 60
"""Control groups of version 1 have a limit near 2^63 if nobody set one."""


class MemoryTooSmall(ValueError):
    """The settings need more memory than there is."""


def container_limit(root: Path = Path("/")) -> int | None:
    """The lowest memory limit of the process's control groups, in bytes; None if there is none.

    Reads versions 1 and 2 of control groups, below `root`.
    """
    try:
        groups = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return None
    found = [limit for group in groups for limit in _limits(root, group)]
    return min((limit for limit in found if limit < _UNLIMITED), default=None)


def machine_memory() -> int:
    """The machine's memory in bytes."""
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGESIZE")


def process_bytes(settings: Settings) -> int:
    """What the node, or all its workers together, may take at most."""
    worker = settings.model_copy(update={"max_memory": ByteSize(settings.max_memory // settings.workers)})
    each = worker.max_memory * ENTRIES_FACTOR + SLACK_BYTES + worker.buffer_bytes
    return round(each * settings.workers)


def fitting_memory(settings: Settings, limit: int) -> int:
    """The highest max_memory for a container with this limit, in whole MiB; 0 or less if there is none."""
    rest = limit / KERNEL_FACTOR / settings.workers - SLACK_BYTES
    if settings.max_buffer_memory is not None:
        each = (rest - settings.max_buffer_memory) / ENTRIES_FACTOR
    else:
        each = min((rest - LEAST_BUFFERS) / ENTRIES_FACTOR, rest / (ENTRIES_FACTOR + _DEFAULT_BUFFERS))
    return int(each * settings.workers // MiB * MiB)


def with_memory(settings: Settings, limit: int | None, machine: int) -> tuple[Settings, str]:
    """Returns the settings with a max_memory that fits, and a warning if the chosen one may not; else "".

    Without a choice it follows the container's `limit`, if there is one. Raises MemoryTooSmall if the entries
    alone would not fit into the container or the machine.
    """
    if "max_memory" not in settings.model_fields_set and limit is not None and limit < machine:
        return _following(settings, limit), ""
    there = min(limit or machine, machine)
    what = "the container's memory limit" if there == limit else "the machine's memory"
    if settings.max_memory >= there:
        raise MemoryTooSmall(
            f"max_memory ({_mib(settings.max_memory)}) must be less than {what}, which is {_mib(there)}"
        )
    needed = process_bytes(settings)
    if needed <= there:
        return settings, ""
    enough = max(0, fitting_memory(settings, there))
    return settings, (
        f"with max_memory {_mib(settings.max_memory)} the process may take {_mib(needed)}, and be killed for "
        f"it: {what} is {_mib(there)}, which is enough for max_memory {_mib(enough)}"
    )


def _following(settings: Settings, limit: int) -> Settings:
    memory = fitting_memory(settings, limit)
    if memory < settings.workers * LEAST_MEMORY:
        smallest = settings.model_copy(update={"max_memory": settings.workers * LEAST_MEMORY})
        least = _mib(round(process_bytes(smallest) * KERNEL_FACTOR))
        raise MemoryTooSmall(f"the container's memory limit ({_mib(limit)}) must be at least {least}")
    return settings.model_copy(update={"max_memory": ByteSize(memory)})


def _mib(size: int) -> str:
    return f"{-(-size // MiB):,} MiB"


def _limits(root: Path, group: str) -> list[int]:
    """The limits of a group and all that it is in. `group` is a line of /proc/self/cgroup."""
    _, controllers, path = group.split(":", 2)
    if not controllers:
        folder, name = root / "sys/fs/cgroup", "memory.max"
    elif "memory" in controllers.split(","):
        folder, name = root / "sys/fs/cgroup/memory", "memory.limit_in_bytes"
    else:
        return []
    whole = PurePosixPath(path)
    return [
        limit
        for one in (whole, *whole.parents)
        if (limit := _limit_in(folder / one.relative_to("/") / name)) is not None
    ]


def _limit_in(file: Path) -> int | None:
    """None if there is no such file, as for groups outside the container, or no limit in it ("max")."""
    try:
        return int(file.read_text())
    except (OSError, ValueError):
        return None
