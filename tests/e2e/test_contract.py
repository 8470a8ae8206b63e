"""The proto files, what is generated from them, and what docs/reference/grpc-api.md says of them."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from cacheservice.v1 import admin_pb2, cache_pb2, cluster_pb2, collections_pb2, peer_pb2, topics_pb2

ROOT = Path(__file__).resolve().parents[2]
STUBS = ROOT / "cacheservice" / "v1"
GENERATOR = ROOT / ".venv-proto" / "bin" / "python"


def test_the_stubs_are_fresh(tmp_path: Path) -> None:
    if not GENERATOR.exists():
        pytest.fail("the generator is missing: run `make proto`")
    subprocess.run([GENERATOR, ROOT / "scripts" / "generate_stubs.py", tmp_path], check=True)
    generated = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    committed = {path.name: path.read_bytes() for path in [*STUBS.glob("*_pb2*"), STUBS / "comments.binpb"]}
    assert generated.keys() == committed.keys()
    stale = [name for name in generated if generated[name] != committed[name]]
    assert stale == [], "run `make proto`"


def test_nodes_forward_operations_as_clients_send_them() -> None:
    """So the same functions decode and encode both."""
    for of_clients, of_nodes in (
        (cache_pb2.KeyOperation, peer_pb2.Operation),
        (cache_pb2.KeyResult, peer_pb2.OperationResult),
    ):
        fields = [
            {field.name: (field.number, field.type, field.message_type) for field in kind.DESCRIPTOR.fields}
            for kind in (of_clients, of_nodes)
        ]
        fields[1].pop("error", None)
        del fields[1]["transaction"]  # Only the Redis front end makes these.
        assert fields[0] == fields[1]


def test_the_documents_say_which_rpcs_are_served() -> None:
    """Each rpc stands in the table of docs/reference/grpc-api.md."""
    rows = re.findall(r"^\| `(\w+/\w+)` \|", (ROOT / "docs/reference/grpc-api.md").read_text(), re.MULTILINE)
    expected = {
        f"{service.name}/{method.name}"
        for file in (cache_pb2, collections_pb2, topics_pb2, cluster_pb2, admin_pb2)
        for service in file.DESCRIPTOR.services_by_name.values()
        for method in service.methods
    }
    assert sorted(rows) == sorted(expected)
