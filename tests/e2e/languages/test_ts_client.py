"""Clients in TypeScript and JavaScript, with the options of docs/reference/grpc-api.md for 64-bit fields."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from cacheservice.testing import ProcessCluster
from tests.e2e.ts_package import run
from tests.programs import installed

ROOT = Path(__file__).resolve().parents[3]
PROTO = ROOT / "proto"
OPTIONS = "outputServices=grpc-js,esModuleInterop=true"

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def build(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """Generates the stubs with these options of ts-proto, and compiles the program."""
    installed("npm")
    folder = tmp_path_factory.mktemp("ts") / "ts_client"
    shutil.copytree(Path(__file__).with_name("ts_client"), folder)
    run("npm", "install", "--no-audit", "--no-fund", "--ignore-scripts", folder=folder)

    def built(options: str) -> Path:
        run(
            *(str(ROOT / ".venv-proto/bin/python"), "-m", "grpc_tools.protoc", "-I", str(PROTO)),
            *("--plugin=node_modules/.bin/protoc-gen-ts_proto", "--ts_proto_out=."),
            *(f"--ts_proto_opt={options}", "cacheservice/v1/cache.proto"),
            folder=folder,
        )
        compiler = ("node_modules/.bin/tsc", "--strict", "--skipLibCheck", "--types", "node")
        run(*compiler, "--target", "es2025", "--module", "nodenext", "client.ts", folder=folder)
        return folder

    return built


@pytest.mark.soak
def test_versions_keep_all_their_bits(build: Callable[[str], Path], shared_cluster: ProcessCluster) -> None:
    address = shared_cluster.addresses[0]
    folder = build(f"{OPTIONS},forceLong=bigint")
    written = json.loads(run("node", "client.js", address, folder=folder))
    assert (written["value"], written["isSameVersion"]) == ("Ada", True)
    assert int(written["version"]) > 2**53
    read = json.loads(run("node", "loaded.js", str(PROTO), address, folder=folder))
    assert read == {"value": "Bob", "version": written["version"]}
