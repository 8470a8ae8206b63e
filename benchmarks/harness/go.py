"""Builds the Go programs that benchmarks use as load generators and as a reference server."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
REFERENCE_SERVER = ROOT / "tests" / "e2e" / "go_client"
"""Sources of a program whose command `serve ADDRESS` runs a minimal cache on grpc-go."""


def build_go(folder: Path, sources: Path) -> Path:
    """Builds `sources` in a new folder, with generated stubs. Returns the executable."""
    shutil.copytree(sources, folder)
    generate = ("sh", REFERENCE_SERVER / "generate.sh", ROOT / ".venv-proto/bin/python", ROOT / "proto")
    environment = {**os.environ, "PATH": f"{ROOT / '.tools'}:{os.environ['PATH']}", "GOWORK": "off"}
    for command in (generate, ("go", "build", "-buildvcs=false", "-o", "program")):
        subprocess.run(command, cwd=folder, env=environment, check=True)
    return folder / "program"


def build_loader(folder: Path, package: str = ".") -> Path:
    """Builds a load generator, which imports clients/go, into a folder. Returns the executable."""
    command = ("go", "build", "-buildvcs=false", "-o", folder / "go_load", package)
    subprocess.run(
        command, cwd=ROOT / "benchmarks/client/go_load", env={**os.environ, "GOWORK": "off"}, check=True
    )
    return folder / "go_load"
