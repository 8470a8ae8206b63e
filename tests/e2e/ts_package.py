"""Builds the npm package in clients/typescript, for its own tests and for the conformance tests."""

import fcntl
import os
import subprocess
from pathlib import Path

from tests.programs import installed

PACKAGE = Path(__file__).resolve().parents[2] / "clients/typescript"
TSC = (
    PACKAGE / "node_modules/.bin/tsc",
    *("--strict", "--skipLibCheck", "--module", "nodenext", "--target", "es2025", "--types", "node"),
)
"""The command that compiles a user's files."""


def run(*command: str | Path, folder: Path = PACKAGE, **variables: str) -> str:
    """Runs a command, which must succeed, with additional environment variables. Returns its output."""
    done = subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True)
    assert done.returncode == 0, f"{command}:\n{done.stdout}{done.stderr}"
    return done.stdout


def build() -> Path:
    """Installs and compiles whatever is out of date, and returns the folder with the JavaScript."""
    npm = installed("npm")
    lock_file, stamp = PACKAGE / "package-lock.json", PACKAGE / "dist/built"
    with lock_file.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Tests run in several processes.
        if _is_outdated(PACKAGE / "node_modules/.package-lock.json", lock_file):
            run(npm, "ci", "--ignore-scripts", "--prefer-offline")
        sources = [path for name in ("src", "test", "benchmark") for path in (PACKAGE / name).rglob("*ts")]
        if _is_outdated(stamp, *PACKAGE.glob("*.json"), *sources):
            run(PACKAGE / "node_modules/.bin/tsc")
            stamp.touch()
    return stamp.parent


def _is_outdated(result: Path, *sources: Path) -> bool:
    return not result.exists() or any(source.stat().st_mtime > result.stat().st_mtime for source in sources)
