"""Runs the command `cacheservice`, and Python scripts, in child processes."""

import subprocess
import sys


def cli(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "cacheservice", *arguments],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )


def run(script: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-W", "error", "-W", "ignore::DeprecationWarning", "-c", script, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=200)
