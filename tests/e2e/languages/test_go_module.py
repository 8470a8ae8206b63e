"""The client in clients/go: its own tests, its stubs and its samples. clients/conformance has the rest."""

import json
import os
import re
import secrets
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from socket import create_connection
from textwrap import indent

import pytest

from cacheservice.testing import ProcessCluster, wait_until
from cacheservice.testing.processes import DEADLINE_SECONDS, free_port
from tests.e2e.go_program import BUILD_SECONDS, CLIENT, ROOT, go, run
from tests.e2e.processes import patient_cluster

pytestmark = pytest.mark.timeout(2 * BUILD_SECONDS)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    """Not the shared cluster, because these tests leave their keys behind."""
    cluster = patient_cluster(tmp_path_factory.mktemp("cluster"), 2)
    yield cluster
    cluster.kill()


def test_the_fake_and_a_cluster_pass_the_same_tests(cluster: ProcessCluster) -> None:
    """The race detector needs all of gRPC to be compiled again, so only SOAK=1 turns it on."""
    race = ["-race"] if os.environ.get("SOAK") else []
    go("vet", "./...")
    target = ",".join(cluster.addresses)
    packages = ".", "./grpccache", "./internal/near", "./internal/uncached", "./example/..."
    output = go("test", "-v", "-vet=off", "-count=1", *race, *packages, CACHESERVICE_TARGET=target)
    assert "--- PASS: TestValues/cluster" in output
    assert run([f"{go('env', 'GOROOT').strip()}/bin/gofmt", "-l", "."], CLIENT, None, BUILD_SECONDS) == ""


def test_the_sdk_reads_the_metrics(cluster: ProcessCluster) -> None:
    arguments = "test", "-C", "internal/metricstest", "-v", "-vet=off", "-count=1"
    output = go(*arguments, CACHESERVICE_TARGET=cluster.addresses[0])
    assert "--- PASS: TestMetrics" in output
    assert "--- PASS: TestNearCacheMetrics" in output


def test_the_stubs_are_up_to_date(tool: Callable[[str], str], tmp_path: Path) -> None:
    def code(folder: Path) -> dict[str, list[str]]:
        return {file.name: re.sub(r"(?m)^\s*//.*", "", file.read_text()).split() for file in folder.iterdir()}

    tool("protoc-gen-go")
    run(["./generate.sh", str(tmp_path)], CLIENT, None, BUILD_SECONDS)
    folders = "v1", "driver/v1", "example/shop/v1", "internal/conformance/v1", "internal/opaque/v1"
    is_current = all(code(tmp_path / name) == code(CLIENT / name) for name in folders)
    assert is_current, "run `make proto-go`"


@pytest.mark.parametrize(
    "page",
    ["clients/go/README.md", *[f"docs/guides/{name}.md" for name in ("go", "grpc-services", "tenants")]],
)
def test_the_samples_are_short_and_come_from_tested_files(page: str) -> None:
    sources = "".join(file.read_text() for file in CLIENT.glob("example/**/*.go"))
    samples = re.findall(r"```go\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    assert samples
    for sample in samples:
        assert sample in sources or indent(sample, "\t") in sources
        assert len(sample.splitlines()) <= 20


def test_the_sample_service_caches_its_queries(cluster: ProcessCluster, tmp_path: Path) -> None:
    go("build", "-o", str(tmp_path), "./example")
    port, log, user = free_port(), tmp_path / "log", secrets.token_hex(4)

    def listens() -> bool:
        with suppress(OSError), create_connection(("127.0.0.1", port)):
            return True
        return False

    def is_served_without_a_query() -> bool:
        queries = log.read_text().count("querying user")
        with closing(HTTPConnection("127.0.0.1", port, timeout=DEADLINE_SECONDS)) as connection:
            connection.request("GET", f"/users/{user}")
            assert json.load(connection.getresponse()) == {"id": user, "name": "Ada"}
        return log.read_text().count("querying user") == queries

    variables = {"CACHE": cluster.addresses[0], "LISTEN": f"127.0.0.1:{port}"}
    with (
        log.open("w") as output,
        subprocess.Popen([tmp_path / "example"], env=variables, stderr=output) as service,
    ):
        try:
            wait_until(listens, "the service listens")
            assert not is_served_without_a_query()
            wait_until(is_served_without_a_query, "the user is cached")
        finally:
            service.kill()
