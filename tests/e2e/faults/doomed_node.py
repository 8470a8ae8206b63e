"""The command `cacheservice` for a node that sends itself SIGKILL at a step that a test has aimed at.

Some steps take microseconds, so a signal from outside would hit them only by luck. The node watches its own
use of files instead, through Python's audit events.
"""

import os
import signal
import sys
import time
from pathlib import Path
from threading import Thread
from typing import Any
from unittest.mock import patch

from cacheservice.__main__ import main

UNFINISHED, SNAPSHOT, JOURNAL = ".unfinished", ".snapshot", ".journal"
SYNC_SECONDS = 0.001


def aim(folder: Path, suffix: str, part: float) -> None:
    """Dooms the node that has this folder. `folder / "aim"` must be removed before it starts again.

    With UNFINISHED, it is killed once its next snapshot has that part of the size of the last one, and at the
    latest before it gets its name. With SNAPSHOT or JOURNAL, it is killed just before it removes such a file.
    """
    draft = folder / "aim.draft"
    draft.write_text(f"{suffix} {part}")
    draft.rename(folder / "aim")


def _watch(event: str, arguments: tuple[Any, ...]) -> None:
    if event not in ("open", "os.rename", "os.remove"):
        return
    file = Path(str(arguments[0]))
    if not (file.suffix and file.stem.isdecimal() and file.with_name("aim").exists()):
        return
    suffix, part = file.with_name("aim").read_text().split()
    if file.suffix != suffix:
        return
    if event != "open":
        _die()
    elif suffix == UNFINISHED:
        size = max(file.parent.glob(f"*{SNAPSHOT}")).stat().st_size
        Thread(target=_die_at, args=(file, float(part) * size), daemon=True).start()


def _die_at(file: Path, size: float) -> None:
    while not file.exists() or file.stat().st_size < size:
        time.sleep(0.001)
    _die()


def _die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    sys.addaudithook(_watch)
    # A busy disk takes seconds for an fsync, and no journal can keep its promise of a second then. What a
    # killed process has written stays anyway; test_power_cut.py tests the fsync.
    patch("os.fsync", lambda _: time.sleep(SYNC_SECONDS)).start()
    main()
