"""Runs Lua scripts in a child process, and waits for them.

An instruction hook cannot interrupt Lua's C functions, and a script can catch the hook's error. The kernel's
limits on a process have neither gap, and a crash of the interpreter does not take the node's entries with it.
"""

import gc
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from importlib.resources import files
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from cacheservice.resp.lua.channel import Call, Channel
from cacheservice.resp.protocol import Error, ProtocolError

CPU_SECONDS = 0.25
"""CPU time of a script, and separately of its commands. A node that pauses for half a second is excluded."""
TOTAL_RATIO = 1.2
"""Both together get so many times CPU_SECONDS, which is as much as any other transaction."""
FAST_SECONDS = 0.002
"""CPU time of each script that does not count towards SLOW_SHARE."""
SLOW_SHARE = 0.25
"""Share of the time that slow scripts may take together, so that a pipeline of them cannot stall the node.

The accounts that run them get equal parts of it."""
BURST_SCRIPTS = 5
"""How many times CPU_SECONDS an account may be ahead of its part, as when a job queue works off a backlog.

`TimeShare` lets other work run between them. A script that has to be killed ends the burst."""
MAX_MESSAGE_BYTES = 16 << 20
"""Maximum size of a script's result, and of each command that it calls."""
MISSING_LUA = "redis_scripts needs the package lupa: pip install 'cacheservice[lua]'"

_BUSY = "BUSY slow scripts have used up their share of the node's time; try again"
_TOO_LARGE = f"ERR a script's result or command exceeds {MAX_MESSAGE_BYTES} bytes"


class Interpreter:
    """A child process that runs scripts. After a script has exceeded a limit, the next gets a new process."""

    def __init__(self, timer: Callable[[], float] = time.monotonic) -> None:
        self.used_seconds = 0.0
        """CPU time of all scripts so far, without their commands."""
        self._lock = threading.Lock()  # Nodes in tests share a process.
        self._child: _Child | None = None
        self._timer = timer
        self._repaid_at: dict[str, float] = {}
        """By account, the time at which its past scripts will be within its part of SLOW_SHARE."""

    @property
    def pid(self) -> int | None:
        """The id of the process, if there is one."""
        child = self._child
        return None if child is None else child.process.pid

    def start(self) -> None:
        """Starts the process now, so that the first script need not wait some 40 ms for it. Never raises."""
        with self._lock:
            try:
                self._running_child()
            except Error, OSError:
                self.close()

    def run(
        self,
        source: bytes,
        keys: list[bytes] | None,
        arguments: list[bytes],
        version: int,
        call: Call,
        account: str = "",
    ) -> bytes:
        """Returns the result in RESP `version`; only compiles if `keys` is None. Raises Error."""
        with self._lock:
            if (self._repaid_at.get(account, 0.0) - self._timer()) * SLOW_SHARE > BURST_SCRIPTS * CPU_SECONDS:
                raise Error(_BUSY)
            began, script_seconds, was_collecting = time.thread_time(), 0.0, gc.isenabled()
            try:
                gc.disable()  # The collector's pause would count as the script's time.
                outcome, text, nanoseconds = self._converse(
                    (CPU_SECONDS, source, keys, arguments, version), call
                )
                script_seconds = int(nanoseconds) / 1e9
            except BaseException:
                self.close()
                script_seconds = max(0.0, began + CPU_SECONDS - time.thread_time())
                self._end_burst(account)
                raise
            finally:
                if was_collecting:
                    gc.enable()
                self.used_seconds += script_seconds
                self._charge(account, script_seconds + time.thread_time() - began - FAST_SECONDS)
        if outcome != b"RETURN":
            raise Error(text.decode("utf-8", "replace"))
        return text

    def _end_burst(self, account: str) -> None:
        earliest = self._timer() + (BURST_SCRIPTS - 1) * CPU_SECONDS / SLOW_SHARE
        self._repaid_at[account] = max(self._repaid_at.get(account, 0.0), earliest)

    def _charge(self, account: str, seconds: float) -> None:
        if seconds > 0:
            now = self._timer()
            debts = self._repaid_at = {name: at for name, at in self._repaid_at.items() if at > now}
            debts[account] = debts.setdefault(account, now) + seconds / SLOW_SHARE * len(debts)

    def close(self) -> None:
        if self._child is not None:
            self._child.close()
            self._child = None

    def _running_child(self) -> _Child:
        if self._child is None or self._child.process.poll() is not None:
            self.close()
            self._child = _Child()
            self._child.channel.receive()
        return self._child

    def _converse(self, request: Any, call: Call) -> list[bytes]:
        """Executes the script's commands, and returns the child's last message."""
        try:
            channel = self._running_child().channel
            channel.send(request)
            return channel.serve(call, partial(_time_left, time.thread_time()))
        except ProtocolError:
            raise Error(_TOO_LARGE) from None
        except OSError as error:
            if self._child is not None and self._child.close() == -signal.SIGPROF:
                raise _out_of_time() from None
            raise Error(f"ERR the Lua interpreter failed: {error}") from None


def _time_left(began: float, lua_seconds: float) -> float:
    """Returns the CPU time that a script has left in Lua. Raises Error if it has exceeded a limit."""
    command_seconds = time.thread_time() - began
    left = min(CPU_SECONDS, TOTAL_RATIO * CPU_SECONDS - command_seconds) - lua_seconds
    if left <= 0 or command_seconds > CPU_SECONDS:
        raise _out_of_time()
    return left


def lupa_folder() -> Path | None:
    """Returns the folder from which the package lupa is imported, if it is installed."""
    lupa = find_spec("lupa")
    return None if lupa is None or lupa.origin is None else Path(lupa.origin).parents[1]


def outcome_of(error: Error) -> str:
    """Classifies an error of `Interpreter.run` for metrics. Lua itself reports only text."""
    if error.text == _BUSY:
        return "busy"
    if error.text == _out_of_time().text:
        return "time_limit"
    return "memory_limit" if error.text == _TOO_LARGE or "not enough memory" in error.text else "error"


def _out_of_time() -> Error:
    return Error(f"ERR the script exceeded its {CPU_SECONDS * 1_000:.0f} ms of CPU time")


class _Child:
    def __init__(self) -> None:
        if (folder := lupa_folder()) is None:
            raise Error(f"ERR {MISSING_LUA}")
        environment = {"PYTHONPATH": str(folder)}  # The node's own may hold secrets.
        environment |= {
            name: os.environ[name] for name in os.environ.keys() & {"LD_LIBRARY_PATH", "PYTHONHOME"}
        }
        self.process = subprocess.Popen(
            [sys.executable, "-PS", str(files("cacheservice.resp.lua") / "worker.py")],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env=environment,
            start_new_session=True,
        )
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.channel = Channel(self.process.stdin.fileno(), self.process.stdout.fileno(), MAX_MESSAGE_BYTES)

    def close(self) -> int:
        """Ends the process, and returns its exit status."""
        with self.process:
            self.process.kill()
        return self.process.wait()
