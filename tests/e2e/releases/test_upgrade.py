"""Updates of a cluster with data, from the baseline commit to the present build."""

import re
import subprocess
import sys
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest
import redis

from cacheservice import SyncClient
from cacheservice.client.cluster.placement import ring_of
from cacheservice.client.keys.tenants import Scope
from cacheservice.driver.v1 import driver_pb2, driver_pb2_grpc
from cacheservice.errors import ResourceExhausted
from cacheservice.key_filters import Field, with_shapes
from cacheservice.testing import NodeProcess, ProcessCluster
from cacheservice.wire.ages import with_age
from tests.e2e.load import Load
from tests.e2e.processes import PATIENT, settled
from tests.stubs import cache_stub
from tests.unit.server.uncached import report_of

ROOT = Path(__file__).resolve().parents[3]
BASELINE = (ROOT / "proto/BASELINE").read_text().strip()
"""The commit at which the contract was frozen. Do not move it to make a test pass; see CONTRIBUTING.md."""
NAMESPACES = {
    "order": {"journal": "write"},
    # Two of the four namespaces in which `Load` writes.
    "0": {"journal": "write"},
    "1": {"journal": "second"},
}
FILLED = ("product", "order")


def git(*arguments: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, check=False)


@pytest.fixture(scope="module")
def baseline(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the package of the baseline commit. Tests share it, and so its bytecode."""
    if git("rev-parse", "--is-shallow-repository").stdout.strip() != b"false":
        pytest.skip("needs a clone with the whole history")
    if git("merge-base", "--is-ancestor", BASELINE, "HEAD").returncode:
        pytest.fail(f"the baseline {BASELINE} is not in the history of HEAD")
    folder = tmp_path_factory.mktemp("baseline")
    packed = git("archive", BASELINE, "cacheservice").stdout
    subprocess.run(["tar", "--extract", "--directory", folder], input=packed, check=True)
    # Otherwise its nodes would report the version of the installed package.
    (folder / "cacheservice.dist-info").mkdir()
    (folder / "cacheservice.dist-info/METADATA").write_text("Name: cacheservice\nVersion: 0.0.0\n")
    return folder


def start(folder: Path, source: Path | None) -> ProcessCluster:
    """Starts three nodes of a build; None stands for the present one. All builds share one data_dir."""
    logs, data = folder / ("baseline-logs" if source else "logs"), folder / "data"
    return settled(
        ProcessCluster(3, *PATIENT, source=source, folder=logs, data_dir=data, namespaces=NAMESPACES)
    )


def start_one(folder, source):
    flags = {"folder": folder / str(bool(source)), "data_dir": folder / "data", "namespaces": NAMESPACES}
    return settled(ProcessCluster(1, *PATIENT, source=source, redis_listen="127.0.0.1:0", **flags))


def values_of(prefix: str) -> dict[str, bytes]:
    return {f"{prefix}:{number}": b"value %d" % number for number in range(100)}


def fill(cluster: ProcessCluster, prefixes: Iterable[str]) -> None:
    """Under each prefix, stores values, a counter and a hash, and deletes and invalidates an entry."""
    with SyncClient(cluster.addresses, timeout=30) as cache:
        for prefix in prefixes:
            cache.set_many(values_of(prefix))
            cache.set(f"{prefix}:expiring", b"later", ttl=3_600)
            cache.incr(f"{prefix}:counter", 7)
            cache.hash(f"{prefix}:hash").set({"name": b"Ada"})
            cache.set(f"{prefix}:deleted", b"old")
            cache.delete(f"{prefix}:deleted")
            cache.set(f"{prefix}:invalidated", b"old", tags=[prefix])
            cache.invalidate_tag(prefix)


def check(cluster: ProcessCluster, prefixes: Iterable[str]) -> None:
    """Reads what `fill` has left."""
    with SyncClient(cluster.addresses, timeout=30) as cache:
        for prefix in prefixes:
            values = values_of(prefix) | {f"{prefix}:expiring": b"later", f"{prefix}:counter": b"7"}
            assert cache.get_many([*values, f"{prefix}:deleted", f"{prefix}:invalidated"]) == values
            assert cache.hash(f"{prefix}:hash").all() == {"name": b"Ada"}


async def test_a_rolling_update_and_its_rollback_are_not_noticed(tmp_path: Path, baseline: Path) -> None:
    def update_and_roll_back() -> None:
        for source in (None, baseline):
            for node in cluster.running:
                assert node.stop() == 0
                assert "(restart_seconds)" in node.log.read_text()
                members = cluster.add(node.node_id, source=source).topology().members
                assert len({each.version for each in members}) == (1 if node.node_id == "n3" else 2)
            cluster.wait_converged()
            check(cluster, FILLED)

    with start(tmp_path, baseline) as cluster:
        fill(cluster, FILLED)
        load = Load(cluster.addresses)
        await load.during(update_and_roll_back)
        await load.check(cluster.addresses)


def test_comparisons_on_the_redis_port_wait_for_the_end_of_an_update(tmp_path: Path, baseline: Path) -> None:
    def replies(node: NodeProcess, *commands: str) -> list[Any]:
        with (
            redis.Redis.from_url(node.redis_url, socket_timeout=30) as client,
            client.pipeline(transaction=False) as pipeline,
        ):
            for command in commands:
                pipeline.execute_command(*command.split())
            return [str(each) for each in pipeline.execute(raise_on_error=False)]

    flags: dict[str, Any] = {"folder": tmp_path, "redis_listen": "127.0.0.1:0"}
    with ProcessCluster(1, *PATIENT, source=baseline, **flags) as cluster:
        old, new = cluster["n1"], cluster.add("n2", source=None)
        cluster.wait_converged()
        for key in range(20):  # Each node is the primary of some.
            stored, deleted, value = replies(new, f"SET {key} v", f"DELEX {key} IFEQ v", f"STRLEN {key}")
            assert (stored, deleted.startswith("unknown command"), value) == ("True", True, "1")
            # The older node would let a caller without the right to read ask this.
            assert "IFNE is not supported" in replies(old, f"SET {key} w IFNE x")[0]
        assert "unknown command" in replies(new, "MULTI", "DIGEST 0", "DISCARD")[1]


def test_a_flush_costs_no_journaled_entry_during_an_update_or_after_its_rollback(
    tmp_path: Path, baseline: Path
) -> None:
    flags: dict[str, Any] = {"folder": tmp_path, "data_dir": tmp_path / "data", "namespaces": NAMESPACES}
    with ProcessCluster(2, *PATIENT, source=baseline, redis_listen="127.0.0.1:0", **flags) as cluster:

        def replace(node: NodeProcess, source: Path | None) -> NodeProcess:
            assert node.stop() == 0
            started = cluster.add(node.node_id, source=source)
            cluster.wait_converged()
            return started

        def check_flushed() -> None:
            check(cluster, ["order"])
            with SyncClient(cluster.addresses, timeout=30) as cache:
                assert not cache.get_many(values_of("product"))

        fill(settled(cluster), ["order"])
        first, old = cluster.running
        for node in (replace(first, None), old):
            fill(cluster, ["product"])
            with redis.Redis.from_url(node.redis_url) as client:
                client.flushdb()
            check_flushed()
        replace(old, None)
        fill(cluster, ["product"])
        with SyncClient(cluster.addresses, timeout=30) as cache:
            cache.flush_all()
        for node in cluster.running:
            replace(node, baseline)
        check_flushed()


def entries_of(tenants):
    return {Scope(each).key(f"{namespace}:1"): b"v" for each in tenants for namespace in FILLED}


def test_removed_tenants_stay_removed_in_a_rollback_and_leave_the_baseline_room_for_a_flush(
    tmp_path, baseline
):
    with start(tmp_path, None) as cluster, SyncClient(cluster.addresses, timeout=30) as cache:

        def remove(tenants):
            with ThreadPoolExecutor(8) as pool:
                assert set(pool.map(lambda each: cache.invalidate_tenant(each).removed, tenants)) == {2}

        cache.set_many(everything := entries_of(range(700)))
        remove(range(300))
        first, *others = cluster.running
        assert first.stop() == 0
        remove(range(300, 600))
        cluster.add(first.node_id, source=baseline)
        cluster.wait_converged()
        with (
            SyncClient(others[0].address, timeout=30, routing="proxy") as through_new,
            pytest.raises(ResourceExhausted, match=f"the version of {first.node_id}"),
        ):
            through_new.invalidate_tenant(600)
        for node in others:
            assert node.stop() == 0
            cluster.add(node.node_id, source=baseline)
            cluster.wait_converged()
        for node in cluster.running:
            with SyncClient(node.address, timeout=30, routing="proxy") as through_old:
                if node is cluster.running[0]:
                    assert through_old.get_many(everything) == entries_of(range(600, 700))
                through_old.flush_all()


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_the_files_of_a_crashed_node_keep_tenants_removed(tmp_path, baseline, is_rolled_back):
    with start_one(tmp_path, None) as cluster, SyncClient(cluster.addresses, timeout=30) as cache:
        cache.set_many(everything := entries_of(range(400)))
        cluster.running[0].snapshot()
        for tenant in range(300):
            cache.invalidate_tenant(tenant)
        cluster.running[0].kill()
    with (
        start_one(tmp_path, baseline if is_rolled_back else None) as cluster,
        SyncClient(cluster.addresses, timeout=30) as cache,
    ):
        assert cache.get_many(everything) == entries_of(range(300, 400))
        cache.flush_all()


def test_the_baseline_knows_every_kind_of_record_that_removes_entries(baseline):
    """A new kind must first be released for reading, or have an equivalent that the baseline honours."""
    program = """
from dataclasses import fields
from cacheservice.key_filters import FIELD_TYPES, KeyFilter
from cacheservice.node.tombstones.tombstones import RangeKind
from cacheservice.persistence.blocks import KINDS
print(list(RangeKind), KINDS, FIELD_TYPES, [each.name for each in fields(KeyFilter)])
"""
    old, new = (
        subprocess.check_output([sys.executable, "-c", program], cwd=each) for each in (baseline, ROOT)
    )
    assert new == old


def test_the_baseline_honours_each_removal_in_a_journal_and_keeps_the_other_entries(tmp_path, baseline):
    removals = {
        "product:flushed": lambda: cache.flush_all(),
        "product:in database 0": lambda: client.flushdb(),
        "order:key": lambda: cache.delete("order:key"),
        "order:tag": lambda: cache.invalidate_tag("order:tag"),
        "order:prefix": lambda: cache.invalidate_prefix("order:pre"),
        "order:gradual tag": lambda: cache.invalidate_tag("order:gradual tag", over=600),
        "order:gradual prefix": lambda: cache.invalidate_prefix("order:gradual p", over=600),
        "order:7": lambda: cache.invalidate_prefix(with_shapes("order:", [[Field(["integer"], [], "")]])),
        Scope("acme").key("order:1"): lambda: cache.invalidate_tenant("acme"),
    }
    kept = dict.fromkeys(["order:kept", Scope("globex").key("order:1")], b"v")
    with (
        start_one(tmp_path, None) as cluster,
        SyncClient(cluster.addresses, timeout=30) as cache,
        redis.Redis.from_url(cluster.running[0].redis_url) as client,
    ):
        cache.set_many(kept | {"product:flushed": b"old"})
        cluster.running[0].snapshot()
        for key, remove in removals.items():
            cache.set(key, b"old", tags=[key])
            remove()
        cluster.running[0].kill()
    with start_one(tmp_path, baseline) as cluster, SyncClient(cluster.addresses, timeout=30) as cache:
        assert cache.get_many([*kept, *removals]) == kept


def test_a_node_of_the_baseline_refuses_a_report_of_uncached_calls_and_nothing_else(
    tmp_path: Path, baseline: Path
) -> None:
    def send_batch(node: NodeProcess, key: str) -> list[tuple[int, int]]:
        """Sends a report between two other operations, and returns the row and the code of each error."""
        request = driver_pb2.ExchangeRequest(timeout_ms=30_000)
        request.operations.operations.add().get.key = key
        request.operations.operations.add(release=report_of(key, "no_tenant"))
        request.operations.operations.add().set.key = key
        with grpc.insecure_channel(node.address) as channel:
            [response] = driver_pb2_grpc.DriverServiceStub(channel).Exchange(iter([request]), timeout=30)
        assert response.operations.results[2].set.version
        return [(each.index, each.status.code) for each in response.errors]

    with ProcessCluster(1, *PATIENT, source=baseline, folder=tmp_path) as cluster:
        old, new = cluster.running[0], cluster.add("new")
        ring = ring_of(settled(cluster).running[0].topology())
        keys = {ring.owners(f"user:{number}", 1)[0]: f"user:{number}" for number in range(50)}
        refused = [(1, grpc.StatusCode.INVALID_ARGUMENT.value[0])]
        assert send_batch(old, keys[old.node_id]) == refused
        assert send_batch(old, keys[new.node_id]) == refused
        assert send_batch(new, keys[old.node_id]) == refused
        assert send_batch(new, keys[new.node_id]) == []
        assert [each.calls for usage in new.stats().namespaces for each in usage.uncached] == [1]
        assert not re.search("ERROR|lease_token", old.log.read_text() + new.log.read_text())


def test_a_node_of_the_baseline_stores_no_fill_with_an_age_and_ignores_a_repeated_deletion(
    tmp_path, baseline
):
    def stored_and_spared(node, key):
        with grpc.insecure_channel(node.address) as channel:
            stub = cache_stub(channel)
            token = stub.Get(driver_pb2.GetRequest(key=key, lease=driver_pb2.LeaseOptions())).lease_token
            filled = stub.Set(driver_pb2.SetRequest(key=key, value=b"row", lease_token=with_age(token, 1)))
            stub.Set(driver_pb2.SetRequest(key=key, value=b"session"))
            stub.Delete(driver_pb2.DeleteRequest(key=key, if_version=1, loaded_within_seconds=60))
            return filled.version > 0, stub.Get(driver_pb2.GetRequest(key=key)).value == b"session"

    with ProcessCluster(1, *PATIENT, source=baseline, folder=tmp_path) as cluster:
        old, new = cluster.running[0], cluster.add("new")
        ring, keys = ring_of(settled(cluster).running[0].topology()), [f"user:{each}" for each in range(50)]
        of_old, of_new = (
            [key for key in keys if ring.owners(key, 1)[0] == each.node_id] for each in (old, new)
        )
        assert stored_and_spared(old, of_old[0]) == (False, True)
        assert stored_and_spared(new, of_old[1]) == (False, True)
        assert stored_and_spared(old, of_new[0])[1]
        assert stored_and_spared(new, of_new[1]) == (True, True)


def test_the_snapshots_and_journals_of_the_baseline_are_restored(tmp_path: Path, baseline: Path) -> None:
    """In a rolling update, the other nodes would make up for files that a node misreads."""
    with start(tmp_path, baseline) as cluster:
        fill(cluster, FILLED)
        for node in cluster.nodes:
            node.snapshot()
        fill(cluster, ["order:journaled"])
    with start(tmp_path, None) as cluster:
        check(cluster, [*FILLED, "order:journaled"])


def test_the_client_of_the_baseline_makes_a_backup_that_this_build_restores(
    tmp_path: Path, baseline: Path
) -> None:
    def run(build: Path, command: str, cluster: ProcessCluster) -> None:
        arguments = (command, tmp_path / "backup", "--target", cluster.addresses[0])
        subprocess.run([sys.executable, "-m", "cacheservice", *arguments], cwd=build, check=True)

    with ProcessCluster(1) as first, ProcessCluster(1) as second:
        fill(first, FILLED)
        run(baseline, "backup", first)
        run(ROOT, "restore", second)
        check(second, FILLED)
