"""A node with real files restarts gracefully. Only its final snapshot spares it a full handoff."""

import shutil
from pathlib import Path

import pytest

from cacheservice import Client
from cacheservice.testing import LocalCluster

KEYS = [f"item:{number}" for number in range(200)]
RETURNS = {
    "unchanged": True,
    "another machine": True,
    "more vnodes": False,
    "older copy": False,
    "no intents": False,
}


@pytest.mark.slow
@pytest.mark.parametrize(("case", "keeps_place"), RETURNS.items())
async def test_a_restart_brings_back_only_current_entries(
    tmp_path: Path, case: str, keeps_place: bool
) -> None:
    folder, copy = tmp_path / "data/n3", tmp_path / "copy"
    async with (
        LocalCluster(3, data_dir=folder.parent, drain_seconds=60, restart_seconds=600) as cluster,
        Client(cluster.addresses[0], timeout=60) as cache,
    ):
        ownership = cluster.servers["n1"]._node.ownership
        handoff = ownership.configuration.full_handoff
        await cache.set_many(dict.fromkeys(KEYS, b"older"))
        if case == "older copy":
            await cluster.remove("n3")
            shutil.copytree(folder, copy)
            await cluster.add("n3")
        await cache.set_many(dict.fromkeys(KEYS, b"old"))
        await cluster.remove("n3")
        await cache.set_many(dict.fromkeys(KEYS[:30], b"new"))
        await cache.delete_many(KEYS[30:60])
        await cache.invalidate_prefix("item:1")
        if case == "older copy":
            shutil.rmtree(folder)
            copy.rename(folder)
        if case == "no intents":
            (folder / "intents").unlink()
        domain, vnodes = "other" if case == "another machine" else "", 300 if case == "more vnodes" else 256
        await cluster.add("n3", failure_domain=domain, vnodes=vnodes)

        written = dict.fromkeys(KEYS[:30], b"new") | dict.fromkeys(KEYS[60:], b"old")
        assert await cache.get_many(KEYS) == {
            key: each for key, each in written.items() if "item:1" not in key
        }
        assert (ownership.configuration.full_handoff == handoff) == keeps_place
