"""Builds the Go programs that benchmarks use as load generators."""

import os
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def build_loader(folder: Path, package: str) -> Path:
    """Builds a load generator, which imports clients/go, into a folder. Returns the executable."""
    command = ("go", "build", "-buildvcs=false", "-o", folder / "go_load", package)
    subprocess.run(
        command, cwd=ROOT / "benchmarks/client/go_load", env={**os.environ, "GOWORK": "off"}, check=True
    )
    return folder / "go_load"
