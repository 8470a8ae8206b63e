"""Regions of real processes, behind balancers and with delayed links."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import pytest
import redis

from cacheservice import SyncClient
from cacheservice.testing import ProcessRegions, wait_until

NAMESPACES = {"user": {"regions": "copy"}, "page": {"regions": "invalidate"}}
USERS = [f"user:{number}" for number in range(40)]


def wait_for(client: SyncClient[bytes], values: Mapping[str, bytes]) -> None:
    wait_until(lambda: client.get_many(USERS) == values, f"the region has {values}")


def test_two_regions_converge_after_a_cut_and_a_crash_and_an_empty_one_warms_itself(tmp_path: Path) -> None:
    with ProcessRegions(["eu", "us"], 2, delay=0.08, folder=tmp_path, namespaces=NAMESPACES) as regions:
        with (
            SyncClient(regions["eu"].addresses, timeout=30) as eu,
            SyncClient(regions["us"].addresses, timeout=30) as us,
        ):
            old, new = dict.fromkeys(USERS, b"old"), dict.fromkeys(USERS[:20], b"new")
            eu.set_many({**old, "cart:1": b"local"})
            wait_for(us, old)
            us.get_or_load("page:1", lambda _: b"old", ttl=600)

            regions.cut("eu", "us")
            eu.set_many({**new, "page:1": b"new"})
            eu.delete_many(USERS[20:])
            regions["eu"]["n2"].kill()
            wait_until(lambda: regions["eu"]["n1"].stats().regions[0].state == "failing", "the cut shows")
            assert (us.get_many(USERS), us.get("page:1")) == (old, b"old")

            regions.heal()
            wait_for(us, new)
            wait_until(lambda: us.get("page:1") is None, "the page is invalidated")
            assert us.get("cart:1") is None

        with SyncClient(regions.replace("eu").addresses, timeout=30) as eu:
            wait_for(eu, new)


def test_three_regions_share_invalidations_and_one_that_stops_sends_its_last_changes(tmp_path: Path) -> None:
    with (
        ProcessRegions(
            ["eu", "us", "ap"], delay=0.02, folder=tmp_path, namespaces=NAMESPACES, transport="grpcio"
        ) as regions,
        SyncClient(regions["eu"].addresses, timeout=30) as eu,
        SyncClient(regions["us"].addresses, timeout=30) as us,
        SyncClient(regions["ap"].addresses, timeout=30) as ap,
    ):
        eu.set("user:1", b"eu", tags=["team"])
        us.set("user:2", b"us")
        for client in eu, us, ap:
            wait_for(client, {"user:1": b"eu", "user:2": b"us"})
        ap.invalidate_tag("team")
        for client in eu, us:
            wait_for(client, {"user:2": b"us"})

        regions.cut("eu", "us")
        regions.cut("eu", "ap")
        eu.delete("user:2")
        node = regions["eu"]["n1"]
        node.process.terminate()
        wait_until(lambda: "sending the last changes" in node.log.read_text(), "the node is stopping")
        regions.heal()
        assert node.wait() == 0
        for client in us, ap:
            wait_for(client, {})


def test_a_restart_from_disk_is_a_gap_only_if_changes_may_be_unsent(tmp_path: Path) -> None:
    with ProcessRegions(["eu", "us"], 0, folder=tmp_path, namespaces=NAMESPACES) as regions:
        node = regions["eu"].add("n1", "--data-dir", str(tmp_path / "data"), "--redis-listen", "127.0.0.1:0")
        with SyncClient([regions["us"].add("n1").address], timeout=30) as us:
            us.get_or_load("page:1", lambda _: b"kept", ttl=600)
            with redis.Redis.from_url(node.redis_url) as eu:
                eu.set("user:1", b"v")
                with pytest.raises(redis.ResponseError, match='regions = "local"'):
                    eu.incr("user:2")
            wait_for(us, {"user:1": b"v"})

            node.restart()
            with redis.Redis.from_url(node.redis_url) as eu:
                eu.set("user:2", b"v")
                wait_for(us, {"user:1": b"v", "user:2": b"v"})
                assert (node.stats().regions[0].gaps, us.get("page:1")) == (0, b"kept")
                regions.cut("eu", "us")
                eu.delete("user:2")
            node.kill()
            node.restart()
            regions.heal()
            wait_for(us, {"user:1": b"v"})
            assert us.get("page:1") is None
