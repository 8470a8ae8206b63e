"""The proto files, what is generated from them, and what docs/reference/grpc-api.md says of them."""

import re
import subprocess
from pathlib import Path

import pytest

from cacheservice.driver.v1 import driver_pb2
from cacheservice.peer.v1 import peer_pb2
from tests.stubs import FILES

ROOT = Path(__file__).resolve().parents[3]
STUBS = ROOT / "cacheservice"
GENERATOR = ROOT / ".venv-proto" / "bin" / "python"


def test_the_stubs_are_fresh(tmp_path: Path) -> None:
    if not GENERATOR.exists():
        pytest.fail("the generator is missing: run `make proto`")
    subprocess.run([GENERATOR, ROOT / "scripts" / "generate_stubs.py", tmp_path], check=True)
    generated = {path.relative_to(tmp_path): path.read_bytes() for path in tmp_path.rglob("*.*")}
    committed = {
        path.relative_to(ROOT): path.read_bytes()
        for path in [
            *STUBS.glob("**/v1/*_pb2*.py*"),
            *(STUBS / "v1" / name for name in ("comments.binpb", "options.proto")),
            *ROOT.glob("clients/conformance/responses/*_pb2.py*"),
        ]
    }
    assert generated.keys() == committed.keys()
    stale = [name for name in generated if generated[name] != committed[name]]
    assert stale == [], "run `make proto`"


def test_nodes_forward_operations_as_clients_send_them() -> None:
    """So the same functions decode and encode both."""
    for of_clients, of_nodes in (
        (driver_pb2.KeyOperation, peer_pb2.Operation),
        (driver_pb2.KeyResult, peer_pb2.OperationResult),
    ):
        fields = [
            {field.name: (field.number, field.type, field.message_type) for field in kind.DESCRIPTOR.fields}
            for kind in (of_clients, of_nodes)
        ]
        fields[1].pop("error", None)
        del fields[1]["transaction"]  # Only the Redis front end makes these.
        assert fields[0] == fields[1]


def test_the_documents_say_which_services_are_served() -> None:
    """Each service stands with its file in the table of docs/reference/grpc-api.md."""
    page = (ROOT / "docs/reference/grpc-api.md").read_text()
    rows = re.findall(r"^\| `(\w+)` \| \[[\w.]+\]\(\.\./\.\./proto/(\S+)\) \|", page, re.MULTILINE)
    expected = {
        (service, file.name)
        for file in FILES
        if file.package == "cacheservice.v1"
        for service in file.services_by_name
    }
    assert sorted(rows) == sorted(expected)
