"""What nodes tell of themselves while they are used."""

import asyncio
import json
import re
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import grpc
import pytest
from redis.asyncio import Redis

from cacheservice.client import Client
from cacheservice.server.app import NodeServer
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.admin_pb2 import StatsRequest
from cacheservice.v1.admin_pb2_grpc import AdminServiceStub
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from tests.unit.server.serving import address_of, settled, started
from tests.unit.server.telemetry.fetching import Samples, fetch, samples_of
from tests.unit.server.telemetry.stale import VERIFIED, find_stale
from tests.unit.server.uncached import report_of, send

pytestmark = pytest.mark.usefixtures("transport")

DOCUMENT = Path(__file__).resolve().parents[4] / "docs/operations/monitoring.md"
LOAD_SECONDS = 0.25
CACHE = "cacheservice.v1.CacheService"


async def node(stack: AsyncExitStack, **settings: Any) -> NodeServer:
    return await started(stack, http_listen="127.0.0.1:0", redis_listen="127.0.0.1:0", **settings)


async def used(stack: AsyncExitStack) -> list[NodeServer]:
    """Two nodes, through the first of which everything was done once."""
    first = await node(stack, node_id="n1", namespaces=VERIFIED)
    second = await node(stack, node_id="n2", seeds=(address_of(first),), namespaces=VERIFIED)
    await settled(first, second)
    async with Redis(
        host="127.0.0.1", port=first.redis_port, socket_timeout=60, socket_connect_timeout=60
    ) as redis:
        await redis.type("other")
    async with Client(address_of(first), timeout=20, routing="proxy") as cache:
        await cache.set_many({f"user:{number}": b"v" for number in range(50)})
        assert len(await cache.get_many([f"user:{number}" for number in range(60)])) == 50
        await cache.delete("user:1")
        calls = cache.nodes.at(address_of(first)).cache
        await calls.Set(pb.SetRequest(key="slow:secret", value=b"v", load_seconds=LOAD_SECONDS))
        for _ in range(4):
            await calls.Get(pb.GetRequest(key="slow:secret"))
    await send(address_of(first), report_of("cart:secret", "no_tenant", 3))
    return [first, second]


async def test_metrics_count_each_operation_once_and_contain_no_keys(stack: AsyncExitStack) -> None:
    nodes = await used(stack)
    texts = [(await fetch(node.http_port, "/metrics")).text for node in nodes]
    told = list(map(Samples, texts))

    def total(name: str, **labels: str) -> float:
        return sum(samples.of(name, **labels) for samples in told)

    assert total("cacheservice_reads_total", namespace="user", outcome="hit") == 50
    assert total("cacheservice_reads_total", namespace="user", outcome="miss") == 10
    assert total("cacheservice_misses_total", namespace="user") == 10
    assert total("cacheservice_writes_total", namespace="user", operation="set") == 50
    assert total("cacheservice_writes_total", namespace="user", operation="delete") == 1
    assert total("cacheservice_load_time_saved_seconds_total", namespace="slow") == 4 * LOAD_SECONDS
    assert total("cacheservice_namespace_entries", namespace="user") == 2 * 49
    assert total("cacheservice_store_entries") == 2 * 50
    assert total("cacheservice_cluster_members", member_state="alive") == 2 * 2
    assert total("cacheservice_uncached_calls_total", namespace="cart", reason="no_tenant") == 3
    assert total("cacheservice_replicas_missing") == 0
    assert total("cacheservice_node_ready") == 2
    assert total("cacheservice_batch_duration_seconds_count", batch_waited_for="owners") > 0
    assert "secret" not in "".join(texts)


