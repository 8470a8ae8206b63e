"""Builds a Go program, with stubs as a Go user generates them."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PROTO = ROOT / "proto"
PROTO_PYTHON = ROOT / ".venv-proto" / "bin" / "python"
SOURCES = Path(__file__).with_name("go_client")
CLIENT = ROOT / "clients" / "go"
BUILD_SECONDS = 600
"""For a machine that has to fetch and compile gRPC first."""
GO_SETTINGS = {
    "GOFLAGS": f"{os.environ.get('GOFLAGS', '')} -mod=readonly -buildvcs=false",
    "GOTOOLCHAIN": "local",
    "GOWORK": "off",
}


def built(folder: Path, tools: Path) -> Path:
    """Copies the sources to the folder, which must not exist, and builds them there. Returns the program.

    `tools` has protoc-gen-go and protoc-gen-go-grpc. Fails with the compiler's output if it finds a mistake.
    """
    assert PROTO_PYTHON.exists(), "protoc is missing: run `make .venv-proto/done`"
    shutil.copytree(SOURCES, folder)
    environment = {
        **os.environ,
        "PATH": os.pathsep.join([str(tools), os.environ["PATH"]]),
        **GO_SETTINGS,
    }
    for command in (
        ["sh", "generate.sh", str(PROTO_PYTHON), str(PROTO)],
        ["go", "vet", "."],
        ["go", "build", "-o", "program", "."],
    ):
        run(command, folder, environment, BUILD_SECONDS)
    return folder / "program"


def go(*arguments: str, **variables: str) -> str:
    """Runs the go command in clients/go, with more environment variables. Returns what it prints."""
    if shutil.which("go") is None and "CI" not in os.environ:
        pytest.skip("Go is not installed")
    return run(["go", *arguments], CLIENT, {**os.environ, **GO_SETTINGS, **variables}, BUILD_SECONDS)


def run(command: list[str], folder: Path, environment: dict[str, str] | None, seconds: float) -> str:
    """Runs the command in the folder. Returns what it prints; fails unless it exits with 0."""
    done = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=seconds, check=False
    )
    assert done.returncode == 0, f"{' '.join(command)}:\n{done.stdout}{done.stderr}"
    return done.stdout
