"""Executes each run in a process of its own, whose id selects the addresses of its hosts."""

import logging
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from multiprocessing import get_context
from operator import methodcaller
from pathlib import Path
from typing import Protocol, TypeVar

from tests.faults.history import History, to_json_lines


class Job(Protocol):
    def execute(self) -> None: ...


SomeJob = TypeVar("SomeJob", bound=Job)


def execute(runs: Sequence[SomeJob], jobs: int, *, busy: bool = False) -> Iterator[SomeJob]:
    """Executes `jobs` runs at a time, and yields them in order once they have ended."""
    spin = f"import os\nwhile os.getppid() == {os.getpid()}: pass"
    with ExitStack() as stack:
        for _ in range(2 * len(os.sched_getaffinity(0)) if busy else 0):
            stack.callback(stack.enter_context(subprocess.Popen([sys.executable, "-c", spin])).kill)
        pool = stack.enter_context(get_context("spawn").Pool(jobs, maxtasksperchild=1))
        for run, _ in zip(runs, pool.imap(methodcaller("execute"), runs), strict=True):
            yield run


@contextmanager
def recording(folder: Path, *errors: type[Exception]) -> Iterator[History]:
    """Writes the history and the log of this process to `folder`. An exception only marks the run aborted.

    `errors` are the exceptions of a failed call.
    """
    # After Ctrl-C the parent sends SIGTERM, which must stop the nodes too.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    logging.basicConfig(filename=folder / "clients.log", format="%(asctime)s %(name)s %(message)s")
    history = History(*errors)
    logging.warning("time 0 of the history")
    try:
        yield history
        history.note("run", "completed", "")
    except Exception:
        logging.exception("the run was aborted")
    finally:
        (folder / "history.jsonl").write_text(to_json_lines(history.operations))
