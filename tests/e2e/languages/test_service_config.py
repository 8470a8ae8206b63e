"""The service configs in clients/ give plain stubs load balancing and failover."""

import asyncio
import json
import shutil
import subprocess
from asyncio.subprocess import PIPE, Process
from contextlib import AsyncExitStack
from pathlib import Path

import grpc
import pytest
from google.protobuf import descriptor_pool
from google.protobuf.message import Message

from cacheservice.testing import LocalCluster, ProcessCluster, free_port, wait_until
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.cache_pb2 import Attempt
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from cacheservice.v1.cluster_pb2 import DescribeRequest, DescribeResponse
from cacheservice.v1.cluster_pb2_grpc import ClusterServiceStub
from clients.conformance.adapter import polling
from clients.conformance.proxy import Proxy
from tests.documents import ROOT
from tests.effort import SOAK
from tests.programs import program

CONFIG = ROOT / "clients/service-config.json"
NO_HEDGING = ROOT / "clients/service-config-no-hedging.json"

pytestmark = pytest.mark.timeout(900)


class JavaClient:
    def __init__(self, process: Process) -> None:
        self._process = process

    async def call(self, method: str, request: Message, *, status: str = "OK", seconds: int = 60) -> bytes:
        stdin, stdout = self._process.stdin, self._process.stdout
        assert stdin
        assert stdout
        stdin.write(f"cacheservice.v1.{method} {seconds} {request.SerializeToString().hex()}\n".encode())
        code, _, response = (await stdout.readline()).decode().strip().partition(" ")
        assert code == status
        return bytes.fromhex(response)

    async def until_it_calls(self, *node_ids: str) -> None:
        async for _ in polling():
            responses = [await self.call("ClusterService/Describe", DescribeRequest()) for _ in range(6)]
            if {DescribeResponse.FromString(each).topology.node_id for each in responses} == set(node_ids):
                break


@pytest.fixture
def java(tmp_path: Path) -> list[str]:
    """The command of Client.java, for which the name "headless" has three addresses."""
    program("javac")  # A runtime alone cannot start a source file.
    shutil.copytree(Path(__file__).with_name("java_client"), tmp_path, dirs_exist_ok=True)
    fetch = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies"
    subprocess.run([program("mvn"), "--batch-mode", "--quiet", fetch], cwd=tmp_path, check=True)
    (tmp_path / "hosts").write_text("".join(f"127.0.0.{number} headless\n" for number in (1, 2, 3)))
    options = ["-XX:TieredStopAtLevel=1", f"-Djdk.net.hosts.file={tmp_path}/hosts"]
    return [program("java"), *options, "-cp", f"{tmp_path}/target/dependency/*", f"{tmp_path}/Client.java"]


def test_the_methods_exist_and_no_write_is_hedged() -> None:
    for config in json.loads(CONFIG.read_text())["methodConfig"]:
        for name in config["name"]:
            method = descriptor_pool.Default().FindMethodByName(f"{name['service']}.{name['method']}")
            if "hedgingPolicy" in config:
                assert not {"attempt", "options"} & set(method.input_type.fields_by_name), name
                assert method.name != "GetOrLease"  # A discarded response may have the token.


def test_the_config_without_hedging_differs_only_in_that_it_retries_reads() -> None:
    config = json.loads(CONFIG.read_text())
    reads, writes = config["methodConfig"]
    config["methodConfig"] = [writes | {"name": reads["name"] + writes["name"]}]
    assert json.loads(NO_HEDGING.read_text()) == config


@pytest.mark.soak
@pytest.mark.parametrize(("config", "failures"), [(NO_HEDGING, 0), (CONFIG, 10)], ids=["retries", "hedging"])
def test_reads_of_the_c_core_in_a_crash(config: Path, failures: int) -> None:
    options = [("grpc.service_config", config.read_text())]
    with (
        ProcessCluster(3) as cluster,
        grpc.insecure_channel(f"ipv4:{','.join(cluster.addresses)}", options) as channel,
    ):
        describe, get = ClusterServiceStub(channel).Describe, CacheServiceStub(channel).Get
        wait_until(
            lambda: len({describe(DescribeRequest(), timeout=60).topology.node_id for _ in range(3)}) == 3,
            "calls to all nodes",
        )
        cluster["n3"].pause()  # So that it dies with its share of the calls.
        reads = [get.future(pb.GetRequest(key="user:1"), timeout=60) for _ in range(30)]
        wait_until(lambda: sum(read.done() for read in reads) >= 20, "the responses of the other nodes")
        cluster["n3"].kill()
        assert sum(read.exception() is not None for read in reads) == failures


async def test_grpc_java_retries_writes_and_hedges_reads(java: list[str], stack: AsyncExitStack) -> None:
    cluster, proxy, port = await stack.enter_async_context(LocalCluster(3)), Proxy(), free_port()
    for number, address in enumerate(cluster.addresses, 1):
        node_port = int(address.rpartition(":")[2])
        await stack.enter_async_context(proxy.listening(f"127.0.0.{number}", port, node_port))
    process = await asyncio.create_subprocess_exec(*java, f"headless:{port}", CONFIG, stdin=PIPE, stdout=PIPE)
    stack.push_async_callback(process.communicate)
    stack.callback(process.kill)
    client = JavaClient(process)

    async def disturbed(
        method: str, request: Message, *, hangs: bool, status: str, seconds: int = 60
    ) -> bytes:
        """Makes a call whose first attempt is executed, but whose connection then breaks or hangs."""
        await client.until_it_calls("n1", "n2", "n3")
        intercepted = proxy.intercept(request.ListFields()[0][1])
        call = asyncio.create_task(
            client.call(f"CacheService/{method}", request, status=status, seconds=seconds)
        )
        connection = await intercepted
        await connection.deliver()
        if hangs:
            await call
        connection.cut()
        return await call

    await client.call("CacheService/Get", pb.GetRequest(key="start"))  # Waits for the JVM.
    await disturbed(
        "Increment", pb.IncrementRequest(key="visits", delta=1), hangs=False, status="UNAVAILABLE"
    )

    write = pb.SetRequest(key="user:1", value=b"Ada", if_absent=True, attempt=Attempt(request_id=7))
    retried = await disturbed("Set", write, hangs=False, status="OK")
    assert pb.SetResponse.FromString(retried).outcome == pb.SET_OUTCOME_STORED

    # Keepalive would take 15 seconds.
    hedged = await disturbed("Get", pb.GetRequest(key="user:1"), hangs=True, status="OK", seconds=14)
    assert pb.GetResponse.FromString(hedged).value == b"Ada"
    if SOAK:
        await disturbed("Delete", pb.DeleteRequest(key="user:2"), hangs=True, status="OK")

    await client.until_it_calls("n1", "n2", "n3")
    cluster.servers["n3"]._health.set({"cacheservice.v1.CacheService": False})
    await client.until_it_calls("n1", "n2")