async def test_the_document_lists_them_all(stack: AsyncExitStack) -> None:
    served: dict[str, set[str]] = {}
    for each in await used(stack):
        while (
            "cacheservice_event_loop_delay_seconds"
            not in (samples := await samples_of(each.http_port)).labels
        ):
            await asyncio.sleep(0.05)  # It is measured once in a while.
        for name, labels in samples.labels.items():
            served.setdefault(name, set()).update(labels)
    rows = re.findall(r"^(\w+_\w+)(\{.+\})?$", DOCUMENT.read_text(), re.MULTILINE)
    # test_region_links.py compares those of regions.
    written = {name: set(re.findall(r"\w+", labels)) for name, labels in rows if "_region_" not in name}
    # No call fails here.
    written["rpc_server_call_duration_seconds"].remove("error_type")
    # Nor is there an access file.
    del written["cacheservice_caller_refused_total"], written["cacheservice_caller_evictions_total"]
    # Nor is a Redis command refused.
    del written["cacheservice_redis_refused_total"]
    # Nor a namespace that never evicts.
    del written["cacheservice_store_write_limit_bytes"]
    # Nor TLS.
    del written["cacheservice_tls_handshakes_refused_total"]
    del written["cacheservice_reload_failing"], written["cacheservice_certificate_expiry_time_seconds"]
    assert written == served


async def test_misses_are_counted_by_cause(stack: AsyncExitStack) -> None:
    server = await node(stack)
    async with Client(address_of(server), timeout=20) as cache:
        await cache.set("user:deleted", b"v")
        await cache.set("user:tagged", b"v", tags=["team"])
        await cache.delete("user:deleted")
        await cache.invalidate_tag("team")
        await cache.get_many(["user:deleted", "user:tagged", "user:new", "page:new"])
    samples = await samples_of(server.http_port)
    assert samples.of("cacheservice_misses_total") == 4
    for cause in ("deleted", "invalidated_tag", "not_seen"):
        assert samples.of("cacheservice_misses_total", namespace="user", cause=cause) == 1


async def test_stale_hits_are_counted_from_zero(stack: AsyncExitStack) -> None:
    """Prometheus does not count a series' first value as an increase."""
    server = await node(stack, namespaces=VERIFIED)
    labels = frozenset({"cacheservice_namespace": "price", "cacheservice_verdict": "stale"}.items())
    assert (await samples_of(server.http_port))["cacheservice_verified_hits_total", labels] == 0
    await find_stale(server, "price:1")
    assert (await samples_of(server.http_port))["cacheservice_verified_hits_total", labels] > 0


async def test_no_key_is_explained_unless_keys_are_shown(stack: AsyncExitStack) -> None:
    server = await node(stack)
    answer = await fetch(server.http_port, "/why?key=user:1")
    assert (answer.status, answer.text) == (
        403,
        'keys are hidden on this port, unless http_keys is "shown"\n',
    )


async def test_any_node_explains_a_key_without_its_value(stack: AsyncExitStack) -> None:
    first = await node(stack, node_id="n1", http_keys="shown")
    second = await node(stack, node_id="n2", seeds=(address_of(first),), http_keys="shown")
    await settled(first, second)
    key = "user:a+b &c=é?"
    async with Client(address_of(first), timeout=20) as cache:
        await cache.set(key, b"secret", tags=["team"])
    for server in (first, second):
        answer = await fetch(server.http_port, f"/why?{urlencode({'key': key})}")
        assert (answer.status, answer.content_type) == (200, "application/json")
        expected = {"state": "cached value", "size": "6 bytes", "tags": "'team'"}
        assert json.loads(answer.text).items() >= expected.items()
        assert "secret" not in answer.text
    for query in ("", "?key=", f"?key={'k' * 5_000}"):
        assert (await fetch(first.http_port, f"/why{query}")).status == 400


async def test_a_long_step_names_its_job(stack: AsyncExitStack) -> None:
    server = await node(stack)
    server._node.shard.scheduler.record("digging", 500_000)
    server._node.shard.scheduler.record("digging", 7_000_000_000)
    samples = await samples_of(server.http_port)
    assert samples.of("cacheservice_job_cpu_time_seconds_total", job="digging") == 7.0005
    assert samples.of("cacheservice_job_long_steps_total", job="digging") == 1
    [member] = json.loads((await fetch(server.http_port, "/cluster")).text)["members"]
    slowest = member["stats"]["slow_calls"][0]
    assert (slowest["method"], slowest["spent"]) == ("background job", [{"reason": "digging", "seconds": 7}])


