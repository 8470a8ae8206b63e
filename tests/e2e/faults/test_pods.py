"""What went wrong on a real Kubernetes, played through with pods as processes."""

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from cacheservice.client import Client
from cacheservice.testing import wait_until
from cacheservice.util.address import join_address
from tests.e2e.deploy.rendering import Tool, charted, with_prefix
from tests.e2e.faults.full_caches import TIMEOUT_SECONDS, update_full_pods
from tests.e2e.large_writes import write_at_a_time
from tests.e2e.load import COPIES, Load, fill
from tests.e2e.pods import Kubernetes
from tests.e2e.processes import read_via, stored_versions

FILLING_BYTES = 500_000
NO_WAIT_FOR_SEEDS = "settings.join_timeout_seconds=0"
PATIENT = ("--set", "settings.replication_timeout_seconds=10,settings.forward_timeout_seconds=20")
"""Otherwise a busy machine makes pods exclude each other, and a crash may then take the only current copy."""

pytestmark = pytest.mark.network


@pytest.fixture
def kubernetes(tmp_path: Path) -> Iterator[Kubernetes]:
    with Kubernetes(tmp_path) as cluster:
        yield cluster


async def test_another_replication_factor_and_other_vnodes_cost_nothing(
    kubernetes: Kubernetes, tool: Tool
) -> None:
    """And each pod that is replaced gets another address."""
    pods = kubernetes.install(charted(tool, *PATIENT))
    pods.wait_ready()
    load = Load(pods.addresses)
    changed = charted(tool, *PATIENT, "--set", "settings.replication_factor=3,settings.vnodes=64")
    codes: list[int] = []
    await load.during(lambda: codes.extend(pods.roll_out(changed)))
    pods.wait_ready()
    await load.check(pods.addresses)
    assert codes == [0, 0, 0]
    assert {pod.topology().replication_factor for pod in pods.pods.values()} == {3}


@pytest.mark.soak
async def test_a_machine_with_two_of_five_pods_is_not_missed(kubernetes: Kubernetes, tool: Tool) -> None:
    pods = kubernetes.install(charted(tool, *PATIENT), replicas=5, machines=4)
    pods.wait_ready()
    load = Load(pods.addresses, copies=COPIES)

    def crash() -> None:
        assert pods.crash("machine-0") == [0, 4]
        pods.wait_ready()

    await load.during(crash)
    assert set(load.acknowledged) == set(load.keys)
    await load.check(pods.addresses)


async def test_installations_do_not_mix_though_one_gets_an_address_of_the_other(
    kubernetes: Kubernetes, tool: Tool
) -> None:
    """Neither their pods, nor what their clients read and write."""
    shop, blog = (kubernetes.install(charted(tool, *PATIENT), 2, namespace) for namespace in ("shop", "blog"))
    for pods in (shop, blog):
        pods.wait_ready()
    load = Load(shop.addresses, copies=COPIES)

    def take_over() -> None:
        lost = shop.pods[1]
        shop.crash(lost.machine)
        kubernetes.free_hosts.rotate(1)
        assert blog.create(2).ip == lost.ip
        blog.wait_ready()
        shop.create(1)
        shop.wait_ready()

    await load.during(take_over)
    await load.check(shop.addresses)
    for pod in blog.pods.values():
        assert read_via(pod, load.keys) == {}


async def test_no_pod_is_ready_alone_while_dns_fails(kubernetes: Kubernetes, tool: Tool) -> None:
    kubernetes.dns.fails = True
    pods = kubernetes.install(charted(tool))
    waiting = pods.pods.values()
    wait_until(lambda: all("cannot be resolved" in pod.log.read_text() for pod in waiting), "all have asked")
    failures = kubernetes.dns.failures
    wait_until(lambda: kubernetes.dns.failures >= 2 * failures, "all have asked again")
    assert not any(pod.is_ready for pod in waiting)
    kubernetes.dns.fails = False
    pods.wait_ready()


def test_pods_that_start_apart_name_each_other_and_serve_as_minorities(
    kubernetes: Kubernetes, tool: Tool
) -> None:
    """On one machine, where pods that are only starting must not wait for each other for ever."""
    kubernetes.network.part([1], [2])
    kubernetes.dns.fails = True
    pods = kubernetes.install(charted(tool, "--set", NO_WAIT_FOR_SEEDS), replicas=2, machines=1)
    # From its first answer on, DNS lists both.
    kubernetes.dns.fails = False
    log = pods.pods[0].log
    wait_until(lambda: "values that were replaced on cacheservice-1" in log.read_text(), "it names the other")
    kubernetes.network.heal()
    pods.wait_ready()


async def test_pod_0_with_an_empty_volume_does_not_begin_journaled_keys_anew(
    kubernetes: Kubernetes, tool: Tool
) -> None:
    values = "persistence.enabled=true,settings.namespaces.cart.journal=write,settings.restore_wait_seconds=1"
    pods = kubernetes.install(charted(tool, *PATIENT, "--set", f"{values},{NO_WAIT_FOR_SEEDS}"))
    pods.wait_ready()
    carts = {f"cart:{number}": b"kept" for number in range(20)}
    async with Client(pods.addresses, timeout=30) as client:
        await client.set_many(carts)
    lost = pods.pods[0]
    for pod in pods.pods.values():
        pod.process.kill()
    pods.close()
    shutil.rmtree(lost.volume)
    alone = pods.create(0)
    wait_until(lambda: "waits for cacheservice-1" in alone.log.read_text(), "it says why")
    assert not alone.is_ready
    for ordinal in (1, 2):
        pods.create(ordinal)
    pods.wait_ready()
    async with Client(pods.addresses, timeout=30) as client:
        assert {key: await client.get(key) for key in carts} == carts


