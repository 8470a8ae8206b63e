"""The example that `make demo-grpc` runs."""

import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from tests.documents import ROOT, blocks_of, environment

EXAMPLE = ROOT / "clients/examples/grpc_service"


def test_a_changed_row_is_seen_and_hits_cause_no_query(tool: Callable[[str], str]) -> None:
    path = {"PATH": f"{Path(tool('grpcurl')).parent}{os.pathsep}{os.environ['PATH']}"}
    command = [sys.executable, str(EXAMPLE / "demo.py")]
    done = subprocess.run(command, env=environment() | path, capture_output=True, text=True, check=True)
    assert re.findall(r"\[database\] (\w+)", done.stderr) == ["SELECT", "UPDATE", "SELECT"]
    first, *others, hit, changed = re.findall(r'cacheservice; (.+)  "name": "(\w+)"', done.stdout)
    assert (first, hit, changed) == (("fwd=miss", "Teapot"), ("hit", "Teapot"), ("fwd=miss", "Kettle"))
    assert others
    assert set(others) <= {("fwd=miss; collapsed", "Teapot"), ("hit", "Teapot")}


def test_the_first_samples_of_the_documents_are_the_examples() -> None:
    source = " ".join((EXAMPLE / "catalog.proto").read_text().split())
    for page in "README.md", "docs/guides/grpc-services.md":
        block = next(each for each in blocks_of(ROOT / page) if each.language == "proto")
        assert " ".join(block.code.split()) in source
