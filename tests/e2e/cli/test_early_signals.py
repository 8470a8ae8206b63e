"""Signals that come before a command is ready for them, also for process 1 of a container."""

import shutil
import signal
import subprocess
import sys

import pytest

PROGRAM = """
import os, signal, sys
from cacheservice.__main__ import main

number = int(sys.argv.pop(1))
signal.signal(signal.SIGINT, signal.default_int_handler)

def during_imports(event, arguments):
    if event == "import" and arguments[0] == "typer":
        os.kill(os.getpid(), number)

sys.addaudithook(during_imports)
main()
"""
AS_PROCESS_1 = ("unshare", "--map-root-user", "--pid", "--fork", "--kill-child")


@pytest.mark.parametrize("prefix", [(), AS_PROCESS_1], ids=["usual", "process 1"])
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("command", ["serve", "cluster", "import"])
def test_a_signal_during_the_imports_ends_the_command(
    command: str, number: signal.Signals, prefix: tuple[str, ...]
) -> None:
    if prefix and (not shutil.which("unshare") or subprocess.run([*prefix, "true"]).returncode):
        pytest.skip("this user cannot create a PID namespace")
    done = subprocess.run(
        [*prefix, sys.executable, "-c", PROGRAM, str(int(number)), command, "--help"],
        capture_output=True,
        timeout=60,
    )
    assert (done.stdout, done.stderr) == (b"", b"")
    assert done.returncode in ((-number, 128 + number) if command == "import" else (0,))
