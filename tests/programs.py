"""Programs that tests need, and that .ci/run installs."""

from __future__ import annotations

import os
import shutil

import pytest


def installed(name: str, package: str = "") -> str:
    """Where the program is. Skips the test without it, but never in CI."""
    path = shutil.which(name)
    if path is None and "CI" not in os.environ:
        pytest.skip(f"{name} is not installed (Debian's package {package or name} has it)")
    assert path, f"{name} is missing"
    return path