def test_a_pod_with_another_cluster_id_stops_the_rollout(kubernetes: Kubernetes, tool: Tool) -> None:
    pods = kubernetes.install(charted(tool), replicas=2)
    pods.wait_ready()
    pods.objects = charted(tool, "--set", f"clusterId=other,{NO_WAIT_FOR_SEEDS}")
    pods.delete(1)
    pod = pods.create(1)
    wait_until(lambda: "start this node with their cluster_id" in pod.log.read_text(), "it says why")
    assert not pod.is_ready


async def test_each_name_prefix_makes_one_cluster(kubernetes: Kubernetes, tool: Tool, tmp_path: Path) -> None:
    blue, green = (kubernetes.install(with_prefix(tool, tmp_path, name), 2) for name in ("blue", "green"))
    for pods in (blue, green):
        pods.wait_ready()
    await fill(blue.addresses[:1], ["key"])
    assert all("key" in read_via(pod, ["key"]) for pod in blue.pods.values())
    assert not any(read_via(pod, ["key"]) for pod in green.pods.values())


@pytest.mark.parametrize(
    "ipv6", [pytest.param(False, marks=pytest.mark.soak), True], ids=["IPv4 first", "IPv6 first"]
)
async def test_a_dual_stack_pod_does_not_wait_for_itself(tmp_path: Path, tool: Tool, ipv6: bool) -> None:
    """DNS lists each pod twice. The first one does not take itself for another, and is ready alone."""
    with Kubernetes(tmp_path, 2, ipv6=ipv6, dual_stack=True) as kubernetes:
        pods = kubernetes.install(charted(tool, "--set", NO_WAIT_FOR_SEEDS), replicas=1)
        pods.wait_ready()
        keys = pods.pods[0].ips
        for ip in keys:
            await fill([join_address(ip, 7700)], [ip])
        second = pods.create(1)
        pods.wait_ready()
        wait_until(lambda: len(stored_versions(second, keys)) == 2, "the second pod has both entries")


async def test_pods_with_only_ipv6_form_a_cluster(tmp_path: Path, tool: Tool) -> None:
    with Kubernetes(tmp_path, 3, ipv6=True) as kubernetes:
        pods = kubernetes.install(charted(tool))
        pods.wait_ready()
        await fill(pods.addresses[:1], ["key"])
        assert all("key" in read_via(pod, ["key"]) for pod in pods.pods.values())


@pytest.mark.alone
@pytest.mark.timeout(600)
@pytest.mark.soak  # CI has the same update in test_full_nodes.py and in the simulation.
@pytest.mark.parametrize(("value_bytes", "memory"), [(100, "8MiB"), (4_000, "64MiB")])
async def test_a_rolling_update_of_full_pods_loses_only_what_is_hardly_read(
    kubernetes: Kubernetes,
    tool: Tool,
    value_bytes: int,
    memory: str,
    record_property: Callable[[str, object], None],
) -> None:
    # Time to drain and to replicate also where this machine has much else to do.
    patient = "settings.replication_timeout_seconds=2,settings.forward_timeout_seconds=4"
    objects = charted(tool, "--set", f"maxMemory={memory},settings.drain_seconds=300,{patient}")
    pods = kubernetes.install(objects)
    pods.wait_ready()
    outcome = await update_full_pods(pods, objects, value_bytes)
    ratios = f"{outcome.before:.2%}, {outcome.during:.2%}, {outcome.after:.2%}"
    record_property(f"full pods, {value_bytes:,} bytes", f"hit ratios {ratios}; {outcome.loss}")
    assert outcome.failures == []
    # While a pod is away, there is less room for what is written: the more is written, the fewer hits.
    # The hit ratio may still be rising, which must not hide that.
    assert outcome.during > (outcome.before + outcome.after) / 2 - 0.01
    assert outcome.after > outcome.before - 0.01
    assert outcome.loss.entries <= outcome.loss.without_room + outcome.loss.of / 100
    assert outcome.loss.share_of_reads < 0.002


@pytest.mark.alone
@pytest.mark.timeout(600)
async def test_full_pods_refuse_large_writes_rather_than_be_killed(
    kubernetes: Kubernetes, tool: Tool
) -> None:
    pods = kubernetes.install(charted(tool))
    pods.wait_ready()
    size = sum(pod.stats().max_bytes for pod in pods.pods.values()) // COPIES
    async with Client(pods.addresses, timeout=TIMEOUT_SECONDS) as client:
        for number in range(0, size // FILLING_BYTES, 10):
            await client.set_many({f"filling:{number + more}": bytes(FILLING_BYTES) for more in range(10)})
    for count in (30, 100, 300):
        seen = await write_at_a_time(pods.addresses[0], count)
        assert seen["done"] > 0
        # On a slow machine the pods that own the key, or this one, may answer too late.
        assert set(seen) <= {"done", "Overloaded", "NoOwnerReachable", "NotReady"}
        assert [pod.process.poll() for pod in pods.pods.values()] == [None] * 3
