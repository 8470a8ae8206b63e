"""Servers and workers are told from scripts. Each gets a process, because all threads and ports count."""

import subprocess
import sys

import pytest

from tests.documents import ROOT
from tests.e2e.contrib.lifetimes import LONG_LIVED, SCRIPTS


def verdict(kind):
    command = [sys.executable, "-m", "tests.e2e.contrib.lifetimes", kind]
    return subprocess.check_output(command, text=True, timeout=120, cwd=ROOT).strip()


@pytest.mark.parametrize("kind", LONG_LIVED)
def test_an_async_server_or_worker_is_long_lived(kind):
    assert verdict(kind) == "True"


@pytest.mark.parametrize("kind", SCRIPTS)
def test_a_script_is_not_long_lived(kind):
    assert verdict(kind) == "False"
