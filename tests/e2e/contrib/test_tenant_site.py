"""Runs the scenarios of tenant_site.py, which needs Django's settings to itself."""

import subprocess
import sys

import pytest

from tests.documents import ROOT
from tests.unit.contrib.conftest import node as node


@pytest.mark.slow
@pytest.mark.parametrize("scenario", ["pages", "sessions", "unreadable_rows", "closures"])
def test_scenario(node: str, scenario: str) -> None:
    command = [sys.executable, "-m", "tests.e2e.contrib.tenant_site", node, scenario]
    subprocess.run(command, check=True, cwd=ROOT)
