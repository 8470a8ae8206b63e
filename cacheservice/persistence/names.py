"""The names of the files in a data folder."""

from pathlib import Path
from typing import Final

SNAPSHOT: Final = ".snapshot"
JOURNAL: Final = ".journal"
UNFINISHED: Final = ".unfinished"
GAP: Final = ".gap"
"""Marks files that may lack acknowledged writes with `journal = "write"`."""
FAILED: Final = ".failed"
"""Marks a journal that has lost records to a disk error. Those with `journal = "write"` were refused."""
LOCK: Final = "lock"
INTENTS: Final = "intents"
PROBE: Final = f"probe{UNFINISHED}"
DIGITS: Final = 15
LOST_AND_FOUND: Final = "lost+found"
"""A root-owned folder at the top of every ext4 volume."""


class UnusableFiles(OSError):
    """The node cannot start because its data folder or a file in it is unusable. The message has the fix."""


def number_of(path: Path) -> int:
    """Returns the number in the name of a snapshot, a journal or a gap marker."""
    return int(path.stem)
