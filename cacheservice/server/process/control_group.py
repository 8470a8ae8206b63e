"""Reads the memory limit and the memory use of the process's control group, of version 1 or 2."""

from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import NamedTuple

_UNLIMITED = 1 << 60
"""Memory limits of at least this size mean "unlimited": cgroup v1 reports nearly 2^63 if no limit is set."""

_HELD_IN_VERSION_1 = ("total_rss", "total_shmem", "total_dirty", "total_writeback")
_HELD_IN_VERSION_2 = ("anon", "shmem", "file_dirty", "file_writeback", "sock", "kernel_stack")
_NEWER_IN_VERSION_2 = ("slab_unreclaimable", "pagetables", "percpu")
"""Rows of memory.stat. Not every kernel has the last ones."""


class ControlGroup(NamedTuple):
    folder: Path
    version: int
    limit: int
    """In bytes."""

    def used_bytes(self) -> int | None:
        """Returns the memory that the kernel cannot reclaim from the group at once; None if it does not say.

        That is all but clean page cache. Version 1 does not count socket buffers towards the limit.
        """
        try:
            rows = _statistics(self.folder)
            if self.version == 1:
                kernel = _read_number(self.folder / "memory.kmem.usage_in_bytes") or 0
                return kernel + sum(int(rows[name]) for name in _HELD_IN_VERSION_1)
            newer = sum(int(rows.get(name, 0)) for name in _NEWER_IN_VERSION_2)
            return newer + sum(int(rows[name]) for name in _HELD_IN_VERSION_2)
        except OSError, KeyError, ValueError:
            return None


def limiting_group(root: Path = Path("/")) -> ControlGroup | None:
    """Returns the process's control group with the lowest memory limit; None if none has a limit.

    Of several with that limit, it is the outermost, which contains the others. Reads the files below `root`.
    """
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return None
    groups = [group for line in lines for group in _limited_groups(root, line)]
    return min(groups, key=lambda group: group.limit, default=None)


def container_limit(root: Path = Path("/")) -> int | None:
    """Returns the lowest memory limit of the process's control groups, in bytes; None if there is none."""
    group = limiting_group(root)
    return None if group is None else group.limit


def _limited_groups(root: Path, line: str) -> list[ControlGroup]:
    """Returns the group of a line of /proc/self/cgroup after its ancestors, as far as they have limits."""
    _, controllers, path = line.split(":", 2)
    if not controllers:
        mount, version = root / "sys/fs/cgroup", 2
    elif "memory" in controllers.split(","):
        mount, version = root / "sys/fs/cgroup/memory", 1
    else:
        return []
    whole = PurePosixPath(path)
    folders = [mount / each.relative_to("/") for each in (*reversed(whole.parents), whole)]
    return [
        ControlGroup(folder, version, limit)
        for folder in folders
        if (limit := _limit_of(folder, version)) < _UNLIMITED
    ]


def _limit_of(folder: Path, version: int) -> int:
    """Above memory.high, the kernel throttles a process. The hierarchical limit covers hidden ancestors."""
    if version == 2:
        limits = [_read_number(folder / "memory.max"), _read_number(folder / "memory.high")]
    else:
        limits = [_read_number(folder / "memory.limit_in_bytes")]
        with suppress(OSError, KeyError, ValueError):
            limits.append(int(_statistics(folder)["hierarchical_memory_limit"]))
    return min((each for each in limits if each is not None), default=_UNLIMITED)


def _statistics(folder: Path) -> dict[str, str]:
    return dict(map(str.split, (folder / "memory.stat").read_text().splitlines()))


def _read_number(file: Path) -> int | None:
    """Returns None if the file is missing or says "max"."""
    try:
        return int(file.read_text())
    except OSError, ValueError:
        return None
