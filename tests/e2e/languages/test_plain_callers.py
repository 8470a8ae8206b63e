"""The guide's way to generate stubs for the callers of a cached service, who have none of our libraries."""

import json
import os
import re
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.e2e.go_program import BUILD_SECONDS, CLIENT, GO_SETTINGS, PROTO, PROTO_PYTHON, ROOT, go, run

pytestmark = pytest.mark.timeout(2 * BUILD_SECONDS)

CALLER = """
import sys
sys.modules["cacheservice"] = None
import shop_pb2
print(shop_pb2.DESCRIPTOR.services_by_name["Catalog"].methods[0].name)
"""


def generate(folder: Path, **plugin: str | list[str]) -> Path:
    """Runs the guide's command on the sample service. Returns the one file that the plugin writes."""
    (folder / "proto/cacheservice/v1").mkdir(parents=True)
    shutil.copy(PROTO / "cacheservice/v1/options.proto", folder / "proto/cacheservice/v1")
    shop = (CLIENT / "example/shop/shop.proto").read_text()
    (folder / "proto/shop.proto").write_text(shop.replace("cacheservice/example/shop/v1", "caller/shop"))
    (folder / "buf.gen.yaml").write_text(json.dumps({"version": "v2", "plugins": [{**plugin, "out": "out"}]}))
    [command] = re.findall(r"(?m)^buf (generate .*)", (ROOT / "docs/guides/grpc-services.md").read_text())
    run([str(Path(sys.executable).with_name("buf")), *command.split()], folder, None, BUILD_SECONDS)
    [file] = [each for each in (folder / "out").rglob("*") if each.is_file()]
    assert "cacheservice" not in file.read_text()
    return file


def test_a_caller_in_python_needs_nothing_of_ours(tmp_path: Path) -> None:
    protoc = [str(PROTO_PYTHON), "-m", "grpc_tools.protoc"]
    file = generate(tmp_path, protoc_builtin="python", protoc_path=protoc)
    assert run([sys.executable, "-c", CALLER], file.parent, None, BUILD_SECONDS) == "GetProduct\n"


def test_a_caller_in_go_needs_nothing_of_ours(tool: Callable[[str], str], tmp_path: Path) -> None:
    module = generate(tmp_path, local=tool("protoc-gen-go")).parents[1]
    protobuf = go("list", "-m", "google.golang.org/protobuf")
    (module / "go.mod").write_text(f"module caller\ngo 1.25.0\nrequire {protobuf}")
    shutil.copy(CLIENT / "go.sum", module)
    run(["go", "build", "./..."], module, {**os.environ, **GO_SETTINGS}, BUILD_SECONDS)


def test_a_caller_in_java_needs_nothing_of_ours(tmp_path: Path) -> None:
    target = ROOT / "clients/java/client/target"
    if not (target / "class-path.txt").exists():
        pytest.skip("`make java` fetches protoc, and runs this test")
    file = generate(
        tmp_path, protoc_builtin="java", protoc_path=str(min(target.glob("protoc-plugins/protoc-[0-9]*")))
    )
    [protobuf] = [
        each for each in (target / "class-path.txt").read_text().split(":") if "/protobuf-java/" in each
    ]
    run(["javac", "-cp", protobuf, str(file)], tmp_path, None, BUILD_SECONDS)
