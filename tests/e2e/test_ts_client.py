"""Clients in TypeScript and JavaScript, with the options of docs/reference/grpc-api.md for 64-bit fields."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from cacheservice.testing import ProcessCluster
from tests.programs import installed

ROOT = Path(__file__).resolve().parents[2]
PROTO = ROOT / "proto"
OPTIONS = "outputServices=grpc-js,esModuleInterop=true"

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def build(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """Generates the stubs with these options of ts-proto, and compiles the program."""
    installed("npm")
    folder = tmp_path_factory.mktemp("ts") / "ts_client"
    shutil.copytree(Path(__file__).with_name("ts_client"), folder)
    run(folder, "npm", "install", "--no-audit", "--no-fund", "--ignore-scripts")

    def built(options: str) -> Path:
        run(
            folder,
            *(str(ROOT / ".venv-proto/bin/python"), "-m", "grpc_tools.protoc", "-I", str(PROTO)),
            *("--plugin=node_modules/.bin/protoc-gen-ts_proto", "--ts_proto_out=."),
            *(f"--ts_proto_opt={options}", "cacheservice/v1/cache.proto"),
        )
        compiler = ("node_modules/.bin/tsc", "--esModuleInterop", "--strict", "--skipLibCheck")
        run(folder, *compiler, "--target", "es2022", "--module", "commonjs", "client.ts")
        return folder

    return built


def run(folder: Path, *command: str) -> str:
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    assert done.returncode == 0, f"{' '.join(command)}:\n{done.stdout}{done.stderr}"
    return done.stdout


@pytest.mark.soak
def test_versions_keep_all_their_bits(build: Callable[[str], Path], shared_cluster: ProcessCluster) -> None:
    address = shared_cluster.addresses[0]
    folder = build(f"{OPTIONS},forceLong=bigint")
    written = json.loads(run(folder, "node", "client.js", address))
    assert (written["value"], written["isSameVersion"]) == ("Ada", True)
    assert int(written["ringEpoch"]) == shared_cluster.nodes[0].topology().ring_epoch
    read = json.loads(run(folder, "node", "loaded.js", str(PROTO), address))
    assert read == {"value": "Bob", "version": written["version"], "ringEpoch": written["ringEpoch"]}
