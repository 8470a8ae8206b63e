"""With `journal = "write"`, an entry that has left the memory does not return: it may have missed writes."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

from cacheservice.clock import SystemClock
from cacheservice.node.shard.quotas import Quota, Quotas
from tests.unit.persistence.lives import KEYS, life


async def test_an_entry_that_a_quota_has_evicted_stays_out(tmp_path: Path) -> None:
    async with life(tmp_path) as node:
        for key in KEYS:
            await node.set(key)
        shard = node.node.shard
        list(Quotas(shard.store, SystemClock(), lambda: [Quota("a", ("first",), 1)], Counter()).enforce())
        assert shard.journal is not None
        assert shard.journal.needs_sync(["first"]), "a write that finds it missing must wait for the disk"
    async with life(tmp_path) as node:
        assert node.held() == KEYS[1:]


async def test_an_entry_that_a_restore_has_evicted_stays_out(tmp_path: Path) -> None:
    async with life(tmp_path) as node:
        for key in KEYS:
            await node.set(key, 300_000)
    async with life(tmp_path, max_memory=1 << 20) as node:
        held = node.held()
        assert 0 < len(held) < len(KEYS)
    async with life(tmp_path) as node:
        assert node.held() == held
