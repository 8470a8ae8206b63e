"""Starts the programs of these tests. Django's settings are global, so each needs a process."""

import json
import subprocess
import sys

from cacheservice.testing.reaper import doomed_group
from tests.documents import ROOT


def report_of(module, *arguments):
    command = [sys.executable, "-m", f"tests.e2e.contrib.transactions.{module}", *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, process_group=doomed_group())
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)
