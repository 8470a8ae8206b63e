"""Ends the processes of a test when the test's own process ends, even by SIGKILL."""

import os
from functools import cache

# A group with a paused member gets SIGHUP when it is orphaned.
_SCRIPT = "trap '' HUP; read -r _; kill -s KILL 0"
_held_open: list[int] = []


def doomed_group() -> int:
    """Returns a `process_group` for subprocess.Popen, whose members are killed when this process ends.

    Its leader is a shell that waits for the end of a pipe. A paused node could not watch that itself, and
    Linux's parent-death signal would come as soon as the spawning thread ends.
    """
    return _start_reaper(os.getpid(), os.getsid(0))


@cache
def _start_reaper(_process: int, _session: int) -> int:
    watched, held_open = os.pipe()
    _held_open.append(held_open)
    try:
        streams = [
            (os.POSIX_SPAWN_DUP2, watched, 0),
            (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
            (os.POSIX_SPAWN_DUP2, 1, 2),
        ]
        return os.posix_spawn("/bin/sh", ["sh", "-c", _SCRIPT], {}, file_actions=streams, setpgroup=0)
    finally:
        os.close(watched)


def _let_go() -> None:
    """Keeps a forked worker that survives its parent from keeping the parent's nodes."""
    while _held_open:
        os.close(_held_open.pop())


os.register_at_fork(after_in_child=_let_go)
