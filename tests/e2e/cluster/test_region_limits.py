"""Regions of real processes with unequal settings, Redis clients, and old files on their disks."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest
from redis import Redis, ResponseError

from cacheservice import SyncClient
from cacheservice.errors import InvalidArgument
from cacheservice.testing import NodeProcess, free_port, wait_until

Pair = tuple[NodeProcess, NodeProcess]
SETTINGS = """
region = "{name}"
data_dir = "{folder}"
redis_listen = "127.0.0.1:{redis_port}"
regions.{peer}.address = "{address}"
namespaces.user.regions = "copy"
namespaces.user.redis_nx_is_fill = true
namespaces.page = {{regions = "invalidate", redis_load_wait_seconds = 1}}
"""
SMALLER = """
max_memory = "8MiB"
policy = "fifo"
max_value_bytes = "512KiB"
max_message_bytes = "1MiB"
namespaces.user.max_ttl_seconds = 600
namespaces.local.share = 0.1
"""


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    addresses = {name: f"127.0.0.1:{free_port()}" for name in ("eu", "us")}
    with ExitStack() as stack:

        def start(name: str, peer: str, more: str) -> NodeProcess:
            file = tmp_path / f"{name}.toml"
            text = SETTINGS.format(
                name=name, folder=tmp_path / name, redis_port=free_port(), peer=peer, address=addresses[peer]
            )
            file.write_text(text + more)
            node = NodeProcess(tmp_path, name, "--config", str(file), listen=addresses[name])
            stack.callback(node.kill)
            return node

        nodes = start("eu", "us", ""), start("us", "eu", SMALLER)
        for node in nodes:
            node.wait_ready()
        yield nodes


def wait_quiet(pair: Pair) -> None:
    def is_quiet() -> bool:
        peers = [node.stats().regions[0] for node in pair]
        return all(peer.state == "streaming" and not peer.lag_seconds for peer in peers)

    wait_until(is_quiet, "nothing is left to send")


def test_redis_clients_and_a_value_that_is_too_large(pair: Pair) -> None:
    with (
        Redis.from_url(pair[0].redis_url) as eu,
        SyncClient(pair[0].address, timeout=30) as native,
        SyncClient(pair[1].address, timeout=30) as us,
        Redis.from_url(pair[1].redis_url) as us_redis,
    ):
        regional: list[Callable[[str], object]] = [
            eu.incr,
            eu.incrbyfloat,
            native.incr,
            lambda key: native.lock(key, 30, wait=0).acquire(),
            lambda key: native.rate_limit(key, 1, 1),
            lambda key: eu.lock(key, 30).acquire(),
            lambda key: eu.setnx(key, "a"),
            lambda key: eu.hincrby(key, "a"),
            lambda key: eu.hincrbyfloat(key, "a"),
            lambda key: eu.zincrby(key, 1, "a"),
            lambda key: native.hash(key).incr("a"),
            lambda key: native.sorted_set(key).incr("a"),
        ]
        for number, call in enumerate(regional):
            call(f"local:{number}")
            with pytest.raises((ResponseError, InvalidArgument), match='regions = "local"'):
                call("page:regional")

        us.get_or_load("page:1", lambda _: b"old", ttl=600)
        assert eu.get("page:1") is None
        eu.set("page:1", "new")
        wait_until(lambda: us.get("page:1") is None, "a write during a load travels")

        for key in ("user:1", "user:2"):
            assert eu.set(key, "old", nx=True)
        wait_until(lambda: us.get("user:1"), "the value arrives")
        assert us_redis.ttl("user:1") in range(1, 601)
        eu.pipeline().hset("user:hash", "a", "1").hexpire("user:hash", 300, "a").execute()
        wait_until(lambda: us_redis.exists("user:hash"), "the hash arrives")
        assert us_redis.ttl("user:hash") in range(301, 601)
        eu.set("user:1", bytes(7 << 20))
        wait_until(lambda: us.get("user:1") is None, "the old value is removed")
        wait_quiet(pair)


def test_no_snapshot_brings_back_what_another_region_has_deleted(pair: Pair, tmp_path: Path) -> None:
    (eu_node, us_node), folder = pair, tmp_path / "us" / "us"

    def restart_us_alone() -> None:
        us_node.kill()
        us_node.restart()
        with Redis.from_url(us_node.redis_url) as restarted:
            assert restarted.mget("user:1", "local:1") == [None, b"kept"]

    wait_quiet(pair)
    with Redis.from_url(eu_node.redis_url) as eu, Redis.from_url(us_node.redis_url) as us:
        us.mset({"user:1": "old", "local:1": "kept"})
        wait_until(lambda: eu.get("user:1"), "the value arrives")
        us_node.snapshot()
        backup = shutil.copy(max(folder.glob("*.snapshot")), tmp_path)
        for number in range(200):
            us.set(f"filler:{number}", Random(number).randbytes(100_000))
        assert not us.exists("user:1")

    # The deletion is lost with the queue, and the comparison does not meet the evicted entry.
    settings = (tmp_path / "eu.toml").read_text()
    for address in (f"127.0.0.1:{free_port()}", us_node.address):
        (tmp_path / "eu.toml").write_text(settings.replace(us_node.address, address))
        eu_node.kill()
        eu_node.restart()
        if address != us_node.address:
            with Redis.from_url(eu_node.redis_url) as eu:
                eu.delete("user:1")
            wait_until(lambda: eu_node.stats().regions[0].lag_seconds > 4, "the link is known to be behind")
    wait_until(lambda: eu_node.stats().regions[0].gaps, "the crash is a gap")
    wait_quiet(pair)
    eu_node.kill()
    restart_us_alone()

    us_node.kill()
    shutil.rmtree(folder)
    folder.mkdir()
    shutil.copy(backup, folder)
    restart_us_alone()
    restart_us_alone()
