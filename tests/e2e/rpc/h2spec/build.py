"""Builds h2spec so that its requests are gRPC calls; see grpc.go."""

import json
import os
import shutil
from pathlib import Path

from tests.e2e.go_program import BUILD_SECONDS, GO_SETTINGS, run

MODULE = "github.com/summerwind/h2spec@v2.2.1+incompatible"
HERE = Path(__file__).parent
REPLACED_METHODS = ("EncodeHeaders", "WriteHeaders", "WriteData", "WriteDataPadded")


def built(folder: Path) -> Path:
    """The program, built in an empty folder from a copy of its source: Go allows no overlay of a module."""
    environment = {**os.environ, **GO_SETTINGS}
    module = json.loads(run(["go", "mod", "download", "-json", MODULE], folder, environment, BUILD_SECONDS))
    _copy_source(Path(module["Dir"]), folder)
    for name in ("go.mod", "go.sum"):
        shutil.copyfile(HERE / name, folder / name)
    _make_grpc(folder / "spec")
    run(["go", "build", "-o", "h2spec", "./cmd/h2spec"], folder, environment, BUILD_SECONDS)
    return folder / "h2spec"


def _copy_source(module: Path, folder: Path) -> None:
    """Unlike `copytree`, this leaves out that Go's cache is read-only."""
    for file in module.rglob("*.go"):
        copy = folder / file.relative_to(module)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, copy)


def _make_grpc(package: Path) -> None:
    shutil.copyfile(HERE / "grpc.go", package / "grpc.go")
    _replace(package / "util.go", '(":method", "GET")', '(":method", "POST")')
    connection = package / "connection.go"
    _replace(connection, "type Conn struct {", "type Conn struct {\nlastStream uint32\nhasContinued bool")
    for method in REPLACED_METHODS:
        _replace(connection, f"func (conn *Conn) {method}(", f"func (conn *Conn) plain{method}(")


def _replace(file: Path, old: str, new: str) -> None:
    text = file.read_text()
    assert text.count(old) == 1, f"{file.name} must have {old!r} once"
    file.write_text(text.replace(old, new))
