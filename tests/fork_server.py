"""Starts `python SCRIPT` and `cacheservice` by forking a process that has already imported their modules.

Imports take nine tenths of the time of a short command. As with Mercurial's chg, a small launcher on the PATH
passes its arguments, environment, folder, standard streams and signals to a fork, and exits with its status.
Each command still has a process of its own, which ends through the interpreter's normal shutdown.
"""

import gc
import marshal
import os
import pkgutil
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import NoReturn

_PRELOADED = ("cacheservice.contrib.fastapi", "cacheservice.server.running", "cacheservice.testing", "httpx")
"""Modules to import beside those of the command line."""
_LAUNCHER = """
import marshal, os, signal, socket, sys

if sys.argv[1] == "python" and (len(sys.argv) == 2 or sys.argv[2].startswith("-")):
    os.execv(sys.executable, [sys.executable, *sys.argv[2:]])
server = socket.socket(socket.AF_UNIX)
server.connect(os.path.join(os.path.dirname(__file__), "socket"))
request = marshal.dumps((sys.argv[1:], dict(os.environ), os.getcwd()))
socket.send_fds(server, [len(request).to_bytes(4)], [0, 1, 2])
server.sendall(request)
for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
    signal.signal(number, lambda number, _: server.send(bytes([number])))
sys.exit(server.recv(1)[0])
"""


@contextmanager
def launchers(environment: Mapping[str, str]) -> Iterator[Path]:
    """Runs a fork server, and yields the folder to put first on the PATH."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "launcher.py").write_text(_LAUNCHER)
        for program in ("python", "cacheservice"):
            script = f'#!/bin/sh\nexec "{sys.executable}" -IS "{folder}/launcher.py" {program} "$@"\n'
            (folder / program).write_text(script)
            (folder / program).chmod(0o755)
        with socket.create_server(str(folder / "socket"), family=socket.AF_UNIX) as listener:
            server = subprocess.Popen(
                [sys.executable, "-P", __file__, str(listener.fileno())],
                env=environment,
                pass_fds=[listener.fileno()],
                # Pipes, so that the forks' sys.stdin and sys.stdout assume neither a terminal nor a file.
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
            )
        with server:
            yield folder


def _serve(listener: socket.socket) -> None:
    """Forks for each launcher that connects, until standard input is closed."""
    commands = pkgutil.walk_packages(import_module("cacheservice.cli").__path__, "cacheservice.cli.")
    for name in (*_PRELOADED, *(module.name for module in commands)):
        import_module(name)
    gc.freeze()
    while 0 not in select.select([0, listener.fileno()], [], [])[0]:
        launcher, _ = listener.accept()
        if os.fork() == 0:
            listener.close()
            _run(launcher)
        launcher.close()
    with suppress(ChildProcessError):
        while True:
            os.wait()


def _run(launcher: socket.socket) -> NoReturn:
    size, streams, _, _ = socket.recv_fds(launcher, 4, 3)
    arguments, environment, folder = marshal.loads(launcher.recv(int.from_bytes(size), socket.MSG_WAITALL))
    os.setsid()
    if child := os.fork():
        _supervise(child, launcher)
    launcher.close()
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    program, *rest = arguments
    sys.argv = rest if program == "python" else [str(Path(sys.executable).with_name(program)), *rest]
    sys.path.insert(0, str(Path(sys.argv[0]).resolve().parent))
    runpy.run_path(sys.argv[0], run_name="__main__")
    sys.exit()


def _supervise(child: int, launcher: socket.socket) -> NoReturn:
    """Reports the child's exit status. If the launcher is killed, so are the child and its children."""

    def forward_signals() -> None:
        with suppress(ProcessLookupError):
            while number := launcher.recv(1):
                os.kill(child, number[0])
            os.killpg(0, signal.SIGKILL)

    threading.Thread(target=forward_signals, daemon=True).start()
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    launcher.send(bytes([status if status >= 0 else 128 - status]))
    os._exit(0)


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])))
