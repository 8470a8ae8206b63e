"""Real nodes with a journal that all crash, or have small volumes. test_kills.py kills one at any moment."""

import os
import subprocess
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from random import Random

import pytest
from redis import Redis
from typer.testing import CliRunner

from cacheservice.cli.main import app
from cacheservice.client import SyncClient
from cacheservice.errors import NotOnDisk
from cacheservice.testing import NodeProcess, wait_until
from tests.e2e.processes import patient_cluster


def test_flushdb_and_a_deletion_outlast_a_crash_of_all_nodes(tmp_path: Path) -> None:
    keys = [f"{mode}:{number}" for mode in ("none", "second", "write") for number in range(20)]
    config = tmp_path / "node.toml"
    config.write_text('[namespaces.second]\njournal = "second"\n[namespaces.write]\njournal = "write"\n')
    flags = ("--data-dir", str(tmp_path / "data"), "--config", str(config), "--redis-listen", "127.0.0.1:0")
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
    cluster = patient_cluster(tmp_path / "first", 3, *flags)
    try:
        with SyncClient(cluster.addresses, timeout=30) as client:
            client.set_many(
                dict.fromkeys([*keys, "@db1:kept", "@db1:deleted", "write:gone", "second:gone"], b"old")
            )
            assert CliRunner().invoke(app, ["snapshot", "--target", cluster.addresses[0]]).exit_code == 0
            assert client.delete("@db1:deleted")
            client.set("write:0", b"only in the journal")
            with Redis.from_url(cluster.redis_urls[0]) as redis:
                redis.flushdb()
            for prefix in ("write:g", "second:g"):
                client.invalidate_prefix(prefix)
            client.set("write:1", b"new")
    finally:
        cluster.kill()
    cluster = patient_cluster(tmp_path / "second", 3, *flags)
    try:
        with SyncClient(cluster.addresses, timeout=30) as client:
            found = client.get_many([*keys, "@db1:kept", "@db1:deleted"])
            spared = dict.fromkeys([key for key in keys if not key.startswith("none:")], b"old")
            later = {"write:0": b"only in the journal", "write:1": b"new"}
            assert found == spared | later | {"@db1:kept": b"old"}
            assert not client.get_many(["write:gone", "second:gone"])
    finally:
        cluster.kill()


@pytest.mark.soak
def test_a_volume_never_fills_up_with_what_only_another_snapshot_could_replace(tmp_path: Path) -> None:
    """It has four times max_memory, and values that cannot be compressed fill both."""
    if os.geteuid() or subprocess.run(("unshare", "--mount", "true"), check=False).returncode:
        pytest.skip("a small volume can only be mounted by root")
    random = Random(1)
    volume = ("unshare", "--mount", "sh", "-ec", 'mount -t tmpfs -o size=64m tmpfs "$0"; exec "$@"', "/mnt")
    flags = ("--data-dir", "/mnt", "--journal", "write", "--max-memory", "16MiB")
    node = NodeProcess(tmp_path, "n1", *flags, prefix=volume)
    try:
        with SyncClient(node.address, timeout=30) as client:
            for _ in range(150):
                some = {f"cart:{random.randrange(1_000)}": random.randbytes(20_000) for _ in range(50)}
                wait_until(partial(is_written, client, some), "the disk takes writes again")
    finally:
        node.kill()


def is_written(client: SyncClient, some: Mapping[str, bytes]) -> bool:
    try:
        client.set_many(some)
    except NotOnDisk:
        return False
    return True
