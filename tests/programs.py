"""Programs that tests need, and that .ci/run installs."""

import os
import shutil
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]


def installed(name: str, package: str = "") -> str:
    """Returns the path of a program. If it is missing, skips the test, or fails in CI."""
    path = shutil.which(name)
    if path is None and "CI" not in os.environ:
        pytest.skip(f"{name} is not installed (Debian's package {package or name} has it)")
    assert path, f"{name} is missing"
    return path


def program(name: str) -> str:
    found = shutil.which(name) or shutil.which(name, path=ROOT / ".tools")
    if found is None:
        pytest.skip(f"{name} is not installed")
    return found
