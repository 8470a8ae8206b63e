"""Builds the TypeScript client, with the programs that benchmarks run on it."""

import subprocess

from benchmarks.harness.go import ROOT
from benchmarks.harness.servers import program

PACKAGE = (ROOT / "clients/typescript").resolve()


def build_package() -> None:
    if not (PACKAGE / "node_modules/ioredis").exists():
        subprocess.run((program("npm"), "ci", "--ignore-scripts"), cwd=PACKAGE, check=True)
    subprocess.run((program("npm"), "run", "--silent", "build"), cwd=PACKAGE, check=True)
