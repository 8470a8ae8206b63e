"""Nodes have their own HTTP/2, so other implementations of it and of gRPC each make a call."""

import json
from pathlib import Path

import pytest

from cacheservice import SyncClient
from cacheservice.testing import ProcessCluster
from cacheservice.v1 import cache_pb2 as pb
from tests.e2e.ts_package import run
from tests.programs import program

KEY, VALUE = "other-clients:user", "Ada"
SERVICE = "cacheservice.v1.CacheService"

pytestmark = pytest.mark.timeout(900)


@pytest.fixture
def address(shared_cluster: ProcessCluster) -> str:
    """That of a node in a cluster that has the key."""
    with SyncClient(shared_cluster.addresses[0], timeout=30) as cache:
        cache.set(KEY, VALUE.encode())
    return shared_cluster.addresses[0]


def stored(address: str) -> bytes | None:
    """Load generators do not show responses, so they write a value, which this reads."""
    with SyncClient(address, timeout=30) as cache:
        return cache.get(KEY)


def test_ghz_stores_a_value(address: str, tmp_path: Path) -> None:
    """ghz learns the messages by reflection."""
    report = run(
        *(program("ghz"), "--insecure", "--total", "1", "--concurrency", "1", "--format", "json"),
        *("--call", f"{SERVICE}.Set", "--data", json.dumps({"key": KEY, "value": "Qm9i"}), address),
        folder=tmp_path,
    )
    assert json.loads(report)["statusCodeDistribution"] == {"OK": 1}
    assert stored(address) == b"Bob"


def test_h2load_stores_a_value(address: str, tmp_path: Path) -> None:
    request = pb.SetRequest(key=KEY, value=b"Bob").SerializeToString()
    (tmp_path / "body").write_bytes(b"\0" + len(request).to_bytes(4) + request)
    report = run(
        *(program("h2load"), "--requests", "1", "--data", "body"),
        *("--header", "content-type: application/grpc", "--header", "te: trailers"),
        f"http://{address}/{SERVICE}/Set",
        folder=tmp_path,
    )
    assert "1 succeeded, 0 failed" in report
    assert stored(address) == b"Bob"
