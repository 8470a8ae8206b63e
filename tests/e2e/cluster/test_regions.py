"""Regions of real processes, behind balancers and with delayed links."""

from collections.abc import Mapping
from pathlib import Path

from cacheservice import SyncClient
from cacheservice.testing import ProcessRegions, wait_until

NAMESPACES = {"user": {"regions": "copy"}, "page": {"regions": "invalidate"}}
USERS = [f"user:{number}" for number in range(40)]


def wait_for(client: SyncClient[bytes], values: Mapping[str, bytes]) -> None:
    wait_until(lambda: client.get_many(USERS) == values, f"the region has {values}")


def test_two_regions_survive_a_cut_a_crash_a_replacement_and_a_stop(tmp_path: Path) -> None:
    with ProcessRegions(["eu", "us"], 3, delay=0.08, folder=tmp_path, namespaces=NAMESPACES) as regions:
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
            regions.cut("eu", "us")
            eu.delete_many(USERS)

        nodes = regions["eu"].nodes
        for node in nodes:
            node.process.terminate()
        wait_until(lambda: any("sending the last" in node.log.read_text() for node in nodes), "they stop")
        regions.heal()
        with SyncClient(regions["us"].addresses, timeout=30) as us:
            wait_for(us, {})


def test_three_regions_share_invalidations_over_grpcio(tmp_path: Path) -> None:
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
