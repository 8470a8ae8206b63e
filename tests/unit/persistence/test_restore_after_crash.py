"""The setting that keeps a snapshot from undoing later writes."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from cacheservice import Client
from cacheservice.testing import LocalCluster


@pytest.mark.parametrize(("end", "page"), [("stopped", b"new"), ("crashed", None)])
async def test_only_an_orderly_stop_keeps_entries_without_a_journal(
    tmp_path: Path, end: str, page: bytes | None
) -> None:
    def start(folder: str) -> LocalCluster:
        return LocalCluster(
            data_dir=tmp_path / folder, restore_after_crash=False, namespaces={"cart": {"journal": "write"}}
        )

    async with start("stopped") as cluster, Client(cluster.addresses, timeout=60) as cache:
        await cache.set_many({"page": b"old", "cart:1": b"old", "cart:2": b"old"})
    async with start("stopped") as cluster, Client(cluster.addresses, timeout=60) as cache:
        await cache.set_many({"page": b"new", "cart:1": b"new"})
        shutil.copytree(
            tmp_path / "stopped", tmp_path / "crashed", ignore=shutil.ignore_patterns("*.unfinished")
        )
    async with start(end) as cluster, Client(cluster.addresses, timeout=60) as cache:
        assert [await cache.get(key) for key in ("page", "cart:1", "cart:2")] == [page, b"new", b"old"]