async def test_calls_are_measured_by_method_and_status(stack: AsyncExitStack) -> None:
    server = await node(stack)
    async with Client(address_of(server), timeout=20) as cache:
        calls = cache.nodes.at(address_of(server)).cache
        await calls.Get(pb.GetRequest(key="k"))
        with pytest.raises(Exception, match="key must be"):
            await calls.Get(pb.GetRequest())
        await cache.set("k", b"v")
    samples = await samples_of(server.http_port)
    name = "rpc_server_call_duration_seconds_count"
    for status in ("OK", "INVALID_ARGUMENT"):
        labels = {"rpc_system_name": "grpc", "rpc_method": f"{CACHE}/Get", "rpc_status_code": status}
        assert samples[name, frozenset(labels.items())] == 1
    assert samples.of("cacheservice_batch_duration_seconds_count", batch_waited_for="nothing") >= 1


async def test_probes_are_told_what_the_health_service_says(stack: AsyncExitStack) -> None:
    server = await node(stack)
    assert (await fetch(server.http_port, "/readyz")).status == 200
    await server.drain(0)
    assert (await fetch(server.http_port, "/readyz")).status == 503
    assert (await fetch(server.http_port, "/healthz")).status == 200
    assert (await samples_of(server.http_port)).of("cacheservice_node_ready") == 0


async def test_a_port_that_is_taken_is_named(stack: AsyncExitStack) -> None:
    server = await node(stack)
    taken = f"127.0.0.1:{server.http_port}"
    with pytest.raises(OSError, match=f"cannot listen on {taken}: Address already in use"):
        await started(stack, node_id="n2", http_listen=taken)


@pytest.mark.slow
async def test_reads_are_counted_by_calling_service(
    stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Those, too, that come through another node."""
    nodes = [await node(stack, node_id="n1")]
    nodes.append(await node(stack, node_id="n2", seeds=(address_of(nodes[0]),)))
    await settled(*nodes)
    monkeypatch.setenv("OTEL_SERVICE_NAME", "shop and more")
    keys = [f"user:{number}" for number in range(20)]
    async with (
        Client(address_of(nodes[0]), timeout=20, routing="proxy") as shop,
        grpc.aio.insecure_channel(
            address_of(nodes[1]), [("grpc.primary_user_agent", "billing/1.2")]
        ) as channel,
        grpc.aio.insecure_channel(address_of(nodes[1])) as unnamed,
    ):
        for key in keys:
            await CacheServiceStub(channel).Set(pb.SetRequest(key=key, value=b"v", load_seconds=0.5))
        assert len(await shop.get_many([*keys, "missing"])) == 20
        for key in keys:
            assert await shop.get(key) == b"v"
            await CacheServiceStub(channel).Get(pb.GetRequest(key=key))
        await CacheServiceStub(unnamed).BatchGet(pb.BatchGetRequest(keys=keys))
        stats = [await AdminServiceStub(channel).Stats(StatsRequest())]
        stats.append(await shop.nodes.at(address_of(nodes[0])).admin.Stats(StatsRequest()))
    told = [await samples_of(node.http_port) for node in nodes]
    for name, hits, misses in (
        ("shop%20and%20more", 40, 1),
        ("billing", 20, 0),
        ("grpc-python-asyncio", 20, 0),
    ):
        usages = [usage for answer in stats for usage in answer.callers if usage.caller == name]
        assert len(usages) == 2
        assert sum(usage.hits for usage in usages) == hits
        assert sum(usage.misses for usage in usages) == misses
        assert sum(usage.saved_seconds for usage in usages) == hits / 2
        reads = [samples.of("cacheservice_caller_reads_total", caller=name) for samples in told]
        assert sum(reads) == hits + misses
        saved = [samples.of("cacheservice_caller_time_saved_seconds_total", caller=name) for samples in told]
        assert sum(saved) == hits / 2
